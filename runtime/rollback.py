"""Rolling back in place: the rank goes from one generation to the next in the same process.

A rank reports its failure and waits.  The coordinator names a step boundary that no rank has
passed, so no collective is pending there.  All ranks go on to it, close their generation and park,
and the agent gives them the next generation or kills them.

With ``recovery.in_place`` (see in_place/) ranks also park so that some can be replaced: for a
planned move after a snapshot, and after a failure at the end of a discarded step.  A standby rank
parks before its first restore, and a spare that warms up leaves its script.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn, Protocol

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain._compat import moved_names
from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.protocol.messages import Formation, Park
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.telemetry import Word
from ftrain.runtime import rank_process
from ftrain.runtime.monitor.loss_watch import LossWatch
from ftrain.runtime.observers.base import Events
from ftrain.runtime.observers.views import StepControl
from ftrain.runtime.state.fsdp1 import fsdp1_units
from ftrain.runtime.state.held_values import HeldValue
from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.loop_variables import LoopVariables
from ftrain.runtime.state.random_state import set_random_state
from ftrain.runtime.state.sharding import reshard
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.values.objects import module_of
from ftrain.runtime.values.walker import Change

_PLAIN = frozenset({bool, int, float, str, type(None)})
_WARM_UP_STEP = 1  # scripts evaluate and save in step 0
_WARM_UP_UPDATES = 3  # of an idle spare: Dynamo traces again when it sees other sizes


class FrameworkLoop(Protocol):
    """A framework's loop, which has counters of its own."""

    def obstacle(self) -> str: ...
    def flags(self) -> list[object]: ...  # as of the newest snapshot
    def saved_objects(self) -> list[object]: ...
    def restored(self) -> None: ...  # raises, to leave the framework's loop


class RankReplacement(Protocol):
    """The process groups of a rank under ``recovery.in_place``; see in_place/rank.py."""

    launcher: rank_process.Launcher
    warms_up: bool
    discarding: bool
    after_warm_up: Callable[[Any], NoReturn] | None

    @property
    def in_set_up(self) -> bool: ...
    @property
    def joining(self) -> bool: ...
    def unrecorded(self) -> contextlib.AbstractContextManager[None]: ...
    def end_set_up(self, obstacle: str, *, warms_up: bool) -> str: ...
    def expect(self, formation: Formation) -> None: ...
    def connect(self) -> None: ...


class RollbackControl(StepControl, Protocol):
    """The step lifecycle, as seen by a rollback and by the observers that take part in one."""

    rollback: Rollback
    observers: Events
    discarding: bool

    def close_generation(self) -> None: ...
    def open_generation(self, environment: RankEnvironment) -> None: ...
    def start(self) -> None: ...


