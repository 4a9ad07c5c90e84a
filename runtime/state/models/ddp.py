"""DistributedDataParallel buckets that do not depend on how long ago the process started.

DDP reduces the first step in one layout and lays its buckets out again by the order in which
gradients arrived.  With three or more ranks the layout decides the order of summation, so a
restarted process would differ from the undisturbed one in the last bits of its first step.  We keep
the arrival order with the version and give it to the new process before its first step.

Private names of torch are used here; :func:`supported` says whether they exist.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain.runtime.base.patching.catalog import DDP_BUCKETS, missing


def supported() -> bool:
    """Whether this torch has the private names that bit-exact resumption of DDP needs."""
    return not missing(DDP_BUCKETS)


def will_rebuild(module: DistributedDataParallel) -> bool:
    """Whether DDP lays this module's buckets out again after its first backward."""
    return bool(module.static_graph) or not module.find_unused_parameters


def has_unreduced(module: DistributedDataParallel) -> bool:
    """Whether more parameters are trainable than when DDP chose those whose gradients it sums."""
    ddp: Any = module
    if ddp.process_group.size() == 1:
        return False
    named = ddp.module.named_parameters()
    trainable = sum(p.requires_grad for name, p in named if name not in ddp.parameters_to_ignore)
    return bool(trainable > ddp._get_ddp_logging_data().get("num_parameter_tensors", trainable))


def settle_buckets(module: DistributedDataParallel) -> list[int] | None:
    """Rebuild the buckets; returns parameter indices in arrival order, or None before a backward.
    The layout is broadcast, so all ranks call it at the boundary after the first backward."""
    ddp: Any = module
    ddp.reducer._rebuild_buckets()
    if ddp.logger is not None:
        ddp.logger.set_runtime_stats_and_log()  # which is when the layout is written down
    buckets = ddp._get_ddp_logging_data().get("rebuilt_per_bucket_param_indices", "")
    if not buckets:
        return None
    return [int(index) for bucket in buckets.split(",") for index in bucket.split()]


def restore_buckets(module: DistributedDataParallel, order: list[int]) -> bool:
    """Give a fresh DDP module the layout of ``order``, on all ranks before the first step.
    Returns False, and changes nothing, if its parameters don't fit those indices."""
    ddp: Any = module
    parameters, expect_sparse = ddp._build_params_for_reducer()
    if sorted(order) != list(range(len(parameters))):
        return False
    if ddp.mixed_precision is not None:
        return False  # the new reducer would not have its hooks
    hook_name = ddp._get_ddp_logging_data().get("comm_hook", "")
    names = ddp._build_debug_param_to_name_mapping(parameters)
    if ddp.reducer is not None:
        ddp.reducer._remove_autograd_hooks()
    ddp._ddp_init_helper(
        [parameters[index] for index in order],
        [expect_sparse[index] for index in order],
        {position: names[index] for position, index in enumerate(order) if index in names},
        ddp.static_graph,
    )
    reducer: Any = module.reducer  # a new one
    if ddp.static_graph:
        reducer._set_static_graph()
    hooks, ddp._comm_hooks = ddp._comm_hooks, []
    for hook, state in hooks:
        ddp.register_comm_hook(state, hook)
    for builtin in torch._C._distributed_c10d.BuiltinCommHookType.__members__.values():
        if hook_name == str(builtin):
            ddp._register_builtin_comm_hook(builtin)
    reducer._push_all_rebuilt_params()
    return bool(reducer._rebuild_buckets())


class Layouts:
    """The buckets of all DDP modules among ``models``, as parameter indices in arrival order."""

    def __init__(self, models: Iterable[torch.nn.Module]) -> None:
        self.modules = modules_of(models)
        self.orders: list[list[int] | None] = []
        """Each module's order, or None until it is known; empty if none is."""
        self._unsettled: dict[int, DistributedDataParallel] | None = None
        self._skipping = False

    def settle(self) -> None:
        """Settle new layouts.  All ranks call it per step: a first backward may come late."""
        if self._unsettled is None:
            self.orders = self.orders or [None for _ in self.modules]
            self._unsettled = {
                number: module
                for number, module in enumerate(self.modules)
                if self.orders[number] is None and will_rebuild(module) and supported()
            }
        for number, module in list(self._unsettled.items()):
            if (order := settle_buckets(module)) is not None:
                self.orders[number] = order
                del self._unsettled[number]

    def restore(self, orders: list[list[int] | None]) -> bool:
        """Restore saved :attr:`orders`; returns False if a module can't take its layout."""
        if len(orders) != len(self.modules) or not supported():
            return not any(self.orders)  # it was not known, or the Session has warned
        # A module that this process has trained can't return to its initial layout.
        before, self.orders = self.orders or [None] * len(orders), orders
        self._unsettled = None
        fits = [
            order == old or (order is not None and restore_buckets(module, order))
            for module, order, old in zip(self.modules, orders, before, strict=True)
        ]
        return all(fits)

    @property
    def joining(self) -> bool:
        """Whether a module is used with ``join()``."""
        return any(module._join_config.enable for module in self.modules)

    def skip_average(self) -> None:
        """A deliberate fault: this step leaves its all-reduce out."""
        self._skip(True)

    def average_again(self) -> None:
        """Undo :meth:`skip_average` at the end of the step."""
        if self._skipping:
            self._skip(False)

    def _skip(self, skipping: bool) -> None:
        self._skipping = skipping
        for module in self.modules:
            module.require_backward_grad_sync = not skipping


def modules_of(models: Iterable[torch.nn.Module]) -> list[DistributedDataParallel]:
    """Every DDP module among ``models`` and their children."""
    return [
        module
        for model in models
        for module in model.modules()
        if isinstance(module, DistributedDataParallel)
    ]
