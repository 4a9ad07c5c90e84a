"""Wraps each tracker's functions when the script imports it."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace

from ftrain.comms.environment import RankContext, rank_environment
from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.trackers import (
    mlflow_runs,
    tensorboard_runs,
    tool_outputs,
    wandb_runs,
)
from ftrain.runtime.extensions.trackers.history import FOLDER, History
from ftrain.runtime.extensions.trackers.wrapping import PATCHES

_history: History | None = None


@guarded(TRACKERS)
def follow_trackers(context: RankContext) -> None:
    """Install the import hooks in a rank, before its script runs."""
    global _history
    # A launch that finds no checkpoint has a new seed, and so its trackers start new runs.
    folder = Path(context.run_dir, FOLDER, f"{context.formation.seed:012x}")
    formation = context.formation
    rank = rank_environment().rank
    travels = bool(context.config.checkpoint.remote)
    _history = History(folder, rank, formation.restore, formation.launch, travels=travels)
    for module, action in (
        ("wandb", wandb_runs.wrap),
        ("wandb.sdk.lib.service.service_process", wandb_runs.wrap_service),
        ("mlflow.tracking.client", mlflow_runs.wrap),
        ("tensorboard.summary.writer.event_file_writer", tensorboard_runs.wrap_event_files),
        ("torch.utils.tensorboard.writer", tensorboard_runs.wrap_summary_writer),
        ("lightning.pytorch.loggers.tensorboard", tensorboard_runs.wrap_lightning),
        ("lightning.fabric.loggers.tensorboard", tensorboard_runs.wrap_lightning),
        ("pytorch_lightning.loggers.tensorboard", tensorboard_runs.wrap_lightning),
        ("lightning_fabric.loggers.tensorboard", tensorboard_runs.wrap_lightning),
        ("lightning.pytorch.cli", tool_outputs.wrap_lightning_cli),
        ("pytorch_lightning.cli", tool_outputs.wrap_lightning_cli),
        ("transformers.integrations.integration_utils", tensorboard_runs.wrap_trainer),
        ("hydra.core.utils", _wrap_hydra),
    ):
        PATCHES.when_imported(module, partial(action, _history))
    if context.config.launch.attach:  # without it, a restart of these tools does start anew
        tool_outputs.follow(_history)


def tracker_history() -> History | None:
    """This rank's history; None outside ``ftrain launch``."""
    return _history


def _wrap_hydra(history: History, module: ModuleType) -> None:
    """``${now:...}``, which names Hydra's folder, is the time of the experiment's first start."""
    clock = SimpleNamespace(now=module.datetime.now)
    PATCHES.wrap(clock, "now", lambda _, *args: history.first_start(*args))
    PATCHES.replace(module, "datetime", clock)
