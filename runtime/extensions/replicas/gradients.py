"""Averages gradients over all replica groups from inside ``backward()``, as DDP does over ranks.

``member.py`` defines a *round*, and opens each one.  Hooks do the rest:

1. A hook reports each gradient that is ready: autograd's for a plain or FSDP2 parameter, and DDP's
   communication hook (``reduced.py``) for one that is first averaged within the group.
2. In the round's last backward pass, each complete bucket is added to the round's all-reduce.  The
   buckets go in a fixed order, so that they match in all groups.
3. At the end of that pass, a callback sends the remaining buckets and waits for the sum.  The last
   bucket carries *metadata*, which is summed like the gradients.
4. The callback checks the metadata, applies the batch policy, and writes the average into ``grad``.

If a group dies meanwhile, the fleet completes the all-reduce or repeats it among the survivors.  A
repeat packs the buckets again from the gradients, which do not change before step 4.

The hooks don't raise ftrain's errors through autograd.  They store them in :attr:`Gradients.error`,
and ``FleetMember`` raises that before the next update or loop body.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain.comms.errors import FtrainError, SessionError
from ftrain.comms.fleet.collectives import memory
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.operations import FleetOp
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.work import Work
from ftrain.runtime.extensions.replicas.buckets import make_buckets
from ftrain.runtime.extensions.replicas.marks import Marks
from ftrain.runtime.extensions.replicas.reduced import groups_of, tell_of_reduced
from ftrain.runtime.step.batch import Batch, Outcome, Round

# The metadata begins with so many numbers, which Gradients._write_metadata lists.
_METADATA_FIELDS = 5
# Steps and checksums are sent modulo this, so that their sums are exact in float32.
_MODULO = 4096


@dataclass(slots=True)
class Gathering:
    """The state of one round on this rank, from ``FleetMember.begin`` until the next round.

    ``FleetMember`` moves it from one loop body to the next through the methods.  The hooks of
    :class:`Gradients` count the passes and buckets, and set the ``outcome``.
    """

    op: FleetOp  # the all-reduce, which has one part for each bucket
    step: int  # completed steps when the round began
    plan: Round  # this group's backward passes, and their weight in the sum
    before: tuple[int, ...]  # the previous round's members, over which the data is sharded
    since: int  # the fleet's view (its numbered membership) in which the previous round ran
    passes: int = 0  # backward passes that have ended
    body: int = 0  # the value of `passes` when the current loop body began
    # For each bucket's number, how many of its gradients are ready.
    ready: dict[int, int] = field(default_factory=dict)
    # Gradients that DDP has averaged but not yet written to `grad`, by id(parameter).
    reduced: dict[int, torch.Tensor] = field(default_factory=dict)
    marks: Marks = field(default_factory=Marks)  # GPU events after which a bucket can be read
    begun: bool = False  # a backward pass has begun and not ended
    sent: int = 0  # buckets that were added to the all-reduce
    outcome: Outcome | None = None  # the batch policy's decision; None while the round is open
    told: bool = False  # take_unused_batches() has returned them
    skipped: bool = False  # a loop body has ended without a backward pass
    gone: frozenset[int] = frozenset()  # groups that left gracefully in this step's earlier rounds
    saw_off: bool = False  # take_departure() has answered
    ends: bool = False  # this group asks to end the run; once the round is complete, any group does

    @property
    def left(self) -> frozenset[int]:
        """The groups that left gracefully since the previous round; valid once this one is over."""
        return frozenset(self.before) - {*self.op.handle.members} - self.op.handle.lost

    def continue_step(self, previous: Gathering) -> None:
        """Make this round a further one of the optimizer step that ``previous`` belongs to."""
        self.gone = previous.gone | previous.left

    def begin_loop_body(self) -> None:
        """Note that another loop body of this open round begins."""
        self.body = self.passes

    def needs_another_loop_body(self) -> bool:
        """Return whether this open round needs more passes after the current loop body's."""
        return self.body + 1 < self.plan.passes

    def end_loop_body(self) -> None:
        """Note that a loop body has ended, and has left this round open."""
        if self.passes == self.body:
            self.skipped = True

    def take_departure(self) -> bool:
        """Return whether a group has left gracefully in this optimizer step; True at most once."""
        if self.saw_off:
            return False
        self.saw_off = True
        return bool(self.gone | self.left)

    def take_unused_batches(self) -> tuple[tuple[int, int], ...]:
        """Return this completed round's batches that were not trained on; later calls get none.

        ``FleetMember.end_loop_body`` describes the pairs.
        """
        if self.told:
            return ()
        self.told = True
        return tuple(
            (index, age)
            for age in reversed(range(self.plan.passes))
            for index, group in enumerate(self.before)
            if self.outcome is Outcome.NOTHING or group not in self.op.handle.members
        )


