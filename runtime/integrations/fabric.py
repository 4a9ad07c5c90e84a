"""What Lightning Fabric's ``setup()`` and ``setup_dataloaders()`` return, as a Session needs it."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from torch.nn import Module

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError
from ftrain.runtime.adapters import Adapter, register
from ftrain.runtime.integrations.fabric_data import open_loader
from ftrain.runtime.state.data.position import DataPosition

_PACKAGES = ("lightning.fabric", "lightning_fabric")
_REFUSED_STRATEGIES = {
    "XLAStrategy": "ftrain trains on CPUs and CUDA GPUs",
    "XLAFSDPStrategy": "ftrain trains on CPUs and CUDA GPUs",
    "SingleDeviceXLAStrategy": "ftrain trains on CPUs and CUDA GPUs",
}


def _unwrap_model(model: Module) -> Module:
    """The module that the wrapper calls, such as the DistributedDataParallel one."""
    wrapper: Any = model._modules.get("_orig_mod", model)  # compiled after setup()
    if not _package_of(wrapper, "_FabricModule"):
        return model
    _require_supported(_private(wrapper, "_strategy"))
    inner: Module = _private(wrapper, "_forward_module")
    return inner


def _unwrap_optimizer(optimizer: Any) -> Any:
    return optimizer.optimizer if _package_of(optimizer, "_FabricOptimizer") else optimizer


def _scaler_of(optimizers: Iterable[Any]) -> Any:
    for optimizer in optimizers:
        if _package_of(optimizer, "_FabricOptimizer"):
            return getattr(_private(optimizer, "_strategy").precision, "scaler", None)
    return None


def _open_data(data: Any, seed: int | None, rank: int, world_size: int) -> DataPosition | None:
    if not (package := _package_of(data, "_FabricDataLoader")):
        return None
    for name in ("_dataloader", "_num_iter_calls"):
        _private(data, name)
    move = sys.modules[f"{package}.utilities"].move_data_to_device
    return open_loader(data, move, seed, rank, world_size)


def _require_supported(strategy: Any) -> None:
    for kind in type(strategy).__mro__:
        if why := _REFUSED_STRATEGIES.get(kind.__name__):
            raise SessionError(f"Fabric's {kind.__name__} is not supported: {why}")
    environment = rank_environment()
    if environment.context is None:
        return
    if type(strategy.launcher).__name__ == "_MultiProcessingLauncher":
        raise SessionError(
            "Fabric's ddp_spawn and ddp_fork start processes that `ftrain launch` can't restart: "
            'use strategy="ddp"'
        )
    used, launched = getattr(strategy, "world_size", 1), environment.world_size
    if used != launched:
        raise SessionError(
            f"Fabric uses {used} process(es), but {launched} were launched: set "
            "Fabric(devices=) to --nproc-per-node, and num_nodes= to --nnodes"
        )


def _package_of(value: Any, wrapper: str) -> str:
    """The package whose class ``wrapper`` this is an instance of; "" for other objects."""
    for package in _PACKAGES:
        if isinstance(value, getattr(sys.modules.get(f"{package}.wrappers"), wrapper, ())):
            return package
    return ""


def _private(wrapper: Any, name: str) -> Any:
    try:
        return getattr(wrapper, name)
    except AttributeError:
        raise SessionError(
            f"this version of Fabric has no {type(wrapper).__name__}.{name}, which ftrain needs: "
            "pip install 'ftrain[lightning]', or upgrade ftrain"
        ) from None


register(
    Adapter(
        scaler_of=_scaler_of,
        unwrap_model=_unwrap_model,
        unwrap_optimizer=_unwrap_optimizer,
        open_data=_open_data,
    )
)
