"""A torch function mode that skips recorded random fills, and computes them if they are read.

Only the operations listed here leave a weight uninitialized.  Any other one counts as a read.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import FrameType, FunctionType
from typing import Any

import torch
from torch.autograd import profiler
from torch.overrides import TorchFunctionMode, handle_torch_function

from ftrain.runtime.base.patching.catalog import SKIP_INIT
from ftrain.runtime.base.patching.switches import shielded
from ftrain.runtime.extensions.fast_restart.initial_weights.record import Record
from ftrain.runtime.extensions.fast_restart.initial_weights.storages import (
    Contents,
    Storages,
    View,
    is_plain,
    storage_of,
    tensors_in,
)
from ftrain.runtime.script.functions import defining_module
from ftrain.runtime.state.models import nested, places
from ftrain.runtime.state.tensors import tensor_parts

ELEMENTS_MIN = 2**15  # a smaller fill takes no longer than skipping it
_CALLS_FREE = 50_000  # that are watched however small the model is
_ELEMENTS_PER_CALL = 1000  # filling these takes about as long as watching one call


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


def _methods(names: str, owner: Any = torch.Tensor) -> frozenset[Any]:
    return frozenset(getattr(owner, name) for name in _names(names) if hasattr(owner, name))


_core: Any = torch._C
# These don't touch the storage.  Properties are listed by name.
_METADATA = _methods(
    "size dim ndimension numel nelement stride storage_offset element_size is_contiguous detach "
    "is_floating_point is_complex is_conj is_neg is_inference get_device requires_grad_ __len__ "
    "__hash__ new_zeros new_empty register_hook register_post_accumulate_grad_hook"
) | _methods(
    "numel is_floating_point is_complex empty_like zeros_like ones_like "
    "_has_compatible_shallow_copy_type",
    torch,
)
_PROPERTIES = _names(
    "shape ndim dtype device layout data grad grad_fn grad_dtype requires_grad is_leaf is_cpu "
    "is_cuda is_meta is_sparse is_quantized is_nested is_mkldnn nbytes itemsize names retains_grad "
    "output_nr _version _base _has_grad_dtype_override"
)
_VIEWS = _methods("view view_as narrow chunk split t transpose permute") | {torch.chunk}
_CONVERSIONS = _methods("to cpu cuda float double half bfloat16 contiguous")
_ELEMENTWISE = _methods("zero_ fill_ add_ sub_ mul_ div_ clamp_ erfinv_")
_FILLS = _methods("normal_ uniform_")
_INIT_FILLS = _names("normal_ uniform_ kaiming_uniform_ _no_grad_trunc_normal_")
_POINTERS = _names(
    "data_ptr const_data_ptr untyped_storage storage __dlpack__ __cuda_array_interface__"
)
# ftrain's own modules that only compare storages or addresses.
_COMPARE = {
    "untyped_storage": (tensor_parts.__name__, nested.__name__),
    "data_ptr": (tensor_parts.__name__, places.__name__),
}
_ORIGINALS = {name: getattr(torch.Tensor, name) for name in dir(torch.Tensor) if name[0] != "_"}
_SCALARS = (bool, int, float, str, type(None))
_UNHANDLED = object()

_Call = Callable[..., Any]


class DeferredInit(TorchFunctionMode):
    """Tracks the results of large random fills on the CPU.

    With ``skips``, a fill that is in ``record`` only advances its generator.  ``give_up`` is
    called once watching the script's other calls has cost as much time as the fills.
    """

    def __init__(
        self, storages: Storages, record: Record, give_up: Callable[[], None], *, skips: bool
    ) -> None:
        self._storages, self._record, self._skips = storages, record, skips
        self._give_up, self._calls_left = give_up, _CALLS_FREE
        self.ended = False
        self._shielded = shielded(SKIP_INIT, self._intercept)

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        caller = sys._getframe(1)
        if caller.f_code is handle_torch_function.__code__ and caller.f_back is not None:
            func = _called(func, caller.f_back)
        if self.ended:
            return func(*args, **kwargs)
        self._calling = func, caller.f_globals.get("__name__")
        return self._shielded(func, *args, **kwargs)

    def _intercept(self, run: _Call, /, *args: Any, **kwargs: Any) -> Any:
        """``run`` makes the script's call, whose errors are not this feature's."""
        func, caller = self._calling
        name = getattr(func, "__name__", "")
        if is_property := name in ("__get__", "__set__"):
            name = getattr(func.__self__, "__name__", None) or func.__self__.fget.__name__
        self._calls_left -= 1
        if self._calls_left < 0 or profiler._is_profiler_enabled:  # it reads data pointers
            self._give_up()
        if self.ended or (name in _PROPERTIES if is_property else func in _METADATA):
            return run(*args, **kwargs)
        storages = self._storages
        if name in _COMPARE and caller in _COMPARE[name]:
            with storages.unguarded(args[0].untyped_storage()):
                return run(*args, **kwargs)
        # torch.nn.init passes the tensor by name.
        tensor = args[0] if args else kwargs.get("tensor")
        if is_plain(tensor) and not _has_other_modes():
            others = kwargs if args else {k: v for k, v in kwargs.items() if k != "tensor"}
            if (result := self._defer(func, run, name, tensor, args[1:], others)) is not _UNHANDLED:
                return result
        for one in tensors_in((args, kwargs)):
            storage = storage_of(one)
            if storage is None or not (is_plain(one) or hasattr(one, "__tensor_flatten__")):
                storages.materialize_all()  # it may wrap any other tensor
            if storage is not None:
                storages.materialize(storage)
                if name in _POINTERS:
                    storages.escaped.add(storage)
        return run(*args, **kwargs)

    def _defer(
        self,
        func: _Call,
        run: _Call,
        name: str,
        tensor: Any,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """Carry out a call without reading tracked values, if that is possible."""
        if name in _INIT_FILLS and defining_module(func) == torch.nn.init.__name__:
            return self._fill(func, run, tensor, args, kwargs)
        records_graph = torch.is_grad_enabled() and tensor.requires_grad
        if func in _FILLS and not records_graph:
            return self._fill(func, run, tensor, args, kwargs)
        if func is torch.Tensor.copy_ and args and is_plain(args[0]):
            return self._copy(run, tensor, args, kwargs)
        contents = self._storages.get(storage_of(tensor))
        if contents is None:
            return _UNHANDLED
        if name != "view_as" and next(tensors_in((args, kwargs)), None) is not None:
            return _UNHANDLED
        if func in _ELEMENTWISE and (records_graph or not _are_scalars(*args, *kwargs.values())):
            return _UNHANDLED
        is_view = func in _VIEWS or (func is torch.Tensor.__getitem__ and _is_basic(args[0]))
        if not is_view and not (contents.whole and (func in _CONVERSIONS or func in _ELEMENTWISE)):
            return _UNHANDLED
        with self._storages.unguarded(storage := tensor.untyped_storage()):
            result = run(tensor, *args, **kwargs)
        if func in _ELEMENTWISE:
            self._storages.append(tensor, lambda view: func(view, *args, **kwargs))
        elif not is_view and storage_of(result) is not storage:
            if (span := self._storages.span_of(result)) is None:
                return _UNHANDLED  # convert it again, with its values
            self._track_copy(result, span, tensor, contents)
        return result

    def _fill(
        self,
        func: _Call,
        run: _Call,
        tensor: torch.Tensor,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        storages, record = self._storages, self._record
        settings = {key: value for key, value in kwargs.items() if key != "generator"}
        generator = kwargs.get("generator") or torch.default_generator
        if (
            not tensor.is_cpu
            or tensor.numel() < ELEMENTS_MIN
            or not _are_scalars(*args, *settings.values())
            or (span := storages.span_of(tensor)) is None
        ):
            return _UNHANDLED
        storage, view, before = tensor.untyped_storage(), View.of(tensor), generator.get_state()
        earlier = storages.get(storage)
        if span != (0, earlier.nbytes if earlier else storage.nbytes()):
            return _UNHANDLED
        call = f"{func.__name__} {args} {settings} {view} {tensor.is_inference()}"
        after = record.state_after(call, before) if self._skips else None
        storages.untrack(storage)
        self._calls_left += tensor.numel() // _ELEMENTS_PER_CALL
        if after is not None:
            generator.set_state(after)
            torch.autograd.graph.increment_version(tensor)
        else:
            try:
                with _core.DisableTorchFunction():
                    run(tensor, *args, **kwargs)
            except BaseException:  # passed on: nothing was filled
                if earlier:
                    storages.track(storage, earlier)
                raise
            record.add(call, before, generator.get_state())

        def fill(target: torch.Tensor) -> None:
            func(target, *args, **settings, generator=torch.Generator().set_state(before))

        storages.track(storage, Contents(((view, fill),), span, span[1], present=after is None))
        return tensor

    def _copy(
        self, run: _Call, target: torch.Tensor, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        storages, source = self._storages, args[0]
        contents, earlier = storages.get(storage_of(source)), storages.get(storage_of(target))
        if (contents is None and earlier is None) or (span := storages.span_of(target)) is None:
            return _UNHANDLED
        storage = target.untyped_storage()
        if storage is storage_of(source) or (contents and not contents.whole):
            return _UNHANDLED
        if (earlier and earlier.span != span) or 2 * target.nbytes < storage.nbytes():
            return _UNHANDLED
        storages.untrack(storage)
        try:
            if contents is None:
                return run(target, *args, **kwargs)
            with storages.unguarded(source.untyped_storage()):
                run(target, *args, **kwargs)
        except BaseException:  # passed on: nothing was copied
            if earlier:
                storages.track(storage, earlier)
            raise
        self._track_copy(target, span, source, contents)
        return target

    def _track_copy(
        self, target: torch.Tensor, span: tuple[int, int], source: torch.Tensor, contents: Contents
    ) -> None:
        view, device, storage = View.of(source), source.device, target.untyped_storage()

        def copy(into: torch.Tensor) -> None:
            values = torch.empty(contents.nbytes, dtype=torch.uint8, device=device)
            into.copy_(view.on(contents.compute(values.untyped_storage())))

        writes = None if contents.writes is None else ((View.of(target), copy),)
        copied = replace(contents, writes=writes, span=span, nbytes=storage.nbytes())
        self._storages.track(storage, copied)


def _called(func: Any, frame: FrameType) -> Any:
    """The function that runs in ``frame``, if that is one of ``torch.nn.init``.

    Those pass on whatever their module has under their name.  That may be a wrapper which has run
    already, as transformers' is, and must not run twice.
    """
    if frame.f_globals is not vars(torch.nn.init):
        return func
    return FunctionType(frame.f_code, frame.f_globals)


def _has_other_modes() -> bool:
    """Whether a tracer or a mode that may change results comes after this one."""
    if _core._get_tracing_state() or _core._are_functorch_transforms_active():
        return True
    below = map(_core._get_function_stack_at, range(_core._len_torch_function_stack()))
    return _core._len_torch_dispatch_stack() > 0 or not all(map(is_default_device, below))


def has_wrapped_methods() -> bool:
    """Whether a tensor method was replaced.  Under any mode, torch would run a wrapper twice."""
    return any(getattr(torch.Tensor, name, None) != one for name, one in _ORIGINALS.items())


def is_default_device(mode: object) -> bool:
    """Whether it is the mode of ``with torch.device(…)``."""
    return type(mode).__name__ == "DeviceContext"


def _are_scalars(*values: object) -> bool:
    return all(type(value) in _SCALARS for value in values)


def _is_basic(index: Any) -> bool:
    """Whether indexing with it gives a view."""
    parts = index if type(index) is tuple else (index,)
    return all(type(part) in (int, slice) for part in parts)