class Rollback:
    """A rank's part in a rollback in place.  :meth:`obstacle` decides whether it can take part."""

    def __init__(self, lifecycle: RollbackControl, in_place: RankReplacement | None = None) -> None:
        self.vetoes: list[Callable[[], str]] = []  # like the observers' objections
        self.requested = False  # by this rank, which takes no snapshot from then on
        self.in_loop = False
        self.warming_up = False  # a standby rank runs a step without the run's state
        self.position_read = False  # by the script, whose set-up may then depend on it
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._in_place = in_place
        self._fsdp1 = bool(fsdp1_units(self._run.training.models.values()))
        self._framework: FrameworkLoop | None = None
        self._in_epoch = False
        self._earliest_step = 0
        self._modules: list[torch.nn.Module] = []
        self._parameters: list[torch.Tensor] = []
        self._flags: list[object] = []
        self._held = HeldValue(None)
        self._variables = LoopVariables()
        self._looked_at_variables = False
        self._settings: list[tuple[dict[str, Any], str]] = []  # modules' plain attributes

    @property
    def pending(self) -> bool:
        """Whether this rank is to park."""
        return self.requested or self._reason is not Park.NO

    @property
    def interrupted(self) -> bool:
        """Whether it is to park because its state is bad, so that it must not leave its loop."""
        return self.requested or self._reason not in (Park.NO, Park.MOVE)

    @property
    def alone(self) -> bool:
        """Whether this rank has yet to connect to the others, so that no collective waits."""
        return self.warming_up or (self._in_place is not None and self._in_place.joining)

    @property
    def _reason(self) -> Park:
        return Park.ABORT if self.warming_up else Park(self._lifecycle.generation.page[Word.PARK])

    def first_environment(self, environment: RankEnvironment) -> RankEnvironment:
        """Of the Session's first generation, for which a standby rank waits or warms up."""
        rank, context = self._in_place, environment.context
        if rank is None or context is None or not context.formation.standby:
            return environment
        if not rank.warms_up:
            return self._park(rank.launcher)
        self.warming_up = rank.discarding = True
        self._run.step, config = _WARM_UP_STEP, context.config
        private = replace(
            config,
            launch=replace(config.launch, run_dir=str(Path(rank.launcher.error_file).parent)),
            checkpoint=replace(config.checkpoint, enabled=False, dir="", remote=""),
        )
        return replace(environment, context=None, session_config=private)

    def restoring(self) -> contextlib.AbstractContextManager[None]:
        """Around a restore, whose collectives ranks that join running ones can do without."""
        return self._in_place.unrecorded() if self._in_place else contextlib.nullcontext()

    def before_step(self) -> None:
        """The set-up is over, and the collectives that follow are those of all ranks."""
        rank = self._in_place
        if rank is not None and rank.in_set_up:
            obstacle = self.known_obstacle(regroup=True)
            plain = not (self._in_epoch or self._framework or self.position_read)
            if why := rank.end_set_up(obstacle, warms_up=plain):
                self._lifecycle.warn(f"recovery.in_place can't replace this rank, because {why}")
        if rank is not None and self._lifecycle.optimizer_steps and not self._looked_at_variables:
            self._looked_at_variables = True
            if self.in_loop and (why := self._changed_variables()):
                self._lifecycle.warn(
                    f"recovery.in_place will restart all ranks, because {why}: use ftrain.keep(), "
                    "or a name that begins with _ for a value that training doesn't depend on"
                )
        if rank is not None and rank.joining:
            rank.connect()

    def join(self) -> None:
        """End the set-up early if this rank is joining others: its data needs collectives."""
        if self._in_place is not None and self._in_place.joining:
            self.before_step()

    @contextlib.contextmanager
    def loop(self, *, in_epoch: bool, framework: FrameworkLoop | None = None) -> Iterator[None]:
        """Around a loop that takes the step number and the batch from ftrain in every step."""
        run = self._run
        if rank_process.launcher() is not None and (
            framework is None or self._in_place is not None
        ):
            # The code before an epoch's loop has run once, and no earlier snapshot includes that.
            self._earliest_step = max(1, run.step + in_epoch)
            self._framework = framework
            self._modules = [m for model in run.training.models.values() for m in model.modules()]
            self._parameters = list(run.training.named_parameters().values())
            self._settings = _settings_of(self._modules, modes=framework is None)
            self._flags, self._held = self._unsaved_flags(), HeldValue(run.user)
            self._variables.remember(self._saved_objects(), _values_of(self._modules))
            self.in_loop, self._in_epoch = True, in_epoch
        try:
            yield
        finally:
            self.in_loop = False
            self.leave()

    @contextlib.contextmanager
    def outside_loop(self) -> Iterator[None]:
        """Around a part of a step that can't be discarded, such as a framework's own save."""
        in_loop, self.in_loop = self.in_loop, False
        self.leave()
        try:
            yield
        finally:
            self.leave()
            self.in_loop = in_loop

    def step_ended(self) -> None:
        """A change that no restore undoes rules out the earlier steps.  So does unfreezing, which
        tends to come with such changes: new hooks, a new wrapper, a longer list of schedules."""
        if self.in_loop and (flags := self._unsaved_flags()) != self._flags:
            self._flags, self._earliest_step = flags, max(self._earliest_step, self._run.step)

    def _unsaved_flags(self) -> list[object]:
        settled = [order is not None for order in self._run.ddp.orders]
        values = (attributes.get(name) for attributes, name in self._settings)
        settings = [value if type(value) in _PLAIN else type(value) for value in values]
        if self._framework is not None:  # its state has requires_grad and the training modes
            return [settled, settings, self._framework.flags()]
        return [settled, settings, [parameter.requires_grad for parameter in self._parameters]]

    def _saved_objects(self) -> list[object]:
        run, training = self._run, self._run.training
        registered = [*training.optimizers.values(), *training.objects.values(), *self._modules]
        registered += self._parameters
        loader = [getattr(run.data.data, name, None) for name in ("sampler", "generator")]
        registered += self._framework.saved_objects() if self._framework is not None else []
        return [*registered, run.data.data, *loader, run.user, *run.user.values()]

    def obstacle(self, *, regroup: bool = False) -> str:
        """Why a rollback in this process would not be exact; "" if it would be.

        ``regroup``: it gets new process groups too.
        """
        if why := self.known_obstacle(regroup=regroup):
            return why
        return self._changed_variables() or (self._framework.obstacle() if self._framework else "")

    def _changed_variables(self) -> str:
        found = self._variables.compare(self._saved_objects())
        names = [f"`{name}`" for name, change in found.items() if change is Change.CHANGED]
        if found and not names:
            name = next(iter(found))
            return f"its loop may change `{name}`, which is an iterator or too large to compare"
        if len(names) > 1:
            return f"its loop changes the variables {', '.join(names)}, which are not saved"
        return f"its loop changes the variable {names[0]}, which is not saved" if names else ""

    def known_obstacle(self, *, regroup: bool) -> str:
        """The part of :meth:`obstacle` that any thread can find, at any time."""
        lifecycle, run = self._lifecycle, self._run
        context = lifecycle.generation.environment.context
        in_memory = context is not None and context.smp_socket and context.formation.snapshots
        if not (in_memory or self.warming_up):
            return "there are no snapshots in memory"
        in_trainer = self._framework is not None
        in_loop = self.in_loop and (regroup or not in_trainer)
        obstacles = {
            "it is evaluating, saving or between epochs": regroup and in_trainer and not in_loop,
            "it is not in a loop over session.steps()": not in_loop,
            "it is in a replica group": lifecycle.strategy.connected,
            "its optimizer runs in a CUDA graph": lifecycle.graphed,
            "it has an optimizer that is not registered": bool(run.unsaved_optimizer),
            **{call(regroup=regroup): True for call in lifecycle.observers.objection},
            "a framework's engine holds its state": type(run.training) is not TrainingState,
            "it uses FSDP version 1": self._fsdp1,
            "its data can't be rewound": not run.data.rewindable,
            "its version of torch is not supported": regroup and self._in_place is None,
        }
        found = (*(why for why, holds in obstacles.items() if holds), *(v() for v in self.vetoes))
        return next(filter(None, found), "")

    def _obstacle_at_boundary(self) -> str:
        if not self._lifecycle.stepped:
            return "it is accumulating gradients"
        if self._unsaved_flags() != self._flags:
            return "its last step has changed requires_grad or an attribute of a module"
        for module in self._modules:
            for name in module._non_persistent_buffers_set:
                if (buffer := module._buffers.get(name)) is not None and buffer.isnan().any():
                    return f"its buffer {name}, which is not saved, has NaN values"
        return ""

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
        """While :attr:`pending`: roll back here, or return because another step is needed first.

        ``last``: the loop has no further step.
        """
        launcher, lifecycle = rank_process.launcher(), self._lifecycle
        assert launcher is not None
        if self._in_place is not None and (leave := self._in_place.after_warm_up) is not None:
            if last or (lifecycle.stepped and (self._run.updates or 0) >= _WARM_UP_UPDATES):
                self.warming_up = False
                lifecycle.close_generation()
                leave(self._run)
            return
        if not self._parks_here(launcher, last=last):
            return
        StreamEvents(gpus_of(self._parameters)).synchronize()  # its collectives are complete
        if why := self._obstacle_at_boundary():
            launcher.restart(why)
        try:
            if not self.interrupted:
                lifecycle.keep_last()
            lifecycle.close_generation()
            environment = self._park(launcher)
            self.requested, self.warming_up, user = False, False, dict(self._run.user)
            self._discard()
            lifecycle.open_generation(environment)
            self._run.user.update(self._held.merged(user, self._run.user))
            self._flags = self._unsaved_flags()
            if self._framework is not None:
                self._framework.restored()
            lifecycle.start()
            self.before_step()
        except Exception as error:  # the script must not see it, nor the snapshot be blamed
            failure = RuntimeError(f"the rollback in place failed: {type(error).__name__}: {error}")
            launcher.fail(failure.with_traceback(error.__traceback__))

    def _parks_here(self, launcher: rank_process.Launcher, *, last: bool) -> bool:
        step, stepped = self._run.step, self._lifecycle.stepped
        for call in self._lifecycle.observers.before_parking:
            call()
        stop_step = -1 if self._reason is Park.ABORT else self._wait_for_stop_step()
        reason = self._reason
        if why := self.obstacle(regroup=reason is not Park.ROLLBACK):
            launcher.restart(why)
        if self.requested and reason is not Park.ROLLBACK:
            launcher.restart("its state is bad")
        if reason is Park.ABORT:  # DDP and FSDP2 finish an update's accumulation themselves
            return stepped or last
        if reason is Park.MOVE:  # all ranks find the same boundary
            return stepped and not last and step >= max(stop_step, self._earliest_step)
        if stop_step != step and (stop_step < step or last):
            launcher.restart("the ranks did not reach the same step")
        return stop_step == step

    def _park(self, launcher: rank_process.Launcher) -> RankEnvironment:
        environment = launcher.park(self._earliest_step)
        if self._in_place is not None and environment.context is not None:
            self._in_place.expect(environment.context.formation)
        return environment

    def can_return_to(self, step: int) -> bool:
        """Whether :meth:`return_to` is exact now, for the snapshot of boundary ``step``."""
        if self.obstacle() or self._obstacle_at_boundary():
            return False
        return step >= self._earliest_step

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
        launcher = rank_process.launcher()
        if launcher is not None and self.interrupted and not sys.is_finalizing():
            discarded = "a step that is discarded raises an exception, evaluates or leaves the loop"
            left = "it has left its training loop"
            launcher.restart(discarded if self._lifecycle.discarding else left)


def _settings_of(
    modules: Iterable[torch.nn.Module], *, modes: bool
) -> list[tuple[dict[str, Any], str]]:
    """Such as a dropout rate, which a script may set from the step number.  DDP changes its own."""
    return [
        (vars(module), name)
        for module in modules
        if not isinstance(module, DistributedDataParallel)
        for name, value in vars(module).items()
        if type(value) in _PLAIN and name[0] != "_" and (modes or name != "training")
        if not _is_saved(module, name)
    ]


def _values_of(modules: Iterable[torch.nn.Module]) -> list[tuple[object, str]]:
    """Their other attributes, such as a counter in a tensor that is not a buffer."""
    return [
        (module, name)
        for module in modules
        if module_of(type(module)).partition(".")[0] not in ("ftrain", "deepspeed")
        and not isinstance(module, DistributedDataParallel)
        for name, value in vars(module).items()
        if type(value) not in _PLAIN and name[0] != "_" and not _is_saved(module, name)
    ]


def _is_saved(module: torch.nn.Module, name: str) -> bool:
    has_extra_state = type(module).get_extra_state is not torch.nn.Module.get_extra_state
    return (id(module), name) in KEPT.names or (has_extra_state and name != "training")


__getattr__ = moved_names(__name__)
