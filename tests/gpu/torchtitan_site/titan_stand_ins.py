"""What torchtitan 0.4 needs from torch 2.15 and from a real GPU, with and without ftrain."""

import time
from dataclasses import dataclass
from types import SimpleNamespace

import torch
import torchtitan.trainer
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.distributed.pipelining import schedules
from torch.nn.functional import scaled_dot_product_attention
from torchtitan.distributed import fsdp, utils
from torchtitan.models.common.attention import InnerAttention


class CausalAttention(InnerAttention):
    """The emulator can't run torchtitan's attention kernels."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, *, attention_metadata, **options):
        heads = (one.transpose(0, 1) for one in (q_THK, k_THK, v_THV))
        return scaled_dot_product_attention(*heads, is_causal=True, **options).transpose(0, 1)


def _without(function, *options):
    """Drops options that the recipes don't need."""

    def call(*arguments, **named):
        return function(*arguments, **{k: v for k, v in named.items() if k not in options})

    return call


def _step(self, *, loss_kwarg_mbs=(None,), finalize_gradients=True, **named):
    """The loss gets the same token count for every microbatch."""
    return schedules.PipelineScheduleMulti.step(self, loss_kwargs=loss_kwarg_mbs[0], **named)


torch.cuda.graph = _without(torch.cuda.graph, "enable_annotations")  # not emulated
# torch 2.15 adds the following.
fsdp.MixedPrecisionPolicy = _without(MixedPrecisionPolicy, "param_dtype_override_fn")
utils.dist_config = SimpleNamespace(pipeline_per_edge_p2p=False)
schedules.ScheduleInterleaved1F1B.step = _step
schedules.ScheduleInterleaved1F1B.__init__ = _without(
    schedules.ScheduleInterleaved1F1B.__init__,
    *("max_active_stages", "unshard_lookahead", "defer_reduce_grad_wait", "max_outstanding_sends"),
)
# Rank 0 would sleep for two seconds after training.
torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)
