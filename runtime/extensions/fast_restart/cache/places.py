"""Where the results of ``ftrain.cached`` are, for ranks and for the agent of an idle spare."""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.files.handoff import launch_handoff, shared_directory
from ftrain.configs.schema import FtrainConfig

_ANNOUNCED = "cached-"


def results_directory(config: FtrainConfig, run_dir: str) -> Path:
    """``cache`` in the run directory, or in the checkpoint directory if only that may be shared."""
    shared = shared_directory(config)
    is_separate = shared == Path(config.checkpoint.dir) and not shared.is_relative_to(run_dir)
    return Path(shared if is_separate else run_dir, "cache")


def announce_result(place: RankEnvironment, digest: str) -> None:
    """Tell spares of a result that rank 0 uses.  Most are the same for all ranks."""
    if place.context is not None and place.rank == 0 and place.config.launch.spares:
        launch_handoff(place.config).write(f"{_ANNOUNCED}{digest}", b"")


def announced_results(config: FtrainConfig) -> list[Path]:
    """The files of the results given to :func:`announce_result`."""
    directory = results_directory(config, config.launch.run_dir)
    names = launch_handoff(config).names(_ANNOUNCED)
    return [directory / f"{name.removeprefix(_ANNOUNCED)}.pt" for name in names]
