"""One rank's part in a fleet that averages gradients in every step."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import (
    FleetLeftError,
    PeerLostError,
    SessionError,
)
from ftrain.comms.fleet.operations import FleetOp
from ftrain.comms.fleet.protocol.messages import MatchingSettings
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.runtime.extensions.replicas.connection import FleetConnection
from ftrain.runtime.extensions.replicas.connection import FleetPlace as FleetPlace
from ftrain.runtime.extensions.replicas.gradients import Gathering, Gradients
from ftrain.runtime.extensions.replicas.healing import Healing
from ftrain.runtime.step.batch import Batch, BatchPolicy, Outcome

_LEAVE_S = 5.0
_HEALINGS_MAX = 20
_ALONE_S = FleetSettings().alone_s
_LOOKS, _LOOK_S = 20, 0.5  # at the end, for groups that were lost

Load = Callable[[bytes], tuple[tuple[StateTensor, ...], Mapping[str, Any]]]
"""Takes everything but tensors; returns the tensors to be filled, and a member's ``standing``."""

Describe = Callable[[], tuple[tuple[StateTensor, ...], bytes]]
"""The state at this boundary: its tensors, and everything else."""


class FleetMember:
    """Joins the fleet, gets its state, and averages gradients with the others.

    Args:
        parameters: of all models, in the same order in all groups.
        terms, rates: the settings and current learning rates, which must match in all groups.
        waiting: a context in which this rank waits for other groups.
        stopping: whether this group is about to stop, and no longer waits for others.
        end: ends the script at the newest boundary.
        step: returns the step of this group's state, for the coordinator.

    Raises PeerLostError if the group's other ranks do not connect.
    """

    def __init__(
        self,
        place: FleetPlace,
        parameters: list[torch.Tensor],
        modules: Sequence[DistributedDataParallel] = (),
        batch: Batch = Batch(),  # noqa: B008 - it is frozen
        terms: MatchingSettings = (),
        waiting: Callable[[], AbstractContextManager[None]] = nullcontext,
        rates: Callable[[], Sequence[float]] = tuple,
        stopping: Callable[[], bool] = lambda: False,
        end: Callable[[], None] = lambda: None,
        step: Callable[[], int] = lambda: -1,
    ) -> None:
        self._place = place
        self._waiting, self._stopping, self._end = waiting, stopping, end
        self._end_s = math.inf  # when it leaves at the latest
        self._remaining: tuple[int, ...] = ()  # who is there behind the last step
        self.whole = True  # the state here: its own, or the fleet's
        self._connection = connection = FleetConnection(
            place,
            terms,
            lambda: stopping() or time.monotonic() > self._end_s,
            FleetSettings(),
            step,
        )
        self._fleet, self._server = connection.fleet, connection.server
        self._formation = connection.formation
        self.batch = batch
        self._gradients = Gradients(
            self._fleet, place.group, batch, parameters, modules, waiting, rates
        )
        self.bytes_healed = 0
        self._before: tuple[int, ...] = ()  # whose gradients were in the sum before it came

    # ------------------------------------------------------------------ coming

    def join(
        self, step: int, load: Load, note: Callable[[str], None], before: tuple[int, ...] = ()
    ) -> bool:
        """Join with the state of ``step``; returns whether the fleet's state has replaced it.

        ``note`` is told why that takes long; ``before`` are the members that made that state.
        Raises FleetLeftError, RunEndedError, or TimeoutError if the fleet does not admit it.
        """
        came_at = step
        self._server.came(came_at)
        with self._waiting():
            self._connection.enter(note)

        def goes_on(view: int) -> bool:
            self._fleet.raise_if_over()
            return self._fleet.view == view

        for _ in range(_HEALINGS_MAX):
            view, places = self._fleet.ring
            fleet = self._fleet
            healing = Healing(fleet.access, places, fleet.next_number(0), fleet.check_members)
            try:
                small = healing.find(came_at, goes_on=partial(goes_on, view))
                if small is None:
                    members = self._fleet.members  # where all are back, each draws what it drew
                    self._before = before if {*before} == {*members} else members
                else:
                    came_at, self.whole = -1, False
                    self._server.came(came_at)
                    tensors, standing = load(small)
                    self.bytes_healed = healing.fetch(tensors)
                    self._connection.fetched_bytes += self.bytes_healed
                    self._before = tuple(standing["members"])
                    self._gradients.done = standing["passes"]
                self._formation.require_equal("step", step if small is None else healing.step)
                self._before = self._formation.members(self._before)
                self._connection.settle()
                self.whole = True
                return small is not None
            except FleetLeftError:
                raise
            except PeerLostError:
                self._fleet.raise_if_over()
        raise FleetLeftError("the fleet's state could not be had from any of its members")

    @property
    def incarnation(self) -> int:
        """A number that is equal on all ranks of the group, and new each time that it joins."""
        return self._fleet.access.identity.incarnation

    # ------------------------------------------------------------------ a step

    @property
    def averaged(self) -> tuple[int, ...]:
        """The groups whose gradients count in the newest sum; after the last step, those left."""
        if self._remaining:
            return self._remaining
        now = self._gradients.now
        if now is None or now.outcome is None:
            return self.members
        return tuple(member for member in self.members if member in now.before)

    @property
    def members(self) -> tuple[int, ...]:
        """The groups that took part in the newest sum."""
        now = self._gradients.now
        if now is None:
            return self._before
        return now.before if now.outcome is None else now.op.handle.members

    @property
    def gathering(self) -> bool:
        """Whether the step takes more backward passes than the one of the body that runs now."""
        now = self._gradients.now
        if now is None or now.outcome is None:
            return now is not None and now.body + 1 < now.plan.passes
        return now.outcome is Outcome.MORE

    @property
    def standing(self) -> dict[str, Any]:
        """What a joining group has to know about the current step."""
        return {"members": list(self.members), "passes": self._gradients.done}

    @property
    def ends(self) -> bool:
        """Whether any group has asked in the newest sum to end the run."""
        now = self._gradients.now
        return now is not None and now.outcome is not None and now.ends

    def begin(
        self, step: int, describe: Describe, *, ends: bool = False
    ) -> tuple[int, int, int] | None:
        """Open a round at a boundary.  Returns the number of groups that draw samples, this one's
        index among them, and their total batches; None while gradients are still accumulating.

        The groups are the previous sum's members, on which all agree despite later changes.  A
        group that has just joined draws the first member's batches, which don't count for it.
        """
        self.raise_if_lost()
        now = self._gradients.now
        if now is not None and now.outcome is None:
            now.body = now.passes
            return None
        with self._waiting():
            op = self._fleet.open(tag=0)
        self._server.stand(op.op.number, step, *describe())
        before, own = self.members, self._place.group
        since = now.op.handle.view if now is not None else self._fleet.view
        place = before.index(own) if own in before else None
        done = self._gradients.done
        plan = self.batch.round(done, len(before), place)
        self._gradients.now = Gathering(op, step, plan, before, since, ends=ends)
        if now is not None and now.outcome is Outcome.MORE:  # it is the same step
            self._gradients.now.gone = now.gone | now.left
        constant = self.batch.policy is BatchPolicy.CONSTANT
        quota = self.batch.accumulate - done if constant else len(before)
        return len(before), place or 0, quota

    def end(self) -> tuple[tuple[int, int], ...]:
        """End a loop body.  Once the sum is known, returns the batches that did not count, each as
        its group's index and its distance from the newest batch.
        """
        now = self._gradients.now
        if now is not None and now.outcome is None and now.passes == now.body:
            now.skipped = True
        if now is None or now.outcome is None or now.told:
            return ()
        now.told = True
        return tuple(
            (place, back)
            for back in reversed(range(now.plan.passes))
            for place, one in enumerate(now.before)
            if now.outcome is Outcome.NOTHING or one not in self.members
        )

    @property
    def dropped(self) -> bool:
        """Whether the step that is under way changes nothing."""
        now = self._gradients.now
        return now is not None and now.outcome is Outcome.NOTHING

    def sees_off(self) -> bool:
        """Whether a group has left gracefully in the averaged step; true only once."""
        now = self._gradients.now
        if now is None or now.outcome is None or now.saw_off:
            return False
        now.saw_off = True
        return bool(now.gone | now.left)

    def agree_to_stop(self, own: bool) -> bool:
        """Whether to stop at this step, as decided by the group's first rank to call it."""
        now = self._gradients.now
        assert now is not None
        return self._formation.first_value(f"stop{now.op.op.number}", str(own)) == str(True)

    def moving(self, parameters: Iterable[torch.Tensor]) -> None:
        """Check that the gradients are averaged, before the optimizer updates ``parameters``."""
        self.raise_if_lost()
        now = self._gradients.now
        if now is not None and now.begun:  # some of its gradients may have left already
            raise FleetLeftError(
                "a backward pass was broken off by an error that the script went on after: the "
                "replica group leaves the fleet and comes back"
            )
        if now is None or now.outcome in (None, Outcome.MORE):
            made, passes = (0, 1) if now is None else (now.passes, now.plan.passes)
            raise SessionError(
                f"optimizer.step() came after {made} of {passes} backward passes: say "
                "Session(accumulate=…) how many make a step, and step once session.accumulating "
                "is false (optimizers that take turns, and closures, are not averaged)"
            )
        self._gradients.require_all(parameters)
        self._gradients.moves = (self._gradients.moves or 0) + 1
        self._gradients.replays |= in_cuda_graph()
        self._server.move()

    def finish(self, step: int, describe: Describe) -> None:
        """After the last step, wait some seconds for lost groups to fetch the final state."""
        now = self._gradients.now
        op = now.op if now is not None and now.outcome is None else None  # no batch was left for it
        if now is not None and op is not None and now.skipped:
            return  # the others may have gradients in it
        self._fleet.ended_s = time.time()
        self._end_s = time.monotonic() + _LOOKS * _LOOK_S
        try:
            with self._waiting():
                self._see_off(op, step, describe)
        except FleetLeftError:  # there is nothing left to do in it
            if self._fleet.absent_s > _ALONE_S:  # nobody says whether another one is there
                self._remaining = (self._place.group,)

    def _see_off(self, op: FleetOp | None, step: int, describe: Describe) -> None:
        lost: frozenset[int] = frozenset()
        for _ in range(_LOOKS):
            self._fleet.wait_for_members(lost, _LOOK_S)
            op = op or self._fleet.open(tag=0)
            self._server.stand(op.op.number, step, *describe())
            self._fleet.add(op, _nothing, last=True)
            self._remaining = self._fleet.members  # if nobody comes any more
            op.handle.wait()
            lost, self._remaining, op = op.handle.lost, op.handle.members, None
            if not lost:  # equal on all ranks of the group, as the membership may not be
                return

    def raise_if_lost(self) -> None:
        """Raise the error that ended this rank's part in the fleet, deferred from backward."""
        error = self._gradients.error
        if isinstance(error, FleetLeftError) and self._stopping():
            self._end()  # it waited for others when the stop came
        if error is not None:
            raise error

    def close(self) -> None:
        """Leave in order."""
        self._gradients.close()
        now = self._gradients.now
        if now is not None and now.outcome is None:
            self._fleet.take_back(now.op)
        self._connection.close(_LEAVE_S if self._gradients.error is None else None)


def _nothing(_rank: int, _ranks: int) -> Work:
    """An empty all-reduce, which serves as a barrier."""
    empty = memoryview(bytearray())
    how = Arithmetic(Reduction.SUM, torch.float32)
    return Work(Kind.ALL_REDUCE, 0, how.dtype.itemsize, empty, empty, how)


def parameters_of(optimizers: Mapping[str, torch.optim.Optimizer]) -> list[torch.Tensor]:
    """What the optimizers change, once each."""
    found: dict[int, torch.Tensor] = {}
    for optimizer in optimizers.values():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                found.setdefault(id(parameter), parameter)
    return list(found.values())
