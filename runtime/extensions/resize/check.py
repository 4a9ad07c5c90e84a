"""Reads the learning rates after a resize, and reports them, warns, or fails the resize."""

from __future__ import annotations

import traceback
import weakref
from contextlib import suppress
from functools import cached_property

from msgspec.structs import replace

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, ResizeError
from ftrain.comms.protocol.messages import Skip
from ftrain.recovery.protocol import resize_effect as rules
from ftrain.runtime.base.patching.catalog import RESIZE_CHECK
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.extensions.experiment.ownership import Experiment
from ftrain.runtime.extensions.resize import wording
from ftrain.runtime.extensions.resize.passes import BackwardPasses
from ftrain.runtime.script.frames import local_variables
from ftrain.runtime.script.guesses import Guesses
from ftrain.runtime.state.repartition.stages import data_parallel_size
from ftrain.runtime.state.resize.history import Check, Update, rates_of
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_EVENTS = ("before_optimizer", "before_snapshot")
_newest: weakref.ref[ResizeCheck] | None = None


@observer(Order.CHECKS + 8, RESIZE_CHECK)
class ResizeCheck(StepObserver):
    """Without a resize, it only tells each snapshot what an update is made of."""

    def __init__(self, lifecycle: StepView) -> None:
        global _newest
        super().__init__(lifecycle)
        _newest = weakref.ref(self)
        self._sizes = self._run.sizes
        self._read_step = -1  # whose rates were read last
        self._scheduled = True  # all rates so far are from schedulers that have kept their curves
        self._pinned: VersionKey | None = None  # by this check
        self._passes: BackwardPasses | None = None  # of a loop that fetches its own batches

    def loop_started(self) -> None:
        """Mute the events, unless there is a resize to check."""
        self._sizes.measure = guarded(RESIZE_CHECK)(self._measure)
        if not (self._run.data.has_batches or self._run.training.owner.is_trainer):
            self._passes = BackwardPasses(self._lifecycle)
        if self._sizes.size.check is None:
            self._mute(*_EVENTS)

    def before_optimizer(self) -> None:
        """Read the rates of this update."""
        check = self._sizes.size.check
        if check is None or self._read_step == self._run.step:
            return
        self._read_step = self._run.step
        check = replace(check, rates=(*check.rates, self._rates()))
        self._sizes.change(check=check)
        self._scheduled &= self._follows_schedules()
        if self._scheduled or check.returns:
            return
        self._require_rate(check)
        if rules.jump(check.rates, self._growth(check)):
            self._pin(check)  # now, since newer checkpoints may soon replace it

    def before_snapshot(self) -> None:
        """End the check after the last update that it needs."""
        check = self._sizes.size.check
        if check is None or not self._lifecycle.stepped:
            return
        if len(check.rates) > rules.UPDATES:
            self._report(check)
        elif self._run.has_limit and not (check.returns or self._follows_schedules()):
            self._require_rate(check)  # or the snapshot would keep what a scheduler has just set

    def before_finish(self) -> None:
        """Report what a run with fewer updates has shown."""
        check = self._sizes.size.check
        if check is not None and self._read_step >= 0:
            self._report(check)

    def loop_left(self) -> None:
        """Warn if the loop has ended at the script's limit, which growth has moved further."""
        run = self._run
        if run.finished or run.training.owner.is_trainer or not self._lifecycle.optimizer_steps:
            return
        counts = {"step": run.own_step, "update": run.updates or 0}
        for unit, (limit, end) in self._sizes.size.moved_limits().items():
            done = counts[unit]
            if not limit <= done < end:
                continue
            if done <= limit + 1 or self._lifecycle.optimizer_steps == 1:  # at its first test
                self._lifecycle.warn(wording.early_end(unit, done, end))

    def close(self) -> None:
        """Let go of the lifecycle."""
        self._sizes.measure = lambda step: None
        if self._passes is not None:
            self._passes.close()

    def explain(self, error: BaseException) -> str:
        """See :func:`explain_failure`."""
        check = self._sizes.size.check
        if check is None or not self._can_fail(check):
            return ""
        is_scheduler = self._run.training.hyperparameters.is_scheduler
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        in_scheduler = any(is_scheduler(local_variables(frame).get("self")) for frame in frames)
        # Only the function that has raised: one around the whole loop may have such a name too.
        in_function = any(
            Guesses.RATE_FUNCTION.search(frame.f_code.co_name) for frame in frames[-1:]
        )
        if not (in_scheduler or in_function):
            return ""
        return f"the schedule fails after the resize. {self._remedy(check)}"

    # ---- observing

    @cached_property
    def _batch_groups(self) -> int:
        return data_parallel_size(self._run.training)

    def _measure(self, step: int) -> Update | None:
        skips = self._lifecycle.skips
        if not skips.update_steps:
            return None
        groups = self._batch_groups
        if self._passes is not None:
            return Update(skips.update_steps, self._passes.most * groups)
        # An epoch's last update may be shorter.
        newest = (Skip(step - back, skips.update_steps) for back in (1, 2))
        batches = max(map(skips.batches_in, newest))
        samples = max(skips.source().global_batch(groups), groups)
        return Update(skips.update_steps, batches * samples, in_samples=samples > groups)

    def _rates(self) -> tuple[float, ...]:
        return rates_of(self._run.training.hyperparameters.live_groups())

    def _follows_schedules(self) -> bool:
        return self._run.training.hyperparameters.follows_schedules()

    def _growth(self, check: Check) -> float:
        return self._run.training.world_size / check.ranks_before

    # ---- certain damage

    def _can_fail(self, check: Check) -> bool:
        """A new launch has no size to return to, and neither has a job that is returning."""
        return check.in_launch and not check.returns and launcher() is not None

    def _require_rate(self, check: Check) -> None:
        run, now = self._run, self._rates()
        # A schedule may reach 0 for the run's last update.
        steps = max(1, self._lifecycle.skips.update_steps)
        ends = run.total_steps is not None and run.step + steps >= run.total_steps
        ends |= run.total_updates is not None and run.known_updates() + 1 >= run.total_updates
        if self._can_fail(check) and not ends and rules.has_stopped(check.rates[0], now):
            self._unpin()
            raise ResizeError(
                f"the learning rate is {max(now):.4g} after the resize, and was "
                f"{max(check.rates[0]):.4g}. {self._remedy(check)}"
            )

    def _remedy(self, check: Check) -> str:
        constant_batch = bool(self._generation.environment.config.launch.global_accumulation)
        after = self._measure(self._run.step) or Update()
        return wording.remedy(check.update_before, after, constant_batch=constant_batch)

    # ---- reporting

    def _report(self, check: Check) -> None:
        self._sizes.change(check=None)
        self._mute(*_EVENTS)
        if self._run.training.rank:
            return
        jump = None
        if not (self._scheduled or check.returns):
            jump = rules.jump(check.rates, self._growth(check))
        rates = jump or rules.first_change(check.rates) or (None, None)
        before, after = check.update_before, self._measure(self._run.step) or Update()
        effect = rules.ResizeEffect(
            step=check.step - self._run.step_offset,
            world_size=self._run.training.world_size,
            world_size_before=check.ranks_before,
            batch=after.size or None,
            batch_before=before.size or None,
            batch_unit="samples" if before.in_samples or after.in_samples else "batches",
            lr=rates[1],
            lr_before=rates[0],
            jumps=jump is not None,
        )
        text = wording.effect_line(effect, self._moved_limit())
        if jump is not None:
            text = wording.jump_warning(text, self._remedy(check), self._keep(check))
        else:
            self._unpin()
        if (link := launcher()) is not None:
            link.report_resize(f"ftrain: {text}", effect)
        else:
            note(text)

    def _moved_limit(self) -> str:
        moved = self._sizes.size.moved_limits().items()
        return next((f"the run now ends at {unit} {end}" for unit, (_, end) in moved), "")

    # ---- the checkpoint from before the resize

    def _store(self) -> DurableStore:
        owner = self._run.training.owner
        assert isinstance(owner, Experiment)
        return owner.checkpoints()

    def _pin(self, check: Check) -> VersionKey | None:
        """On rank 0: pin the checkpoint that the resize began with, if it still exists."""
        if self._run.training.rank or self._pinned is not None:
            return self._pinned
        with suppress(FtrainError):  # the warning says that none was kept
            store = self._store()
            key = next((one.key for one in store.versions() if one.step <= check.step), None)
            if key is not None and key not in store.pinned():
                store.pin(key)
                self._pinned = key
            return key
        return None

    def _unpin(self) -> None:
        if self._pinned is not None:
            with suppress(FtrainError):
                self._store().pin(self._pinned, pinned=False)
            self._pinned = None

    def _keep(self, check: Check) -> int | None:
        """Keep the checkpoints of the first and the newest jump: more could fill the disk."""
        key = self._pin(check)
        if self._pinned is not None:
            earlier = self._sizes.size.pinned
            for other in earlier[1:]:
                with suppress(FtrainError):  # the user may have deleted it
                    self._store().pin(other, pinned=False)
            self._sizes.change(pinned=(*earlier[:1], self._pinned))
        return key and key[1]


@guarded(RESIZE_CHECK)
def explain_failure(error: BaseException) -> str:
    """Why an elastic resize fails, if a schedule has raised ``error`` in its first updates."""
    check = _newest() if _newest is not None else None
    return check.explain(error) if check is not None else ""
