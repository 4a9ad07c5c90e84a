"""A rank's model chunks: which part of the model they are, and which ranks have the same part.

Replicas are the ranks of a parameter's data-parallel group.  Megatron's copies on other tensor and
pipeline ranks, such as of norms and tied embeddings, are updated separately and may drift apart.
So a tensor's name has the rank's position, which another data-parallel size does not change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from math import prod
from typing import Any

import torch
import torch.distributed as dist

from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.integrations.megatron import is_a
from ftrain.runtime.integrations.megatron.support import (
    gathers_fp8,
    groups_of_model,
    require_supported_model,
    unwrapped,
)
from ftrain.runtime.state.models.modules import buffers_of, plain_name
from ftrain.runtime.state.tensors.sharding import ModelPart, PartPlace
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper

OTHER_LAYOUT = (
    "launch with the saved layout, in which only the data-parallel size may change. For another "
    "one, have that launch write Megatron's own checkpoint (--save DIR --exit-interval 1 "
    "--dist-ckpt-optim-fully-reshardable), and start from it with --load DIR and a new --run-dir"
)
_DIMENSIONS = {
    "tp": "tensor-parallel size",
    "pp": "pipeline-parallel size",
    "cp": "context-parallel size",
    "ep": "expert-parallel size",
    "expt_tp": "expert tensor-parallel size",
}
_CHUNKS = "number of model chunks"


class ModelChunks(ModelPart):
    """One model's chunks on this rank, without their wrappers."""

    def __init__(self, chunks: Sequence[Any]) -> None:
        super().__init__()
        require_supported_model(chunks)
        self.chunks = torch.nn.ModuleList(map(unwrapped, chunks))
        self.wrappers = [chunk for chunk in chunks if is_a(chunk, "DistributedDataParallel")]
        self.replicas_differ = False  # as a comparison has found
        groups, self._rank = groups_of_model(self.chunks[0]), dist.get_rank()
        sizes = {key: getattr(groups, key).size() for key in _DIMENSIONS}
        self.sizes = {_DIMENSIONS[key]: sizes[key] for key in sizes} | {_CHUNKS: len(chunks)}
        self.position = {key: getattr(groups, key).rank() for key in _DIMENSIONS}
        self.stages = sizes["pp"]
        self.data_place = groups.dp.rank(), groups.dp.size()
        self.dense_ranks = dist.get_process_group_ranks(groups.dp_cp)
        self.expert_ranks = dist.get_process_group_ranks(groups.expt_dp)
        self._dense, self._expert = (
            [f"{key}={self.position[key]}" for key in keys if sizes[key] > 1]
            for keys in (("pp", "tp"), ("pp", "ep", "expt_tp"))
        )
        self.reduced = {id(p) for one in self.wrappers for p in one.params_with_grad}
        self._own = {id(p) for p in self.parameters() if p.requires_grad} - self.reduced
        self._gathered_late = {id(p) for one in self.overlapped for p in one.params_with_grad}
        self.has_fp8_parameters = any(map(gathers_fp8, chunks))
        # The ids of the parameters that a restore casts from their master weights.  Those in 16
        # bits are among them, because Megatron casts all together.
        self.cast = {
            id(parameter)
            for wrapper in filter(gathers_fp8, chunks)
            for parameter in wrapper.params_with_grad
            if parameter.dtype is not torch.float32
        }
        self.names: dict[int, str] = {}  # of the parameters in a snapshot, by id
        self._parts: dict[str, list[PartPlace]] = {}
        self._problem = ""  # why an export can't have whole tensors
        with _plain_in_place_of_fp8(self) as originals:
            self._read_sharding(groups.dp_cp, originals)

    @property
    def overlapped(self) -> list[Any]:
        """The wrappers that gather updated parameters only during the next forward pass."""
        return [one for one in self.wrappers if one.ddp_config.overlap_param_gather]

    @property
    def cast_late(self) -> list[Any]:
        """The wrappers that also cast the parameters only then, as they do for MXFP8."""
        return [one for one in self.overlapped if one.ddp_config.reuse_grad_buf_for_mxfp8_param_ag]

    def is_gathered_late(self, parameter: torch.Tensor) -> bool:
        """Whether only the optimizer's slice of it is up to date between two steps."""
        return id(parameter) in self._gathered_late

    def is_own(self, parameter: torch.Tensor) -> bool:
        """Whether it is trained outside Megatron's DDP, so that nothing keeps replicas equal."""
        return id(parameter) in self._own

    def replicas(self, parameter: torch.Tensor) -> list[int]:
        """The ranks that have this part of the model."""
        if self.is_own(parameter):
            return [self._rank]
        return self.expert_ranks if _is_expert(parameter) else self.dense_ranks

    def holders(self) -> Iterable[tuple[torch.Tensor, Collection[int]]]:
        """See :meth:`ModelPart.holders`."""
        for parameter in self.parameters():
            alone = self.replicas_differ or self.is_gathered_late(parameter)
            yield parameter, [self._rank] if alone else self.replicas(parameter)

    def description(self) -> dict[str, Any]:
        """See :meth:`ModelPart.description`."""
        if self._problem:
            return {"refused": {"reason": self._problem}}
        cast = {self.names[id(p)]: p.dtype for p in self.parameters() if id(p) in self.cast}
        return {"parts": self._parts, "cast": cast}

    def record(self) -> dict[str, Any]:
        """What :meth:`require_fit` compares."""
        shapes = {self.names[id(p)]: list(p.shape) for p in self.parameters()}
        return {"sizes": self.sizes, "position": self.position, "shapes": shapes}

    def require_sizes(self, saved: dict[str, Any]) -> None:
        """Raise StateError unless a saved rank's :meth:`record` has this model parallelism."""
        changes = [
            f"the {name} is {size} here and {saved['sizes'][name]} in the saved run"
            for name, size in self.sizes.items()
            if size != saved["sizes"][name]
        ]
        if changes:
            raise RestoreLimitError(f"{'; '.join(changes)}: {OTHER_LAYOUT}")

    def require_fit(self, saved: dict[str, Any]) -> None:
        """Raise StateError unless the saved rank had the same part of the same model."""
        self.require_sizes(saved)
        mine, theirs = self.record()["shapes"], saved["shapes"]
        for name in sorted(mine.keys() | theirs.keys()):
            if mine.get(name) != theirs.get(name):
                raise StateError(
                    f"on rank {self._rank}, {name} is {mine.get(name, 'missing')} here and "
                    f"{theirs.get(name, 'missing')} in the saved run. Another model needs another "
                    f"run directory. If the layers have moved between the stages, {OTHER_LAYOUT}"
                )

    def _read_sharding(self, group: Any, originals: dict[int, torch.Tensor]) -> None:
        """Name each parameter by its key in ``sharded_state_dict``, and find its parts.

        ``originals`` has the parameters that are replaced for now, by the id of the replacement.
        """
        entries: dict[int, Any] = {}
        for chunk in self.chunks:
            try:  # with a key for each layer: all of them in one tensor may not fit into memory
                metadata = {"dp_cp_group": group, "non_homogeneous_layers": True}
                found = _leaves(chunk.sharded_state_dict(metadata=metadata))  # type: ignore[operator]
                entries |= {one.data.data_ptr(): one for one in found if _has_tensor(one)}
            except Exception as error:  # a model with checkpoints of the older format trains too
                self._problem = f"its sharded_state_dict() raises {type(error).__name__}: {error}"
        for local, parameter in self.named_parameters():
            parts = self._parts_of(local, parameter, entries)
            position = self._expert if _is_expert(parameter) else self._dense
            name = _name(plain_name(local), position)
            if parts:  # several experts have one key
                key, _, origin, _, shape = parts[0]
                expert = list(map(str, origin[: len(shape) - parameter.dim()]))
                if (sharded := _name(plain_name(key), [*expert, *position])) not in self._parts:
                    name = sharded
            self.names[id(originals.get(id(parameter), parameter))] = name
            self._parts[name] = parts
        for local, buffer in buffers_of(self.named_modules()):
            self._parts[local] = self._parts_of(local, buffer, entries)

    def _parts_of(
        self, name: str, tensor: torch.Tensor, entries: dict[int, Any]
    ) -> list[PartPlace]:
        """Where the tensor's parts lie in the whole one.  A gated layer's weight has two, apart."""
        entry, parts = entries.get(tensor.data_ptr()), []
        for one in _leaves(entry.build() if is_a(entry, "ShardedTensorFactory") else entry):  # type: ignore[union-attr]
            if is_a(one, "ShardedTensor") and one.data.is_contiguous():
                start = (one.data.data_ptr() - tensor.data_ptr()) // tensor.element_size()
                shape = [*[1] * one.prepend_axis_num, *one.local_shape]
                whole, origin = list(map(int, one.global_shape)), list(map(int, one.global_offset))
                if 0 <= start <= tensor.numel() - prod(shape):
                    parts.append((one.key, whole, origin, start, shape))
        if sum(prod(part[-1]) for part in parts) == tensor.numel():
            return parts
        self._problem = self._problem or f"sharded_state_dict() rearranges or leaves out {name}"
        return []


