"""Compares the pipeline with the model's own ``forward``, on one micro-batch.

No rank has all weights.  So all ranks run ``forward`` together, and whenever it calls a module,
the stage that holds the module computes the output and sends it to the others.
"""

from __future__ import annotations

import inspect
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ftrain.comms.errors import SessionError
from ftrain.runtime.extensions.pipeline.outline import Outline
from ftrain.runtime.extensions.pipeline.partition import Partition, within
from ftrain.runtime.extensions.pipeline.ranks import Ranks
from ftrain.runtime.extensions.pipeline.route import (
    LossFunction,
    map_tensors,
    tensors_in,
    without_trace,
)
from ftrain.runtime.script.guesses import Guesses

# Relative to the output's norm.  Equal computations may use different kernels, or TF32 on a GPU.
_TOLERANCES = {torch.bfloat16: 5e-2, torch.float16: 1e-2}
_TOLERANCE_CPU, _TOLERANCE_GPU = 1e-4, 2e-3


class _NotComparable(Exception):
    """Why the comparison ends without a result."""


class ForwardCheck:
    """One comparison; a collective.

    Args:
        modules: this stage's modules by path.
        compute: what this stage computes in the pipeline.
        causal_lm: the keyword arguments are those of ``forward``, not of the blocks.
    """

    def __init__(
        self,
        outline: Outline,
        partition: Partition,
        ranks: Ranks,
        device: torch.device,
        modules: Mapping[str, nn.Module],
        compute: Callable[..., Any],
        *,
        causal_lm: bool,
    ) -> None:
        self._outline, self._partition, self._ranks = outline, partition, ranks
        self._device, self._modules, self._compute = device, modules, compute
        self._causal_lm = causal_lm
        self._blocks = {path for stage in partition.blocks for path in stage}
        self._tolerance = _TOLERANCE_CPU if device.type == "cpu" else _TOLERANCE_GPU
        self._newest: Any = None  # the output of the module that ``forward`` called last
        self._stopped: Exception | None = None  # ``forward`` may catch it

    def run(
        self,
        root: nn.Module,
        batch: tuple[Tensor, Tensor, Mapping[str, Any]],
        loss_fn: LossFunction,
        *,
        own_loss: bool,
    ) -> None:
        """Raise SessionError for a difference.  ``own_loss``: ``forward`` computes it too."""
        if type(self._outline.model).forward is nn.Module.forward and not self._outline.obstacle:
            return
        inputs, targets, kwargs = batch
        try:
            if self._outline.obstacle:
                raise _NotComparable(self._outline.obstacle)
            inputs = self._from_stage(0, lambda: inputs)  # the other stages' may be placeholders
            labels = {"labels": targets} if own_loss else {}
            with _evaluating(root, self._device):
                own = root(lambda: self._own(inputs.clone(), targets, {**kwargs, **labels}))
            with _evaluating(root, self._device):
                output = root(lambda: self._pipelined(inputs, kwargs))
                if isinstance(
                    failure := own if isinstance(own, _NotComparable) else output, _NotComparable
                ):
                    raise failure
                difference = self._from_stage(
                    self._ranks.stages - 1,
                    lambda: self._difference(own, output, targets, loss_fn, own_loss),
                )
        except _NotComparable as error:
            if self._ranks.own == 0:
                sys.stderr.write(
                    f"ftrain: the pipeline was not compared with the model's forward: {error}\n"
                )
            return
        if found := next(filter(None, self._ranks.gather_values(difference, self._device)), ""):
            raise SessionError(
                f"the pipeline does not compute what the model's forward does: {found}. "
                f"{self._advice()}, or pass Pipeline(check=False) if the difference is intended"
            )

    def _advice(self) -> str:
        if self._causal_lm:
            return "Name the modules before and after the blocks in first and last"
        if hasattr(self._outline.model, "get_output_embeddings"):
            return "For a Hugging Face causal language model leave out first, blocks and last"
        return "Move all of forward into the modules that first, blocks and last name"

    # ---- the two passes.  They return an error, because FSDP2's root module has to finish

    def _own(self, inputs: Tensor, targets: Tensor, kwargs: dict[str, Any]) -> Any:
        for_blocks: dict[str, Any] = {}
        called: set[str] = set()

        def handle(path: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            if self._stopped is not None:
                raise self._stopped
            options |= for_blocks if path in self._blocks else {}
            called.add(path)
            try:
                self._agree(path)
                self._newest = self._from_stage(
                    self._stage_of(path), lambda: self._modules[path](*args, **options)
                )
            except Exception as error:  # also a lost peer, which is raised again below
                self._stopped = error
                raise
            return map_tensors(torch.clone, self._newest)  # forward may change it in place

        self._outline.train(False)
        output, failure = None, ""
        try:
            if self._causal_lm:
                output = self._outline.run(handle, **kwargs | {"use_cache": False})
            else:
                named = inspect.signature(self._outline.model.forward).parameters
                for_blocks |= {key: kwargs.pop(key) for key in kwargs.keys() - named}
                required = (
                    n
                    for n in Guesses.TARGET_PARAMETERS
                    if n in named and named[n].default is named[n].empty
                )
                output = self._outline.run(
                    handle, inputs, **dict.fromkeys(required, targets) | kwargs
                )
            if not any(within(path, self._blocks) for path in called):
                failure = "it does not call the blocks"
        except Exception as error:  # the script's forward may need other arguments
            failure = f"it raised {type(error).__name__}: {error}"
        try:
            if self._stopped is not None:
                raise self._stopped
            self._agree("", failure)
        except _NotComparable as error:
            return error
        return output

    def _pipelined(self, x: Any, kwargs: Mapping[str, Any]) -> Any:
        try:
            for stage in range(self._ranks.stages):
                x = self._from_stage(stage, lambda: self._compute(x, **kwargs))  # noqa: B023
        except _NotComparable as error:
            return error
        return x

    # ---- between the ranks

    def _stage_of(self, path: str) -> int:
        partition = self._partition
        found = [s for s in range(partition.stages) if within(path, partition.units_of(s))]
        return found[-1] if within(path, partition.last) else found[0]

    def _agree(self, path: str, failure: str = "") -> None:
        """Raise unless all ranks are about to call this module; "": have ended."""
        found = self._ranks.gather_values([path, failure], self._device)
        if any(one != [path, ""] for one in found):
            failures = (text for _, text in found if text)
            raise _NotComparable(next(failures, "it calls other modules on some ranks"))

    def _from_stage(self, stage: int, compute: Callable[[], Any]) -> Any:
        """What ``compute`` returns on that stage of this replica."""
        ranks, form, failure = self._ranks, None, ""
        tensors: list[Tensor] = []
        if ranks.stage == stage:
            try:
                form = _form(compute(), tensors)
            except _NotComparable as error:
                failure = str(error)
            except Exception as error:  # the other ranks must not wait for an output
                failure = f"stage {stage} raised {type(error).__name__}: {error}"
        found = ranks.gather_values([form, failure], self._device)
        if failure := next((text for _, text in found if text), ""):
            raise _NotComparable(failure)
        source, own = ranks.of_stage[stage][ranks.replica], iter(tensors)
        kind = self._device.type
        dtypes = [torch.get_autocast_dtype(kind)] if torch.is_autocast_enabled(kind) else []

        def receive(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
            dtypes.append(dtype)
            if ranks.own == source:
                tensor = next(own).to(self._device).contiguous()
            else:
                tensor = torch.empty(shape, dtype=dtype, device=self._device)
            if ranks.stages > 1:
                dist.broadcast(tensor.view(-1).view(torch.uint8), source, ranks.pipeline)
            return tensor

        value = _rebuilt(found[source][0], receive)
        self._allow_for(dtypes)
        return value

    def _allow_for(self, dtypes: Iterable[torch.dtype]) -> None:
        self._tolerance = max([self._tolerance, *(_TOLERANCES.get(one, 0) for one in dtypes)])

    # ---- on the last stage

    def _difference(
        self, own: Any, output: Any, targets: Tensor, loss_fn: LossFunction, own_loss: bool
    ) -> str:
        """How the outputs differ; "" if they don't."""
        self._allow_for(one.dtype for one in tensors_in(own))
        if own_loss and (error := _error(own[0], loss_fn(output, targets))) > self._tolerance:
            return f"their losses differ by {error:.2g} of the model's"
        result = tensors_in(output)[0]
        counted = None  # padding may hold anything
        if not self._causal_lm and targets.shape == result.shape[:-1]:
            counted = None if targets.is_floating_point() else targets >= 0

        def like_result(value: Any) -> list[Tensor]:
            return [one for one in tensors_in(value) if one.shape == result.shape]

        # A forward that returns the loss is compared up to its last module.
        inner = like_result(self._newest)
        if not (candidates := like_result(own) or inner):
            raise _NotComparable(f"it returns no tensor of the shape {list(result.shape)}")
        error = min(_error(one, result, counted) for one in candidates)
        if error <= self._tolerance:
            return ""
        if not any(_error(one, result, counted) <= self._tolerance for one in inner):
            return f"their outputs differ by {error:.2g} of the norm"
        # The rest of forward may make no difference to loss_fn, or be a part of it.
        with _Search(candidates, self._tolerance) as search:
            loss_fn(output, targets)
        if search.found or (
            isinstance(output, Tensor)
            and _error(loss_fn(candidates[0].float(), targets), loss_fn(output.float(), targets))
            < 1e-6
        ):
            return ""
        return f"forward changes the last module's output by {error:.2g} of its norm"


class _Search(TorchFunctionMode):
    """Finds out whether the code in its block computes one of these tensors."""

    def __init__(self, wanted: Sequence[Tensor], tolerance: float) -> None:
        super().__init__()
        self._wanted, self._tolerance, self.found = wanted, tolerance, False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        for one in self._wanted if isinstance(result, Tensor) else ():
            if result.numel() == one.numel():
                self.found |= _error(one, result.reshape(one.shape)) <= self._tolerance
        return result


def _error(expected: Tensor, found: Tensor, counted: Tensor | None = None) -> float:
    """The difference relative to the norm, over the finite elements in the ``counted`` rows."""
    kept = expected.isfinite() & found.isfinite()
    kept &= True if counted is None else counted[..., None]
    expected, found = (one.float().masked_fill(~kept, 0) for one in (expected, found))
    return float((expected - found).norm() / expected.norm().clamp(min=1e-30))


@contextmanager
def _evaluating(root: nn.Module, device: torch.device) -> Iterator[None]:
    """Run the block without dropout, and without a lasting effect on the run."""
    with ExitStack() as stack:
        stack.enter_context(torch.no_grad())
        stack.enter_context(without_trace(root, device))
        if "torch._dynamo" in sys.modules:  # compiling for one call would take long
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        stack.callback(torch.clear_autocast_cache)  # its copies of the weights have no gradients
        for module in root.modules():  # an overridden train() may do more, such as merge LoRA
            stack.callback(setattr, module, "training", module.training)
            module.training = False
        yield


def _form(value: Any, tensors: list[Tensor]) -> Any:
    """A JSON description of ``value``, whose tensors are added to ``tensors``."""
    if isinstance(value, Tensor):
        tensors.append(value)
        return ["tensor", [list(value.shape), str(value.dtype).removeprefix("torch.")]]
    if isinstance(value, tuple | list):
        return ["list" if isinstance(value, list) else "tuple", [_form(v, tensors) for v in value]]
    if isinstance(value, Mapping):
        return ["dict", {str(key): _form(one, tensors) for key, one in value.items()}]
    if value is None or isinstance(value, str | int | float):
        return ["value", value]
    raise TypeError(f"a {type(value).__name__} can't be sent to the other stages")


def _rebuilt(form: Any, receive: Callable[[Sequence[int], torch.dtype], Tensor]) -> Any:
    kind, content = form
    if kind == "tensor":
        return receive(content[0], getattr(torch, content[1]))
    if kind == "dict":
        return {key: _rebuilt(one, receive) for key, one in content.items()}
    if kind == "value":
        return content
    return (list if kind == "list" else tuple)(_rebuilt(one, receive) for one in content)
