"""When skipping begins and ends in a rank.

It begins once the script has created some large parameters, and ends at the restore.  It ends
earlier, and all weights get their values, before anything that :class:`DeferredInit` could miss or
disturb: a module's forward pass, compiled code, a thread or a fork.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_parameter_registration_hook

from ftrain.comms.environment import RankContext
from ftrain.comms.files.handoff import launch_handoff
from ftrain.runtime.base.patching.catalog import SKIP_INIT, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import contained, guarded, on_failure
from ftrain.runtime.extensions.fast_restart.initial_weights.broadcast import receiving, sending
from ftrain.runtime.extensions.fast_restart.initial_weights.mode import (
    ELEMENTS_MIN,
    DeferredInit,
    has_wrapped_methods,
    is_default_device,
)
from ftrain.runtime.extensions.fast_restart.initial_weights.record import Record
from ftrain.runtime.extensions.fast_restart.initial_weights.storages import (
    Storages,
    is_plain,
    storage_of,
    tensors_in,
)
from ftrain.runtime.step.restore.restoration import around_overwrite

_MODEL_ELEMENTS_MIN = 2**21  # a smaller model is not watched
_HARMLESS_THREADS = ("ftrain", "tqdm", "wandb", "tensorboard", "tensorboardX", "mlflow")

_core: Any = torch._C
_current: Skipping | None = None


class Skipping:
    """Watches one thread's set-up until :meth:`close`.  ``restores``: a restore will follow it."""

    def __init__(self, record: Record, *, restores: bool) -> None:
        self._record, self._restores = record, restores
        self._storages = Storages(record)
        self._owner = os.getpid(), threading.get_ident()
        self._elements = 0
        self._may_begin = True
        self._mode: DeferredInit | None = None
        self._until_end, self._until_close = Patches(SKIP_INIT), Patches(SKIP_INIT)
        on_failure[SKIP_INIT.key] = self._failed
        hook = register_module_parameter_registration_hook(self._on_parameter)
        self._until_close.callback(hook.remove)
        if restores:  # other ranks may skip, whatever this one does
            self._watch_broadcasts(self._until_close)

    @property
    def _tracking(self) -> bool:
        return self._mode is not None and not self._mode.ended and self._in_owner()

    def _in_owner(self) -> bool:
        return self._owner == (os.getpid(), threading.get_ident())

    def _failed(self) -> None:
        """After an error in this feature, a rank that may lack some weights can't go on."""
        if (self._record.turn_off() or self._mode is not None) and self._restores:
            self._record.restart()

    @guarded(SKIP_INIT)
    def _on_parameter(self, module: torch.nn.Module, name: str, parameter: Any) -> None:
        if torch.compiler.is_compiling() or not self._may_begin or not is_plain(parameter):
            return
        if parameter.is_cpu and parameter.numel() >= ELEMENTS_MIN:
            self._elements += parameter.numel()
            if self._elements >= _MODEL_ELEMENTS_MIN:
                self._begin()

    def _begin(self) -> None:
        others = (one for one in threading.enumerate() if one is not threading.current_thread())
        if not self._in_owner() or not all(map(_is_harmless, others)):
            return
        self._may_begin = False
        if missing(SKIP_INIT) or has_wrapped_methods() or not self._record.open():
            return
        self._mode = DeferredInit(self._storages, self._record, self.end, skips=self._restores)
        _insert_mode(self._mode)
        undo, fill = self._until_end, torch.nn.init._no_grad_trunc_normal_
        undo.replace(torch.nn.Module, "_call_impl", _BeforeForward(self.end))
        undo.wrap(threading.Thread, "start", self._start_thread)
        undo.replace(torch.nn.init, "_no_grad_trunc_normal_", partial(_as_one_operation, fill))
        self._watch_compiler()
        os.register_at_fork(before=self.end)
        if not self._restores:
            self._watch_broadcasts(undo)

    def end(self) -> None:
        """Give every weight its true value, and skip no more."""
        self._may_begin = False
        if (mode := self._mode) is None or not self._in_owner():
            return
        if not mode.ended:
            with contained(SKIP_INIT), _core.DisableTorchFunction():
                self._storages.materialize_all()
                self._record.close()
            mode.ended = True
        if _remove_mode(mode):  # else it is handling a call: try again later
            self._mode = None
            self._until_end.close()

    def close(self, saved: Iterable[torch.Tensor] = ()) -> None:
        """The set-up is over.  ``saved``: the tensors that a later attempt's restore overwrites."""
        if self._tracking:
            with contained(SKIP_INIT), _core.DisableTorchFunction():
                for storage, contents in self._storages.covered_by(saved).items():
                    if contents.present:
                        self._storages.untrack(storage)
        self.end()
        self._until_close.close()
        on_failure.pop(SKIP_INIT.key, None)

    @contextmanager
    def overwriting(self, tensors: Iterable[torch.Tensor]) -> Iterator[None]:
        """Wrap code that overwrites all of ``tensors``, or raises."""
        if (mode := self._mode) is None or not self._tracking or not _remove_mode(mode):
            yield
            return
        storages, written = self._storages, list(tensors_in(tensors))
        covered = {}
        try:
            with contained(SKIP_INIT):
                for storage in (covered := storages.covered_by(written)):
                    storages.untrack(storage)
                for tensor in written:
                    if (partly_written := storage_of(tensor)) is not None:
                        storages.materialize(partly_written)
            yield
        except BaseException:  # passed on: the script may catch it and use the initial weights
            for storage, contents in covered.items():
                storages.track(storage, contents)
            if mode.ended:
                storages.materialize_all()
            raise
        finally:
            _insert_mode(mode)

    def tracks(self, tensor: torch.Tensor) -> bool:
        """Whether it has the result of a random fill.  Reading it would end its skipping."""
        return self._tracking and self._storages.get(storage_of(tensor)) is not None

    def _start_thread(self, start: Callable[..., None], thread: threading.Thread) -> None:
        if self._in_owner() and not _is_harmless(thread):
            self.end()
        start(thread)

    def _watch_compiler(self) -> None:
        from torch._dynamo import eval_frame  # as every optimizer does

        def entering(choose: Callable[[Any], Any], callback: Any) -> Any:
            if callback:  # else the compiler is being disabled
                self.end()
            return choose(callback)

        self._until_end.wrap(eval_frame, "_callback_from_stance", entering)

    def _watch_broadcasts(self, undo: Patches) -> None:
        if hasattr(dist, "_broadcast_coalesced"):
            undo.wrap(dist, "_broadcast_coalesced", self._broadcast)

    def _broadcast(
        self, call: Callable[..., None], group: Any, tensors: Any, size: int, src: int = 0
    ) -> None:
        if not any(tensor.numel() >= ELEMENTS_MIN for tensor in tensors) and not self._tracking:
            return call(group, tensors, size, src)
        around: AbstractContextManager[None]
        if group.rank() == src:
            if not self._tracking:
                return call(group, tensors, size, src)
            ranks = dist.get_process_group_ranks(group)
            skips = self._restores and self._record.may_skip_broadcast(ranks)
            around = sending(tensors, self._storages, skips=skips)
        else:
            storages = self._storages if self._tracking else None
            around = receiving(tensors, storages, self._record, restores=self._restores)
        with _core.DisableTorchFunction(), around:
            return call(group, tensors, size, src)


