"""Runs one update in N twice, from the snapshot before it, and compares the results.

The ranks do this among themselves, within their generation.  The update is not counted and gets no
snapshot until its result stands.  So the snapshot before it stays the newest, a wrong result
reaches no checkpoint, and a failure meanwhile is an ordinary one.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from ftrain.checkpoint.capture.checksums import checksum
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.protocol.audit import Auditor, Outcome, Run, Verdict
from ftrain.runtime.base import rank_process
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.process_group import peer_failed
from ftrain.runtime.extensions.checks.step_trace import computed_digests
from ftrain.runtime.extensions.numerics.backward import (
    add_listener,
    parameters_behind,
    remove_listener,
)
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.state.values.digests import full_digest, is_dense
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.rollback.parking import RollbackControl


class AuditObserver(StepObserver):
    """Whether a rank enters a collective here depends only on what all ranks know."""

    _lifecycle: RollbackControl

    def __init__(self, lifecycle: RollbackControl) -> None:
        super().__init__(lifecycle)
        self._own = _OwnValues()
        self._obstacle = ""
        self._syncs: list[bool] = []  # whether each DDP module broadcasts its buffers next
        self._waited_s = self._first_ended_s = 0.0

    def loop_started(self) -> None:
        """Plan the first audit."""
        environment, plan = self._generation.environment, self._generation.plan
        node = environment.context.node if environment.context is not None else 0
        every = environment.config.numerics.audit_every_steps
        self._auditor = Auditor(every, self._run.step, environment.rank, node)
        if plan is not None and not plan.audits:
            self._auditor.turn_off()

    def before_snapshot(self) -> None:
        """Advance the auditor.  Unlike :meth:`step_ended`, it also runs before a rollback."""
        if self._lifecycle.stepped:
            self._auditor.at_boundary(self._run.step)
        if self._auditor.start == self._run.step and self._lifecycle.skips.due(self._run.step):
            self._auditor.postpone()

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """Complete the snapshot before the audited update can write to anything."""
        if self._auditor.start == self._run.step and not self._lifecycle.rollback.obstacle():
            began_s = time.monotonic()
            self._lifecycle.keep_last()
            self._generation.backend.drain()
            self._waited_s = time.monotonic() - began_s
            self._syncs = [module.require_forward_param_sync for module in self._run.ddp.modules]

    def step_began(self, now_ns: int) -> None:
        """Watch the backward passes of an audited update."""
        if self._auditor.start == self._run.step:
            self._obstacle = self._lifecycle.rollback.obstacle()
            self._own.start()

    def repeats_update(self) -> bool:
        """Compare an audited update with its earlier runs, and go back if it needs another."""
        lifecycle, auditor, start = self._lifecycle, self._auditor, self._auditor.start
        if start is None or not lifecycle.stepped:
            return False
        own = self._own.stop()
        with lifecycle.in_phase(Phase.UNTRACKED):
            if not auditor.runs:
                self._first_ended_s = time.monotonic()
                if self._is_refused(start):
                    auditor.turn_off()
                    return False
                if not Agreement().everyone(self._can_repeat(start)):
                    auditor.postpone()
                    return False
            votes = auditor.vote(Run(computed_digests(self._run), own))
            if (verdict := auditor.decide(votes and Agreement().most(votes))) is None:
                self._go_back(start)
                return True
        self._report(verdict)
        return False

    def close(self) -> None:
        """Remove the hooks of an open audit."""
        self._own.remove()

    def _is_refused(self, start: int) -> bool:
        """A collective, after which the other ranks of the node have sealed their snapshots."""
        training, reporter = self._run.training, 0
        if self._lifecycle.in_lockstep and not self._run.ddp.joining:
            mine = training.rank if self._obstacle else training.world_size
            if (reporter := -Agreement().most([-mine])[0]) == training.world_size:
                return False
        cause = self._obstacle or "it uses join()"
        self._report(Verdict(outcome=Outcome.REFUSED, step=start, rank=reporter, cause=cause))
        return True

    def _can_repeat(self, start: int) -> bool:
        lifecycle, backend = self._lifecycle, self._generation.backend
        if lifecycle.stopping or lifecycle.rollback.pending:
            return False
        exact = lifecycle.rollback.can_return_to(start)
        return exact and isinstance(backend, SnapshotBackend) and backend.holds(start)

    def _go_back(self, start: int) -> None:
        backend, launcher = self._generation.backend, rank_process.launcher()
        assert isinstance(backend, SnapshotBackend)
        assert launcher is not None
        try:
            self._lifecycle.rollback.return_to(lambda: backend.reload(self._run.training, start))
        except Exception as error:  # the script must not see it, nor its batch be blamed
            if peer_failed(error):
                raise
            why = f"{type(error).__name__}: {error}"
            text = f"the audit can't restore step {own_step(start)}: {why}"
            launcher.fail(RuntimeError(text).with_traceback(error.__traceback__))
        for module, syncs in zip(self._run.ddp.modules, self._syncs, strict=False):
            module.require_forward_param_sync = syncs

    def _report(self, verdict: Verdict) -> None:
        if verdict.rank != self._run.training.rank:
            return
        seconds = self._waited_s + time.monotonic() - self._first_ended_s
        verdict = replace(verdict, epoch=self._generation.backend.epoch, seconds=seconds)
        if (launcher := rank_process.launcher()) is not None:
            launcher.report_audit(verdict)
        else:
            self._lifecycle.warn(str(verdict))


@observer(Order.CHECKS + 4)
def _observe(lifecycle: RollbackControl) -> StepObserver | None:
    every = lifecycle.generation.environment.config.numerics.audit_every_steps
    return AuditObserver(lifecycle) if every else None


class _OwnValues:
    """Checksums of a rank's losses, and of its gradients before they are averaged."""

    def __init__(self) -> None:
        self._sums: dict[object, torch.Tensor] = {}  # each adds up a value's backward passes
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}

    def start(self) -> None:
        self.remove()
        add_listener(self._on_backward)

    def stop(self) -> int:
        total = sum(int(full_digest(one), 16) for one in self._sums.values())
        self.remove()
        return total

    def remove(self) -> None:
        remove_listener(self._on_backward)
        for hook in self._hooks.values():
            hook.remove()
        self._sums, self._hooks = {}, {}

    def _on_backward(self, roots: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        for root in roots:
            self._add(None, root)
        for parameter in parameters_behind(roots):
            if parameter not in self._hooks:
                hook = unserializable_hook(partial(self._add, id(parameter)))  # type: ignore[no-untyped-call]
                self._hooks[parameter] = parameter.register_hook(hook)  # type: ignore[no-untyped-call]
        return roots

    def _add(self, owner: int | None, value: torch.Tensor | None) -> None:
        if value is None or torch.compiler.is_compiling():
            return
        if is_dense(local := local_part(value)):
            sums = checksum(local)
            key = owner, sums.device, len(sums)
            self._sums[key] = sums + self._sums.get(key, 0)
