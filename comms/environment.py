"""The only reader of the process environment.

A rank learns its place from torchrun's variables, which ``ftrain launch`` and torchrun both set,
and everything else from one JSON value in ``FTRAIN_CONTEXT``, which only ``ftrain launch`` sets.
The job secret is in no variable: a rank gets it with the request that forks it.
"""

from __future__ import annotations

import base64
import os
import posix
import re
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.errors import ConfigError
from ftrain.comms.protocol.messages import Formation
from ftrain.configs.schema import FtrainConfig

CONTEXT_VARIABLE = "FTRAIN_CONTEXT"
SECRET_VARIABLE = "FTRAIN_SECRET"
SECRET_CHARACTERS_MIN = 8
ETCD_PASSWORD_VARIABLE = "FTRAIN_ETCD_PASSWORD"
RACK_VARIABLE = "FTRAIN_RACK"
HOST_NAME_VARIABLE = "FTRAIN_HOST_NAME"
JOB_ID_VARIABLE = "FTRAIN_JOB_ID"
VERIFY_VARIABLE = "FTRAIN_VERIFY"
NOTIFY_URL_VARIABLE = "FTRAIN_NOTIFY_URL"
NOTIFY_FD_VARIABLE = "FTRAIN_NOTIFY_FD"
HIDDEN = "<hidden>"  # stands for a credential
RELAYED_VARIABLE = "FTRAIN_RELAYED"
TERMINAL_VARIABLE = "FTRAIN_TERMINAL"
COMMAND_VARIABLE = "FTRAIN_COMMAND"
WATCH_VARIABLE = "FTRAIN_WATCH"  # in place of FTRAIN_CONTEXT, until a watched rank's Python starts
END_TIME_FILE_VARIABLE = "FTRAIN_END_TIME_FILE"
_COMPRESSED = "zlib:"
_PLAIN_BYTES_MAX = 32 * 1024  # Linux starts no program with a variable of more than 128 KiB

# A child that is no rank of an outer launcher must not believe that it is one.
_RANK_VARIABLES = frozenset(
    {
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
        "ROLE_NAME",
        "MASTER_ADDR",
        "MASTER_PORT",
    }
)
_OWN_PREFIXES = ("TORCHELASTIC_", "FTRAIN_")
_INHERITED = (VERIFY_VARIABLE, END_TIME_FILE_VARIABLE, HOST_NAME_VARIABLE)

_held_secret = ""
# A watched rank's process, which its children are not, and its context.
_watched: tuple[int, RankContext | None] = (0, None)


@dataclass(frozen=True, slots=True)
class TypedCommand:
    """A launch's command line, for records and messages.  Its values are withheld."""

    options: str = ""  # ftrain's own, without those that set ``launch.run``
    program: str = ""  # the script and its arguments; empty if the user has not typed them
    digests: tuple[str, ...] = ()  # of the ranks' arguments; see ``command_digests``
    without_attach: str = ""  # under --attach: the whole command that runs the job without it

    def with_options(self, added: str) -> str:
        """The whole command, with the ``added`` options; empty if it is not known."""
        words = ("ftrain launch", added, self.options, self.program)
        return " ".join(filter(None, words)) if self.program else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankContext:
    """What ``ftrain launch`` tells each of its ranks."""

    job_id: str
    epoch: int
    incarnation: int  # of the agent
    node: int
    formation: Formation
    config: FtrainConfig
    run_dir: str  # absolute
    smp_socket: str  # path; "" without in-memory snapshots
    telemetry_fd: int  # -1: none
    secret: str = field(default="", repr=False)  # hex; see hold_secret()
    start_ns: int  # CLOCK_MONOTONIC: the rank was forked
    agent_socket: str = ""  # for rolling back in place
    step_holds: bool = False  # ranks wait for the fault injector at the steps that it lists
    command: TypedCommand = TypedCommand()
    replaces_python: bool = False  # as in the JobSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class RankEnvironment:
    """A rank's place; the defaults are those of a plain ``python train.py``."""

    rank: int = 0
    local_rank: int = 0
    world_size: int = 1
    local_world_size: int = 1
    node: int = 0
    run_id: str = ""
    restart_count: int = 0
    context: RankContext | None = None  # None: not started by ``ftrain launch``
    session_config: FtrainConfig | None = None  # from ``Session(config=)``
    # Under ``preset=watch``, the rank acts as under torchrun, and has this in place of `context`.
    watcher: RankContext | None = None

    @property
    def monitor(self) -> RankContext | None:
        """The context of the launcher that reads this rank's telemetry, if there is one."""
        return self.context or self.watcher

    @property
    def config(self) -> FtrainConfig:
        """The settings that apply: the launcher's, else the script's, else the defaults."""
        if self.context is not None:
            return self.context.config
        if self.session_config is not None:
            return self.session_config
        return self.watcher.config if self.watcher is not None else FtrainConfig()

    @property
    def run_dir(self) -> str:
        """The run directory, as an absolute path."""
        if self.context is not None:
            return self.context.run_dir
        return self.config.launch.run_dir or default_run_dir(running_script())


