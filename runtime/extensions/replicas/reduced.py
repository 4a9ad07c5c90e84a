"""Gradients that DistributedDataParallel has averaged inside a replica group.

They are known bucket by bucket while backward goes on, long before DDP puts them into ``grad`` at
its end: a communication hook tells of them, so that they can leave for the other groups at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

Tell = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]
"""Parameters, and the gradients that they will have."""


def tell_of_reduced(module: DistributedDataParallel, tell: Tell) -> bool:
    """Have ``tell`` called, by any thread, for every bucket that was averaged.  False where the
    module has a communication hook of its own: then they are known at the end of backward."""
    ddp: Any = module
    if ddp._comm_hooks or ddp.mixed_precision is not None:
        return False

    def reduce(group: dist.ProcessGroup, bucket: Any) -> torch.futures.Future[Any]:
        parameters, gradients = bucket.parameters(), bucket.gradients()

        def told(done: torch.futures.Future[torch.Tensor]) -> torch.Tensor:
            average = done.value()
            tell(parameters, gradients)
            return average

        return allreduce_hook(group, bucket).then(told)

    # DDP looks at a hook's annotations, and does not take them for what they are as text.
    module.register_comm_hook(module.process_group, lambda group, bucket: reduce(group, bucket))
    return True


def groups_of(modules: Sequence[DistributedDataParallel]) -> dict[int, dist.ProcessGroup]:
    """The DDP process group of each of the modules' parameters, by ``id``."""
    return {
        id(parameter): group
        for module in modules
        if (group := module.process_group) is not None and group.size() > 1
        for name, parameter in module.module.named_parameters()
        if name not in module.parameters_to_ignore
    }