@contextmanager
def _plain_in_place_of_fp8(model: torch.nn.Module) -> Iterator[dict[int, torch.Tensor]]:
    """Parts are found by their addresses, which an FP8 parameter lacks.  So in the block, a plain
    one of the same shape takes its place.  That takes no memory, because nothing writes to it.

    Yields the FP8 parameters by the ids of their replacements.
    """
    plain: dict[int, torch.nn.Parameter] = {}
    originals: dict[int, torch.Tensor] = {}
    with ExitStack() as undo:
        for module in model.modules():
            for name, parameter in module._parameters.items():
                if parameter is None or not is_wrapper(parameter):
                    continue
                if id(parameter) not in plain:
                    plain[id(parameter)] = _plain_like(parameter)
                    originals[id(plain[id(parameter)])] = parameter
                module._parameters[name] = plain[id(parameter)]
                undo.callback(module._parameters.__setitem__, name, parameter)
        yield originals


def _plain_like(parameter: torch.Tensor) -> torch.nn.Parameter:
    """Not by ``torch.empty``, which fills the memory if deterministic algorithms are on."""
    nbytes = parameter.numel() * parameter.dtype.itemsize
    memory = torch.UntypedStorage(nbytes, device="cpu")  # type: ignore[no-untyped-call]
    empty = torch.empty(0, dtype=parameter.dtype, device="cpu").set_(memory)
    plain = torch.nn.Parameter(empty.view(parameter.shape))
    vars(plain).update(vars(parameter))  # Megatron's attributes say how it is sharded
    return plain


def _name(key: str, position: Sequence[str]) -> str:
    return f"{key}[{','.join(position)}]" if position else key


def _is_expert(parameter: torch.Tensor) -> bool:
    return not getattr(parameter, "allreduce", True)


def _has_tensor(entry: Any) -> bool:
    return is_a(entry, "ShardedTensor") or is_a(entry, "ShardedTensorFactory")


def _leaves(tree: Any) -> Iterator[Any]:
    if isinstance(tree, dict | list):
        for value in tree.values() if isinstance(tree, dict) else tree:
            yield from _leaves(value)
    else:
        yield tree
