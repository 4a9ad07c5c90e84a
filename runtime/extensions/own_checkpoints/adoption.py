"""``Session(start_step=)``: a new run continues from a checkpoint that the script has loaded."""

from __future__ import annotations

import operator
from typing import Any

from ftrain.comms.errors import SessionError
from ftrain.runtime.state.optimizers.optimizer_state import has_trained, steps_taken
from ftrain.runtime.state.run_state import Start
from ftrain.runtime.step.observers.base import Order, StepObserver, observer


def start_of(step: Any, updates: Any, batches_per_step: int, replicas: str | None) -> Start | None:
    """The Session's arguments as a value; raises :class:`SessionError`."""
    if step is None and updates is None:
        return None
    step = _whole("start_step", step)
    if updates is not None and (updates := _whole("start_updates", updates)) > step:
        raise SessionError(
            f"Session(start_step={step}, start_updates={updates}): a step has one update at most, "
            "so give start_step the number of passes through the loop"
        )
    if step and replicas:
        raise SessionError(
            "Session(start_step=…) can't be combined with replicas=, because the groups shard the "
            "data anew: pass start_step=0, and add the earlier steps in the script's schedule"
        )
    return Start(step, updates, step * batches_per_step)


def _whole(name: str, value: Any) -> int:
    try:
        if (number := operator.index(value)) >= 0:
            return number
    except TypeError:
        pass
    raise SessionError(f"Session({name}={value!r}): give a whole number, 0 or more")


@observer(Order.STATE + 6)
class _AdoptionObserver(StepObserver):
    """Moves a new run to its start step, or asks whether it should have one."""

    def restored(self) -> None:
        run, start, warn = self._run, self._run.start, self._lifecycle.warn
        run.data.may_start_at_end = start is not None and start.step > 0
        if start is None or start.step <= run.own_step:
            return
        if run.random is None:  # nothing was restored
            self._adopt(start)
        elif not self._generation.environment.restart_count:
            warn(
                f"start_step={start.step} is not used, because the run has its own state of step "
                f"{run.own_step}: to continue from the script's checkpoint, launch with --new"
            )

    def _adopt(self, start: Start) -> None:
        run = self._run
        run.step = run.step_offset + start.step
        run.updates = start.updates
        if run.updates is None:
            # A count just below the steps is from a loss scaler's skips, which are updates here.
            counted = self._counted()
            run.updates = counted if 0 < counted < 0.75 * start.step else start.step
        where = run.data.adopt(start.batches)
        self._lifecycle.warn(
            f"this run continues the script's training at step {start.step}{where}"
        )

    def loop_started(self) -> None:
        """Warn of a doubtful start, only now: a script may load after creating its Session."""
        run, warn = self._run, self._lifecycle.warn
        if run.random is not None or run.training.owner.is_trainer or run.training.rank:
            return
        scheduler = run.training.objects.get("scheduler")
        if run.start is not None and run.own_step and getattr(scheduler, "last_epoch", None) == 0:
            warn(
                f"warning: training continues at step {run.own_step}, but the scheduler has taken "
                "no step: unless it steps once per epoch, load its state before the Session"
            )
        if run.start is not None or run.own_step:
            return
        counted = self._counted()  # one step may only have created the state
        if counted > 1 or any(map(has_trained, run.training.optimizers.values())):
            taken = f"{counted} step{'s' * (counted > 1)}" if counted else "steps"
            warn(
                f"warning: the optimizer has already taken {taken}, but this new Session starts at "
                "step 0, and so do its data and any schedule that follows its step. Is that meant? "
                f"To continue the earlier training, pass Session(start_step={counted or 'N'}) and "
                "launch with --new. If it is meant, pass start_step=0"
            )

    def _counted(self) -> int:
        return max(map(steps_taken, self._run.training.optimizers.values()), default=0)
