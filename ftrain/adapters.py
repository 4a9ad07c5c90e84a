"""The interface for adapters, which connect a trainer class to ftrain.  It imports no torch."""

from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter
from ftrain.runtime.integrations.patching import Patches

__all__ = ["Attachment", "Patches", "TrainerAdapter"]
