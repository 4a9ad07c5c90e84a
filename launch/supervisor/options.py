"""The command line of ``ftrain launch``: torchrun's option names, overrides, the script.

Three parts in this order; options and overrides may mix, and the first token that is neither is
the script.  Everything after it belongs to the script, verbatim.
"""

from __future__ import annotations

import argparse
import difflib
import os
import re
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

from ftrain.comms.environment import VERIFY_VARIABLE, TypedCommand, inherited_environment
from ftrain.comms.errors import UsageError
from ftrain.configs.parser.keys import groups, is_override
from ftrain.configs.parser.sources import UserConfig, locate
from ftrain.configs.parser.values import escaped
from ftrain.launch.common.validation.arguments import words_text
from ftrain.launch.supervisor.torchrun_options import (
    FLAGS,
    NAMES,
    NO_EFFECT,
    Given,
    node_range,
    translate,
)

EXAMPLES = """\
Run a PyTorch script on one or more nodes and recover from faults.

examples:
  ftrain launch --nproc-per-node 2 train.py --steps 200
  ftrain launch --attach --nproc-per-node 2 train.py     (an unchanged Trainer script)
  ftrain launch --attach accelerate launch --config_file fsdp.yaml train.py    (a whole command)
  ftrain launch --nnodes 4 --nproc-per-node gpu --rdzv-endpoint host0:29400 train.py
  ftrain launch checkpoint.every_steps=500 checkpoint.remote=s3://bucket/prefix train.py
  ftrain launch --nproc-per-node 2 faults=kill_rank faults.at_step=50 train.py    (a drill)

The command line has three parts:

  1  options, named as in torchrun           --nproc-per-node 2 --tee 3
  2  configuration: a group's choice, or     checkpoint=off snapshot.slots=2
     any key (see them with --cfg job)
  3  the script (or -m module); whatever     train.py --lr 0.1 data=big
     follows is passed to the script

A training loop of your own needs a Session (`ftrain init DIR` writes a complete example):

  session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=1000)
  for step, batch in session.steps(): ...
"""
_EPILOG = """\
more examples:
  ftrain launch --resume-from 'out/*.pt' --resume-args='--from {path}' train.py
  ftrain launch --replica-groups 3 train.py       (Session(replicas="sync"))
  ftrain launch --replica-groups 3 faults=kill_rank faults.group=1 train.py
  ftrain launch --replica-groups 2 --run-id my-run store=etcd store.endpoints=a:2379,b:2379 train.py
  ftrain launch --local-nodes 2 --nproc-per-node 2 launch.max_restarts=5 -m my.package.train
  ftrain launch --config-dir conf +experiment=long faults=my_cluster train.py
  ftrain launch -- odd=name.py            (-- when the script's name contains '=')
  ftrain launch --cfg job snapshot=off    (print the resolved configuration)

Exit codes:
  0    training finished
  1    the script failed, or the final checkpoint could not be written
  2    invalid command line, configuration or run directory, no memory for snapshots, or a
       saved run that needs --new or --continue
  75   stopped on request and saved; run the same command to resume
  130  forced to stop
"""

_OURS_SURELY = (
    "--replica-groups",
    "--nproc-per-node",
    "--nnodes",
    "--share-gpu",
    "--local-nodes",
    "--spares",
    "--resume-args",
    "--new",
    "--continue",
)
_RUN_CHOICE = re.compile(r"--new|--continue|\+*launch\.run=.*")
_NEAR = 0.75  # likeness from which an option may be meant; the script's own are less like ours
_USER_OF_URI = re.compile(r"://\S*@")


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """What the user asked for, before the configuration is resolved."""

    overrides: tuple[str, ...]  # options as overrides, then the user's own
    argv: tuple[str, ...]  # script or module and its arguments; empty: none was given
    module: bool
    print_config: bool
    notes: tuple[str, ...]  # said once at start
    user_config: UserConfig | None = None
    no_python: bool = False  # argv[0] is an executable
    assign_node_rank: bool = False  # launch.node_rank is only a preference
    shown_ranks: frozenset[int] | None = None  # the local ranks that print to the terminal
    stop_signals: tuple[signal.Signals, ...] = ()  # besides those that always stop a job
    words: tuple[str, ...] = ()  # the options and overrides as they were typed
    prefix: str = ""  # the directory and the variables that a command has given its job
    # The whole command line, also if the job was found inside another command.
    typed: TypedCommand = field(default_factory=TypedCommand)


class Parser(argparse.ArgumentParser):
    """An argument parser that raises :class:`UsageError` instead of exiting."""

    def error(self, message: str) -> NoReturn:
        """Raise instead of printing the usage and exiting; no password of a URI is repeated."""
        raise UsageError(f"{_USER_OF_URI.sub('://', message)}; see {self.prog} --help")