class Gradients:
    """Sums one rank's gradients with those of the same-numbered ranks of the other groups.

    ``FleetMember`` owns it, and sets :attr:`current` for each round.  The hooks run in autograd's
    threads, or in the thread that completes one of DDP's all-reduces.

    ``own`` is this replica group's number.  See :class:`FleetMember` for the other arguments.
    """

    def __init__(
        self,
        fleet: Fleet,
        own: int,
        batch: Batch,
        parameters: Sequence[torch.Tensor],
        modules: Sequence[DistributedDataParallel],
        waiting: Callable[[], AbstractContextManager[None]],
        rates: Callable[[], Sequence[float]],
    ) -> None:
        self._fleet = fleet
        self._own_group = own
        self.batch = batch
        self._waiting = waiting
        self._rates = rates

        self._buckets = make_buckets(parameters, _METADATA_FIELDS, groups_of(modules))
        self._parameters: list[Any] = [p for bucket in self._buckets for p in bucket.parameters]
        # These two identify a parameter by its id().
        self._bucket_of = {
            id(parameter): number
            for number, bucket in enumerate(self._buckets)
            for parameter in bucket.parameters
        }
        self._in_ddp = {id(p) for module in modules for p in module.module.parameters()}

        self._lock = threading.Lock()  # guards the current round's `ready` and `sent`
        self.current: Gathering | None = None  # the newest round, open or complete
        self.error: FtrainError | None = None  # once it is set, the hooks do nothing more
        # Under batch_policy="constant", the buckets may carry the sum of this step's earlier
        # rounds.  These are the backward passes in that sum, and 1 for each parameter that has a
        # gradient in it.  A group that has just joined knows the passes, but has no sum or flags.
        self.carried_passes = 0
        self._carried_flags: list[int] = []
        # Calls of optimizer.step() since the newest completed round; None before the first one.
        self.updates: int | None = None
        # An optimizer step was captured in a CUDA graph, whose replays `updates` can't count.
        self.replays = False

        self._hooks = [
            p.register_post_accumulate_grad_hook(self._on_gradient) for p in self._parameters
        ]
        for module in modules:
            tell_of_reduced(module, self._on_ddp_bucket)

    def require_all(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise SessionError if any of ``parameters`` has a gradient that was not averaged."""
        if any(p.grad is not None and id(p) not in self._bucket_of for p in parameters):
            raise SessionError(
                "parameters that were frozen, or not in the optimizer, when Session was made have "
                "gradients now, which the replica groups don't average: have them there and "
                "unfrozen when Session is made, and freeze them after that"
            )

    def close(self) -> None:
        """Remove the parameters' gradient hooks."""
        for hook in self._hooks:
            hook.remove()

    # ---- during a backward pass

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Note a gradient.  Autograd calls this after accumulating into ``parameter.grad``."""
        current = self.current
        if current is None or self.error is not None:
            return
        if current.outcome is not None:
            self.error = SessionError(
                "backward ran again after the gradients of the step were averaged: say "
                "Session(accumulate=…) how many backward passes make a step; with "
                "torch.utils.checkpoint give use_reentrant=False"
            )
            return
        if parameter.grad is not None and parameter.grad.is_sparse:
            self.error = sparse_gradient_error(f"a parameter of shape {list(parameter.shape)}")
            return

        if not current.begun:
            current.begun = True
            # DDP and FSDP2 finish their gradients in callbacks of their own, which they may queue
            # later than this one.  A callback that is queued by a callback runs after all of those.
            at_the_end(lambda: at_the_end(self._end_pass))
        if id(parameter) not in self._in_ddp:
            self._send_ready_buckets(current, [parameter])

    def _on_ddp_bucket(
        self, parameters: Sequence[torch.Tensor], grads: Sequence[torch.Tensor]
    ) -> None:
        """Note gradients that DDP has averaged within this group.  Any thread may call this."""
        current = self.current
        if current is not None and current.outcome is None and self.error is None:
            current.reduced.update((id(p), grad) for p, grad in zip(parameters, grads, strict=True))
            self._send_ready_buckets(current, parameters)

    def _send_ready_buckets(self, current: Gathering, parameters: Sequence[torch.Tensor]) -> None:
        """Count the gradients of ``parameters`` as ready, and send the buckets that are due."""
        # Gradients still accumulate until the round's last pass.  A group with weight 0 must send
        # zeros, so it waits until _end_pass has cleared its gradients.
        if current.passes < current.plan.passes - 1 or not current.plan.weight:
            return
        with self._lock:
            for parameter in parameters:
                bucket = self._bucket_of.get(id(parameter))
                if bucket is not None:
                    current.ready[bucket] = current.ready.get(bucket, 0) + 1
                    current.marks.set(bucket, parameter)

            # The last bucket waits for the end of the pass, because its metadata says which
            # parameters have a gradient.
            while current.sent < len(self._buckets) - 1:
                bucket = current.sent
                if current.ready.get(bucket, 0) < len(self._buckets[bucket].parameters):
                    return
                self._send_next_bucket(current)

    def _send_next_bucket(self, current: Gathering) -> None:
        """Add the next bucket to the round's all-reduce.  The caller holds the lock."""
        number = current.sent
        current.sent = number + 1
        bucket = self._buckets[number]
        last = number == len(self._buckets) - 1
        # Wait for the GPU here.  make() runs under the fleet's lock, so a wait in it would block
        # the link thread, which answers the coordinator's pings.
        current.marks.wait(number)

        # The fleet calls this, from any thread, at each attempt of the all-reduce.
        def make(rank: int, ranks: int) -> Work:
            bucket.pack(current.reduced)
            if last:
                self._write_metadata(current, bucket.metadata)
            if self._adds_carried_sum(current):
                bucket.add_carried()
            data = memory(bucket.share)
            itemsize = bucket.share.element_size()
            arithmetic = Arithmetic(Reduction.SUM, bucket.share.dtype)
            count = bucket.share.numel()
            return Work(Kind.ALL_REDUCE, count, itemsize, data, data, arithmetic, priority=-number)

        self._fleet.add(current.op, make, last=last)

    def _adds_carried_sum(self, current: Gathering) -> bool:
        """Return whether this group contributes the sum of the step's earlier rounds.

        Every member of the previous round has kept that sum, but it must count only once.  So the
        first of them in the ring that has not restarted since then adds it.
        """
        stayed = (m for m in self._fleet.members if self._fleet.stayed(m, current.since))
        holders = (member for member in stayed if member in current.before)
        has_sum = bool(self.carried_passes and self._carried_flags)
        return has_sum and next(holders, -1) == self._own_group

    def _write_metadata(self, current: Gathering, metadata: torch.Tensor) -> None:
        """Fill in this group's metadata, which the all-reduce sums over the groups.

        In order: the weight of its gradients, its step, 1 if it asks to end the run, the pair from
        :meth:`_update_checksum`, and for each parameter a flag that is 0 if it has no gradient.
        """
        flags = [int(parameter.grad is not None) for parameter in self._parameters]
        weight = current.plan.weight
        if self._adds_carried_sum(current):
            weight += self.carried_passes
            flags = [own + carried for own, carried in zip(flags, self._carried_flags, strict=True)]
        step = current.step % _MODULO
        metadata.copy_(torch.tensor([weight, step, current.ends, *self._update_checksum(), *flags]))

    def _update_checksum(self) -> tuple[int, int]:
        """Return 1 and a checksum of :attr:`updates` and the learning rates; (0, 0) if unknown."""
        if self.updates is None or self.replays:
            return 0, 0
        rates = [f"{rate:.9g}" for rate in self._rates()]  # other hosts may differ in the last bit
        return 1, zlib.crc32(repr((self.updates, rates)).encode()) % _MODULO

    # ---- at the end of a backward pass

    def _end_pass(self) -> None:
        """Count a backward pass.  After the round's last, send the rest and wait for the sum.

        Autograd calls this just before ``backward()`` returns.
        """
        current = self.current
        assert current is not None
        current.passes += 1
        current.begun = False
        # The first `idle` passes of a round don't count.
        if current.passes <= current.plan.idle:
            self._clear_gradients()
            current.reduced.clear()
        if current.passes < current.plan.passes or self.error is not None:
            return

        # Any number of buckets may be left, since a parameter may have got no gradient.
        with self._lock:
            while current.sent < len(self._buckets):
                for parameter in self._buckets[current.sent].parameters:
                    current.marks.set(current.sent, parameter)
                self._send_next_bucket(current)

        try:
            with self._waiting():
                current.op.handle.wait()
            current.outcome = self._apply_sum(current)
        except FtrainError as error:
            self.error = error
        current.reduced.clear()

    def _apply_sum(self, current: Gathering) -> Outcome:
        """Check the completed sum, and use it as the batch policy says.

        The sum becomes the gradients, is discarded, or is carried into another round.  All groups
        have the same sum and members, so they decide alike.  Raises SessionError if the metadata
        shows that the groups have diverged.
        """
        metadata = map(int, self._buckets[-1].metadata.tolist())
        weight, step_sum, end_requests, checksum_count, checksum_sum, *flags = metadata
        members = current.op.handle.members
        current.ends = end_requests > 0

        # If all groups have sent the same number, the sum is that number times their count.
        if step_sum != len(members) * (current.step % _MODULO):
            raise SessionError(
                f"the replica groups average gradients of different steps (here {current.step}): "
                "every group has to make as many optimizer steps as the others"
            )
        has_checksum, checksum = self._update_checksum()
        if has_checksum and checksum_sum != checksum_count * checksum:
            raise SessionError(
                f"the replica groups have not all done the same after the average of step "
                f"{current.step - 1}, so their weights differ: one left optimizer.step() out, or "
                "has another learning rate (a scheduler that looks at the group's own loss?)"
            )
        self.updates = 0

        outcome = self.batch.outcome(weight, lost=not {*current.before} <= {*members})
        if outcome is not Outcome.AVERAGE:
            self._clear_gradients()
        if outcome is Outcome.MORE:
            self.carried_passes = weight
            self._carried_flags = [min(flag, 1) for flag in flags]
            for bucket in self._buckets:
                bucket.carry()
            return outcome

        self.carried_passes = 0
        if outcome is Outcome.AVERAGE:
            first = 0  # the index in `flags` of the bucket's first parameter
            for bucket in self._buckets:
                bucket.gather()
                count = len(bucket.parameters)
                bucket.unpack(weight, [flag > 0 for flag in flags[first : first + count]])
                first += count
        return outcome

    def _clear_gradients(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None


def sparse_gradient_error(what: str) -> SessionError:
    """Return the error for a parameter or module, named by ``what``, that has sparse gradients."""
    return SessionError(
        f"{what} has sparse gradients, which replica groups can't average: use sparse=False and "
        "a dense optimizer, or train in one replica group"
    )


def at_the_end(callback: Callable[[], None]) -> None:
    """Have autograd call ``callback`` when the running backward pass ends, before it returns."""
    engine: Any = torch.autograd.Variable
    engine._execution_engine.queue_callback(callback)
