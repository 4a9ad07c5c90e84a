"""What a run of the script leaves in libraries, which stay imported for the next one."""

from __future__ import annotations

import atexit
import functools
import gc
import sys
import threading
import traceback
import types
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, nullcontext
from importlib.machinery import SourceFileLoader
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from ftrain.comms.environment import watch_environment
from ftrain.comms.host.source_files import is_source_tree_file
from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.warm_up.settings import Settings

_Call = Callable[..., Any]
_NODE_VARIABLES = ("RANK", "GROUP_RANK", "ROLE_RANK", "CROSS_RANK")
# They keep the rank only in the script's objects, or where it is reset.
_KNOWN = frozenset(
    {
        *("torch", "ftrain", "accelerate", "transformers", "trl", "peft", "datasets", "torchdata"),
        *("omegaconf", "lightning", "lightning_fabric", "deepspeed"),
    }
)
_ACCESSORS = ("get_rank", "get_local_rank", "get_group_rank")
_REPORT_ON_COMPILING = (  # they put it into no graph
    *("torch._logging", "torch._inductor", "torch._dynamo.pgo", "torch._dynamo.utils"),
    *("torch._utils_internal", "ftrain"),
)
_ACCELERATE = ("PartialState", "AcceleratorState", "GradientState")
_CACHED: Any = type(functools.cache(int))
_ABSENT = object()


class Libraries:
    """Watches the libraries during each run, and undoes what it can afterwards."""

    def __init__(self, owns: Callable[[Any], bool]) -> None:
        self.keeps_rank = ""  # a library that has asked for it, and may remember it
        self.traces_have_rank = False  # Dynamo takes it for a constant, without a guard
        self._owns, self._settings = owns, Settings()
        self._importing: list[str] = []
        self._scanners: set[types.CodeType] = set()
        self._exit_handlers: list[_Call] = []
        self._namespaces: list[tuple[Any, dict[str, Any]]] = []  # as their imports have left them
        for name, module in list(sys.modules.items()):
            self._remember(name, module)

    def watch(self, patches: Patches, set_up: ExitStack) -> None:
        """Watch until ``patches`` closes.  ``set_up`` closes before Dynamo traces a watcher."""
        patches.wrap(SourceFileLoader, "exec_module", self._import)
        patches.wrap(atexit, "register", self._at_exit)
        never_compiled(patches.wrap(dist.ProcessGroup, "rank", self._rank_call))
        for name in ("get_coordinate", "_sym_get_coordinate"):
            never_compiled(patches.wrap(DeviceMesh, name, self._rank_call))
        set_up.enter_context(watch_environment(self._variable_used))

    def reset(self) -> None:
        """Undo a run's changes to libraries.  Call it while the user's modules still exist."""
        self._settings.restore()
        for handler in self._exit_handlers:
            atexit.unregister(handler)
        self._exit_handlers.clear()
        for owner, before in self._namespaces:
            self._remove_own_code(owner, before)
        for name in _ACCELERATE if "accelerate.state" in sys.modules else ():
            getattr(sys.modules["accelerate.state"], name)._reset_state()
        if dist.is_initialized():
            dist.destroy_process_group()
        _clear_distributed_caches(owner for owner, _ in self._namespaces)

    # ---- imports and patches

    def _import(self, execute: _Call, loader: Any, module: types.ModuleType) -> None:
        in_main = threading.current_thread() is threading.main_thread()
        if is_source_tree_file(loader.path) or not in_main:
            return execute(loader, module)  # type: ignore[no-any-return]
        with nullcontext() if self._importing else self._settings.keeping_changes():
            self._importing.append(loader.name)
            try:
                execute(loader, module)
            finally:
                self._importing.pop()
        return self._remember(loader.name, module)

    def _remember(self, name: str, module: Any) -> None:
        left_alone = name in ("__main__", "threading") or name.startswith(
            ("torch._dynamo", "ftrain.")
        )
        if left_alone or not issubclass(type(module), types.ModuleType):
            return
        namespace = _namespace(module)
        classes = (one for one in namespace.values() if issubclass(type(one), type))
        owners = [module, *(one for one in classes if _namespace(one).get("__module__") == name)]
        self._namespaces += [(owner, dict(_namespace(owner))) for owner in owners]

    def _remove_own_code(self, owner: Any, before: dict[str, Any]) -> None:
        """The script's patches, hooks and registrations.  The next run makes them again."""
        namespace, owns = _namespace(owner), self._owns
        for name, value in list(namespace.items()):
            if (earlier := before.get(name, _ABSENT)) is not value and owns(value):
                _set(owner, name, earlier)
            elif type(value) in (dict, OrderedDict) and not name.startswith("__"):
                for key, one in list(value.items()):
                    if owns(one) or (owns(key) and not _derives_from(one, key)):
                        del value[key]
            elif type(value) is list and any(map(owns, value)):
                value[:] = [one for one in value if not owns(one)]

    def _at_exit(self, register: _Call, handler: _Call, /, *more: Any, **named: Any) -> Any:
        callers = (frame for frame in _callers() if not _module_of(frame).startswith("ftrain."))
        if self._owns(handler) or is_source_tree_file(next(callers).f_code.co_filename):
            self._exit_handlers.append(handler)
        return register(handler, *more, **named)

    # ---- who asks for the rank

    def _rank_call(self, call: _Call, *arguments: Any) -> Any:
        compiling = torch._guards.CompileContext.try_get() is not None
        self._rank_read(_reader(), compiling=compiling)
        return call(*arguments)

    def _variable_used(self, name: str | None, is_write: bool) -> None:
        if torch.compiler.is_compiling() or is_write:
            return
        if name is None:  # it goes through all variables, to copy them or to find its own
            self._scanners.add(_reader().f_code)
        elif name in _NODE_VARIABLES and (frame := _reader()).f_code not in self._scanners:
            self._rank_read(frame, compiling=False)

    def _rank_read(self, frame: types.FrameType, *, compiling: bool) -> None:
        reader = _module_of(frame)
        if compiling:
            self.traces_have_rank |= not reader.startswith(_REPORT_ON_COMPILING)
        elif not is_source_tree_file(frame.f_code.co_filename):
            # torch's logging asks for each message.
            importing = [] if reader.startswith("torch._logging") else self._importing[-1:]
            unknown = (one for one in (reader, *importing) if one.partition(".")[0] not in _KNOWN)
            self.keeps_rank = self.keeps_rank or next(unknown, "")


