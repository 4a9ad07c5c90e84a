"""Describes what a script has set up for its Session or trainer, and what its loop reads.

The *set-up* is the models, optimizers, data loader and other objects as they are before training.
A *description* is a dict with a short text for each setting's name, and a ``Description`` collects
it.  It is saved with the run, so that a later launch can tell whether it is the same experiment.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch
import xxhash
from torch.optim.lr_scheduler import LRScheduler

from ftrain.runtime.extensions.checks.unsaved.values import look_at
from ftrain.runtime.extensions.experiment.description import Description, Settings, is_a
from ftrain.runtime.extensions.experiment.differences import (
    ADAPTER,
    CALLBACK,
    CLASS,
    LOOP,
    MODEL_CONFIG,
    UNKNOWN,
    Circumstances,
    Difference,
    differences,
)
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.script.flow.code_digest import Read, forget_sources, loops_of, running_loops
from ftrain.runtime.script.flow.loop_inputs import LoopInputs
from ftrain.runtime.script.frames import (
    function_name,
    line_of,
    local_scope,
    module_name,
    script_frames,
    visible_variables,
)
from ftrain.runtime.script.functions import local_names_of
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.script.modules import globals_of
from ftrain.runtime.script.objects import classes, is_atom, is_loader, module_of, packages_of
from ftrain.runtime.state.optimizers.optimizer_state import first_state
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.state.user.kept import KEPT

_UNNAMED = "a value that the loop no longer has"
_NOT_OF_GROUP = ("params", "param_names", "initial_lr")
# If a config leaves these out, a forward pass or a save fills them in.
_INFERRED = ("problem_type", "dtype", "torch_dtype")
_WRAPPERS = ("DistributedDataParallel", "FullyShardedDataParallel", "OptimizedModule")
# The registered objects with these names are not described.
_NOT_SETTINGS = ("scaler", STAGE)


def describe_set_up(
    run: RunState, call: TrainerCall, *, in_full: bool = True, released: bool = False
) -> dict[str, str]:
    """Returns a description of the models, optimizers, data loader and the trainer's settings.

    Call it before a restore changes any of them.

    Args:
        call: what is known about the trainer or Session, such as its settings and callbacks.
        in_full: if False, only the settings in ``call.configuration`` and the models' Hugging Face
            configs are described.  These are quick to read, which matters in a restart.
        released: compute the code's digests as version 0.5.0 did, to compare with its records.
    """
    training, layers = run.training, _layers(run)
    registered = (*training.optimizers.values(), *training.objects.values())
    skipped = map(id, (*layers, *registered))
    found = Description(call.output, selects=call.selects, skipped=skipped, released=released)
    _add_configs(found, layers)
    if in_full:
        callbacks = [name for name in call.parts if name.startswith(CALLBACK)]
        for name, value in call.parts.items():
            if name not in callbacks:
                found.add(name, value)
        if is_loader(type(run.data.data)):
            found.add("data", run.data.data)
        _add_optimizers(found, run, is_trainer=bool(call.name))
        _add_layers(found, layers)
        found.reads_arrays = True
        # Callbacks come last, so that only their own code is prefixed with their name.
        for name in callbacks:
            found.code_prefix = f"{name}: "
            found.add(name, call.parts[name])
        forget_sources()
    return call.configuration | found.texts()


def describe_models(run: RunState) -> dict[str, str]:
    """Returns a description of the models only: their Hugging Face configs and their layers.

    Training may change these settings.  So if a script passes the same models to a second trainer,
    their description may differ from the one at the start.
    """
    found = Description(skipped=map(id, layers := _layers(run)), reads_code=False)
    _add_configs(found, layers)
    _add_layers(found, layers)
    return found.texts()


def libraries_of(run: RunState, call: TrainerCall) -> dict[str, str]:
    """The versions of the packages that define the trainer, the layers and the optimizers."""
    kinds = {type(one) for one in (*_layers(run), *run.training.optimizers.values())}
    names = call.packages.union(*map(packages_of, kinds)) - {"ftrain"}
    modules = {name: sys.modules[name] for name in sorted(names) if name in sys.modules}
    versions = {name: globals_of(one).get("__version__") for name, one in modules.items()}
    return {name: str(one) for name, one in versions.items() if isinstance(one, str)}


def has_stepped(run: RunState) -> bool:
    """Whether an optimizer already has state from an update.

    Before training and any restore, this means that the script has loaded its own checkpoint.
    """
    optimizers = run.training.optimizers.values()
    states = (first_state(one) for one in optimizers if hasattr(one, "state"))
    return any(state and state.get("step", 1) for state in states)


def _layers(run: RunState) -> list[torch.nn.Module]:
    models = run.training.models.values()
    return list({id(one): one for model in models for one in model.modules()}.values())


def _add_configs(found: Description, layers: Iterable[torch.nn.Module]) -> None:
    """Adds the Hugging Face model configs and PEFT adapter configs of ``layers`` to ``found``."""
    seen: set[int] = set()
    found.shows_text = True
    for held in map(vars, layers):
        adapters = held.get("peft_config")
        for config in (held.get("config"), *(adapters.values() if type(adapters) is dict else ())):
            if config is None or id(config) in seen:
                continue
            seen.add(id(config))
            if is_a(config, "PeftConfigMixin"):
                _add_config(found, config, ADAPTER, seen)
            elif is_a(config, "PreTrainedConfig", "PretrainedConfig"):
                _add_config(found, config, MODEL_CONFIG, seen)
        found.skip(adapters)
    found.shows_text = False


def _add_config(found: Description, config: Any, prefix: str, seen: set[int]) -> None:
    found.skip(config)
    constructors = (vars(one).get("__init__") for one in classes(type(config)))
    declared = {name for one in constructors if one for name in local_names_of(one)}
    declared.update(getattr(config, "__dataclass_fields__", ()))
    values = {k.lstrip("_"): one for k, one in vars(config).items() if _is_setting(k)}
    for name, value in values.items():
        if is_a(value, "PreTrainedConfig", "PretrainedConfig"):
            seen.add(id(value))
            _add_config(found, value, f"{prefix}{name}.", seen)
        elif name in _INFERRED and value is None:
            found.add_text(prefix + name, UNKNOWN)
        else:
            # A script may keep its own settings in the config, such as the weight of a loss.
            found.add_all(prefix if name in declared else "config.", {name: value})


def _is_setting(name: str) -> bool:
    return name not in Rules.MODEL_ORIGIN and (
        name[:1] != "_" or name.startswith("_attn_implementation")
    )


def _add_layers(found: Description, layers: Iterable[torch.nn.Module]) -> None:
    """Adds the class name and the settings of each module in ``layers`` to ``found``.

    A setting's name begins with the layer's class, as in ``Dropout.p``, so all layers of a class
    share one entry.  If the script defines the class, the code of its methods is added too.
    Wrappers such as DDP, ftrain's own modules, and a layer's arrays are left out.
    """
    # A layer's arrays are caches, or follow from its settings.
    found.reads_arrays = False
    for layer in layers:
        kind = type(layer).__name__.removeprefix("FSDP")
        if kind in _WRAPPERS or module_of(type(layer)).startswith("ftrain."):
            continue
        found.add_text(CLASS + kind, kind)
        held = found.settings_of(layer).items()
        found.add_all(
            f"{kind}.", {k: one for k, one in held if k not in Rules.MODEL_ORIGIN}, depth=1
        )


def _add_optimizers(found: Description, run: RunState, *, is_trainer: bool) -> None:
    """Adds each optimizer's class and hyperparameters to ``found``.

    It also adds the settings of the other objects that ftrain saves, such as learning rate
    schedulers.  With a trainer (``is_trainer``), it adds only the schedulers among them.

    If the script has already loaded its own checkpoint, initial values are lost.  ``UNKNOWN`` is
    then added for each of the other objects, and for a learning rate without an ``initial_lr``.
    """
    training, is_loaded = run.training, has_stepped(run)
    for name, optimizer in training.optimizers.items():
        found.add_text(
            f"optimizer ({name})" if name != "optimizer" else name, type(optimizer).__name__
        )
        for group in getattr(optimizer, "param_groups", ()):
            values = {key: one for key, one in group.items() if key not in _NOT_OF_GROUP}
            values["lr"] = group.get("initial_lr", group.get("lr"))
            if is_loaded and "initial_lr" not in group:
                found.add_text("optimizer.lr", UNKNOWN)
            found.add_all("optimizer.", values)
    for name, one in training.objects.items():
        # An adapter's other objects hold a trainer's progress, perhaps from its own checkpoint.
        if name in _NOT_SETTINGS or (is_trainer and not isinstance(one, LRScheduler)):
            continue
        if is_loaded:
            found.add_text(f"{name}.", UNKNOWN)
        else:
            found.add(name, Settings(one), depth=1)


# ---- a Session's loop


def lines_of_callers() -> dict[int, int]:
    """Returns the current line of each of the script's frames on the stack, by the frame's id.

    A new Session records these lines, to tell the loops around its creation from training loops.
    """
    return {id(frame): line_of(frame) for frame in script_frames()}


class LoopValues:
    """Describes the code of the training loop that is about to begin, and the values it reads.

    Args:
        set_up: the line that each of the script's frames was on when the Session was created, by
            the frame's id.  A loop around that line, such as a sweep, is not a training loop.
        output: the script's output folder.  Paths inside it are not described.
        released: compute the code's digests as version 0.5.0 did, to compare with its records.
    """

    def __init__(
        self, run: RunState, set_up: Mapping[int, int], output: str = "", *, released: bool = False
    ) -> None:
        self._run = run
        self._set_up = set_up
        self._inputs: LoopInputs | None = None
        found = Description(output, skipped=_restored(run), released=released)
        for frame in script_frames():
            code = loops_of(frame, set_up.get(id(frame), 0), released=released)
            if code is not None:
                function = function_name(frame)
                name = LOOP + ("the script" if function == "<module>" else f"{function}()")
                found.add_code(name, code, module_name(frame), _variables(frame))
        forget_sources()
        self._texts = found.texts()
        self._reads = found.reads

    def stored(self) -> dict[str, str]:
        """Returns the loop's description in the form that is saved with the run.

        Each name is replaced by its hash, so that the saved file reveals no names of variables.
        """
        return {_key(name): text for name, text in self._texts.items()}

    def differences(self, stored: Mapping[str, str], given: Circumstances) -> list[Difference]:
        """Returns how the loop's code and values differ from ``stored``, their saved description.

        A difference is left out if:

        - the launch's circumstances, ``given``, explain it, such as another number of ranks;
        - the value can't affect training, as when it is only logged;
        - the value is computed from the clock, from a fact about the process such as its attempt
          number, or from restored state such as the step.

        The result is [] also if ``stored`` describes another loop, or if no loop was found.
        """
        names = {_key(name): name for name in self._texts}
        saved = {names[key]: text for key, text in stored.items() if key in names}
        for key, text in stored.items():
            if key not in names and text != "None":
                saved[_UNNAMED] = text
        loops = {name for name in self._texts if name.startswith(LOOP)}
        # A program with several stages may begin with another loop than the saved launch did.
        if not (loops and loops <= saved.keys()):
            return []
        if not (found := differences(saved, self._texts, given)):
            return []
        found = [one for one in found if self._matters(one.name)]
        forget_sources()
        return [one for one in found if one.name != _UNNAMED] or found

    def _matters(self, name: str) -> bool:
        """Whether a change of the value called ``name`` makes this another experiment.

        It does not if the value can't affect training.  Nor does it if the value is expected to
        change, because it is computed from the clock, from a fact about the process such as its
        attempt number, or from restored state.  The first call analyses the script's source.
        """
        if self._inputs is None:
            frames = script_frames()
            running = [running_loops(frame, self._set_up.get(id(frame), 0)) for frame in frames]
            self._inputs = LoopInputs(look_at(self._run), filter(None, running))
        if self._inputs.differs_by_itself(name.rpartition(".")[2]):
            return False
        module, read = self._read_of(name)
        return read is None or self._inputs.reaches_training(module, read)

    def _read_of(self, name: str) -> tuple[str, Read | None]:
        while name and name not in self._reads:
            name = name.rpartition(".")[0]
        return self._reads.get(name, ("", None))


def _key(name: str) -> str:
    return xxhash.xxh32_hexdigest(name.encode())


def _restored(run: RunState) -> Iterator[int]:
    """Yields the ids of the objects to leave out of the loop's description.

    A restore overwrites these objects, or :func:`describe_set_up` already describes them.
    """
    training = run.training
    own = (*training.optimizers.values(), *training.objects.values(), run.data.data, run.user)
    held = (one for one in run.user.values() if not is_atom(one))
    yield from map(id, (*_layers(run), *own, *held))
    yield from KEPT.held()


def _variables(frame: FrameType) -> dict[str, Any]:
    """Returns the variables that the frame sees, without ftrain's objects such as the Session.

    The variables that ``ftrain.keep()`` saves are left out too.
    """
    scopes = module_name(frame), local_scope(frame)
    return {
        name: value
        for name, value in visible_variables(frame).items()
        if not any((scope, name) in KEPT.names for scope in scopes)
        if not module_of(type(value)).startswith("ftrain.")
    }
