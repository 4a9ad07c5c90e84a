"""One rank's part in a fleet that averages gradients over all replica groups in every step.

A *round* is one all-reduce over the groups, together with the backward passes whose gradients it
sums.  An optimizer step has one round, except under ``batch_policy="constant"``, where further
rounds make up for a lost group.  A *loop body* is one iteration of the script's loop; with gradient
accumulation, a round spans several.  The *members* of a round are the groups that are in its sum.
A group that has failed is *lost*, whereas one that has stopped gracefully has *left*.

The newest round is ``Gradients.current``.  It is *open* while its ``outcome`` is None.  When its
last backward pass ends, the hooks wait for the sum and set the outcome: AVERAGE (the gradients are
ready), NOTHING (the step is dropped) or MORE (the step needs another round).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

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
from ftrain.runtime.extensions.replicas.connection import FleetConnection, FleetPlace
from ftrain.runtime.extensions.replicas.gradients import Gathering, Gradients
from ftrain.runtime.extensions.replicas.healing import Healing
from ftrain.runtime.step.batch import Batch, BatchPolicy, Outcome

_LEAVE_S = 5.0  # how long close() tries to leave gracefully
_TRANSFER_ATTEMPTS_MAX = 20  # a change of membership or the loss of the donors ends an attempt
_ALONE_S = FleetSettings().alone_s  # after so long without a coordinator, a group counts as alone
# After the last step, the groups wait for lost ones at most so many times, and so long each time.
_FINAL_WAITS = 20
_FINAL_WAIT_S = 0.5

Load = Callable[[bytes], tuple[tuple[StateTensor, ...], Mapping[str, Any]]]
"""Loads another group's encoded non-tensor state.  Returns the live tensors that are still to be
filled, and a mapping that includes that group's :attr:`FleetMember.round_state`."""

Describe = Callable[[], tuple[tuple[StateTensor, ...], bytes]]
"""Returns the state at this step boundary: its live tensors, and everything else as bytes."""


class Sharding(NamedTuple):
    """How a round's data is sharded: the arguments of ``DataPosition.shard_batches``."""

    groups: int  # how many groups draw batches
    position: int  # this group's index among them
    quota: int  # how many batches are handed out at a time, over all groups


