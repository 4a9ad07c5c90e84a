"""Reports gradients as soon as DistributedDataParallel has averaged them within a replica group.

DDP all-reduces its buckets while the backward pass runs, but writes the results to ``grad`` only at
the end.  A communication hook sees each bucket earlier, so that the all-reduce between the replica
groups can overlap the backward pass too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

Tell = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]
"""A callback that gets the parameters of one DDP bucket, and their averaged gradients."""


def tell_of_reduced(module: DistributedDataParallel, tell: Tell) -> bool:
    """Register a hook that averages as DDP does, and then calls ``tell`` for each bucket.

    ``tell`` runs in whichever thread completes the bucket's all-reduce.  DDP allows only one
    communication hook.  So if ``module`` has one, or uses DDP's mixed precision, this returns False
    and does nothing; the gradients are then sent at the end of the backward pass.
    """
    ddp: Any = module
    if ddp._comm_hooks or ddp.mixed_precision is not None:
        return False

    def reduce(group: dist.ProcessGroup, bucket: Any) -> torch.futures.Future[Any]:
        # The gradients are views of the bucket, which the all-reduce overwrites with the average.
        parameters = bucket.parameters()
        gradients = bucket.gradients()

        def on_reduced(future: torch.futures.Future[torch.Tensor]) -> torch.Tensor:
            average = future.value()  # raises if the all-reduce has failed
            tell(parameters, gradients)
            return average

        return allreduce_hook(group, bucket).then(on_reduced)

    # DDP checks a hook's annotations, and rejects this module's, which are strings.  A lambda has
    # no annotations.
    module.register_comm_hook(module.process_group, lambda group, bucket: reduce(group, bucket))
    return True


def groups_of(modules: Sequence[DistributedDataParallel]) -> dict[int, dist.ProcessGroup]:
    """Return the process group over which DDP averages each parameter, by ``id(parameter)``.

    Parameters that DDP ignores, or whose process group has only one rank, are left out.
    """
    return {
        id(parameter): module.process_group
        for module in modules
        if module.process_group is not None and module.process_group.size() > 1
        for name, parameter in module.module.named_parameters()
        if name not in module.parameters_to_ignore
    }