class _LaunchParser:
    """The options' parser, and which of them take a value."""

    def __init__(self) -> None:
        self.parser = Parser(
            prog="ftrain launch",
            usage="ftrain launch [options] [group=choice key=value ...] train.py [its arguments]",
            description=EXAMPLES,
            epilog=_EPILOG + _group_lines(),
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        self.notes: list[str] = []
        self._takes_value: set[str] = set()
        self._known: set[str] = {"--help"}
        self._add_common_options()
        self._add_node_options()
        self._add_resume_options()
        self._add_log_options()
        self._add_config_options()
        self._add_replica_options()
        self._add_torchrun_options()

    def split(self, tokens: Sequence[str]) -> tuple[list[str], list[str], list[str]]:
        """Options, overrides, and the script with its arguments."""
        options: list[str] = []
        overrides: list[str] = []
        rest = list(tokens)
        while rest:
            if rest[0] == "--":
                return options, overrides, rest[1:]
            if rest[0].startswith("-"):
                name, equals, value = rest[0].partition("=")
                if name.startswith("--"):
                    name = self._full_name(name.replace("_", "-"))  # torchrun takes both spellings
                    rest[0] = f"{name}{equals}{value}"
                count = 2 if rest[0] in self._takes_value else 1
                words = rest[:count]  # argparse would take the script's option for one of ours
                options += ["=".join(words)] if rest[0] == "--resume-args" else words
                del rest[:count]
            elif is_override(rest[0]):
                overrides.append(rest.pop(0))
            else:
                break
        return options, overrides, rest

    def _full_name(self, name: str) -> str:
        """The option that ``name`` is or, for torchrun's options only, abbreviates."""
        if name in self._known:
            return name
        known = sorted(self._known)
        longer = [option for option in known if option.startswith(name)]
        if len(torchruns := [o for o in longer if o[2:].replace("-", "_") in NAMES]) == 1:
            self.notes.append(f"{name} is read as {torchruns[0]}")
            return torchruns[0]
        near = longer or difflib.get_close_matches(name, known, n=1, cutoff=_NEAR)
        hint = f"did you mean {near[0]}?" if near else "see ftrain launch --help"
        if not longer:
            hint = f"the script's own options come after the script; {hint}"
        raise UsageError(f"there is no option {name}; {hint}")

    def _group(self, title: str) -> Callable[..., None]:
        """Begin a section of ``--help``; returns the function that adds an option to it."""
        group = self.parser.add_argument_group(title)

        def option(*names: str, **settings: Any) -> None:
            action = group.add_argument(*names, default=None, **settings)
            self._known.update(action.option_strings)
            if action.nargs != 0:
                self._takes_value.update(action.option_strings)

        return option

    def _add_common_options(self) -> None:
        option = self._group("common options")
        option(
            "--nproc-per-node",
            metavar="N",
            help="ranks per node: a number, gpu (one per GPU), cpu (one per allowed core), or"
            " auto (gpu if there is one, else cpu) (default: 1)",
        )
        option(
            "--attach",
            action="store_true",
            help="protect an unchanged script, module or command, such as `accelerate launch ...`:"
            " attach its Hugging Face, Lightning or other supported trainer when that trains",
        )
        option(
            "--run-dir",
            metavar="DIR",
            help="directory for checkpoints and logs (default: ./ftrain-runs/<script name>)",
        )
        option(
            "--new",
            action="store_true",
            help="start from step 0, and keep the saved runs; a restart or requeue of the same"
            " command still goes on",
        )
        option(
            "--continue",
            action="store_true",
            help="continue the newest saved run, also with other arguments, code or data; without"
            " one, start from step 0",
        )
        option(
            "--max-restarts",
            metavar="N",
            help="consecutive restarts without progress before the run fails (default: 3)",
        )
        option(
            "-m", "--module", action="store_true", help="run the script as a module, like python -m"
        )

    def _add_node_options(self) -> None:
        option = self._group("several nodes")
        option("--nnodes", metavar="N", help="number of nodes, or MIN:MAX (default: 1)")
        option(
            "--rdzv-endpoint",
            metavar="HOST:PORT",
            help="the coordinator's address, on node 0's host (default port: 29400)",
        )
        option("--spares", metavar="N", help="extra idle nodes that replace lost ones (default: 0)")
        option("--local-nodes", metavar="N", help="run N or MIN:MAX nodes on this machine")
        option(
            "--share-gpu",
            action="store_true",
            help="all ranks of a host use its first GPU, for tests; local nodes with one rank"
            " each imply it on a host with one GPU",
        )
        option("--node-rank", metavar="K", help="this host's node rank (default: assigned)")
        option("--run-id", metavar="ID", help="name of the run; must stay the same to resume")
        option("--rdzv-id", metavar="ID", help="name of this launch, the same on every host")
        option(
            "--rdzv-backend",
            metavar="NAME",
            help="use ftrain (also c10d, static), or etcd (also etcd-v2) at --rdzv-endpoint",
        )
        option("--master-addr", metavar="HOST", help="the endpoint's host (default: 127.0.0.1)")
        option("--master-port", metavar="PORT", help="the endpoint's port (default: 29500)")
        option("--local-addr", metavar="HOST", help="address at which other nodes reach this one")
        option(
            "--standalone",
            action="store_true",
            help="run on one node, and ignore any endpoint",
        )

    def _add_replica_options(self) -> None:
        option = self._group("replica groups")
        option(
            "--replica-groups",
            metavar="N",
            help="run N replica groups on this machine; if one fails, the others keep training",
        )
        option(
            "--join",
            metavar="HOST:PORT",
            help="join a running fleet of replica groups, as fleet.group=K",
        )

    def _add_resume_options(self) -> None:
        option = self._group("a script that saves its own checkpoints")
        option(
            "--resume-from",
            metavar="GLOB",
            help="the script's own checkpoints, in quotes; also makes torch.save atomic",
        )
        option(
            "--resume-args",
            metavar="ARGS",
            help="added to the script's arguments at each start at which GLOB matches; {path} is"
            " the newest match, and {step} the last number in its name",
        )

    def _add_log_options(self) -> None:
        option = self._group("logs")
        option(
            "--log-dir",
            metavar="DIR",
            help="directory for the ranks' logs (default: <run dir>/logs)",
        )
        option(
            "-r",
            "--redirects",
            metavar="STD",
            help="streams to log: 0 none, 1 stdout, 2 stderr, 3 both, or per local rank (0:1,1:3)",
        )
        option(
            "-t",
            "--tee",
            metavar="STD",
            help="like --redirects, but also print to the terminal (default: 3)",
        )
        option("--local-ranks-filter", metavar="0,1", help="show only these local ranks' output")
        for kind in ("stdout", "stderr"):
            option(
                f"--duplicate-{kind}-filters",
                metavar="TEXT,...",
                help=f"copy lines with one of these texts to filtered_{kind}.log",
            )

    def _add_torchrun_options(self) -> None:
        option = self._group("other options of torchrun")
        option("--rdzv-conf", metavar="K=V,...", help="join_timeout, last_call_timeout, is_host")
        option("--role", metavar="NAME", help="the ranks' ROLE_NAME")
        option("--no-python", action="store_true", help="the script is an executable program")
        option("--signals-to-handle", metavar="SIG,...", help="more signals that save and stop")
        option("--shutdown-timeout", metavar="SECONDS", help="time to save after such a signal")
        option("--numa-binding", metavar="MODE", help="bind each rank to the CPUs near its GPU")
        option("--virtual-local-rank", action="store_true", help="each rank sees only its GPU")
        for name in NO_EFFECT:
            action = "store_true" if name in FLAGS else "store"
            option(f"--{name.replace('_', '-')}", action=action, help=argparse.SUPPRESS)

    def _add_config_options(self) -> None:
        option = self._group("configuration files")
        option(
            "-cd",
            "--config-dir",
            action="append",
            metavar="DIR",
            help="a directory of your own Hydra configs and groups; may be repeated",
        )
        option(
            "-cp",
            "--config-path",
            metavar="DIR",
            help="like --config-dir, but searched first; may be relative to the script",
        )
        option(
            "-cn",
            "--config-name",
            metavar="NAME",
            help="the primary config in those directories (default: config), or a file's path",
        )
        option("--cfg", choices=["job"], help="print the resolved configuration and exit")
        option("--resolve", action="store_true", help=argparse.SUPPRESS)  # --cfg always does


def _group_lines() -> str:
    lines = [f"  {name:<12}{', '.join(choices)}" for name, choices in groups().items()]
    return "\nConfiguration groups and their choices:\n" + "\n".join(lines) + "\n"


def parse_launch(tokens: Sequence[str], *, use_variables: bool = True) -> LaunchRequest:
    """Parse the arguments of ``ftrain launch``, and torchrun's ``PET_`` variables.

    Raises :class:`UsageError` in one message; ``--help`` prints and exits.
    """
    launch = _LaunchParser()
    options, overrides, argv = launch.split(tokens)
    found = launch.parser.parse_args(options)
    if argv and re.split(r"\d+", found.resume_from or "") == re.split(r"\d+", argv[0]) != [""]:
        raise UsageError(
            f"the shell has expanded --resume-from to {found.resume_from} {argv[0]}: quote the glob"
        )
    notes = [
        f"{name} stands after the script, which gets it: ftrain's own options go before the script"
        for name in (token.partition("=")[0].replace("_", "-") for token in argv[1:])
        if name in _OURS_SURELY
    ]
    variables = inherited_environment() if use_variables else {}
    if VERIFY_VARIABLE in variables or any(o.startswith("fleet.directory=") for o in overrides):
        variables = {}  # the launch that started this one has read them
    torchrun = translate(vars(found), variables)
    given = _own_options(found) | torchrun.keys
    for key, one in list(given.items()):
        twice = next((o for o in overrides if o.lstrip("+").startswith(f"{key}=")), None)
        if twice is not None and one.is_variable:
            del given[key]
        elif twice is not None:
            raise UsageError(f"{one.source} and {twice} set the same thing: leave one of them out")
    module = "module" in torchrun.flags
    no_python = "no_python" in torchrun.flags and "run_path" not in torchrun.flags
    if module and not argv:
        raise UsageError("-m needs the name of a module after it")
    if module and no_python:
        raise UsageError("-m runs a Python module and --no-python a program: leave one of them out")
    user_config = _user_config(found, [] if module else argv)
    if "standalone" in torchrun.flags and user_config is not None:  # it wins over the files
        for name, value in (("nnodes", "1"), ("node_rank", "0"), ("rdzv_endpoint", "")):
            given.setdefault(f"launch.{name}", Given("--standalone", value))
    words = tuple(tokens[: len(tokens) - len(argv)])
    return LaunchRequest(
        overrides=(*(f"{key}={one.value}" for key, one in given.items()), *overrides),
        argv=tuple(argv),
        module=module,
        print_config=found.cfg is not None,
        notes=(*launch.notes, *notes, *torchrun.notes),
        user_config=user_config,
        no_python=no_python,
        assign_node_rank=torchrun.assign_node_rank,
        shown_ranks=torchrun.shown_ranks,
        stop_signals=torchrun.stop_signals,
        words=words,
        typed=TypedCommand(words_text(_without_run_choice(words)), words_text(argv)),
    )


def _without_run_choice(words: Sequence[str]) -> list[str]:
    return [word for word in words if not _RUN_CHOICE.fullmatch(word)]


def _user_config(found: argparse.Namespace, argv: Sequence[str]) -> UserConfig | None:
    directories, path = found.config_dir or [], found.config_path
    if "" in (*directories, path, found.config_name):
        raise UsageError("--config-dir, --config-path and --config-name need a non-empty value")
    if path is not None and argv:
        beside = os.path.join(os.path.dirname(argv[0]), path)
        if os.path.isdir(beside):
            if os.path.isdir(path) and not os.path.samefile(path, beside):
                raise UsageError(
                    f"--config-path {path} exists both here and as {beside}: give an absolute path"
                )
            path = beside
    if path is not None:
        directories = [path, *directories]
    return (
        locate(directories, found.config_name or "") if directories or found.config_name else None
    )


def _own_options(found: argparse.Namespace) -> dict[str, Given]:
    """The configuration keys of the options that torchrun does not have."""
    given = {}
    if found.local_nodes is not None:
        nodes = node_range(Given("--local-nodes", found.local_nodes), "local_nodes", least=0)
        given = {f"launch.{name}": one for name, one in nodes.items()}
    if found.attach:
        given["launch.attach"] = Given("--attach", "true")
    if found.share_gpu:
        given["launch.share_gpu"] = Given("--share-gpu", "true")
    chosen = [name for name in ("new", "continue") if getattr(found, name)]
    if len(chosen) > 1:
        raise UsageError("--new starts a run and --continue continues one: leave one of them out")
    if chosen:
        given["launch.run"] = Given(f"--{chosen[0]}", chosen[0])
    for name, key, least in (
        ("spares", "launch.spares", 0),
        ("replica_groups", "fleet.groups", 1),
        ("run_dir", "launch.run_dir", None),
        ("run_id", "launch.run_id", None),
        ("join", "fleet.coordinator", None),
    ):
        if (value := getattr(found, name)) is not None:
            one = Given(f"--{name.replace('_', '-')}", value)
            given[key] = one if least is None else Given(one.source, str(one.whole(least)))
    for name in ("resume_from", "resume_args"):
        if (value := getattr(found, name)) is not None:
            given[f"launch.{name}"] = Given(f"--{name.replace('_', '-')}", _literal(value))
    return given


def _literal(text: str) -> str:
    """An override's value that keeps its quotes, and that is not interpolated."""
    from ftrain.configs.parser.compose import override_text

    return override_text(escaped(text))
