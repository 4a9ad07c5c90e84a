"""Verified, atomic and reshardable checkpoints for ``torch.distributed.checkpoint``."""

from ftrain.runtime.dcp import FtrainReader, FtrainWriter

__all__ = ["FtrainReader", "FtrainWriter"]