@dataclass(frozen=True, slots=True)
class VerifyPlan:
    """What ``ftrain verify`` asks of the ranks of one launch."""

    directory: str  # for their traces
    steps: int  # then they exit
    kills: tuple[int, ...]  # steps in which one of them is killed
    captures: bool = True  # False: no snapshot is taken, and no state_dict() called
    first_run_ns: tuple[int, int] = (0, 0)  # in the second run: the Unix times of the first's steps


def verify_plan() -> VerifyPlan | None:
    """The plan, in a process that ``ftrain verify`` started."""
    text = os.environ.get(VERIFY_VARIABLE)
    try:
        return msgspec.json.decode(text, type=VerifyPlan) if text else None
    except msgspec.DecodeError:
        raise ConfigError(f"{VERIFY_VARIABLE} is for `ftrain verify` to set: unset it") from None


def rank_environment(environment: Mapping[str, str] | None = None) -> RankEnvironment:
    """This process's place, from ``environment`` or its own; ConfigError names a bad variable."""
    variables = os.environ if environment is None else environment
    if environment is None and "WORLD_SIZE" not in variables:
        variables = {**variables, **_place_in_process_group()}
    world_size = _number(variables, "WORLD_SIZE", 1, least=1)
    # DeepSpeed's launcher has its own names.  Without a size, the local ranks so far are counted.
    local_size = "LOCAL_WORLD_SIZE" if "LOCAL_WORLD_SIZE" in variables else "LOCAL_SIZE"
    local_rank = _number(variables, "LOCAL_RANK", 0)
    local_world_size = _number(variables, local_size, local_rank + 1, least=1)
    rank = _number(variables, "RANK", 0, below=world_size, limit="WORLD_SIZE")
    local_rank = _number(variables, "LOCAL_RANK", 0, below=local_world_size, limit=local_size)
    context = _context(variables)
    watcher = watch_context() if environment is None else None
    if context is not None and context.config.launch.sees_one_gpu:
        # LOCAL_RANK is 0 in every rank, and with a shared GPU, LOCAL_WORLD_SIZE is 1.
        local_world_size = context.config.launch.nproc_per_node
        local_rank = rank % local_world_size
    return RankEnvironment(
        rank=rank,
        local_rank=local_rank,
        world_size=world_size,
        local_world_size=local_world_size,
        node=_number(variables, "GROUP_RANK" if "GROUP_RANK" in variables else "CROSS_RANK", 0),
        run_id=variables.get("TORCHELASTIC_RUN_ID", ""),
        restart_count=_number(variables, "TORCHELASTIC_RESTART_COUNT", 0),
        context=context,
        watcher=watcher,
    )


def launch_context() -> RankContext | None:
    """What ``ftrain launch`` tells its ranks; None in any other process."""
    return _context(os.environ)


def watch_context() -> RankContext | None:
    """What a launcher that only watches has told this rank; None in any other process."""
    pid, context = _watched
    return context if pid == os.getpid() else None


def take_watch_context() -> RankContext | None:
    """Remove ``FTRAIN_WATCH``, and keep its value for :func:`watch_context` if this is the rank.

    A rank leads its own session.  Any other process has only inherited the variable from a shell.
    """
    global _watched
    text = os.environ.pop(WATCH_VARIABLE, None)
    if text is not None and os.getsid(0) == os.getpid():
        _watched = os.getpid(), decode_context(text)
    return watch_context()


def hold_secret(secret: str) -> None:
    """In a rank: keep the job secret for its context, out of sight of environment dumps."""
    global _held_secret
    _held_secret = secret


def forget_launch_context() -> None:
    """Make the programs that this rank executes behave as under torchrun."""
    os.environ.pop(CONTEXT_VARIABLE, None)


def encode_context(context: RankContext) -> str:
    """The value of ``FTRAIN_CONTEXT`` for a rank: JSON, compressed in a large job."""
    data = msgspec.json.encode(context)
    if len(data) <= _PLAIN_BYTES_MAX:
        return data.decode()
    return _COMPRESSED + base64.b64encode(zlib.compress(data)).decode()


