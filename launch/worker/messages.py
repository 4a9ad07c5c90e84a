"""Messages between an agent and its fork server."""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.comms import wire
from ftrain.comms.host.source_files import FileStamp

TELEMETRY_FD = 98  # where every rank finds its telemetry page; far above what a script opens itself
FDS_PER_RANK = 3  # stdout, stderr, telemetry page


@dataclass(frozen=True, slots=True)
class Preload:
    """The first message to a fork server: what its ranks will run. Answer: ServerReady."""

    argv: tuple[str, ...]  # the script (or module) and its arguments
    module: bool  # argv[0] is a module name
    modules: tuple[str, ...]  # imported once, on top of torch
    imports_max: int = 0  # how many of the script's own import statements may be preloaded
    adds_arguments: bool = False  # a rank may get more than ``argv``
    extensions: tuple[str, ...] = ()  # ftrain's modules that only this job's settings need


@dataclass(frozen=True, slots=True)
class Preloading:
    """The server starts one of the script's imports."""

    index: int  # a server with this ``imports_max`` stops before it
    statement: str


@dataclass(frozen=True, slots=True)
class PreloadUnsafe:
    """Ranks must not inherit the last import. The server waits to be replaced."""

    problem: str  # completes "it ..."


@dataclass(frozen=True, slots=True)
class ServerReady:
    """Everything is imported; forks are fast from here on."""

    import_s: float
    problems: tuple[str, ...]  # each in one message; the ranks start nevertheless
    files: tuple[FileStamp, ...] = ()  # an edit to one of them outdates the preloaded imports


@dataclass(frozen=True, slots=True)
class LateImportsFollow:
    """Ends the server's waiting copy, so that the server itself receives the next message."""


@dataclass(frozen=True, slots=True)
class LateImports:
    """What ranks have imported by their first steps. Answer: LateImportsDone."""

    imports: dict[str, tuple[str, ...]]  # in order, with the variables that were changed before
    digests: dict[str, int]  # of every module that these loaded
    import_s: dict[str, float]  # the CPU time of each import
    files: tuple[FileStamp, ...]  # an edit to one of them outdates this


@dataclass(frozen=True, slots=True)
class InterruptLateImports:
    """A restart needs the server. It is ignored if the late imports are done."""


@dataclass(frozen=True, slots=True)
class LateImportsDone:
    """The server forks again."""

    skipped: dict[str, str] | None  # by module, the problem, completing "it ..."; None: interrupted


@dataclass(frozen=True, slots=True)
class RankSpec:
    """One rank to fork."""

    rank: int  # global
    environment: dict[str, str]
    error_file: str  # where an uncaught exception is described


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """Fork these ranks. Comes with FDS_PER_RANK descriptors for each rank, in order.

    Answer: Forked for each rank, or ForkFailed.
    """

    epoch: int
    ranks: tuple[RankSpec, ...]
    environment: dict[str, str] = field(default_factory=dict)  # of every rank
    secret: str = field(default="", repr=False)  # the job's, as hex


@dataclass(frozen=True, slots=True)
class Forked:
    """A rank exists; it is, or in a moment will be, a child of the agent."""

    epoch: int
    rank: int
    pid: int
    forked_ns: int


@dataclass(frozen=True, slots=True)
class ForkFailed:
    """No (further) rank of this request was forked."""

    epoch: int  # 0: of whatever request is not answered yet
    cause: str


@dataclass(frozen=True, slots=True)
class StoreRequest:
    """Fork a process with a store for ranks to find each other. Answer: StoreServed."""

    bind: str  # host it listens on


@dataclass(frozen=True, slots=True)
class StoreServed:
    """The store is there until its process, a child of the agent, is killed."""

    pid: int
    port: int
    problem: str = ""  # why there is none


@dataclass(frozen=True, slots=True)
class ScriptEdited:
    """The script has changed since the last fork."""

    path: str


wire.register(
    Preload,
    Preloading,
    PreloadUnsafe,
    ServerReady,
    LateImportsFollow,
    LateImports,
    InterruptLateImports,
    LateImportsDone,
    RankSpec,
    ForkRequest,
    Forked,
    ForkFailed,
    StoreRequest,
    StoreServed,
    ScriptEdited,
)
