"""A tensor of any class as the plain tensors that hold its bytes, and the way back.

A subclass with ``__torch_dispatch__`` usually has no memory of its own, so it is never read by
address.  ``__tensor_flatten__`` names its inner tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.formats.codec import is_plain
from ftrain.checkpoint.formats.value_types import defined_class
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.tensors.sharding import Holding, is_dtensor, shard_shape

_NO_DISPATCH = torch.Tensor.__torch_dispatch__


def shard_of(tensor: torch.Tensor) -> torch.Tensor:
    """A DTensor's local tensor, or else the tensor.  No operator runs: a subclass may copy."""
    local: Any = tensor._local_tensor if is_dtensor(tensor) else tensor
    # The result of a functional collective is valid only after its wait.
    found: torch.Tensor = local.wait() if type(local).__name__ == "AsyncCollectiveTensor" else local
    return found


def storage_of(tensor: torch.Tensor) -> int:
    """The identity of a dense tensor's memory; 0 for subclasses and other layouts."""
    dense = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    if not dense or tensor.is_nested or tensor.is_quantized:
        return 0
    return int(tensor.untyped_storage()._cdata)


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Whether it, or its local tensor, is of a subclass that implements operators itself."""
    return type(shard_of(tensor)).__torch_dispatch__ is not _NO_DISPATCH


def require_readable(name: str, tensor: torch.Tensor) -> None:
    """Raise StateError unless the memory at the tensor's address holds its values."""
    if is_wrapper(tensor):
        problem = f"is a tensor of class {type(tensor).__qualname__} without __tensor_flatten__"
    elif not is_plain(tensor) or tensor.is_mkldnn:
        problem = "is a sparse, nested, quantized, MKL-DNN or meta tensor"
    elif tensor.is_conj() or tensor.is_neg():
        problem = "is a conjugated or negated view"
    elif tensor.numel() and not tensor.data_ptr():
        raise TensorGoneError(name)
    else:
        return
    raise StateError(f"{name} {problem}, which can't be saved: keep a plain dense tensor there")


def has_inner_tensors(tensor: torch.Tensor) -> bool:
    """Whether it, or its local tensor, is of a subclass that names its inner tensors."""
    return is_wrapper(tensor) and hasattr(shard_of(tensor), "__tensor_flatten__")