class FleetMember:
    """Joins the fleet, fetches its state if necessary, and averages gradients with other groups.

    ``SyncStrategy`` creates one in every rank at each start of the group's ranks, and calls it
    from the training thread in this order:

    1. :meth:`join`, once.
    2. For each loop body :meth:`begin`, then :meth:`before_update` if an optimizer steps, then
       :meth:`end_loop_body`.  The all-reduce needs no call: hooks run it inside ``backward()``
       (``gradients.py``).
    3. :meth:`finish` if the run is complete, and :meth:`close` in any case.

    Args:
        place: this rank's group and number, and how to reach the fleet.
        parameters: what the optimizers update, in the same order in all groups.
        modules: the DDP modules, which first average their gradients within this group.
        batch: the batch policy, and the number of backward passes in an optimizer step.
        terms: the matching settings.  The coordinator refuses a group whose settings differ.
        waiting: returns a context in which a wait for other groups is not taken for a hang.
        rates: returns the current learning rates, which the groups compare in every round.
        stopping: returns whether this group was asked to stop, and so waits for no more groups.
        end: stops the script at the newest step boundary, by raising an exception.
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
        self._waiting = waiting
        self._stopping = stopping
        self._stop_script = end
        # finish() sets these two: the monotonic time after which this rank stops waiting for absent
        # groups or an absent coordinator, and the groups that are present after the last step.
        self._leave_by_s = math.inf
        self._final_members: tuple[int, ...] = ()
        # False while a state transfer has overwritten only a part of this rank's state.
        self.state_intact = True

        self._connection = FleetConnection(
            place,
            terms,
            lambda: stopping() or time.monotonic() > self._leave_by_s,
            FleetSettings(),
            step,
        )
        self._fleet = self._connection.fleet
        self._server = self._connection.server
        self._formation = self._connection.formation

        self._gradients = Gradients(
            self._fleet, place.group, batch, parameters, modules, waiting, rates
        )
        self.fetched_bytes = 0  # of tensors, in the state transfer that succeeded
        # The members of the last round before this group's first.  join() sets them.
        self._members_at_join: tuple[int, ...] = ()

    # ---- joining

    def join(
        self, step: int, load: Load, note: Callable[[str], None], before: tuple[int, ...] = ()
    ) -> bool:
        """Enter the fleet, and return whether its state has replaced this group's own.

        Every rank of the group must call this once, after its own restore.  A group that enters a
        running fleet always takes the fleet's state, and the others wait for it in their next
        round.  If all groups are new, one with the highest step keeps its state, and the rest
        fetch that.

        Args:
            step: the step of the state that this rank has restored; 0 in a new run.
            load: loads another group's non-tensor state.  A repeated transfer calls it again.
            note: shows the user why admission takes long.
            before: the members of the round that produced the restored state, in their order.

        Raises:
            TimeoutError: the fleet has not admitted this group in time.
            RunEndedError: the other groups have finished the run.
            FleetLeftError: this group was removed or can't get the state, and has to restart.
        """
        own_step = step
        self._server.set_joining_step(own_step)
        with self._waiting():
            self._connection.enter(note)

        def is_current(view: int) -> bool:
            self._fleet.raise_if_over()
            return self._fleet.view == view

        for _ in range(_TRANSFER_ATTEMPTS_MAX):
            view, places = self._fleet.ring
            fleet = self._fleet
            transfer = Healing(fleet.access, places, fleet.next_number(0), fleet.check_members)
            try:
                encoded = transfer.find(own_step, goes_on=partial(is_current, view))
                if encoded is None:
                    # The fleet starts from this group's state.  If the same groups are back, keep
                    # their saved order, so that each goes on with the same shard of the data.
                    members = self._fleet.members
                    self._members_at_join = before if {*before} == {*members} else members
                else:
                    # This rank's state is about to be overwritten.  Step -1 keeps the fleet from
                    # starting from it, should all donors die before the transfer is complete.
                    own_step = -1
                    self.state_intact = False
                    self._server.set_joining_step(own_step)
                    tensors, round_state = load(encoded)
                    self.fetched_bytes = transfer.fetch(tensors)
                    self._connection.fetched_bytes += self.fetched_bytes
                    self._members_at_join = tuple(round_state["members"])
                    self._gradients.carried_passes = round_state["passes"]

                # Each rank has fetched on its own, so a failure may have left them disagreeing.
                self._formation.require_equal("step", step if encoded is None else transfer.step)
                self._members_at_join = self._formation.members(self._members_at_join)
                self._connection.settle()
                self.state_intact = True
                return encoded is not None
            except FleetLeftError:  # a kind of PeerLostError that another attempt can't cure
                raise
            except PeerLostError:
                self._fleet.raise_if_over()
        raise FleetLeftError("the fleet's state could not be had from any of its members")

    @property
    def incarnation(self) -> int:
        """A number that is equal on all ranks of the group, and new each time that it joins."""
        return self._fleet.access.identity.incarnation

    # ---- one step

    @property
    def batch(self) -> Batch:
        """The rule by which rounds are planned and their sums are used.  A trainer may set it."""
        return self._gradients.batch

    @batch.setter
    def batch(self, batch: Batch) -> None:
        self._gradients.batch = batch

    @property
    def members(self) -> tuple[int, ...]:
        """The members of the newest completed round, in ring order."""
        current = self._gradients.current
        if current is None:
            return self._members_at_join
        if current.outcome is None:  # the round is open, and knows its predecessor's members
            return current.before
        return current.op.handle.members

    @property
    def averaged(self) -> tuple[int, ...]:
        """The groups to report to the script as training together.

        Once a round is complete, these are its members without those that have just joined, whose
        gradients did not count.  While a round is open, they are :attr:`members`.  After
        :meth:`finish`, they are the groups that were still present.
        """
        if self._final_members:
            return self._final_members
        current = self._gradients.current
        if current is None or current.outcome is None:
            return self.members
        return tuple(member for member in self.members if member in current.before)

    @property
    def accumulating(self) -> bool:
        """Whether the optimizer step needs more backward passes after this loop body's."""
        current = self._gradients.current
        if current is None:
            return False
        if current.outcome is None:
            return current.needs_another_loop_body()
        return current.outcome is Outcome.MORE

    @property
    def round_state(self) -> dict[str, Any]:
        """What a joining group needs in order to plan the next round as the others do.

        That is :attr:`members`, and how many backward passes of the current optimizer step earlier
        rounds have summed.  Snapshots store it too.
        """
        return {"members": list(self.members), "passes": self._gradients.carried_passes}

    @property
    def end_requested(self) -> bool:
        """Whether the newest round is complete, and some group has asked in it to end the run."""
        current = self._gradients.current
        return current is not None and current.outcome is not None and current.ends

    @property
    def dropped(self) -> bool:
        """Whether the newest round's sum was discarded, so that this step must change nothing."""
        current = self._gradients.current
        return current is not None and current.outcome is Outcome.NOTHING

    def begin(self, step: int, describe: Describe, *, ends: bool = False) -> Sharding | None:
        """Open the next round unless one is open, and return how to shard the data for it.

        Call this before every loop body, before its batch is drawn.  It blocks while the
        membership is changing, and while the fleet has too few groups.

        The data is sharded over the members of the *previous* round.  All groups agree on those,
        even if only some have heard of a later failure.  A joining group that is not among
        them draws the first member's batches, and its gradients are discarded.

        Args:
            step: the number of completed steps, which must be equal in all groups.
            describe: returns the state that joining groups may fetch during this round.
            ends: ask all groups to end the run after this round.

        Returns:
            None if the open round goes on, so that the sharding stays as it is.
        """
        self.raise_if_lost()
        previous = self._gradients.current
        if previous is not None and previous.outcome is None:
            previous.begin_loop_body()
            return None

        with self._waiting():
            op = self._fleet.open(tag=0)
        self._server.offer(op.op.number, step, *describe())

        members = self.members
        own_group = self._place.group
        view = previous.op.handle.view if previous is not None else self._fleet.view
        index = members.index(own_group) if own_group in members else None
        passes_done = self._gradients.carried_passes
        batch = self._gradients.batch
        plan = batch.round(passes_done, len(members), index)
        current = Gathering(op, step, plan, members, view, ends=ends)
        if previous is not None and previous.outcome is Outcome.MORE:
            current.continue_step(previous)
        self._gradients.current = current

        # With a constant batch, the groups share the passes that the step still lacks.  Otherwise
        # each group draws one batch at a time.
        is_constant = batch.policy is BatchPolicy.CONSTANT
        quota = batch.accumulate - passes_done if is_constant else len(members)
        return Sharding(len(members), 0 if index is None else index, quota)

    def before_update(self, parameters: Iterable[torch.Tensor]) -> None:
        """Check that the gradients are averaged, and stop offering the state to joining groups.

        Call this before each ``optimizer.step()``, with that optimizer's ``parameters``.  It does
        not communicate: the all-reduce has already ended in the same way for all groups.

        Raises SessionError if the step comes too early or a gradient was not averaged,
        FleetLeftError if this group has to restart, or what :meth:`raise_if_lost` raises.
        """
        self.raise_if_lost()
        current = self._gradients.current
        # A backward pass has begun and never ended.  Some of its buckets may have been sent, and
        # those can't be taken back.
        if current is not None and current.begun:
            raise FleetLeftError(
                "a backward pass was broken off by an error that the script went on after: the "
                "replica group leaves the fleet and comes back"
            )
        if current is None or current.outcome in (None, Outcome.MORE):
            made = 0 if current is None else current.passes
            needed = 1 if current is None else current.plan.passes
            raise SessionError(
                f"optimizer.step() came after {made} of {needed} backward passes: say "
                "Session(accumulate=…) how many make a step, and step once session.accumulating "
                "is false (optimizers that take turns, and closures, are not averaged)"
            )
        self._gradients.require_all(parameters)

        # The next round checks that all groups have made the same number of updates.
        self._gradients.updates = (self._gradients.updates or 0) + 1
        self._gradients.replays |= in_cuda_graph()
        self._server.withdraw()

    def take_departure(self) -> bool:
        """Return whether a group has left gracefully during this optimizer step.

        Call this after the round is complete and before the update.  Only the first call for a
        round can return True, so that a script with several optimizers reacts once.
        """
        current = self._gradients.current
        if current is None or current.outcome is None:
            return False
        return current.take_departure()

    def agree_to_stop(self, own: bool) -> bool:
        """Return whether this group stops before the update; ``own`` is this rank's opinion.

        Every rank calls this after :meth:`take_departure` has returned True.  A stop request
        reaches the ranks at different times, so the first rank to call decides for all.
        """
        current = self._gradients.current
        assert current is not None
        return self._formation.first_value(f"stop{current.op.op.number}", str(own)) == str(True)

    def end_loop_body(self) -> tuple[tuple[int, int], ...]:
        """End a loop body, and return the batches that were drawn but not trained on.

        Call this after every loop body.  Only the first call after a round's completion returns
        batches: those of the groups that are missing from the sum, or all if it was discarded.
        Each is a pair for ``DataPosition.give_back``: the index of the group that drew the batch,
        and the batch's age, where 0 is that group's newest.
        """
        current = self._gradients.current
        if current is None:
            return ()
        if current.outcome is None:
            current.end_loop_body()
            return ()
        return current.take_unused_batches()

    def raise_if_lost(self) -> None:
        """Raise the error, if any, that a gradient hook has stored instead of raising it."""
        error = self._gradients.error
        # A stop request ends a wait for absent groups with FleetLeftError.  That is no failure.
        if isinstance(error, FleetLeftError) and self._stopping():
            self._stop_script()
        if error is not None:
            raise error

    # ---- leaving

    def finish(self, step: int, describe: Describe) -> None:
        """Wait some seconds for lost groups to return, so that they can fetch the final state.

        Every rank of every group calls this once, after the run's last ``step``.
        """
        # A round is still open if begin() was called and the data then had no batch left.
        current = self._gradients.current
        open_op = current.op if current is not None and current.outcome is None else None
        # If a loop body had no backward pass here, the other groups may have put gradients into
        # that round, which an empty contribution would not match.
        if current is not None and open_op is not None and current.skipped:
            return

        self._fleet.ended_s = time.time()
        self._leave_by_s = time.monotonic() + _FINAL_WAITS * _FINAL_WAIT_S
        try:
            with self._waiting():
                self._serve_final_state(open_op, step, describe)
        except FleetLeftError:
            # Training is complete, so losing the fleet is harmless.  But without a coordinator,
            # this group can't know whether any other is alive, and must not rely on one.
            if self._fleet.absent_s > _ALONE_S:
                self._final_members = (self._place.group,)

    def _serve_final_state(self, op: FleetOp | None, step: int, describe: Describe) -> None:
        """Run empty rounds, in which returning groups fetch the state, until no group is lost.

        ``op`` is the all-reduce of a round that is already open, if there is one.
        """
        lost: frozenset[int] = frozenset()
        for _ in range(_FINAL_WAITS):
            self._fleet.wait_for_members(lost, _FINAL_WAIT_S)
            op = op or self._fleet.open(tag=0)
            self._server.offer(op.op.number, step, *describe())
            self._fleet.add(op, _empty_all_reduce, last=True)
            self._final_members = self._fleet.members  # in case the wait raises
            op.handle.wait()

            # The handle is equal on all ranks of this group, so they leave the loop together.
            # The fleet's current membership need not be.
            lost = op.handle.lost
            self._final_members = op.handle.members
            op = None
            if not lost:
                return

    def close(self) -> None:
        """Remove the gradient hooks and leave the fleet: gracefully, unless a round has failed."""
        self._gradients.close()
        current = self._gradients.current
        if current is not None and current.outcome is None:
            self._fleet.take_back(current.op)
        self._connection.close(_LEAVE_S if self._gradients.error is None else None)


def _empty_all_reduce(_rank: int, _ranks: int) -> Work:
    """Return an all-reduce of no elements, which serves as a barrier."""
    empty = memoryview(bytearray())
    arithmetic = Arithmetic(Reduction.SUM, torch.float32)
    return Work(Kind.ALL_REDUCE, 0, arithmetic.dtype.itemsize, empty, empty, arithmetic)


def parameters_of(optimizers: Mapping[str, torch.optim.Optimizer]) -> list[torch.Tensor]:
    """Return the optimizers' parameters in order, without duplicates."""
    by_id: dict[int, torch.Tensor] = {}
    for optimizer in optimizers.values():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                by_id.setdefault(id(parameter), parameter)
    return list(by_id.values())
