"""``Session(replicas="sync")``: gradients are averaged over all replica groups in every step."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NoReturn

import torch

from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import PeerLostError, RunEndedError, SessionError
from ftrain.runtime.extensions.replicas.adoption import GroupHistory
from ftrain.runtime.extensions.replicas.gradients import sparse_gradient_error
from ftrain.runtime.extensions.replicas.member import FleetMember, FleetPlace, parameters_of
from ftrain.runtime.extensions.replicas.place import fleet_member
from ftrain.runtime.step.strategy import ReplicaStrategy, StopRequested, StrategyContext

_LAST_JOIN_S = 3.0  # join timeout of a group that had made its last step before it failed
_STOP_SKEW_S = 0.5  # between the stop requests of two groups that are stopped together


class SyncStrategy(ReplicaStrategy):
    """Connects the step lifecycle to a :class:`FleetMember`."""

    def __init__(self, context: StrategyContext, place: FleetPlace) -> None:
        super().__init__(context)
        for name, model in context.run.training.models.items():
            for path, module in model.named_modules(prefix=name):
                embedding = isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag)
                if embedding and module.sparse and module.weight.requires_grad:
                    raise sparse_gradient_error(path)
        self._run = context.run
        self._place = place
        self._history = GroupHistory(place, context.note)
        self._donor_state: Mapping[str, Any] = {}  # the strategy's, of the state that was fetched
        self._member: FleetMember | None = None
        self._last_groups: tuple[int, ...] = ()  # while there is no member
        self._ended: RunEndedError | None = None  # the others finished without this group

    @property
    def connected(self) -> bool:
        """True from a successful :meth:`join` until :meth:`close`."""
        return self._member is not None

    @property
    def groups(self) -> tuple[int, ...]:
        """The groups whose gradients were in the newest average."""
        return self._member.averaged if self._member is not None else self._last_groups

    @property
    def has_live_copy(self) -> bool:
        """Whether there is another group, since all hold the same state."""
        return len(self.groups) > 1

    @property
    def accumulating(self) -> bool:
        """Whether more backward passes follow, given the batch policy and the present groups."""
        return self._member.gathering if self._member is not None else super().accumulating

    @property
    def dropped(self) -> bool:
        """Whether the batch policy discarded this step because a group was lost."""
        return self._member is not None and self._member.dropped

    def state(self) -> dict[str, Any]:
        """The members of the newest average, and the backward passes done in this step."""
        standing = self._member.standing if self._member is not None else {}
        return standing | self._end_state() | self._history.state()

    def join(self, saved: Mapping[str, Any]) -> None:
        """Join the fleet, and take its state unless this group's own is as new."""
        context, run, place = self._context, self._run, self._place
        self._last_groups = tuple(saved.get("members", ()))
        self._load_own_end(saved)
        self._history.load(saved, run.step)
        if run.finished:
            place = replace(place, join_timeout_s=_LAST_JOIN_S, patient=False)
        member = fleet_member(
            place,
            run.training.optimizers,
            run.ddp.modules,
            context.batch,
            terms={**self._run_settings, **run.data.matching_settings()},
            waiting=context.waiting,
            stopping=context.stopping,
            end=_request_stop,
            step=lambda: run.step,
        )
        own_step = run.step
        try:
            healed = member.join(own_step, self._load, context.note, self._last_groups)
        except (PeerLostError, TimeoutError, RunEndedError) as error:
            member.close()
            self._ended = error if isinstance(error, RunEndedError) else None
            # Without total_steps only the data can tell whether this group had finished too.
            maybe_finished = self._ended is not None and run.total_steps is None
            if (run.finished or maybe_finished) and member.whole:
                return
            if isinstance(error, TimeoutError):  # a restart would only wait as long again
                raise SessionError(f"{place.coordinator}: {error}") from None
            raise
        self._member = member
        if not healed:
            self._history.begin_branch(member.incarnation, run.step)
            return
        self._history.adopt(self._donor_state, run.step, own_step=own_step, shared_step=own_step)
        if run.step or own_step:  # at step 0 all groups but one do
            own = f"; its own was of step {own_step}" if own_step else ""
            size = f"{member.bytes_healed / 1e6:.1f} MB"
            context.note(f"took the fleet's state of step {run.step} ({size}{own})")

    def expect_passes(self, passes: int) -> None:
        """Average the gradients after ``passes`` backward passes."""
        if self._member is not None:
            self._member.batch = replace(self._context.batch, accumulate=passes)

    def begin_step(self) -> None:
        """Open the next average, and shard the data over the groups that are present."""
        if self._member is not None and (
            lease := self._member.begin(self._run.step, self._describe, ends=self._end_requested)
        ):
            self._run.data.shard_batches(*lease)

    def before_forward(self) -> None:
        """Refuse to train alone on what the groups were to train together."""
        if self._member is None:
            raise self._ended or SessionError(
                "the training loop can't be entered again: this replica group has left the fleet"
            )

    def before_optimizer(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Check that the gradients are averaged; follow a group that has just stopped."""
        member, stopping = self._member, self._context.stopping
        if member is None:
            return
        if optimizer is not None:
            member.moving(parameters_of({"": optimizer}))
        if not member.sees_off():
            return
        # If all groups are being stopped, they save the same step.
        deadline = time.monotonic() + _STOP_SKEW_S
        while not stopping() and time.monotonic() < deadline:
            time.sleep(0.005)  # a field in shared memory has no event to wait for
        if member.agree_to_stop(stopping()):
            raise StopRequested

    def end_step(self) -> bool:
        """Return the batches whose gradients were lost to the data, to be drawn again."""
        counts = super().end_step()
        if self._member is not None and (lost := self._member.end()):
            self._run.data.give_back(lost)
        return counts

    def at_boundary(self) -> None:
        """End the run if any group has asked for that in this step's average."""
        if self._member is not None and self._member.ends:
            self._end_here()

    def finish(self) -> None:
        """Wait briefly for lost groups, so that they get the final state."""
        if self._member is not None and (self._run.finished or self._run.data.sharded_over_groups):
            self._member.finish(self._run.step, self._describe)

    def close(self) -> None:
        """Leave the fleet in order."""
        if self._member is not None:
            self._last_groups = self._member.averaged
            self._member.close()
            self._member = None

    def _describe(self) -> tuple[tuple[StateTensor, ...], bytes]:
        tensors, small = self._run.described or self._run.describe(self.state())
        return tensors, bytes(small)

    def _load(self, encoded: bytes) -> tuple[tuple[StateTensor, ...], Mapping[str, Any]]:
        fleet = self._run.load_from_peer(encoded, self._place.group)
        self._load_end(fleet)
        self._donor_state = fleet
        # Frozen parameters travel only if they differ, also those that are in an optimizer.
        named = self._run.training.named_parameters().items()
        frozen = {name for name, parameter in named if not parameter.requires_grad}
        return tuple(
            replace(one, changes=Changes.NEVER) if one.name in frozen else one
            for one in self._run.training.unfilled()
        ), fleet


def _request_stop() -> NoReturn:
    raise StopRequested
