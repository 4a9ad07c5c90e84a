"""From backward passes to the average over all replica groups, with nobody having to ask for it."""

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

_WORDS = 5  # behind the last bucket, before those of the parameters
_MODULO = 4096  # of steps and marks, so that sums of them are exact in float32


@dataclass(slots=True)
class Gathering:
    """One round: the gradients of some backward passes, and their sum over all groups."""

    op: FleetOp
    step: int
    plan: Round
    before: tuple[int, ...]  # whose gradients were in the sum before
    since: int  # membership in which that was made
    passes: int = 0  # so far
    body: int = 0  # passes before the body that the script is in
    ready: dict[int, int] = field(default_factory=dict)  # bucket: gradients that are there
    reduced: dict[int, torch.Tensor] = field(default_factory=dict)  # by DDP, not in `grad` yet
    marks: Marks = field(default_factory=Marks)
    begun: bool = False  # the backward pass that runs now
    sent: int = 0  # buckets
    outcome: Outcome | None = None  # None: it is not over
    told: bool = False  # what came of it
    skipped: bool = False  # a body of the loop had no backward pass
    gone: frozenset[int] = frozenset()  # groups that left in order in the step's rounds before
    saw_off: bool = False  # it was asked who left
    ends: bool = False  # this group asks to end the run; after the sum: any group does

    @property
    def left(self) -> frozenset[int]:
        """Groups that left in order before this round's sum; it has to be known."""
        return frozenset(self.before) - {*self.op.handle.members} - self.op.handle.lost


