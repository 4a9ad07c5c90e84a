"""Finds out what Megatron's or torchtitan's own load would do, which ftrain leaves out.

``runtime/extensions/experiment/loads.py`` compares that with the saved run.  Only rank 0 reads the
trainer's folder, and only after the adapter has asked ``will_resume()``: all ranks must get the
same answer to that, and their disks may differ.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.differences import (
    LOAD_FOLDER,
    LOAD_OPTION,
    START_STEP,
    START_WEIGHTS,
    UNKNOWN,
)
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import OwnCheckpoint, withheld_setting
from ftrain.runtime.extensions.experiment.settings import text_of


@guarded(FINGERPRINTS)
def describe(
    call: TrainerCall,
    *,
    weights: str | None,
    step: int | None,
    options: Mapping[str, Any],
    folder: str | None = None,
) -> None:
    """Record what the trainer is told to load.

    Args:
        options: the further settings that change the load; None for those that have their default.
        folder: from which it resumes, if it does not save there.
    """
    call.load_folder = _absolute(folder) or ""
    values = {START_WEIGHTS: _absolute(weights), START_STEP: step}
    values |= {LOAD_FOLDER: call.load_folder or None}
    values |= {LOAD_OPTION + name: value for name, value in options.items()}
    texts = {name: text_of(value) or UNKNOWN for name, value in values.items()}
    call.configuration = {name: withheld_setting(text) for name, text in texts.items()}


def checkpoint_at(step: int, path: Path, chosen_by: Path, *, has_tracker: bool) -> OwnCheckpoint:
    """The checkpoint in ``path``, which the trainer would load because of ``chosen_by``."""
    written_ns = _modified_ns(path / ".metadata") or _modified_ns(path)
    return OwnCheckpoint(step, written_ns, max(written_ns, _modified_ns(chosen_by)), has_tracker)


def _modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:  # it is gone, or in an object store
        return 0


def _absolute(path: str | None) -> str | None:
    return os.path.abspath(str(path)) if path and "://" not in str(path) else path or None
