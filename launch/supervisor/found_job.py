"""Turns the job that a command was about to start into a request of ``ftrain launch``."""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import replace

from ftrain.comms.environment import adopt_environment, variable
from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import changed_keys
from ftrain.configs.parser.values import escaped
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.processes.command_channel import FoundJob, without_hooks
from ftrain.launch.common.validation.arguments import command_text
from ftrain.launch.common.validation.script import is_this_python
from ftrain.launch.supervisor.options import LaunchRequest, parse_launch
from ftrain.launch.supervisor.without_attach import command_prefix

_RANKS = ("launch.nproc_per_node", "launch.local_nodes", "launch.nnodes", "fleet.groups")
_OWN_OPTIONS = ("--run-dir", "--local-nodes", "--spares", "--replica-groups", "faults")
_FOREIGN_RANK = ("LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")


def gives_ranks(request: LaunchRequest, config: FtrainConfig) -> bool:
    """Whether ftrain's own options or files say how many ranks there are."""
    return not {*_keys(request), *changed_keys(config)}.isdisjoint(_RANKS)


def replaces_python(request: LaunchRequest, config: FtrainConfig) -> bool:
    """Whether the launch stands for ``python script.py``, and not for torchrun with one rank.

    A command's launcher has put its number of ranks into the request, in :func:`enter_job`.
    """
    return not (gives_ranks(request, config) or config.fleet.numbers or config.launch.watch)


def check_job(job: FoundJob, request: LaunchRequest, config: FtrainConfig, name: str) -> None:
    """Raise :class:`UsageError` unless ftrain's ranks would run this very job."""
    if job.problem:
        own = [word for word in request.words if word not in ("-m", "--module", "--no-python")]
        lines = [
            f"\n  {host}: {shlex.join(['ftrain', 'launch', *own, *command])}"
            for host, command in job.hosts.items()
        ]
        raise UsageError(f"{job.problem}{':' * bool(lines)}{''.join(lines)}")
    if not is_this_python(job.python):
        raise UsageError(
            f"`{name}` trains with {job.python}, and this ftrain belongs to {sys.executable}: "
            "install ftrain in that environment, and launch with it"
        )
    if job.launcher:
        return
    for one in _FOREIGN_RANK:
        if job.environment.get(one, "") != variable(one):
            raise UsageError(
                f"`{name}` starts its workers itself, with {one} set, so ftrain can't restart "
                f"them: run `ftrain launch --attach --nproc-per-node N {_program_text(job)}`"
            )
    is_itself = os.path.basename(job.argv[0]) == request.argv[0]  # then ftrain's default applies
    if job.gpus > 1 and not (is_itself or gives_ranks(request, config)):
        raise UsageError(
            f"`{name}` would train in one process that sees {job.gpus} GPUs, through DataParallel "
            "or a device map, but a rank trains on one: give `ftrain launch --nproc-per-node N`, "
            "or one GPU in CUDA_VISIBLE_DEVICES"
        )


def enter_job(job: FoundJob, request: LaunchRequest, config: FtrainConfig) -> LaunchRequest:
    """Take on the job's environment and directory, and return its request.

    ftrain's own options win over the launcher's, and those over torchrun's variables.
    """
    typed = request.typed
    request = parse_launch([*request.words, request.argv[0]], use_variables=False)
    ours = _keys(request)
    environment = without_hooks(job.environment)
    prefix = command_prefix(job.directory, environment)
    absolute: list[str] = []  # ftrain's own paths, which the job's directory must not change
    if job.directory != os.getcwd():
        from ftrain.configs.parser.compose import override_text  # Hydra is slow to import

        launch = config.launch
        paths = {"launch.run_dir": launch.run_dir, "launch.log_dir": launch.log_dir}
        for key, path in (paths | {"checkpoint.dir": config.checkpoint.dir}).items():
            if path:
                absolute.append(f"{key}={override_text(escaped(os.path.abspath(path)))}")
        os.chdir(job.directory)
    adopt_environment(environment)
    sys.path += filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))  # to find -m
    theirs = parse_launch([*job.options, "--", *job.argv])
    notes = [
        f"{key}={ours[key]} applies, and not the command's {value}"
        for key, value in _keys(theirs).items()
        if ours.get(key, value) != value
    ]
    overrides = [f"{key}={value}" for key, value in _keys(theirs).items() if key not in ours]
    return replace(
        theirs,
        overrides=(*overrides, *request.overrides, *absolute),
        notes=(*notes, *request.notes, *theirs.notes),
        user_config=request.user_config,
        words=(*overrides, *request.words),
        prefix=prefix,
        typed=typed,
        assign_node_rank=request.assign_node_rank or theirs.assign_node_rank,
        shown_ranks=request.shown_ranks or theirs.shown_ranks,
        stop_signals=(*request.stop_signals, *theirs.stop_signals),
    )


def with_job_note(request: LaunchRequest, config: FtrainConfig) -> LaunchRequest:
    """The request, with a first note that says what ftrain has made of the command."""
    launch, program = config.launch, command_text(request.argv, module=request.module)
    ranks = count_text((launch.local_nodes or launch.nnodes) * launch.nproc_per_node, "rank")
    return replace(request, notes=(f"the job is `{program}`, on {ranks}", *request.notes))


def misplaced_options(request: LaunchRequest) -> list[str]:
    """Notes on words of the command that look like ftrain's options."""
    names = (word.partition("=")[0] for word in request.argv[1:])
    return [
        f"{name} is passed to the command: ftrain's own options go before the command"
        for name in names
        if name in _OWN_OPTIONS
    ]


def _keys(request: LaunchRequest) -> dict[str, str]:
    return dict(one.lstrip("+").partition("=")[::2] for one in request.overrides)


def _program_text(job: FoundJob) -> str:
    return command_text(job.argv, module=not {"-m", "--module"}.isdisjoint(job.options))
