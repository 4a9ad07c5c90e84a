"""Decides whether a rollback in this process would be exact, and how far back it may go."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain.runtime.script.objects import module_of
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.loop_variables import LoopVariables
from ftrain.runtime.state.values.walker import Change
from ftrain.runtime.step.observers.base import Events
from ftrain.runtime.step.observers.views import StepControl

_PLAIN = frozenset({bool, int, float, str, type(None)})


class FrameworkLoop(Protocol):
    """A framework's loop, which has counters of its own."""

    def obstacle(self) -> str: ...
    def flags(self) -> list[object]: ...  # as of the newest snapshot
    def saved_objects(self) -> list[object]: ...
    def restored(self) -> None: ...  # raises, to leave the framework's loop


class ObservedSteps(StepControl, Protocol):
    """The step lifecycle with its observers, which may object to a rollback."""

    observers: Events


class Obstacles:
    """Watches the training loop for state that a restore would not reset."""

    def __init__(self, lifecycle: ObservedSteps, *, can_regroup: bool) -> None:
        self._lifecycle, self._run, self._can_regroup = lifecycle, lifecycle.run, can_regroup
        self.vetoes: list[Callable[[], str]] = []  # like the observers' objections
        self.in_loop = False
        self.warming_up = False  # a standby rank runs a step without the run's state
        self._fsdp1 = bool(fsdp1_units(self._run.training.models.values()))
        self.framework: FrameworkLoop | None = None
        self.in_epoch = False
        self.earliest_step = 0
        self._modules: list[torch.nn.Module] = []
        self.parameters: list[torch.Tensor] = []
        self._flags: list[object] = []
        self._variables = LoopVariables()
        self._settings: list[tuple[dict[str, Any], str]] = []  # modules' plain attributes

    def enter_loop(self, in_epoch: bool, framework: FrameworkLoop | None) -> None:
        """Remember the unsaved values as they are at the start of the loop."""
        run = self._run
        # The code before an epoch's loop has run once, and no earlier snapshot includes that.
        self.earliest_step = max(1, run.inherited_step + 1, run.step + in_epoch)
        self.framework = framework
        self._modules = [m for model in run.training.models.values() for m in model.modules()]
        self.parameters = list(run.training.named_parameters().values())
        self._settings = _settings_of(self._modules, modes=framework is None)
        self.remember_flags()
        self._variables.remember(self._saved_objects(), _values_of(self._modules))
        self.in_loop, self.in_epoch = True, in_epoch

    def remember_flags(self) -> None:
        """Take the modules' current settings as those that later steps are compared with."""
        self._flags = self._unsaved_flags()

    def step_ended(self) -> None:
        """A change that no restore undoes rules out the earlier steps.  So does unfreezing, which
        tends to come with such changes: new hooks, a new wrapper, a longer list of schedules."""
        if self.in_loop and (flags := self._unsaved_flags()) != self._flags:
            self._flags, self.earliest_step = flags, max(self.earliest_step, self._run.step)

    def _unsaved_flags(self) -> list[object]:
        settled = [order is not None for order in self._run.ddp.orders]
        values = (attributes.get(name) for attributes, name in self._settings)
        settings = [value if type(value) in _PLAIN else type(value) for value in values]
        if self.framework is not None:  # its state has requires_grad and the training modes
            return [settled, settings, self.framework.flags()]
        return [settled, settings, [parameter.requires_grad for parameter in self.parameters]]

    def _saved_objects(self) -> list[object]:
        run, training = self._run, self._run.training
        registered = [*training.optimizers.values(), *training.objects.values(), *self._modules]
        registered += self.parameters
        loader = [getattr(run.data.data, name, None) for name in ("sampler", "generator")]
        registered += self.framework.saved_objects() if self.framework is not None else []
        return [*registered, run.data.data, *loader, run.user, *run.user.values()]

    def find(self, *, regroup: bool = False) -> str:
        """Why a rollback in this process would not be exact; "" if it would be.

        ``regroup``: it gets new process groups too.
        """
        if why := self.known(regroup=regroup):
            return why
        return self.changed_variables() or (self.framework.obstacle() if self.framework else "")

    def changed_variables(self) -> str:
        """The obstacle that the loop's unsaved variables are, or ""."""
        found = self._variables.compare(self._saved_objects())
        names = [f"`{name}`" for name, change in found.items() if change is Change.CHANGED]
        if found and not names:
            name = next(iter(found))
            return f"its loop may change `{name}`, which is an iterator or too large to compare"
        # The snapshot may lack a value that ftrain saves unasked, which only a new process resets.
        how = "kept" if self._run.found.names.intersection(found) else "saved"
        if len(names) > 1:
            return f"its loop changes the variables {', '.join(names)}, which are not {how}"
        return f"its loop changes the variable {names[0]}, which is not {how}" if names else ""

    def known(self, *, regroup: bool) -> str:
        """The part of :meth:`find` that any thread can find, at any time."""
        lifecycle, run = self._lifecycle, self._run
        context = lifecycle.generation.environment.context
        in_memory = context is not None and context.smp_socket and context.formation.snapshots
        if not (in_memory or self.warming_up):
            return "there are no snapshots in memory"
        in_trainer = self.framework is not None
        in_loop = self.in_loop and (regroup or not in_trainer)
        obstacles = {
            "it is evaluating, saving or between epochs": regroup and in_trainer and not in_loop,
            "it is not in a loop over session.steps()": not in_loop,
            "it is in a replica group": lifecycle.strategy.connected,
            "its optimizer runs in a CUDA graph": lifecycle.graphed,
            "it has an optimizer that is not registered": bool(run.unsaved_optimizer),
            **{f"only a complete step resets `{name}`": True for name in run.reset_names[:1]},
            **{call(regroup=regroup): True for call in lifecycle.observers.objection},
            "a framework's engine holds its state": type(run.training) is not TrainingState,
            "it uses FSDP version 1": self._fsdp1,
            "its data can't be rewound": not run.data.rewindable,
            "its version of torch is not supported": regroup and not self._can_regroup,
        }
        found = (*(why for why, holds in obstacles.items() if holds), *(v() for v in self.vetoes))
        return next(filter(None, found), "")

    def at_boundary(self) -> str:
        """Why a rollback from the current step boundary would not be exact, or ""."""
        if not self._lifecycle.stepped:
            return "it is accumulating gradients"
        if self._unsaved_flags() != self._flags:
            return "its last step has changed requires_grad or an attribute of a module"
        for module in self._modules:
            for name in module._non_persistent_buffers_set:
                if (buffer := module._buffers.get(name)) is not None and buffer.isnan().any():
                    return f"its buffer {name}, which is not saved, has NaN values"
        return ""


def _settings_of(
    modules: Iterable[torch.nn.Module], *, modes: bool
) -> list[tuple[dict[str, Any], str]]:
    """The modules' plain attributes, such as a dropout rate.  DDP changes its own."""
    return [
        (vars(module), name)
        for module in modules
        if not isinstance(module, DistributedDataParallel)
        for name, value in vars(module).items()
        if type(value) in _PLAIN and name[0] != "_" and (modes or name != "training")
        if not _is_saved(module, name)
    ]


def _values_of(modules: Iterable[torch.nn.Module]) -> list[tuple[object, str]]:
    """The modules' other attributes, such as a counter in a tensor that is not a buffer."""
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