def inherited_environment() -> dict[str, str]:
    """The environment that children start from: this process's, without any rank's place and
    without ftrain's own variables (the secret among them), except for ``_INHERITED``."""
    # Slurm and sudo record their command lines, in SLURM_EXPORT_ENV and SUDO_COMMAND.
    assignment = f"{SECRET_VARIABLE}={os.environ.get(SECRET_VARIABLE)}"
    return {
        name: value.replace(assignment, SECRET_VARIABLE)
        for name, value in os.environ.items()
        if not is_rank_variable(name)
    }


def current_environment() -> dict[str, str]:
    """All variables.  :func:`watch_environment` doesn't see this."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in posix.environ.copy().items()}


def command_environment() -> dict[str, str]:
    """The environment for a command that starts a launcher: it keeps MASTER_ADDR, RANK, etc."""
    place = {name: os.environ[name] for name in _RANK_VARIABLES if name in os.environ}
    return inherited_environment() | place


def adopt_environment(environment: Mapping[str, str]) -> None:
    """Replace this process's environment, but keep its ``FTRAIN_`` variables."""
    own = {name: value for name, value in os.environ.items() if name.startswith("FTRAIN_")}
    replace_environment({**environment, **own})


def is_rank_variable(name: str) -> bool:
    """Whether a launcher sets this variable for each rank, so that children don't inherit it."""
    return name not in _INHERITED and (name in _RANK_VARIABLES or name.startswith(_OWN_PREFIXES))


def set_variable(name: str, value: str, *, overwrite: bool = True) -> None:
    """Set a variable of this process."""
    if overwrite or name not in os.environ:
        os.environ[name] = value


def unset_variable(name: str) -> None:
    """Remove a variable of this process, if it is set."""
    os.environ.pop(name, None)


@contextmanager
def temporary_variable(name: str, value: str) -> Iterator[None]:
    """Set a variable of this process for the block."""
    before, os.environ[name] = os.environ.get(name), value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


@contextmanager
def watch_environment(on_access: Callable[[str | None, bool], None]) -> Iterator[None]:
    """Call ``on_access(name, is_write)`` whenever Python code uses the environment.

    The name is None for an iteration over all variables.
    """
    kind = type(os.environ)
    writes = {"__getitem__": False, "__iter__": False, "__setitem__": True, "__delitem__": True}
    originals = {method: getattr(kind, method) for method in writes}

    def watched(method: str) -> Callable[..., Any]:
        def call(variables: object, *arguments: Any, **named: Any) -> Any:
            on_access(os.fsdecode(arguments[0]) if arguments else None, writes[method])
            return originals[method](variables, *arguments, **named)

        return call

    for method in writes:
        setattr(kind, method, watched(method))
    try:
        yield
    finally:
        for method, original in originals.items():
            setattr(kind, method, original)


def environment_snapshot() -> dict[bytes, bytes]:
    """All variables, for :func:`changed_variables`.  :func:`watch_environment` doesn't see this."""
    return posix.environ.copy()  # os.environ keeps its values there


def changed_variables(snapshot: dict[bytes, bytes]) -> set[str]:
    """The variables that were set, changed or removed since ``snapshot``."""
    return {os.fsdecode(name) for name, _ in snapshot.items() ^ environment_snapshot().items()}


def replace_environment(environment: Mapping[str, str]) -> None:
    """Make ``environment`` this process's own, for a rank that was forked and not executed."""
    os.environ.clear()
    os.environ.update(environment)


def secret_from_environment() -> str | None:
    """The job secret in ``FTRAIN_SECRET`` as hex, or None; ConfigError if it is too short."""
    text = os.environ.get(SECRET_VARIABLE)
    if text is None:
        return None
    if len(text) < SECRET_CHARACTERS_MIN:
        raise ConfigError(
            f"{SECRET_VARIABLE} has {len(text)} characters: give at least {SECRET_CHARACTERS_MIN},"
            " for example from `openssl rand -hex 32`"
        )
    return text.encode(errors="surrogateescape").hex()


def etcd_password_from_environment() -> str:
    """The password of ``store.user``, by ``FTRAIN_ETCD_PASSWORD``; "" when there is none."""
    return os.environ.get(ETCD_PASSWORD_VARIABLE, "")


def notify_url_from_environment() -> str:
    """The webhook in ``FTRAIN_NOTIFY_URL``; "" when there is none."""
    return os.environ.get(NOTIFY_URL_VARIABLE, "")


