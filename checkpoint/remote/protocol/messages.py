"""The conversation with the process that uses an object store (worker.py), over a local socket.

First :class:`StoreSetup`, then one request at a time, each answered by one of the answers or by
:class:`StoreFailed`.  :class:`StoreProgress` and :class:`StoreTold` come in between.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerRecord, OwnerState
from ftrain.comms.protocol.messages import VersionId

# ---------------------------------------------------------------- to the process


@dataclass(frozen=True, slots=True)
class StoreSetup:
    """The first message: the place that all requests are about."""

    uri: str
    limits: Limits
    low_priority: bool = True
    owner: str = ""  # the job's token


@dataclass(frozen=True, slots=True)
class StoreHold:
    """Take, renew or release the ownership of the place.  Answer: :class:`StoreHeld`."""

    holder: Holder
    directory: str  # the job's checkpoints, which must not have diverged from the store's
    running: bool  # the job has already chosen its generation and what it resumes from
    state: OwnerState = OwnerState.RUNNING
    dead_revision: int = -1  # of a record whose holder is known to be gone


@dataclass(frozen=True, slots=True)
class StoreBeginFences:
    """Copy generation records and marks from ``directory``.  Answer: :class:`StoreDone`."""

    directory: str


@dataclass(frozen=True, slots=True)
class StoreUpload:
    """Upload files of a checkpoint published in ``directory``.  Answer: :class:`StoreUploaded`."""

    directory: str
    fence: int
    step: int
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StoreFile:
    """An object as the store's manifest names it."""

    rank: int
    nbytes: int
    digest: str


@dataclass(frozen=True, slots=True)
class StorePublish:
    """Publish a version whose objects are all there. Answer: :class:`StoreDone`."""

    fence: int
    version: VersionId
    run_id: str
    topology: str
    world_size: int
    files: tuple[StoreFile, ...]
    extra: dict[str, str | int | float | bool | None] = field(default_factory=dict)
    directory: str = ""  # has the local manifest, whose index may be too large for a message


@dataclass(frozen=True, slots=True)
class StoreAskVersions:
    """Answer: :class:`StoreVersions`."""

    directory: str = ""  # whose marks and the store's are merged first


@dataclass(frozen=True, slots=True)
class StoreFetch:
    """Put a version into ``directory`` and publish it there. Answer: :class:`StoreDone`."""

    directory: str
    fence: int
    step: int
    files: tuple[StoreFile, ...] = ()  # all of them, if :class:`StoreFetchFiles` has fetched them


@dataclass(frozen=True, slots=True)
class StoreFetchFiles:
    """Put files of a version into ``directory``. Answer: :class:`StoreUploaded`, of those files."""

    directory: str
    fence: int
    step: int
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StoreFetchFences:
    """Record in ``directory`` what epochs go on from, as it is said in the store.

    :class:`StoreFetch` does so as well. Answer: :class:`StoreDone`.
    """

    directory: str


@dataclass(frozen=True, slots=True)
class StoreSweep:
    """Remove what is not to be kept. Answer: :class:`StoreDone`."""

    keep_last: int
    keep_every: int
    run_id: str
    active: tuple[tuple[int, int], ...]  # (fence, step) that are being uploaded
    pins: tuple[int, ...] = ()  # as in Retention
    direct: tuple[int, int] = (1, 0)  # keep_last and keep_every of earlier direct uploads


@dataclass(frozen=True, slots=True)
class StorePins:
    """Copy the changed pins from ``directory``, or else to it.  Answer: :class:`StoreDone`."""

    directory: str
    upload: bool


@dataclass(frozen=True, slots=True)
class StoreAskRecords:
    """Answer: :class:`StoreRecords`."""

    directory: str
    survey: bool


@dataclass(frozen=True, slots=True)
class StorePutRecords:
    """Replace the run's records, after the marks of ``directory``.  Answer: :class:`StoreDone`."""

    directory: str
    content: bytes
    tag: str | None  # of the object that it replaces


Request = (
    StoreHold
    | StoreBeginFences
    | StoreUpload
    | StorePublish
    | StoreAskVersions
    | StoreFetch
    | StoreFetchFiles
    | StoreFetchFences
    | StoreSweep
    | StorePins
    | StoreAskRecords
    | StorePutRecords
)

# ---------------------------------------------------------------- from the process


@dataclass(frozen=True, slots=True)
class StoreProgress:
    """How far the request is; a few times a second at most."""

    done_bytes: int
    total_bytes: int  # at most; less when chunks shrink or are there already


@dataclass(frozen=True, slots=True)
class StoreTold:
    """An attempt failed and is made again: a message for the user."""

    text: str


@dataclass(frozen=True, slots=True)
class StoreDone:
    """The request succeeded.  ``names``: the manifest's place, or what was removed."""

    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StoreHeld:
    """The job owns the place, unless there is an ``obstacle``."""

    obstacle: OwnerRecord | None = None  # another job's lease
    behind: bool = False  # another job has continued the directory's newest checkpoint
    unenforced: bool = False  # the place was just taken, and its store ignores conditions


@dataclass(frozen=True, slots=True)
class StoreUploaded:
    """All of the files are there."""

    files: tuple[StoreFile, ...]


@dataclass(frozen=True, slots=True)
class StoreVersion:
    """A version in the store whose objects are all there."""

    fence: int
    version: VersionId
    run_id: str
    topology: str
    world_size: int
    nbytes: int
    written_s: float  # Unix time
    direct: bool = False  # it was uploaded from memory, and is on no disk


@dataclass(frozen=True, slots=True)
class StoreVersions:
    """What the store holds; as :class:`~ftrain.checkpoint.storage.versions.Survey`."""

    versions: tuple[StoreVersion, ...]
    hidden: tuple[StoreVersion, ...]
    problems: tuple[str, ...]
    fence: int


@dataclass(frozen=True, slots=True)
class StoreFailed:
    """The request could not be done."""

    kind: str  # name of a type in comms/errors.py
    text: str


@dataclass(frozen=True, slots=True)
class StoreRecords:
    """The object with the run's records, if there is one.  The last two fields need a survey."""

    content: bytes | None
    tag: str | None
    rollback: int  # the generation of the store's newest rollback; 0: none
    newest: tuple[int, int] | None = None  # checkpoint, in the store or in the directory
    is_foreign: bool = False  # the store has another run than the directory


Answer = StoreRecords | StoreDone | StoreHeld | StoreUploaded | StoreVersions

MESSAGES: tuple[type, ...] = (
    StoreSetup,
    StoreHold,
    StoreHeld,
    StoreBeginFences,
    StoreUpload,
    StorePublish,
    StoreAskVersions,
    StoreFetch,
    StoreFetchFiles,
    StoreFetchFences,
    StoreSweep,
    StorePins,
    StoreAskRecords,
    StorePutRecords,
    StoreRecords,
    StoreProgress,
    StoreTold,
    StoreDone,
    StoreUploaded,
    StoreVersions,
    StoreFailed,
)
