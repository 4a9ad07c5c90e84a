"""The interface for adapters, which connect a trainer class to ftrain.  It imports no torch."""

from ftrain.runtime.features.patches import Patches
from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter

__all__ = ["Attachment", "Patches", "TrainerAdapter"]
