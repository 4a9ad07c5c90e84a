"""Detects ranks that take different numbers of steps under DDP's ``join()``.

A rank that has run out of batches mirrors DDP's collectives and no others, and its optimizer stands
still.  From then on the ranks share neither step boundaries nor optimizer state, so there is no
consistent snapshot to take.  torch has no hook for this, so three methods of ``Join`` are wrapped.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join

from ftrain.checkpoint.device import cuda_in_use, on_stream, own_stream, rank_gpu
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.catalog import SESSION
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl

_current: weakref.ref[JoinWatch] | None = None


class JoinWatch:
    """Follows the ``join()`` contexts of this process.

    Args:
        modules: the DDP modules; a context may be open already.
        counts: this rank's steps and optimizer steps.
        waiting: entered while this rank mirrors the others.
        on_uneven: called once, when :attr:`uneven` becomes true.
    """

    def __init__(
        self,
        modules: Iterable[Any],
        counts: Callable[[], tuple[int, int]],
        waiting: Callable[[], AbstractContextManager[None]],
        on_uneven: Callable[[], None],
    ) -> None:
        global _current
        self.uneven = False
        self.inside = any(module._join_config.enable for module in modules)
        self.when_all_joined: Callable[[], None] | None = None
        self._counts = counts
        self._waiting = waiting
        self._on_uneven = on_uneven
        self._active: tuple[Any, int] | None = None  # all-reduce that counts active ranks, of all
        _wrap_join()
        _current = weakref.ref(self)

    def end_step(self) -> None:
        """Check whether every rank took part in this step."""
        active, self._active = self._active, None
        if active is not None and not self.uneven:
            work, ranks = active
            if _count_of(work) < ranks:
                self._set_uneven()

    def enter(self, original: Callable[[Any], Any], join: Any) -> Any:
        """A context begins."""
        self.inside = join._enable
        return original(join)

    def forward(self, original: Callable[[Any], Any], joinable: Any) -> Any:
        """This rank tells the others that it still has a batch."""
        try:
            work = original(joinable)
        except RuntimeError:  # throw_on_early_termination
            self._leave()
            raise
        if work is not None and self.inside:
            self._active = work, joinable.join_process_group.size()
        return work

    def mirror(self, original: Callable[[Any], Any], join: Any) -> Any:
        """This rank has no batch left, and asks how many ranks have."""
        with self._waiting():
            active = original(join)
        if not active:
            # Uneven batches alone prove nothing: they may have been those of a validation.
            if _counts_differ(join, self._counts()) and not self.uneven:
                self._set_uneven()
            deferred = self.when_all_joined
            self._leave()
            if deferred is not None:
                deferred()
        elif join._throw_on_early_termination:
            self._leave()
        return active

    def _set_uneven(self) -> None:
        self.uneven = True
        self._on_uneven()

    def _leave(self) -> None:
        self.inside, self._active, self.when_all_joined = False, None, None


def _count_of(work: Any) -> float:
    """The active ranks' count, read in a side stream so as not to wait for the step's kernels."""
    with on_stream(own_stream(rank_gpu(), "counts")) if cuda_in_use() else nullcontext():
        return float(work.get_future().wait()[0].item())


def _counts_differ(join: Any, counts: tuple[int, int] | None) -> bool:
    """Whether the ranks' counts differ; a collective.  None: this rank has none."""
    values = [-(2**40)] * 4 if counts is None else [*counts, *(-count for count in counts)]
    extremes = torch.tensor(values, device=join._device)
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group=join._process_group)
    return bool(extremes.sum() > 0)


@functools.cache
def _wrap_join() -> None:
    def watched(method: Callable[..., Any], original: Callable[[Any], Any], joinable: Any) -> Any:
        watch = _current() if _current is not None else None
        if watch is not None:
            return method(watch, original, joinable)
        result = original(joinable)
        if method is JoinWatch.mirror and not result:
            _counts_differ(joinable, None)  # other ranks may not have collected their Session
        return result

    def notify(original: Callable[[Any], Any], joinable: Any) -> Any:
        """Every DDP forward calls this, also under torch.compile: without join() it is trivial."""
        if not joinable._join_config.enable:
            return original(joinable)
        return watched(JoinWatch.forward, original, joinable)

    patches = Patches(SESSION)
    patches.wrap(Join, "notify_join_context", notify)
    patches.wrap(Join, "__enter__", functools.partial(watched, JoinWatch.enter))
    patches.wrap(Join, "_get_num_nonjoined_procs", functools.partial(watched, JoinWatch.mirror))


@observer(Order.STATE + 2)
class _JoinObserver(StepObserver):
    """Ends the snapshots once ranks take different numbers of steps under DDP's ``join()``."""

    _lifecycle: StepControl

    def __init__(self, lifecycle: StepControl) -> None:
        super().__init__(lifecycle)
        self._watch = JoinWatch(
            self._run.ddp.modules,
            lambda: (lifecycle.run.step, lifecycle.optimizer_steps),
            lambda: lifecycle.in_phase(Phase.UNTRACKED),
            self._on_uneven,
        )

    def step_counted(self) -> None:
        self._watch.end_step()

    def defers_last_snapshot(self, take: Callable[[], None]) -> bool:
        if self._watch.inside:  # other ranks may have more steps, and saving may be a collective
            self._watch.when_all_joined = take
        return self._watch.inside

    def objection(self, *, regroup: bool) -> str:
        return "it uses join()" if self._watch.uneven or self._run.ddp.joining else ""

    def _on_uneven(self) -> None:
        self._lifecycle.stop_snapshots()
        self._lifecycle.warn(
            "the ranks take different numbers of steps under join(), so later steps are not "
            "saved, and a restart repeats them: to protect the whole run, give every rank the "
            "same number of batches, as DistributedSampler does"
        )