def live_meshes() -> list[Any]:
    """All live ``DeviceMesh`` objects.  Each knows its rank, and equals the next run's."""
    return [one for one in gc.get_referrers(DeviceMesh) if type(one) is DeviceMesh]


def _callers() -> Iterator[types.FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))


def _reader() -> types.FrameType:
    return next((one for one in _callers() if not _passes_on(one)), sys._getframe())


def _module_of(frame: types.FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _passes_on(frame: types.FrameType) -> bool:
    module = _module_of(frame)
    if module.startswith("torch.distributed."):
        return frame.f_code.co_name in _ACCESSORS
    watchers = (__name__, Patches.__module__, "ftrain.runtime.base.patching.switches")
    return module in (*watchers, "ftrain.comms.environment", "os", "collections.abc")


def _derives_from(value: Any, base: Any) -> bool:
    """FSDP2 makes one subclass for each class, and traces are guarded by that."""
    return issubclass(type(value), type) and any(one is base for one in value.__mro__)


def _namespace(owner: Any) -> Any:
    """The ``__dict__`` of a module or class, read so that a lazy one stays lazy."""
    kind: Any = type if issubclass(type(owner), type) else object
    return kind.__getattribute__(owner, "__dict__")


def _set(owner: Any, name: str, value: Any) -> None:
    kind: Any = type if issubclass(type(owner), type) else object
    kind.__delattr__(owner, name) if value is _ABSENT else kind.__setattr__(owner, name, value)


def _clear_distributed_caches(owners: Iterable[Any]) -> None:
    """DTensor's results refer to the mesh of the first call with an equal one."""
    for value in (one for owner in owners for one in list(_namespace(owner).values())):
        cached: Any = value.__func__ if type(value) in (staticmethod, classmethod) else value
        if type(cached) is _CACHED and str(cached.__module__).startswith("torch.distributed."):
            cached.cache_clear()
    if "torch.distributed.tensor" in sys.modules:
        from torch.distributed.tensor import _random, _redistribute, debug

        debug._clear_sharding_prop_cache()  # type: ignore[no-untyped-call]
        _redistribute.clear_redistribute_planner_cache()
        vars(_random)["_rng_tracker"] = None
