"""What torchtitan needs from a real GPU, with and without ftrain."""

import time
from dataclasses import dataclass
from types import SimpleNamespace

import torch
import torchtitan.trainer
from torch.nn.functional import scaled_dot_product_attention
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


def _without_annotations(*arguments, enable_annotations=False, _graph=torch.cuda.graph, **named):
    """The emulator has no annotations in CUDA graphs."""
    return _graph(*arguments, **named)


torch.cuda.graph = _without_annotations
# Rank 0 would sleep for two seconds after training.
torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)
