"""What ``pretrain()`` needs on the emulator. The reference and ftrain's run share it."""

from pathlib import PosixPath

import torch
from megatron.core import optimizer
from megatron.core.datasets import utils
from megatron.core.optimizer import distrib_optimizer


class FusedAdam(torch.optim.Optimizer):
    """Keeps its state as Transformer Engine's does, with a step count in each group that has
    parameters. With torch's AdamW, Megatron can't load its own checkpoints."""

    def __init__(self, params, **defaults):
        super().__init__(params, defaults)

    @torch.no_grad()
    def step(self):
        for group in (one for one in self.param_groups if one["params"]):
            group["step"] = step = group.get("step", 0) + 1
            (first, second), rate = group["betas"], group["lr"]
            for weight in group["params"]:
                if not (state := self.state[weight]):
                    state.update(exp_avg=weight * 0, exp_avg_sq=weight * 0)
                mean = state["exp_avg"].lerp_(weight.grad, 1 - first)
                square = state["exp_avg_sq"].lerp_(weight.grad.square(), 1 - second)
                scale = square.div(1 - second**step).sqrt_().add_(group["eps"])
                weight.mul_(1 - rate * group["weight_decay"])
                weight.addcdiv_(mean, scale, value=-rate / (1 - first**step))


def install():
    optimizer.Adam = distrib_optimizer.Adam = FusedAdam
    optimizer.USING_PYTORCH_OPTIMIZER = False
    distrib_optimizer.HAVE_APEX_OR_TE = distrib_optimizer.USING_APEX_OPTIMIZER = True
    utils.compile_helpers = lambda: None  # it runs make, and the wheel has no Makefile
    PosixPath.__module__ = "pathlib"  # as before Python 3.13: Megatron unpickles only that name