def parts_of(name: str, tensor: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    """The plain tensors in it, by name.  One that a subclass merely wraps keeps ``name``."""
    tensor = shard_of(tensor)
    if not has_inner_tensors(tensor):
        require_readable(name, tensor)
        yield name, tensor
        return
    inner, _ = flatten(name, tensor)
    for key, part in inner.items():
        alone = len(inner) == 1 and (part.shape, part.dtype) == (tensor.shape, tensor.dtype)
        yield from parts_of(name if alone else f"{name}.{key}", part)


def state_tensors(
    name: str,
    tensor: torch.Tensor,
    holding: Holding,
    changes: Changes,
    parts: Iterable[tuple[str, torch.Tensor]] | None = None,
) -> Iterator[StateTensor]:
    """Yield a tensor's parts for a snapshot.  A shard's parts, such as the scales of quantized
    blocks, have no place in a global tensor and belong to the ranks that hold the shard.

    ``parts``: those to yield, if not all of :func:`parts_of`.
    """
    owner = holding.key if is_dtensor(tensor) else holding.place.owner
    for path, part in parts_of(name, tensor) if parts is None else parts:
        place = holding.place if path == name else Placement.whole(tuple(part.shape), owner)
        yield StateTensor(path, part.detach(), holding.key, place, changes)


def flatten(name: str, tensor: Any) -> tuple[dict[str, torch.Tensor], Any]:
    """A subclass's inner tensors by their attributes' names, and its context."""
    keys, context = tensor.__tensor_flatten__()
    inner = {key: getattr(tensor, key) for key in keys}
    for key, part in inner.items():
        if not isinstance(part, torch.Tensor) or is_dtensor(part):
            raise StateError(
                f"{name} is a {type(tensor).__qualname__} whose {key} is a "
                f"{type(part).__qualname__}, which can't be saved: keep a plain dense tensor there"
            )
    return inner, context


# ---- descriptions: all of a tensor but its bytes, as plain values


def describe_tensor(name: str, tensor: torch.Tensor) -> dict[str, Any]:
    """A tensor's metadata, from which :func:`empty_tensor` makes one like it."""
    found: dict[str, Any] = {"shape": tuple(tensor.shape), "dtype": tensor.dtype}
    found |= {"stride": tensor.stride(), "on_cpu": tensor.device.type == "cpu"}
    if is_dtensor(tensor):
        found["mesh"] = _mesh_of(tensor)
        found["placements"] = [_placement_of(name, one) for one in tensor.placements]
        found["local"] = describe_tensor(name, shard_of(tensor))
    elif is_wrapper(tensor):
        inner, found["context"] = flatten(name, tensor)
        found["class"] = type(tensor).__module__, type(tensor).__qualname__
        found["inner"] = {key: describe_tensor(name, part) for key, part in inner.items()}
    return found


def can_hold(live: Any, saved: Mapping[str, Any]) -> bool:
    """Whether the bytes of a described tensor can be restored into ``live``, however it is
    sharded.  A subclass is always rebuilt, because its attributes are state too."""
    if not isinstance(live, torch.Tensor) or is_wrapper(live) or not is_plain(live):
        return False
    local = shard_of(live)
    if "class" in saved.get("local", saved) or 0 in local.stride() or local.is_inference():
        return False
    return (tuple(live.shape), live.dtype) == (saved["shape"], saved["dtype"])


def empty_tensor(
    name: str,
    saved: Mapping[str, Any],
    device: torch.device,
    others: Iterable[torch.Tensor],
    parameter: torch.Tensor | None = None,
) -> torch.Tensor:
    """A tensor as described, not filled.  A DTensor takes its mesh from one of the ``others``.

    If it is optimizer state of ``parameter``, it follows that into a new sharding.
    """
    if "mesh" in saved:
        return _empty_dtensor(name, saved, device, *_sharding_for(name, saved, others, parameter))
    shape, stride = saved["shape"], saved["stride"]
    if "class" not in saved:
        order = sorted(range(len(shape)), key=lambda dim: -stride[dim])
        where = "cpu" if saved["on_cpu"] else device
        return torch.empty_permuted(shape, order, dtype=saved["dtype"], device=where)
    kind: Any = defined_class(*saved["class"])
    if not (kind and issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_unflatten__")):
        raise StateError(
            f"{name} was saved as a {'.'.join(saved['class'])[:200]}, which is no tensor class "
            "here: define or import it before creating the Session"
        )
    inner = {key: empty_tensor(name, part, device, ()) for key, part in saved["inner"].items()}
    made: torch.Tensor = kind.__tensor_unflatten__(
        inner, saved["context"], torch.Size(shape), stride
    )
    return made


def _mesh_of(tensor: Any) -> tuple[Any, tuple[int, ...]]:
    return tensor.device_mesh.mesh_dim_names, tuple(tensor.device_mesh.shape)


def _placement_of(name: str, placement: Any) -> tuple[Any, ...]:
    kind = type(placement).__name__
    if kind not in _PLACEMENTS:
        raise StateError(
            f"{name} is a DTensor with the placement {placement!r}, which can't be saved: "
            "redistribute it to Shard or Replicate"
        )
    return kind, {key: getattr(placement, key) for key in _PLACEMENTS[kind]}


_PLACEMENTS = {
    "Replicate": (),
    "Shard": ("dim",),
    "_StridedShard": ("dim", "split_factor"),
    "Partial": ("reduce_op",),
}


def _sharding_for(
    name: str,
    saved: Mapping[str, Any],
    others: Iterable[torch.Tensor],
    parameter: torch.Tensor | None,
) -> tuple[Any, Sequence[Any]]:
    """The mesh and the placements that a saved DTensor gets in this job."""
    from torch.distributed.tensor import placement_types

    names, sizes = saved["mesh"]
    classes = {kind: getattr(placement_types, kind) for kind in _PLACEMENTS}
    placements = [classes[kind](**fields) for kind, fields in saved["placements"]]
    meshes = {
        other.device_mesh: _mesh_of(other)[1] == sizes
        for other in others
        if is_dtensor(other)
        and (other.device_mesh.mesh_dim_names, other.device_mesh.ndim) == (names, len(sizes))
    }
    is_sum = any(placement.is_partial() for placement in placements)
    if parameter is not None and is_dtensor(parameter) and parameter.shape == saved["shape"]:
        # FSDP2's own placement changes with the number of tensor-parallel ranks.
        is_resized = parameter.device_mesh in meshes and not meshes[parameter.device_mesh]
        is_alike = _sharded_dims(parameter.placements) == _sharded_dims(placements)
        if not is_sum and (not meshes or (is_resized and is_alike)):
            return parameter.device_mesh, parameter.placements
    if not meshes:
        raise RestoreLimitError(
            f"{name} was saved as a DTensor on a mesh {names or ''}{list(sizes)} that no parameter "
            "has here: create the tensor before the Session, or shard the model as it was saved"
        )
    return max(meshes, key=meshes.__getitem__), placements


def _sharded_dims(placements: Iterable[Any]) -> list[int | None]:
    return [getattr(placement, "dim", None) for placement in placements]


def _empty_dtensor(
    name: str, saved: Mapping[str, Any], device: torch.device, mesh: Any, placements: Sequence[Any]
) -> torch.Tensor:
    from torch.distributed.tensor import DTensor

    sizes = saved["mesh"][1]
    shape = shard_shape(saved["shape"], mesh, placements)
    # On another mesh, a shard of the same shape may still be another part of the tensor.
    is_same_part = shape == saved["shape"] or tuple(mesh.shape) == sizes
    if "class" in saved["local"] and not (shape == saved["local"]["shape"] and is_same_part):
        raise RestoreLimitError(
            f"{name} is a sharded {saved['local']['class'][1]}, which can't be redistributed: "
            f"launch with a mesh of {list(sizes)} ranks, as it was saved"
        )
    local = empty_tensor(name, {**saved["local"], "shape": shape}, device, ())
    made = DTensor.from_local(
        local, mesh, placements, shape=torch.Size(saved["shape"]), stride=saved["stride"]
    )
    return made if made.device == local.device else made.to(local.device)  # FSDP2's CPU offload
