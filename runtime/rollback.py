"""Rolling back in place: the rank goes from one generation to the next in the same process.

A rank reports its failure and waits.  The coordinator names a step boundary that no rank has
passed, so no collective is pending there.  All ranks go on to it, close their generation and park,
and the agent gives them the next generation or kills them.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch

from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.comms.environment import verify_plan
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.telemetry import Word
from ftrain.runtime import entry
from ftrain.runtime.monitor.loss_watch import LossWatch
from ftrain.runtime.pipeline.stage import StageState
from ftrain.runtime.state.held_values import HeldValue
from ftrain.runtime.state.loop_variables import LoopVariables
from ftrain.runtime.state.random_state import set_random_state
from ftrain.runtime.state.training_state import TrainingState

if TYPE_CHECKING:
    from ftrain.runtime.lifecycle import StepLifecycle


class Rollback:
    """A rank's part in a rollback in place.  :meth:`obstacle` decides whether it can take part."""

    def __init__(self, lifecycle: StepLifecycle) -> None:
        self.vetoes: list[Callable[[], str]] = []  # each returns an obstacle, or ""
        self.requested = False  # by this rank, which takes no snapshot from then on
        self.in_loop = False
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._in_epoch = False
        self._earliest_step = 0
        self._modules: list[torch.nn.Module] = []
        self._parameters: list[torch.Tensor] = []
        self._flags: list[object] = []
        self._held = HeldValue(None)
        self._variables = LoopVariables()

    @property
    def pending(self) -> bool:
        """Whether this rank or another has asked for a rollback."""
        return self.requested or bool(self._lifecycle.generation.page[Word.PARK])

    @contextlib.contextmanager
    def loop(self, *, in_epoch: bool) -> Iterator[None]:
        """Around a loop that takes the step number and the batch from ftrain in every step."""
        run = self._run
        if entry.launcher() is not None:
            # The code before an epoch's loop has run once, and no earlier snapshot includes that.
            self._earliest_step = max(1, run.step + in_epoch)
            self._modules = [m for model in run.training.models.values() for m in model.modules()]
            self._parameters = list(run.training.named_parameters().values())
            self._flags, self._held = self._unsaved_flags(), HeldValue(run.user)
            self._variables.remember(self._saved_objects())
            self.in_loop, self._in_epoch = True, in_epoch
        try:
            yield
        finally:
            self.in_loop = False
            self.leave()

    def step_ended(self) -> None:
        """A change that no restore undoes rules out the earlier steps."""
        if self.in_loop and (flags := self._unsaved_flags()) != self._flags:
            self._flags, self._earliest_step = flags, self._run.step

    def _unsaved_flags(self) -> list[object]:
        return [
            [module.training for module in self._modules],
            [parameter.requires_grad for parameter in self._parameters],
            [order is not None for order in self._run.ddp.orders],
        ]

    def _saved_objects(self) -> list[object]:
        run, training = self._run, self._run.training
        registered = [*training.optimizers.values(), *training.objects.values(), *self._modules]
        loader = [getattr(run.data.data, name, None) for name in ("sampler", "generator")]
        return [*registered, run.data.data, *loader, run.user, *run.user.values()]

    def obstacle(self) -> str:
        """Why a rollback in this process would not be exact; "" if it would be."""
        lifecycle, run = self._lifecycle, self._run
        context = lifecycle.generation.environment.context
        if context is None or not (context.smp_socket and context.formation.snapshots):
            return "there are no snapshots in memory"
        obstacles = {
            "it is not in a loop over session.steps()": not self.in_loop,
            "it is in a replica group": lifecycle.strategy.connected,
            "its optimizer runs in a CUDA graph": lifecycle.graphed,
            "it uses join()": not lifecycle.in_lockstep or run.ddp.joining,
            "it is a pipeline stage": StageState.of(run.training) is not None,
            "a framework's engine holds its state": type(run.training) is not TrainingState,
            "its data can't be rewound": not run.data.rewindable,
            "ftrain verify traces it": verify_plan() is not None,
        }
        if self.in_loop and (name := self._variables.changed(self._saved_objects())):
            obstacles[f"its loop changes the variable `{name}`, which is not saved"] = True
        found = (*(why for why, holds in obstacles.items() if holds), *(v() for v in self.vetoes))
        return next(filter(None, found), "")

    def _obstacle_at_boundary(self) -> str:
        if not self._lifecycle.stepped:
            return "it is accumulating gradients"
        for module in self._modules:
            for name in module._non_persistent_buffers_set:
                if (buffer := module._buffers.get(name)) is not None and buffer.isnan().any():
                    return f"its buffer {name}, which is not saved, has NaN values"
        return ""

    def request(self, error: BaseException) -> bool:
        """Report ``error`` as this rank's failure; False: it has to be raised instead."""
        launcher = entry.launcher()
        if launcher is not None and not (self.requested or self._lifecycle.stopping):
            if why := self.obstacle():
                self._lifecycle.warn(f"this rank can't roll back in place, because {why}")
            else:
                self.requested = launcher.report(error)
        return self.requested

    def at_boundary(self, *, last: bool = False) -> None:
        """While :attr:`pending`: roll back here, or return because another step is needed first.

        ``last``: the loop has no further step.
        """
        launcher, lifecycle, step = entry.launcher(), self._lifecycle, self._run.step
        assert launcher is not None
        stop_step = self._wait_for_stop_step()
        if why := self.obstacle():
            launcher.restart(why)
        if stop_step > step and not last:
            return
        if stop_step != step:
            launcher.restart("the ranks did not reach the same step")
        StreamEvents(gpus_of(self._parameters)).synchronize()  # its collectives are complete
        if why := self._obstacle_at_boundary():
            launcher.restart(why)
        try:
            lifecycle.close_generation()
            environment = launcher.park(self._earliest_step)
            self.requested, user = False, dict(self._run.user)
            self._discard()
            lifecycle.open_generation(environment)
            self._run.user.update(self._held.merged(user, self._run.user))
            lifecycle.start()
        except Exception as error:  # the script must not see it, nor the snapshot be blamed
            failure = RuntimeError(f"the rollback in place failed: {type(error).__name__}: {error}")
            launcher.fail(failure.with_traceback(error.__traceback__))

    def can_return_to(self, step: int) -> bool:
        """Whether :meth:`return_to` is exact now, for the snapshot of boundary ``step``."""
        if self.obstacle() or self._obstacle_at_boundary():
            return False
        return step >= self._earliest_step and self._unsaved_flags() == self._flags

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
        self._run.data.discard(same_epoch=self._in_epoch)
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
        """The loop is left.  During a rollback, the code after it must not see the bad state."""
        launcher = entry.launcher()
        if launcher is not None and self.pending and not sys.is_finalizing():
            launcher.restart("it has left its training loop")


def reshard(models: Iterable[torch.nn.Module]) -> None:
    """After an evaluation, FSDP2 modules may still show temporary copies of their parameters."""
    if (fsdp := sys.modules.get("torch.distributed.fsdp")) is not None:
        for module in (module for model in models for module in model.modules()):
            if isinstance(module, fsdp.FSDPModule):
                module.reshard()
