"""Runs a model's own ``forward`` on a rank that holds only a part of its weights.

The rank keeps a copy of the model's structure, in which a *stand-in* replaces each module that the
pipeline places on a stage.  A stand-in passes its calls to a handler, which runs the real module,
asks another stage for the output, or makes one up.  ``causal_lm.py`` and ``forward_check.py`` have
the handlers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from ftrain.comms.errors import SessionError

Handler = Callable[[str, tuple[Any, ...], dict[str, Any]], Any]
"""Gets the path of a module that ``forward`` calls and the arguments, and returns its output."""

# The tensor methods that read no values.  ``__get__`` stands for attributes such as ``shape``.
_METADATA_CALLS = frozenset({"__get__", "__len__", "dim", "is_floating_point", "numel", "size"})


class _Absent(Tensor):
    """A placeholder with a tensor's shape and dtype.  Using its values raises SessionError."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _METADATA_CALLS:
            answer = super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
            if not isinstance(answer, Tensor):
                return answer
        raise SessionError("the model's forward uses a weight outside of the weight's own module")


class Outline:
    """A copy of a model without its weights, in which a handler stands in for the ``units``.

    What lies between the units, such as masks and rotary embeddings, runs as it is.  Its buffers
    are copied to ``device``; ``init_fn`` initialises those that are on the meta device.
    """

    def __init__(
        self,
        model: nn.Module,
        units: Sequence[str],
        device: torch.device,
        init_fn: Callable[[nn.Module], None] | None = None,
    ) -> None:
        self.obstacle = ""  # why the copy can't be used; "" if it can
        self._device = device
        self._init_fn = init_fn
        self._handler: Handler | None = None
        # The copy of each module and tensor, so that one with several names is copied once.
        copies: dict[Any, Any] = {}
        try:
            stand_ins = {u: self._stand_in(model.get_submodule(u), u, copies) for u in units}
            self.model = self._copy(model, "", stand_ins, copies)
        except Exception as error:  # a module may be of any class, and the pipeline may not need it
            self.model = nn.Module()
            self.obstacle = f"the model can't be copied ({error})"
        self._training: bool | None = None
        # It may be a method of the model, and would keep all of the model's weights alive.
        self._init_fn = None

    def run(self, handler: Handler, /, *args: Any, **kwargs: Any) -> Any:
        """Call the model, and let ``handler`` answer the calls of its stand-ins."""
        self._handler = handler
        try:
            return self.model(*args, **kwargs)
        finally:
            self._handler = None

    def train(self, mode: bool) -> None:
        """Switch between training and evaluation mode."""
        if self._training != mode:
            for module in self.model.modules():
                vars(module)["training"] = mode
        self._training = mode

    def _call(self, path: str, /, *args: Any, **kwargs: Any) -> Any:
        assert self._handler is not None
        return self._handler(path, args, kwargs)

    def _stand_in(self, module: nn.Module, path: str, copies: dict[Any, Any]) -> nn.Module:
        """Return a stand-in for ``module`` and its submodules.

        It has the module's attributes, which ``forward`` may read.  It has neither its hooks nor
        its activation checkpointing, because those apply where the real module runs.
        """
        copy = _shell(module)
        vars(copy).update(vars(nn.Module()), forward=partial(self._call, path))
        if "gradient_checkpointing" in vars(copy):
            vars(copy)["gradient_checkpointing"] = False
        for name, child in module._modules.items():
            if child is not None:
                child = self._stand_in(child, f"{path}.{name}", copies)
            copy._modules[name] = child
        copy._parameters.update({n: self._absent(t, copies) for n, t in module._parameters.items()})
        copy._buffers.update({n: self._absent(t, copies) for n, t in module._buffers.items()})
        copies.setdefault(module, copy)
        return copy

    def _copy(
        self, module: nn.Module, path: str, stand_ins: dict[str, nn.Module], copies: dict[Any, Any]
    ) -> nn.Module:
        """Copy a module outside the units.  It keeps its ``forward``, hooks and buffers."""
        if path in stand_ins:
            return stand_ins[path]
        if module in copies:  # the module has a second name
            earlier_copy: nn.Module = copies[module]
            return earlier_copy
        copy = _shell(module)
        copies[module] = copy
        # A ``forward`` that was replaced by a plain function would still call the original module.
        # ``copy.train`` is just some method, for the usual case that nothing was replaced.
        wrapped = not isinstance(vars(module).get("forward", copy.train), MethodType)
        if wrapped or isinstance(module, torch.jit.ScriptModule):
            self.obstacle = f"the forward of {path or 'the model'} is compiled or wrapped"
        children = {
            name: None
            if child is None
            else self._copy(child, f"{path}.{name}".removeprefix("."), stand_ins, copies)
            for name, child in module._modules.items()
        }
        parameters = {name: self._absent(p, copies) for name, p in module._parameters.items()}
        buffers = {name: self._buffer(b, copies) for name, b in module._buffers.items()}
        vars(copy).update(_modules=children, _parameters=parameters, _buffers=buffers)
        if self._init_fn is not None and any(b.is_meta for b in module.buffers(recurse=False)):
            self._init_fn(copy)
        return copy

    def _buffer(self, tensor: Tensor | None, copies: dict[Any, Any]) -> Any:
        """Return a real copy of a buffer, memory for ``init_fn`` to fill, or a placeholder."""
        if tensor is not None and not tensor.is_meta:
            return tensor.to(self._device, copy=True)
        if tensor is not None and self._init_fn is not None:
            return torch.empty_like(tensor, device=self._device)
        return self._absent(tensor, copies)

    def _absent(self, tensor: Tensor | None, copies: dict[Any, Any]) -> Any:
        """Return the tensor's placeholder, which takes the memory of one element."""
        if tensor is None or nn.parameter.is_lazy(tensor):
            return None
        if tensor not in copies:
            view = torch.empty((), dtype=tensor.dtype, device=self._device).expand(tensor.shape)
            copies[tensor] = view.requires_grad_(tensor.requires_grad).as_subclass(_Absent)
        return copies[tensor]


def _shell(module: nn.Module) -> nn.Module:
    """Return a shallow copy.  Methods that are stored on the module are bound to the copy."""
    if isinstance(module, torch.jit.ScriptModule):
        return nn.Module()
    copy = object.__new__(type(module))
    for name, value in vars(module).items():
        is_own_method = isinstance(value, MethodType) and value.__self__ is module
        vars(copy)[name] = MethodType(value.__func__, copy) if is_own_method else value
    # ``Module.compile()`` stores a call of the original module here.
    vars(copy).pop("_compiled_call_impl", None)
    return copy