def hide_from_children(credential: str) -> None:
    """Mask ``credential`` in inherited variables that hold it, alone or as ``NAME=credential``."""
    pattern = re.compile(rf"(?:^|(?<==)){re.escape(credential)}(?=$|[\s,])")
    for name, value in inherited_environment().items():
        if pattern.search(value):
            os.environ[name] = pattern.sub(HIDDEN, value)


def notify_descriptor() -> int | None:
    """The socket to the sender of the launch's notifications, if there is one."""
    text = os.environ.get(NOTIFY_FD_VARIABLE, "")
    return int(text) if text.isdecimal() else None


def set_notify_descriptor(fd: int | None) -> None:
    """Set what :func:`notify_descriptor` returns."""
    if fd is None:
        os.environ.pop(NOTIFY_FD_VARIABLE, None)
    else:
        os.environ[NOTIFY_FD_VARIABLE] = str(fd)


def user_threads() -> int:
    """The user's ``OMP_NUM_THREADS`` (its first level); 0 if it is unset or no number."""
    value = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(value) if value.isdecimal() else 0


def rack_from_environment() -> str:
    """This node's failure domain, from ``FTRAIN_RACK``; "" if it is unset."""
    return os.environ.get(RACK_VARIABLE, "")


def job_id_from_environment() -> str:
    """The scheduler's id of this job, from ``FTRAIN_JOB_ID``; "" if it is unset."""
    return os.environ.get(JOB_ID_VARIABLE, "")


def relayed_outputs() -> set[int]:
    """In an agent: its descriptors whose output the supervisor shows on a terminal."""
    return {fd for fd in (1, 2) if str(fd) in os.environ.get(RELAYED_VARIABLE, "")}


def debugger_terminal() -> str:
    """In an agent or a rank: the path of the terminal that a debugger may use, or ""."""
    return os.environ.get(TERMINAL_VARIABLE, "")


def variable(name: str) -> str:
    """The value of another library's variable; "" if it is not set."""
    return os.environ.get(name, "")


def has_lazy_imports() -> bool:
    """Whether ``PYTHON_LAZY_IMPORTS`` makes all imports of a script lazy."""
    return sys.version_info >= (3, 15) and os.environ.get("PYTHON_LAZY_IMPORTS") == "all"


def default_run_dir(name: str) -> str:
    """``./ftrain-runs/<name>``, named after the script (without ``.py``) or the module."""
    return str(Path.cwd() / "ftrain-runs" / (name or "python"))


def running_script() -> str:
    """The name of the script or package that this process runs."""
    path = Path(sys.argv[0])
    if path.name == "__main__.py":
        return path.parent.name
    return path.stem if path.suffix == ".py" else path.name


@contextmanager
def quiet_grpc() -> Iterator[None]:
    """Turn off grpc's logging and fork handlers, unless the user has set their variables.  Wrap
    grpc's import and first use in this."""
    defaults = {"GRPC_VERBOSITY": "NONE", "GRPC_ENABLE_FORK_SUPPORT": "0"}
    added = {name: value for name, value in defaults.items() if name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]  # children may be the user's, who may want grpc's defaults


def _place_in_process_group() -> dict[str, str]:
    """Under srun, mpirun or torch's spawn, the script tells the process group its place.

    Slurm's and MPI's variables are not used, because their tasks may be independent runs.
    """
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_initialized():
        return {}
    return {"RANK": str(dist.get_rank()), "WORLD_SIZE": str(dist.get_world_size())}


def _context(variables: Mapping[str, str]) -> RankContext | None:
    text = variables.get(CONTEXT_VARIABLE)
    return None if text is None else decode_context(text)


def decode_context(text: str) -> RankContext:
    """Undo :func:`encode_context`; raises :class:`ConfigError`."""
    try:
        data = text.encode()
        if text.startswith(_COMPRESSED):
            data = zlib.decompress(base64.b64decode(text.removeprefix(_COMPRESSED)))
        context = msgspec.json.decode(data, type=RankContext)
        return replace(context, secret=context.secret or _held_secret)
    except (msgspec.DecodeError, ValueError, zlib.error) as error:
        raise ConfigError(
            f"{CONTEXT_VARIABLE} is not what `ftrain launch` sets for its ranks ({error}):"
            " unset it to run without the launcher"
        ) from None


def _number(
    variables: Mapping[str, str],
    name: str,
    default: int,
    *,
    least: int = 0,
    below: int | None = None,
    limit: str = "",
) -> int:
    text = variables.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit()) or int(text) < least:
        raise ConfigError(f"{name} must be a whole number of at least {least}, not {text!r}")
    if below is not None and int(text) >= below:
        raise ConfigError(f"{name}={text} does not fit {limit}={below}: ranks count from 0")
    return int(text)
