"""Rolling back in place: the rank goes from one generation to the next in the same process.

A rank reports its failure and waits.  The coordinator names a step boundary that no rank has
passed, so no collective is pending there.  All ranks go on to it, close their generation and park,
and the agent gives them the next generation or kills them.

With ``recovery.in_place`` ranks also park so that some can be replaced: for a
planned move after a snapshot, and after a failure at the end of a discarded step.
A planned move takes that snapshot in any job.  A rank that can't park then waits to be killed.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Park
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base import rank_process
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.loading.loss_watch import LossWatch
from ftrain.runtime.state.random_state import set_random_state
from ftrain.runtime.state.tensors.sharding import reshard
from ftrain.runtime.step.rollback.obstacles import FrameworkLoop, ObservedSteps, Obstacles
from ftrain.runtime.step.rollback.replacement import RankReplacement, Replacement


class RollbackControl(ObservedSteps, Protocol):
    """The step lifecycle, as seen by a rollback and by the observers that take part in one."""

    rollback: Rollback
    discarding: bool

    def close_generation(self) -> None: ...
    def open_generation(self, environment: RankEnvironment) -> None: ...
    def start(self) -> None: ...
    def keep_update(self) -> None: ...


class Rollback:
    """A rank's part in a rollback in place.  ``obstacle()`` decides whether it can take part."""

    def __init__(self, lifecycle: RollbackControl, in_place: RankReplacement | None = None) -> None:
        self.requested = False  # by this rank, which takes no snapshot from then on
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._in_place, self._held = in_place is not None, HeldValue(None)
        self.obstacles = Obstacles(lifecycle, can_regroup=self._in_place)
        self.replacement = Replacement(lifecycle, self.obstacles, in_place)

    def obstacle(self, *, regroup: bool = False) -> str:
        """Why a rollback in this process would not be exact, or ""; see :meth:`Obstacles.find`."""
        return self.obstacles.find(regroup=regroup)

    @property
    def pending(self) -> bool:
        """Whether this rank is to park."""
        if self.requested or self.obstacles.warming_up:
            return True
        return self._lifecycle.generation.page[Word.PARK] != Park.NO

    @property
    def interrupted(self) -> bool:
        """Whether it is to park because its state is bad, so that it must not leave its loop."""
        return self.requested or self._reason not in (Park.NO, Park.MOVE)

    @property
    def _reason(self) -> Park:
        page = self._lifecycle.generation.page
        return Park.ABORT if self.obstacles.warming_up else Park(page[Word.PARK])

    @contextlib.contextmanager
    def loop(self, *, in_epoch: bool, framework: FrameworkLoop | None = None) -> Iterator[None]:
        """Wrap a loop that can roll back: one that takes each step and batch from ftrain."""
        if rank_process.launcher() is not None and (framework is None or self._in_place):
            self._held = HeldValue(self._run.user)
            self.obstacles.enter_loop(in_epoch, framework)
        try:
            yield
        finally:
            self.obstacles.in_loop = False
            self.leave()

    @contextlib.contextmanager
    def outside_loop(self) -> Iterator[None]:
        """Wrap a part of a step that can't be discarded, such as a framework's own save."""
        in_loop, self.obstacles.in_loop = self.obstacles.in_loop, False
        self.leave()
        try:
            yield
        finally:
            self.leave()
            self.obstacles.in_loop = in_loop

    def request(self, error: BaseException) -> bool:
        """Report ``error`` as this rank's failure; False: it has to be raised instead."""
        launcher = rank_process.launcher()
        if launcher is not None and not (self.requested or self._lifecycle.stopping):
            if why := self.obstacle():
                self._lifecycle.warn(f"this rank can't roll back in place, because {why}")
            else:
                self.requested = launcher.report(error)
        return self.requested

    def at_boundary(self, *, last: bool = False) -> None:
        """While :attr:`pending`: roll back, or return for another step; ``last``: none is left."""
        launcher, lifecycle = rank_process.launcher(), self._lifecycle
        assert launcher is not None
        if self.replacement.continues_warm_up(lifecycle.close_generation, last=last):
            return
        if not self._parks_here(launcher, last=last):
            return
        StreamEvents(gpus_of(self.obstacles.parameters)).synchronize()  # for its collectives
        if why := self.obstacles.at_boundary():
            launcher.restart(why)
        try:
            if not self.interrupted:
                lifecycle.keep_last()
            lifecycle.close_generation()
            environment = self.replacement.park(launcher)
            self.requested, self.obstacles.warming_up, user = False, False, dict(self._run.user)
            self._discard()
            lifecycle.open_generation(environment)
            self._run.user.update(self._held.merged(user, self._run.user))
            self.obstacles.remember_flags()
            if self.obstacles.framework is not None:
                self.obstacles.framework.restored()
            lifecycle.start()
            self.replacement.before_step()
        except Exception as error:  # the script must not see it, nor the snapshot be blamed
            failure = RuntimeError(f"the rollback in place failed: {type(error).__name__}: {error}")
            launcher.fail(failure.with_traceback(error.__traceback__))

    def _parks_here(self, launcher: rank_process.Launcher, *, last: bool) -> bool:
        step, stepped = self._run.step, self._lifecycle.stepped
        for call in self._lifecycle.observers.before_parking:
            call()
        stop_step = -1 if self._reason is Park.ABORT else self._wait_for_stop_step()
        reason = self._reason
        if reason is Park.MOVE and not self._saves_for_move(stop_step, last=last):
            return False
        if why := self.obstacle(regroup=reason is not Park.ROLLBACK):
            launcher.restart(why)
        if self.requested and reason is not Park.ROLLBACK:
            launcher.restart("its state is bad")
        if reason is Park.ABORT:  # DDP and FSDP2 finish an update's accumulation themselves
            return stepped or last
        if reason is Park.MOVE:  # all ranks find the same boundary
            return stepped and not last and step >= max(stop_step, self.obstacles.earliest_step)
        if stop_step != step and (stop_step < step or last):
            launcher.restart("the ranks did not reach the same step")
        return stop_step == step

    def _saves_for_move(self, stop_step: int, *, last: bool) -> bool:
        """Snapshot the first update from the agreed boundary on, even if this rank can't park.

        Returns False if another step has to come first.
        """
        lifecycle, page = self._lifecycle, self._lifecycle.generation.page
        if page[Word.SAVED_FOR_MOVE] or self.requested:
            return True
        if self._run.step < stop_step and not last:
            return False
        if not (lifecycle.stepped or last):
            lifecycle.keep_update()  # in case the accumulation outlasts the wait
            return False
        lifecycle.keep_last()
        lifecycle.generation.backend.finish()
        page[Word.SAVED_FOR_MOVE] = 1
        return True

    def can_return_to(self, step: int) -> bool:
        """Whether :meth:`return_to` is exact now, for the snapshot of boundary ``step``."""
        if self.obstacle() or self.obstacles.at_boundary():
            return False
        return step >= self.obstacles.earliest_step

    def return_to(self, restore: Callable[[], dict[str, Any]]) -> None:
        """Go back within the generation, to what ``restore`` loads.

        Every rank has to call it, after waiting for the step's work on its GPUs.
        """
        run, user = self._run, dict(self._run.user)
        self._discard()
        run.discard_step()
        loss, run.loss = run.loss, LossWatch(0)  # the snapshot is not under suspicion
        small = restore()
        run.load(small, lambda _: None)
        run.user.update(self._held.merged(user, run.user))
        run.hooks.start(self._lifecycle.warn)
        set_random_state(small["random"])
        run.loss, run.random = loss, None

    def _discard(self) -> None:
        """Drop what the loop has left behind, and a new process would not have."""
        self._run.data.discard(same_epoch=self.obstacles.in_epoch)
        reshard(self._run.training.models.values())
        for module in self._run.ddp.modules:
            module.require_forward_param_sync = True  # an evaluation turns it off

    def _wait_for_stop_step(self) -> int:
        lifecycle = self._lifecycle
        page = lifecycle.generation.page
        lifecycle.set_phase(Phase.HOLDING)
        lifecycle.generation.report_waiting(self._run.step)
        while not (page[Word.PARK] and page[Word.STOP_AT]):
            time.sleep(0.001)  # a field in shared memory has no event to wait for
        lifecycle.generation.report_waiting(None)
        return page[Word.STOP_AT] - 1

    def leave(self) -> None:
        """Restart the rank if it leaves the loop in a rollback, so no code sees the bad state."""
        launcher = rank_process.launcher()
        if launcher is not None and self.interrupted and not sys.is_finalizing():
            discarded = "a step that is discarded raises an exception, evaluates or leaves the loop"
            left = "it has left its training loop"
            launcher.restart(discarded if self._lifecycle.discarding else left)
