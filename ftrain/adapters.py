"""The interface for adapters, which connect a trainer to ftrain.  It imports no torch."""

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.interface import Attachment, FunctionAdapter, TrainerAdapter

__all__ = ["Attachment", "FunctionAdapter", "Patches", "TrainerAdapter"]
