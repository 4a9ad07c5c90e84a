"""Launches of the user's job that read and write nothing of the user's real run."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import to_overrides
from ftrain.configs.schema import FtrainConfig, StoreConfig
from ftrain.launch.common.validation.script import check_program
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.launch.supervisor.programs import command_of, with_command


def check_scratch_launch(command: str, request: LaunchRequest, config: FtrainConfig) -> None:
    """Raise :class:`UsageError` unless ``ftrain <command>`` can launch this job by itself."""
    if not request.argv:
        raise UsageError(
            f"ftrain {command} needs a script: ftrain {command} [launch options] train.py"
        )
    if config.launch.watch:
        raise UsageError(
            f"ftrain {command} tests recovery, and preset=watch has none: leave it out"
        )
    if not command_of(request, config):
        _check_program(command, with_command(request, config))
    if config.launch.nnodes > 1 and not config.launch.local_nodes:
        raise UsageError(
            f"ftrain {command} runs on one host: use --local-nodes instead of --nnodes"
        )
    if config.faults.schedule or config.faults.replay:
        raise UsageError(
            f"ftrain {command} injects its own faults: leave yours out, or add faults=none"
        )


def _check_program(command: str, request: LaunchRequest) -> None:
    if not (request.module or request.no_python or Path(request.argv[0]).exists()):
        raise UsageError(f"there is no script {request.argv[0]}")
    if request.no_python and not check_program(request.argv[0])[1]:
        raise UsageError(f"{request.argv[0]} gets no snapshots: {command} the Python script itself")


def scratch_arguments(request: LaunchRequest, config: FtrainConfig, run_dir: Path) -> list[str]:
    """The arguments of ``ftrain launch`` for a job that keeps to ``run_dir`` and to loopback."""
    default = FtrainConfig()
    config = replace(
        config,
        launch=replace(
            config.launch,
            run_dir=str(run_dir),
            log_dir="",
            rdzv_endpoint="",
            bind=default.launch.bind,
            host=default.launch.host,
        ),
        checkpoint=replace(config.checkpoint, dir="", remote=""),
        metrics=default.metrics,
        store=StoreConfig(),
        spot=default.spot,
    )
    flags = ["-m"] * request.module + ["--no-python"] * request.no_python
    return [*to_overrides(config), *flags, "--", *request.argv]
