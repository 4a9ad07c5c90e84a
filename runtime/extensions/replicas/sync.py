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
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.gradients import sparse_gradient_error
from ftrain.runtime.extensions.replicas.member import FleetMember, parameters_of
from ftrain.runtime.extensions.replicas.place import fleet_member
from ftrain.runtime.step.strategy import ReplicaStrategy, StopRequested, StrategyContext

# The join timeout of a group that had made its last step before it failed.  The others may have
# exited by now, and it needs nothing from them.
_LAST_JOIN_S = 3.0
# Groups whose stop requests arrive within this time of each other stop at the same step.
_STOP_SKEW_S = 0.5


class SyncStrategy(ReplicaStrategy):
    """Passes the step lifecycle's calls on to a :class:`FleetMember`, and its answers to the data.

    Each rank's lifecycle creates one for every generation, and calls it from the training thread.
    :class:`ReplicaStrategy` gives the order of the calls.  The constructor raises SessionError for
    a model with sparse embeddings.
    """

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
        # What state() returned in the group whose state this one has fetched.
        self._donor_state: Mapping[str, Any] = {}
        self._member: FleetMember | None = None
        self._last_groups: tuple[int, ...] = ()  # the value of `groups` while there is no member
        # Set if the other groups have finished the run without this one.
        self._run_ended: RunEndedError | None = None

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
        """Whether another group trains too, and so holds the same weights and optimizer state."""
        return len(self.groups) > 1

    @property
    def accumulating(self) -> bool:
        """Whether more backward passes follow, given the batch policy and the present groups."""
        return self._member.accumulating if self._member is not None else super().accumulating

    @property
    def dropped(self) -> bool:
        """Whether the batch policy discarded this step because a group was lost."""
        return self._member is not None and self._member.dropped

    def state(self) -> dict[str, Any]:
        """Return the values that go into each snapshot, and to a joining group.

        They are ``FleetMember.round_state``, any early end of the run, and the state's history.
        """
        round_state = self._member.round_state if self._member is not None else {}
        return round_state | self._end_state() | self._history.state()

    def join(self, saved: Mapping[str, Any]) -> None:
        """Join the fleet, and take its state unless the fleet starts from this group's.

        The lifecycle calls this once, after the group's own restore.  ``saved`` is the restored
        :meth:`state`, which is empty in a new run.  A group that has nothing left to train may
        return without having joined.  Raises as ``FleetMember.join`` does, but SessionError for a
        timeout.
        """
        context = self._context
        run = self._run
        place = self._place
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
            fetched = member.join(own_step, self._load_donor_state, context.note, self._last_groups)
        except (PeerLostError, TimeoutError, RunEndedError) as error:
            member.close()
            self._run_ended = error if isinstance(error, RunEndedError) else None
            # A group that has finished needs no fleet.  Without total_steps, only the data can tell
            # whether it has; if a batch is left, before_forward() raises the error.
            maybe_finished = self._run_ended is not None and run.total_steps is None
            if (run.finished or maybe_finished) and member.state_intact:
                return
            # A SessionError ends the job, because a restart would only wait as long again.
            if isinstance(error, TimeoutError):
                raise SessionError(f"{place.coordinator}: {error}") from None
            raise
        self._member = member

        if not fetched:
            self._history.begin_branch(member.incarnation, run.step)
            return
        self._history.adopt(self._donor_state, run.step, own_step=own_step, shared_step=own_step)
        # In a new run, all groups but one fetch the initial state, which is not worth a message.
        if run.step or own_step:
            own = f"; its own was of step {own_step}" if own_step else ""
            size = f"{member.fetched_bytes / 1e6:.1f} MB"
            context.note(f"took the fleet's state of step {run.step} ({size}{own})")

    def expect_passes(self, passes: int) -> None:
        """Average the gradients after ``passes`` backward passes; trainers call this each step."""
        if self._member is not None:
            self._member.batch = replace(self._context.batch, accumulate=passes)

    def begin_step(self) -> None:
        """Open the next all-reduce if none is open, and shard the data over the present groups."""
        if self._member is None:
            return
        sharding = self._member.begin(self._run.step, self._describe, ends=self._end_requested)
        if sharding:
            self._run.data.shard_batches(*sharding)

    def before_forward(self) -> None:
        """Raise if this group is not in the fleet, since it must not train on alone."""
        if self._member is None:
            raise self._run_ended or SessionError(
                "the training loop can't be entered again: this replica group has left the fleet"
            )

    def before_optimizer(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Check that the gradients are averaged, and stop together with a group that has just left.

        This runs before each ``optimizer.step()``, and with None before a GradScaler's step.  It
        raises StopRequested if this group is to stop without the update.
        """
        member = self._member
        stopping = self._context.stopping
        if member is None:
            return
        if optimizer is not None:
            member.before_update(parameters_of({"": optimizer}))
        if not member.take_departure():
            return

        # Another group has stopped at the previous step boundary.  If the whole fleet is being
        # stopped, this group's request is about to arrive.  Wait for it before the weights change,
        # so that all groups save the same step.
        deadline = time.monotonic() + _STOP_SKEW_S
        while not stopping() and time.monotonic() < deadline:
            time.sleep(0.005)  # the request is a flag in shared memory, with no event to wait for
        if member.agree_to_stop(stopping()):
            raise StopRequested

    def end_step(self) -> bool:
        """Requeue the batches whose gradients were lost; return whether the loop body is a step."""
        counts_as_step = super().end_step()
        if self._member is not None:
            unused_batches = self._member.end_loop_body()
            if unused_batches:
                self._run.data.give_back(unused_batches)
        return counts_as_step

    def at_boundary(self) -> None:
        """End the run if any group has asked for that in this step's average."""
        if self._member is not None and self._member.end_requested:
            self._end_here()

    def finish(self) -> None:
        """Wait briefly for lost groups, so that they get the final state."""
        # The wait is a collective.  The groups are known to end together only if they have reached
        # total_steps, or have run out of data that ftrain shards over them.
        if self._member is not None and (self._run.finished or self._run.data.sharded_over_groups):
            self._member.finish(self._run.step, self._describe)

    def close(self) -> None:
        """Leave the fleet.  Further calls do nothing."""
        if self._member is not None:
            self._last_groups = self._member.averaged
            self._member.close()
            self._member = None

    def _describe(self) -> tuple[tuple[StateTensor, ...], bytes]:
        """Return this boundary's state for joining groups, reusing a snapshot's description."""
        tensors, other_state = self._run.described or self._run.describe(self.state())
        return tensors, bytes(other_state)

    def _load_donor_state(
        self, encoded: bytes
    ) -> tuple[tuple[StateTensor, ...], Mapping[str, Any]]:
        """Load a donor's non-tensor state; return the tensors to fetch, and its :meth:`state`."""
        donor_state = self._run.load_from_peer(encoded, self._place.group)
        self._load_end(donor_state)
        self._donor_state = donor_state

        # Tensors that never change are fetched only where they differ.  Mark all frozen parameters
        # so, including those that are in an optimizer.
        named = self._run.training.named_parameters().items()
        frozen = {name for name, parameter in named if not parameter.requires_grad}
        tensors = tuple(
            replace(tensor, changes=Changes.NEVER) if tensor.name in frozen else tensor
            for tensor in self._run.training.unfilled()
        )
        return tensors, donor_state


def _request_stop() -> NoReturn:
    raise StopRequested
