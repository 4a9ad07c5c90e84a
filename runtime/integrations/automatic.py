"""``ftrain launch --attach``: attaches each trainer that starts to train, one after another.

The training method of each adapter's class is wrapped when the program imports it, and so is every
override in a subclass.  The outermost call attaches, as ``ftrain.attach`` would have just before.
An adapter's function is wrapped likewise.
"""

from __future__ import annotations

import builtins
import functools
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

from ftrain.comms.environment import launch_context, rank_environment
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.rank_process import has_session
from ftrain.runtime.extensions.experiment.reads import READS
from ftrain.runtime.extensions.experiment.records import read_trainers
from ftrain.runtime.integrations.attach import (
    all_have_trained,
    attached_class,
    connect,
    connect_function,
    is_attached,
    is_function_attached,
)
from ftrain.runtime.integrations.interface import (
    AnyAdapter,
    Attachment,
    FunctionAdapter,
    TrainerAdapter,
    main_module,
    target_of,
)
from ftrain.runtime.integrations.registry import BUILT_IN, adapter_for, all_adapters
from ftrain.runtime.script.functions import module_of_function
from ftrain.runtime.session import checkpoint_directory, follows_trainer

_wrappers: set[Callable[..., Any]] = set()
_watching = False
_patches = Patches()


def watch_trainers(program: str) -> None:
    """Call before the program runs; ``program`` is its name as a module."""
    global _watching
    _watching = True
    for adapter in all_adapters():
        module = target_of(adapter).partition(":")[0]
        if isinstance(adapter, FunctionAdapter):
            _patches.when_imported(module, functools.partial(_watch_function, adapter))
            continue
        _patches.when_imported(module, functools.partial(_watch_module, adapter))
        if module == program:
            _watch_main(adapter)


def is_protected() -> bool:
    """Whether this process has attached a trainer or created a Session."""
    return bool(attached_class()) or has_session()


def report_unprotected_steps() -> None:
    """Called inside an early optimizer step that is in no Session's loop."""
    if is_protected():
        return
    READS.unwrap_for_steps()
    if _watching:
        notice(
            "--attach has found no trainer, and the program's optimizer steps get no snapshots. It "
            f"looks for {_looked_for()}. Use ftrain.Session in a loop of your own, or write an "
            "adapter for the trainer"
        )
    elif trainer := running_trainer(BUILT_IN):
        notice(
            f"{trainer} trains without snapshots, so a failure loses its progress: launch with "
            "--attach to protect it"
        )


def report_unused_state(step: int) -> None:
    """Called inside the first update of a launch whose run has a checkpoint of ``step``."""
    environment = rank_environment()
    if is_protected() or environment.rank:
        return
    saved = read_trainers(checkpoint_directory(environment))
    step -= next((one.offset for one in saved if one.covers(step)), 0)
    remedy = "Only a ftrain.Session or an attached trainer restores it"
    if saved and saved[-1].attach and not _watching:
        remedy = "The run had --attach: stop this launch, and add that to resume"
    elif not _watching and (trainer := running_trainer(BUILT_IN)):
        remedy = f"Stop this launch, and add --attach to have {trainer} resume"
    notice(
        f"warning: the program trains without the run's checkpoint of step {step}, and without "
        f"snapshots. {remedy}"
    )


def report_end(*, failed: bool) -> None:
    """The program has ended."""
    context = launch_context()
    if not _watching or context is None or is_protected():
        return
    if not failed:
        notice(
            "--attach has found no trainer in this process, so nothing was protected. If the "
            "program starts another one that trains, launch that one"
        )
    elif context.formation.restore.version is not None:
        notice(
            "the program has failed before its trainer could resume. A restart runs it from the "
            "start, so it must accept the files that it has written: if it refuses its output "
            "directory, pass its option to overwrite or reuse that, and add --continue"
        )


def _looked_for() -> str:
    return ", ".join(
        f"{one.function}()" if isinstance(one, FunctionAdapter) else f"{one.trainer}.{one.method}()"
        for one in all_adapters()
    )


def running_trainer(adapters: Iterable[AnyAdapter]) -> str:
    """The name of an adapter's function or class that is on the stack, or "".  Imports nothing."""
    known = set(map(target_of, adapters))
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__")
        module = main_module() if module == "__main__" else module
        name = frame.f_code.co_qualname.partition(".")[0]
        if f"{module}:{name}" in known:
            return f"{str(module).partition('.')[0]}'s {name}"
    return ""


