"""Compares the pipeline with the model's own ``forward``, on one micro-batch.

No rank has all weights.  So all ranks run ``forward`` together, and whenever it calls a module,
the stage that holds the module computes the output and sends it to the others.  A second pass runs
the stages one after the other, as the pipeline does.  The last stage compares the two outputs.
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
_TOLERANCE_CPU = 1e-4
_TOLERANCE_GPU = 2e-3


class _NotComparable(Exception):
    """Ends the comparison without a result.  The message says why."""


class ForwardCheck:
    """Makes the comparison.  Every rank creates one in the Pipeline's first step or evaluation.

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
        self._outline = outline
        self._partition = partition
        self._ranks = ranks
        self._device = device
        self._modules = modules
        self._compute = compute
        self._causal_lm = causal_lm
        self._blocks = {path for stage in partition.blocks for path in stage}
        self._tolerance = _TOLERANCE_CPU if device.type == "cpu" else _TOLERANCE_GPU
        self._last_output: Any = None  # the output of the module that ``forward`` called last
        # An error of a stand-in is kept, because ``forward`` may catch it and go on.
        self._stand_in_error: Exception | None = None

    def run(
        self,
        root: nn.Module,
        batch: tuple[Tensor, Tensor, Mapping[str, Any]],
        loss_fn: LossFunction,
        *,
        own_loss: bool,
    ) -> None:
        """Compare the two, as a collective.  All ranks raise SessionError for a difference.

        If they can't be compared, rank 0 prints why.  ``root`` is this rank's ``Stage``.  With
        ``own_loss``, ``forward`` also gets the labels, and its loss is compared too.
        """
        # A model without a ``forward`` has nothing to compare with.
        if type(self._outline.model).forward is nn.Module.forward and not self._outline.obstacle:
            return
        inputs, targets, kwargs = batch
        try:
            if self._outline.obstacle:
                raise _NotComparable(self._outline.obstacle)
            inputs = self._from_stage(0, lambda: inputs)  # the other stages' may be placeholders
            labels = {"labels": targets} if own_loss else {}
            with _evaluating(root, self._device):
                expected = root(
                    lambda: self._run_forward(inputs.clone(), targets, {**kwargs, **labels})
                )
            with _evaluating(root, self._device):
                output = root(lambda: self._run_stages(inputs, kwargs))
                if isinstance(expected, _NotComparable):
                    raise expected
                if isinstance(output, _NotComparable):
                    raise output
                difference = self._from_stage(
                    self._ranks.stages - 1,
                    lambda: self._difference(expected, output, targets, loss_fn, own_loss),
                )
        except _NotComparable as error:
            if self._ranks.own == 0:
                sys.stderr.write(
                    f"ftrain: the pipeline was not compared with the model's forward: {error}\n"
                )
            return
        # Each replica has compared its own batch.
        differences = self._ranks.gather_values(difference, self._device)
        if first := next(filter(None, differences), ""):
            raise SessionError(
                f"the pipeline does not compute what the model's forward does: {first}. "
                f"{self._advice()}, or pass Pipeline(check=False) if the difference is intended"
            )

    def _advice(self) -> str:
        if self._causal_lm:
            return "Name the modules before and after the blocks in first and last"
        if hasattr(self._outline.model, "get_output_embeddings"):
            return "For a Hugging Face causal language model leave out first, blocks and last"
        return "Move all of forward into the modules that first, blocks and last name"

    # ---- the two passes
    # Both return a _NotComparable, and don't raise it, because FSDP2's root must finish its call.

    def _run_forward(self, inputs: Tensor, targets: Tensor, kwargs: dict[str, Any]) -> Any:
        """Run the model's own ``forward`` on all ranks together, and return its output."""
        for_blocks: dict[str, Any] = {}
        called: set[str] = set()

        def handle(path: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            if self._stand_in_error is not None:
                raise self._stand_in_error
            options |= for_blocks if path in self._blocks else {}
            called.add(path)
            try:
                self._agree(path)
                self._last_output = self._from_stage(
                    self._stage_of(path), lambda: self._modules[path](*args, **options)
                )
            except Exception as error:  # also a lost peer, which is raised again below
                self._stand_in_error = error
                raise
            return map_tensors(torch.clone, self._last_output)  # forward may change it in place

        self._outline.train(False)
        output = None
        failure = ""
        try:
            if self._causal_lm:
                output = self._outline.run(handle, **kwargs | {"use_cache": False})
            else:
                # Arguments that ``forward`` doesn't name go straight to the blocks.  If it requires
                # a parameter that is named like targets, that one gets them.
                parameters = inspect.signature(self._outline.model.forward).parameters
                for_blocks |= {key: kwargs.pop(key) for key in kwargs.keys() - parameters}
                target_arguments = {
                    name: targets
                    for name in Guesses.TARGET_PARAMETERS
                    if name in parameters and parameters[name].default is inspect.Parameter.empty
                }
                output = self._outline.run(handle, inputs, **target_arguments | kwargs)
            if not any(within(path, self._blocks) for path in called):
                failure = "it does not call the blocks"
        except Exception as error:  # the script's forward may need other arguments
            failure = f"it raised {type(error).__name__}: {error}"
        try:
            if self._stand_in_error is not None:
                raise self._stand_in_error
            self._agree("", failure)
        except _NotComparable as error:
            return error
        return output

    def _run_stages(self, x: Any, kwargs: Mapping[str, Any]) -> Any:
        """Run the stages one after the other, and return the last one's output."""
        try:
            for stage in range(self._ranks.stages):
                x = self._from_stage(stage, lambda: self._compute(x, **kwargs))  # noqa: B023
        except _NotComparable as error:
            return error
        return x

    # ---- between the ranks

    def _stage_of(self, path: str) -> int:
        """The stage that computes a module.  Of two that hold it, that is the outer one."""
        partition = self._partition
        stages = [s for s in range(partition.stages) if within(path, partition.units_of(s))]
        return stages[-1] if within(path, partition.last) else stages[0]

    def _agree(self, path: str, failure: str = "") -> None:
        """Raise _NotComparable on all ranks, unless all are at ``path`` without a ``failure``.

        ``path`` is the module that ``forward`` is about to call, or "" once ``forward`` has ended.
        Without this collective, ranks that call different modules would wait for each other.
        """
        reports = self._ranks.gather_values([path, failure], self._device)
        if any(report != [path, ""] for report in reports):
            failures = (text for _, text in reports if text)
            raise _NotComparable(next(failures, "it calls other modules on some ranks"))

    def _from_stage(self, stage: int, compute: Callable[[], Any]) -> Any:
        """Call ``compute`` on ``stage`` only, and return its result on all stages of the replica.

        This is a collective.  The ranks first gather the result's structure or an error, and then
        the stage broadcasts the result's tensors.
        """
        ranks = self._ranks
        form = None
        failure = ""
        tensors: list[Tensor] = []
        if ranks.stage == stage:
            try:
                form = _form(compute(), tensors)
            except _NotComparable as error:
                failure = str(error)
            except Exception as error:  # the other ranks must not wait for an output
                failure = f"stage {stage} raised {type(error).__name__}: {error}"
        reports = ranks.gather_values([form, failure], self._device)
        if failure := next((text for _, text in reports if text), ""):
            raise _NotComparable(failure)

        source = ranks.of_stage[stage][ranks.replica]
        to_send = iter(tensors)
        kind = self._device.type
        dtypes = [torch.get_autocast_dtype(kind)] if torch.is_autocast_enabled(kind) else []

        def receive(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
            dtypes.append(dtype)
            if ranks.own == source:
                tensor = next(to_send).to(self._device).contiguous()
            else:
                tensor = torch.empty(shape, dtype=dtype, device=self._device)
            if ranks.stages > 1:
                dist.broadcast(tensor.view(-1).view(torch.uint8), source, ranks.pipeline)
            return tensor

        value = _rebuilt(reports[source][0], receive)
        self._allow_for(dtypes)
        return value

    def _allow_for(self, dtypes: Iterable[torch.dtype]) -> None:
        """Widen the tolerance if a computation has used a type of lower precision."""
        self._tolerance = max([self._tolerance, *(_TOLERANCES.get(kind, 0) for kind in dtypes)])

    # ---- on the last stage

    def _difference(
        self, expected: Any, output: Any, targets: Tensor, loss_fn: LossFunction, own_loss: bool
    ) -> str:
        """Say how the pipeline's ``output`` differs from ``forward``'s; "" if it does not."""
        self._allow_for(tensor.dtype for tensor in tensors_in(expected))
        if own_loss:
            error = _error(expected[0], loss_fn(output, targets))
            if error > self._tolerance:
                return f"their losses differ by {error:.2g} of the model's"

        # Rows with a negative label are padding, and may hold anything.
        result = tensors_in(output)[0]
        counted = None
        if not self._causal_lm and targets.shape == result.shape[:-1]:
            counted = None if targets.is_floating_point() else targets >= 0

        def like_result(value: Any) -> list[Tensor]:
            return [tensor for tensor in tensors_in(value) if tensor.shape == result.shape]

        # A ``forward`` that returns only the loss is compared up to its last module.
        of_last_module = like_result(self._last_output)
        candidates = like_result(expected) or of_last_module
        if not candidates:
            raise _NotComparable(f"it returns no tensor of the shape {list(result.shape)}")
        error = min(_error(tensor, result, counted) for tensor in candidates)
        if error <= self._tolerance:
            return ""
        if not any(_error(tensor, result, counted) <= self._tolerance for tensor in of_last_module):
            return f"their outputs differ by {error:.2g} of the norm"

        # The two agree up to the last module, and then ``forward`` does more, such as a softmax.
        # That is harmless if ``loss_fn`` does the same, or gives the same loss either way.
        with _Search(candidates, self._tolerance) as search:
            loss_fn(output, targets)
        if search.found:
            return ""
        if isinstance(output, Tensor):
            expected_loss = loss_fn(candidates[0].float(), targets)
            if _error(expected_loss, loss_fn(output.float(), targets)) < 1e-6:
                return ""
        return f"forward changes the last module's output by {error:.2g} of its norm"


class _Search(TorchFunctionMode):
    """Finds out whether the code in its block computes one of these tensors."""

    def __init__(self, wanted: Sequence[Tensor], tolerance: float) -> None:
        super().__init__()
        self._wanted = wanted
        self._tolerance = tolerance
        self.found = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor):
            for wanted in self._wanted:
                if result.numel() == wanted.numel():
                    self.found |= _error(wanted, result.reshape(wanted.shape)) <= self._tolerance
        return result


def _error(expected: Tensor, found: Tensor, counted: Tensor | None = None) -> float:
    """The difference relative to the norm, over the finite elements in the ``counted`` rows."""
    kept = expected.isfinite() & found.isfinite()
    kept &= True if counted is None else counted[..., None]
    expected = expected.float().masked_fill(~kept, 0)
    found = found.float().masked_fill(~kept, 0)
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
        return ["dict", {str(key): _form(item, tensors) for key, item in value.items()}]
    if value is None or isinstance(value, str | int | float):
        return ["value", value]
    raise TypeError(f"a {type(value).__name__} can't be sent to the other stages")


def _rebuilt(form: Any, receive: Callable[[Sequence[int], torch.dtype], Tensor]) -> Any:
    """The inverse of :func:`_form`.  ``receive`` supplies each tensor, in order."""
    kind, content = form
    if kind == "tensor":
        return receive(content[0], getattr(torch, content[1]))
    if kind == "dict":
        return {key: _rebuilt(item, receive) for key, item in content.items()}
    if kind == "value":
        return content
    return (list if kind == "list" else tuple)(_rebuilt(item, receive) for item in content)
