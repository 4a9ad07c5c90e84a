"""Reads which checkpoint Megatron would resume from.  Its own readers need all ranks."""

from __future__ import annotations

from pathlib import Path

import torch

from ftrain.comms.files import strict_path
from ftrain.runtime.extensions.experiment.records import OwnCheckpoint
from ftrain.runtime.integrations.own_load import checkpoint_at


def tracked(folder: str | None) -> OwnCheckpoint | None:
    """The checkpoint that the tracker in ``folder`` names; None if that can't be read."""
    if not folder:
        return OwnCheckpoint()
    if "://" in str(folder):
        return None
    try:
        # Megatron writes both files, and reads the text only if the other one is missing.
        if strict_path.exists(tracker := Path(folder, "latest_train_state.pt")):
            step = int(torch.load(tracker, map_location="cpu", weights_only=True)["step"])
        elif strict_path.exists(tracker := Path(folder, "latest_checkpointed_iteration.txt")):
            step = int(tracker.read_text())
        else:
            return OwnCheckpoint()
    except Exception:  # torch has many errors for a cut-off file; the text may be "release"
        return None
    return checkpoint_at(step, Path(folder, f"iter_{step:07d}"), tracker, has_tracker=True)