class Gradients:
    """Sums one rank's gradients with those of its lane, bucket by bucket while backward runs.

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
        self._fleet, self._own, self._batch, self._waiting = fleet, own, batch, waiting
        self._rates = rates
        self._buckets = make_buckets(parameters, _WORDS, groups_of(modules))
        self._parameters: list[Any] = [p for bucket in self._buckets for p in bucket.parameters]
        self._bucket_of = {
            id(parameter): number
            for number, bucket in enumerate(self._buckets)
            for parameter in bucket.parameters
        }
        self._by_ddp = {id(p) for module in modules for p in module.module.parameters()}
        self._lock = threading.Lock()  # of what `now` has sent
        self.now: Gathering | None = None  # the newest round
        self.error: FtrainError | None = None  # that can't be raised inside backward
        self.done = 0  # passes of the step that are in the sums of rounds before
        self.moves: int | None = None  # steps of optimizers since the newest sum, if there was one
        self.replays = False  # steps are in a CUDA graph: who replays one tells nobody
        self._flags: list[int] = []  # which parameters have gradients in these
        self._hooks = [p.register_post_accumulate_grad_hook(self._grown) for p in self._parameters]
        for module in modules:
            tell_of_reduced(module, self._reduced)

    def require_all(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise SessionError if any of ``parameters`` has a gradient that was not averaged."""
        if any(p.grad is not None and id(p) not in self._bucket_of for p in parameters):
            raise SessionError(
                "parameters that were frozen, or not in the optimizer, when Session was made have "
                "gradients now, which the replica groups don't average: have them there and "
                "unfrozen when Session is made, and freeze them after that"
            )

    def close(self) -> None:
        """Remove the gradient hooks."""
        for hook in self._hooks:
            hook.remove()

    # ------------------------------------------------------------------ inside backward

    def _grown(self, parameter: torch.Tensor) -> None:
        """Note that backward has accumulated this parameter's gradient on this rank."""
        now = self.now
        if now is None or self.error is not None:
            return
        if now.outcome is not None:
            self.error = SessionError(
                "backward ran again after the gradients of the step were averaged: say "
                "Session(accumulate=…) how many backward passes make a step; with "
                "torch.utils.checkpoint give use_reentrant=False"
            )
            return
        if parameter.grad is not None and parameter.grad.is_sparse:
            self.error = sparse_gradient_error(f"a parameter of shape {list(parameter.shape)}")
            return
        if not now.begun:
            now.begun = True
            # Once more at the end: what DDP and FSDP2 do there, they have asked for by then.
            at_the_end(lambda: at_the_end(self._pass_over))
        if id(parameter) not in self._by_ddp:
            self._count(now, [parameter])

    def _reduced(self, parameters: Sequence[torch.Tensor], grads: Sequence[torch.Tensor]) -> None:
        """Take gradients that DDP has averaged within the replica group; any thread may call it."""
        now = self.now
        if now is not None and now.outcome is None and self.error is None:
            now.reduced.update((id(p), grad) for p, grad in zip(parameters, grads, strict=True))
            self._count(now, parameters)

    def _count(self, now: Gathering, parameters: Sequence[torch.Tensor]) -> None:
        if now.passes < now.plan.passes - 1 or not now.plan.weight:
            return
        with self._lock:
            for parameter in parameters:
                bucket = self._bucket_of.get(id(parameter))
                if bucket is not None:
                    now.ready[bucket] = now.ready.get(bucket, 0) + 1
                    now.marks.set(bucket, parameter)
            while now.sent < len(self._buckets) - 1:  # the last one says what all had
                bucket = now.sent  # they go in order, so that they mean the same everywhere
                if now.ready.get(bucket, 0) < len(self._buckets[bucket].parameters):
                    return
                self._send(now)

    def _send(self, now: Gathering) -> None:
        number, now.sent = now.sent, now.sent + 1
        bucket = self._buckets[number]
        last = number == len(self._buckets) - 1
        # Not in make(), which holds the fleet's lock: heartbeats would stop while the GPU works.
        now.marks.wait(number)

        def make(rank: int, ranks: int) -> Work:
            bucket.pack(now.reduced)
            if last:
                self._say(now, bucket.words)
            if self._brings_sum(now):
                bucket.add_carried()
            data, size = memory(bucket.share), bucket.share.element_size()
            how = Arithmetic(Reduction.SUM, bucket.share.dtype)
            count = bucket.share.numel()
            return Work(Kind.ALL_REDUCE, count, size, data, data, how, priority=-number)

        self._fleet.add(now.op, make, last=last)

    def _brings_sum(self, now: Gathering) -> bool:
        """Whether this group adds the earlier rounds' sum, as the first member still with it."""
        stayed = (m for m in self._fleet.members if self._fleet.stayed(m, now.since))
        holders = (member for member in stayed if member in now.before)
        return bool(self.done and self._flags) and next(holders, -1) == self._own

    def _pass_over(self) -> None:
        """End a backward pass; after the round's last, send the rest and wait for the sum."""
        now = self.now
        assert now is not None
        now.passes, now.begun = now.passes + 1, False
        if now.passes <= now.plan.idle:
            self._clear()
            now.reduced.clear()
        if now.passes < now.plan.passes or self.error is not None:
            return
        with self._lock:
            while now.sent < len(self._buckets):  # some parameters may have got no gradient
                for parameter in self._buckets[now.sent].parameters:
                    now.marks.set(now.sent, parameter)
                self._send(now)
        try:
            with self._waiting():
                now.op.handle.wait()
            now.outcome = self._take(now)
        except FtrainError as error:
            self.error = error
        now.reduced.clear()

    def _clear(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def _say(self, now: Gathering, words: torch.Tensor) -> None:
        """Fill ``words``: weight, step, end request, :meth:`_mark`, and which gradients exist."""
        flags = [int(parameter.grad is not None) for parameter in self._parameters]
        weight = now.plan.weight
        if self._brings_sum(now):
            weight += self.done
            flags = [here + before for here, before in zip(flags, self._flags, strict=True)]
        words.copy_(torch.tensor([weight, now.step % _MODULO, now.ends, *self._mark(), *flags]))

    def _mark(self) -> tuple[int, int]:
        """1 and a checksum of the updates since the last sum and the rates; (0, 0) if unknown."""
        if self.moves is None or self.replays:
            return 0, 0
        rates = [f"{rate:.9g}" for rate in self._rates()]  # other hosts may differ in the last bit
        return 1, zlib.crc32(repr((self.moves, rates)).encode()) % _MODULO

    def _take(self, now: Gathering) -> Outcome:
        """Check the completed sum, and apply the batch policy to it."""
        weight, steps, ends, known, marks, *flags = map(int, self._buckets[-1].words.tolist())
        members, now.ends = now.op.handle.members, ends > 0
        if steps != len(members) * (now.step % _MODULO):
            raise SessionError(
                f"the replica groups average gradients of different steps (here {now.step}): every "
                "group has to make as many optimizer steps as the others"
            )
        sure, mark = self._mark()
        if sure and marks != known * mark:
            raise SessionError(
                f"the replica groups have not all done the same after the average of step "
                f"{now.step - 1}, so their weights differ: one left optimizer.step() out, or has "
                "another learning rate (a scheduler that looks at the group's own loss?)"
            )
        self.moves = 0
        outcome = self._batch.outcome(weight, lost=not {*now.before} <= {*members})
        if outcome is not Outcome.AVERAGE:
            self._clear()
        if outcome is Outcome.MORE:
            self.done, self._flags = weight, [min(flag, 1) for flag in flags]
            for bucket in self._buckets:
                bucket.carry()
            return outcome
        self.done = 0
        first = 0
        for bucket in self._buckets if outcome is Outcome.AVERAGE else ():
            bucket.gather()
            count = len(bucket.parameters)
            bucket.unpack(weight, [flag > 0 for flag in flags[first : first + count]])
            first += count
        return outcome


def sparse_gradient_error(what: str) -> SessionError:
    """The error for a parameter or module with sparse gradients."""
    return SessionError(
        f"{what} has sparse gradients, which replica groups can't average: use sparse=False and "
        "a dense optimizer, or train in one replica group"
    )


def at_the_end(callback: Callable[[], None]) -> None:
    """Call it once the backward pass that runs now is over, in its thread."""
    engine: Any = torch.autograd.Variable
    engine._execution_engine.queue_callback(callback)