class _BeforeForward:
    """Replaces ``Module._call_impl``.  As a descriptor it leaves no wrapper in compiled modules."""

    def __init__(self, action: Callable[[], None]) -> None:
        self._action, self._original = action, vars(torch.nn.Module)["_call_impl"]

    def __get__(self, module: Any, owner: Any = None) -> Any:
        if module is not None and sys._getframe(1).f_code is not torch.nn.Module.compile.__code__:
            self._action()
        return self._original.__get__(module, owner)


def _as_one_operation(fill: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """``trunc_normal_`` reads what it has drawn, so it can only be skipped as a whole."""
    if args and _is_watched(args[0]):
        return torch.overrides.handle_torch_function(fill, args[:1], *args, **kwargs)
    return fill(*args, **kwargs)


@guarded(SKIP_INIT)
def _is_watched(tensor: Any) -> bool:
    return is_plain(tensor) and torch.overrides.has_torch_function((tensor,))


def _is_harmless(thread: threading.Thread) -> bool:
    """Whether it belongs to a package whose threads read no weights."""
    module = getattr(getattr(thread, "_target", None) or type(thread), "__module__", None) or ""
    return thread.name.startswith("ftrain-") or module.partition(".")[0] in _HARMLESS_THREADS


def _insert_mode(mode: Any) -> None:
    """Insert ``mode`` below the script's modes, which it will pop, but above a default device."""
    modes = _pop_modes()
    modes.insert(sum(map(is_default_device, modes)), mode)
    _push_modes(modes)


def _remove_mode(mode: Any) -> bool:
    """Take ``mode`` off this thread's stack; returns whether it was there."""
    modes = _pop_modes()
    _push_modes(one for one in modes if one is not mode)
    return any(one is mode for one in modes)


def _pop_modes() -> list[Any]:
    """This thread's torch function modes, from the lowest."""
    count = _core._len_torch_function_stack()
    return [_core._pop_torch_function_stack() for _ in range(count)][::-1]


def _push_modes(modes: Iterable[Any]) -> None:
    for mode in modes:
        _core._push_on_torch_function_stack(mode)


@guarded(SKIP_INIT)
def watch(context: RankContext, rank: int, fail: Callable[[Exception], NoReturn]) -> None:
    """Start :class:`Skipping` before a rank's script."""
    global _current
    if not context.config.recovery.skip_init:
        return
    plan, record = context.formation.restore, Record(launch_handoff(context.config), rank, fail)
    # A lost pipeline stage may be rebuilt from its initial weights.
    _current = Skipping(record, restores=plan.version is not None and not plan.stages)


@contextmanager
def overwriting(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """See :meth:`Skipping.overwriting`."""
    with _current.overwriting(tensors) if _current is not None else ExitStack():
        yield


def holds_initial_values(tensor: torch.Tensor) -> bool:
    """See :meth:`Skipping.tracks`."""
    return _current is not None and _current.tracks(tensor)


def close(saved: Iterable[torch.Tensor] = ()) -> None:
    """See :meth:`Skipping.close`."""
    global _current
    if _current is not None:
        _current.close(saved)
        _current = None


around_overwrite.append(overwriting)