def _watch_function(adapter: FunctionAdapter, module: ModuleType) -> None:
    name = adapter.function.partition(":")[2]
    if not callable(original := vars(module).get(name)) or original in _wrappers:
        return
    runs: list[Callable[..., Any]] = []  # so that a second call reaches the adapter too

    def around(function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        if not is_function_attached(adapter):
            runs.clear()
            if _can_attach(f"{name}()"):
                runs.append(_attach_function(adapter))
        return runs[0](function, *arguments, **named) if runs else function(*arguments, **named)

    _wrappers.add(wrapper := _patches.wrap(module, name, around))
    for other in list(sys.modules.values()):  # a preloaded module may have imported the function
        if issubclass(type(other), ModuleType):
            names = object.__getattribute__(other, "__dict__").copy()  # a lazy one imports nothing
            for alias in (key for key, value in names.items() if value is original):
                _patches.replace(other, alias, wrapper)


def _watch_module(adapter: TrainerAdapter, module: ModuleType) -> None:
    kind = getattr(module, adapter.trainer.partition(":")[2], None)
    if isinstance(kind, type):
        _watch_class(kind, adapter.method)


def _watch_main(adapter: TrainerAdapter) -> None:
    """The program itself defines the class, and trains before its module has been executed."""

    def build_class(build: Any, body: Any, name: str, /, *bases: Any, **named: Any) -> Any:
        kind = build(body, name, *bases, **named)
        if module_of_function(body) == "__main__" and adapter.trainer.endswith(f":{name}"):
            _watch_class(kind, adapter.method)
        return kind

    _patches.wrap(builtins, "__build_class__", build_class)


def _watch_class(base: Any, method: str) -> None:
    """Wrap the method in ``base`` and in its subclasses, present and future."""
    waiting = [base]
    while waiting:
        _wrap(kind := waiting.pop(), method)
        waiting += type.__subclasses__(kind)
    own = vars(base).get("__init_subclass__")

    def init_subclass(kind: Any, /, **named: Any) -> None:
        (own.__get__(None, kind) if own else super(base, kind).__init_subclass__)(**named)
        _wrap(kind, method)

    _patches.replace(base, "__init_subclass__", classmethod(init_subclass))


def _wrap(kind: Any, method: str) -> None:
    found = inspect.getattr_static(kind, method, None)
    if not hasattr(found, "__get__") or found in _wrappers:
        return
    inherited = method not in vars(kind)  # from a mixin, whose other users are left alone

    def around(_: Any, trainer: Any, /, *arguments: Any, **named: Any) -> Any:
        if inherited:
            train = getattr(super(kind, trainer), method)
        else:
            train = found.__get__(trainer, type(trainer))
        run = _attach_if_possible(trainer, method)
        return train(*arguments, **named) if run is None else run(train, *arguments, **named)

    _wrappers.add(_patches.wrap(kind, method, around))


def _attach_if_possible(trainer: Any, method: str) -> Callable[..., Any] | None:
    adapter = adapter_for(type(trainer), all_adapters())
    if adapter is None or adapter.method != method or is_attached(trainer):
        return None
    if adapter.accepts is not None and not adapter.accepts(trainer):
        return None
    call = f"{type(trainer).__name__}.{method}()"
    return _attach(trainer, adapter) if _can_attach(call) else None


def _can_attach(call: str) -> bool:
    after_trainers = attached_class() and all_have_trained()
    if not is_protected() or (after_trainers and follows_trainer(rank_environment())):
        return True
    other = f"an attached {attached_class()}" if attached_class() else "a Session"
    notice(
        f"{call} is not attached, because this process already has {other}. ftrain saves nothing "
        "for it, so a failure repeats all of its steps: train each phase in its own "
        "`ftrain launch --run-dir DIR`"
    )
    return False


@recorded
def _attach_function(adapter: FunctionAdapter) -> Callable[..., Any]:
    return connect_function(adapter, Attachment(None, False, {}))


@recorded
def _attach(trainer: Any, adapter: TrainerAdapter) -> Callable[..., Any]:
    run = connect(trainer, adapter, Attachment(None, False, {}))
    Patches().wrap(trainer, adapter.method, run)  # so that a second call reaches the adapter too
    return run
