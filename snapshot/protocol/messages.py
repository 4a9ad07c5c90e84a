"""What agents, ranks and other nodes say to a snapshot manager, and what it answers.

Three conversations:

- agent <-> manager over the inherited local socket: :class:`Setup` first, then any of the others.
- rank -> manager over a local socket at ``Setup.socket_path``: :class:`ClientHello` first; each
  request carries a number that its answer repeats.  Tasks and news come unasked.
- another node -> manager over an authenticated channel: gossip (role ``smp``) or fetching.

Descriptors that travel along are named in the docstrings.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.protocol.bucket_access import NO_BUCKET, BucketAccess
from ftrain.comms.protocol.messages import (
    Held,
    HeldParity,
    MemoryLevel,
    Rebuild,
    RoundId,
    VersionId,
    WriteTask,
)
from ftrain.snapshot.protocol.memory_plan import LARGE_STATE
from ftrain.snapshot.protocol.topology import FAN_OUT

# ---------------------------------------------------------------- agent -> manager


@dataclass(frozen=True, slots=True)
class Taken:
    """A slot that an earlier manager of this node made; of parity, if ``rank`` is ``PARITY``."""

    rank: int
    slot: int  # negative: one of the rank's frozen blocks


PARITY = -1
"""In the place of a rank: the node's own slots, for parity."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The first message of an agent. Comes with one descriptor for each of ``taken``, in order."""

    run_id: str
    secret: str  # hex
    node: int
    incarnation: int  # of the agent, whose memory this is
    socket_path: str  # where ranks connect
    bind: str  # host the data port listens on
    host: str  # host under which other nodes reach it
    slots: int
    memory_share_max: float
    bytes_per_s_max: float  # of writing durable versions; 0: no limit
    checkpoint_dir: str  # "" when there is no durable level
    taken: tuple[Taken, ...] = ()
    generation: int = 1  # of the agent's managers, counted from 1
    parity_bytes_per_s_max: float = 0.0  # of fetching what parity is made of; 0: no limit
    scrub_every_s: float = 0.0  # between looks whether what is protected is as it was; 0: none
    lean_if_short: bool = False  # a rank gets two slots if `slots` of them do not fit
    state_dir: str = ""  # where injected disk faults are described
    handoff_dir: str = ""  # where spares learn the slots' sizes; "": they don't allocate any
    interfaces: str = ""  # `snapshot.interfaces`
    cores: int = 0  # this node's share of the host's; 0: all
    lean_above: float = LARGE_STATE  # with `lean_if_short`: a larger share of the memory is lean
    host_nodes: int = 1  # that share the host's memory
    bucket: BucketAccess = NO_BUCKET


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node of the group."""

    node: int
    incarnation: int
    address: str  # "host:port" of its manager; "" while that is unknown


@dataclass(frozen=True, slots=True, kw_only=True)
class SetGroup:
    """The group that this node's ranks form from now on.

    Sent before the ranks are forked, again whenever something in it changes (a peer's new address),
    and once after every :class:`Setup`.  ``base`` is the version in memory that the ranks restore
    from (None: fresh or durable); it is kept until a version of ``epoch`` is committed.  An older
    epoch is ignored.
    """

    epoch: int
    first_rank: int
    local_world: int
    world_size: int
    peers: tuple[Peer, ...] = ()  # without this node
    base: VersionId | None = None
    dead: tuple[int, ...] = ()  # local ranks of `epoch` that already ended
    guards: tuple[int, ...] = ()  # nodes that protect each other, this one included; (): none
    parity: int = 0  # how many of them may be lost
    kept: RoundId | None = None  # whose parity is kept until there is newer
    rebuild: Rebuild | None = None  # what has to be rebuilt here before a rank can have `base`
    holders: tuple[int, ...] | None = None  # peers that keep this node's small states; None: all
    fan_out: int = FAN_OUT  # of the tree over all nodes
    memory: MemoryLevel = MemoryLevel.FULL  # the most that the node may take


@dataclass(frozen=True, slots=True)
class RankDied:
    """A local rank ended."""

    epoch: int
    rank: int


@dataclass(frozen=True, slots=True)
class FinishCaptures:
    """Answer :class:`CapturesFinished` when no capture of ``epoch`` can be finished any more."""

    epoch: int
    deadline_s: float


@dataclass(frozen=True, slots=True)
class AskInventory:
    """Answer :class:`Inventory` at once."""


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Drop the connections to other managers, and their addresses; a :class:`SetGroup` follows."""


@dataclass(frozen=True, slots=True)
class CancelFlush:
    """Refuse the :class:`Flush` that waits for a commit, if there is one: a newer order follows."""


@dataclass(frozen=True, slots=True)
class Ping:
    """Answer :class:`Pong` at once: a manager that does not is replaced."""


@dataclass(frozen=True, slots=True)
class Flush:
    """Write a version to the durable level.

    That is ``version`` itself when it is committed and still here, else the first version of the
    same epoch that is committed from now on and not older.
    """

    version: VersionId
    fence: int
    task: WriteTask | None = None  # exactly these files of `version`; no rank is alive
    striped: bool = False  # all nodes write, so each writes only its stripe of replicated state
    launch: str = ""  # whose claim on the checkpoint directory the files are written through
    bucket: str | None = None  # not None: upload the files instead, with this owner's token


# ---------------------------------------------------------------- manager -> agent


@dataclass(frozen=True, slots=True)
class SetupRefused:
    """The manager can't serve with this :class:`Setup`, and ends."""

    why: str
    exit_code: int


@dataclass(frozen=True, slots=True)
class ManagerStarted:
    """The manager serves: answer to :class:`Setup`."""

    address: str  # "host:port" of the data port
    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...] = ()


@dataclass(frozen=True, slots=True)
class Hold:
    """Keep this descriptor (one comes along) for the next manager. Replaces an earlier one."""

    rank: int
    slot: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class Drop:
    """Close the descriptor of this slot: its memory is given back."""

    rank: int
    slot: int


@dataclass(frozen=True, slots=True)
class Committed:
    """The newest version that the whole group holds, as far as this node knows."""

    version: VersionId
    replicated: bool = False  # it survives the loss of a node without parity


@dataclass(frozen=True, slots=True)
class ParityComplete:
    """Every node of the group of ``epoch`` has its parity of ``version``."""

    version: VersionId
    epoch: int


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """A rank found that what it captured of ``version`` is wrong: nobody may restore from it."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class BoundaryCounts:
    """How many collectives other nodes' ``ranks`` had enqueued at the boundary of ``version``."""

    version: VersionId
    ranks: tuple[int, ...]
    collectives: tuple[int, ...]  # same order as `ranks`


@dataclass(frozen=True, slots=True)
class CapturesFinished:
    """Nothing is left to wait for; ``held`` is the inventory."""

    epoch: int
    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...] = ()


@dataclass(frozen=True, slots=True)
class Inventory:
    """Every image this node holds: whole ones of its ranks, small ones of its holders' ranks, and
    every round's parity.  Until the next group begins no round changes that any more."""

    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...] = ()


@dataclass(frozen=True, slots=True)
class Pong:
    """Answer to :class:`Ping`."""


@dataclass(frozen=True, slots=True)
class FlushedFile:
    """One durable file, synced, not yet published."""

    rank: int
    path: str  # relative to the checkpoint directory
    nbytes: int
    digest: str


@dataclass(frozen=True, slots=True)
class Flushed:
    """``asked`` was answered with ``version``: every local rank's file is written and synced."""

    asked: VersionId
    version: VersionId
    fence: int
    files: tuple[FlushedFile, ...]


@dataclass(frozen=True, slots=True)
class FlushProgress:
    """More bytes were written since the last such message."""

    done_bytes: int = 0
    total_bytes: int = 0  # of this node's part; 0: unknown


@dataclass(frozen=True, slots=True)
class RebuildProgress:
    """Sent after each second in which the rebuild of a lost node's snapshots here advanced."""

    version: VersionId
    lost: int
    done_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class FlushRefused:
    """``asked`` can't be written, with the reason."""

    asked: VersionId
    fence: int
    reason: str
    write_failed: bool = False  # there was something to write


# ---------------------------------------------------------------- rank -> manager


@dataclass(frozen=True, slots=True)
class ClientHello:
    """The first message of a rank, and of each reconnection.

    ``slot`` is the slot it may be writing now (-1: none), ``version`` what it writes there (None:
    nothing yet).  Answered by :class:`ClientWelcome` or :class:`RequestRefused`.
    """

    request: int
    rank: int
    world_size: int
    node: int
    epoch: int
    slot: int = -1
    version: VersionId | None = None
    numa_node: int = -1  # that the rank is bound to, and its slots should lie on


@dataclass(frozen=True, slots=True)
class Reserve:
    """I need slots of this many bytes. Answered by :class:`Reserved` or :class:`RequestRefused`."""

    request: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class OpenBlock:
    """I need a frozen block of this many bytes: my newest if it has that size, or else a new one.

    Answered by :class:`Reserved` with that one block, or :class:`RequestRefused`.  The block is
    kept until the rank seals an image or opens another, and then as long as an image needs it.
    """

    request: int
    nbytes: int
    fresh: bool  # a new one in any case


@dataclass(frozen=True, slots=True)
class Begin:
    """I want to capture ``version``. Answered by :class:`Granted` or :class:`Denied`.

    With ``slot`` >= 0 the rank already holds that slot and only says what it writes there; there is
    no answer.
    """

    request: int
    version: VersionId
    slot: int = -1
    required: bool = False  # in lean mode, wait for a slot instead of skipping the version
    urgent: bool = False  # a stop or a swap waits for it, so a slot may be borrowed


@dataclass(frozen=True, slots=True)
class ReturnSlot:
    """I have written nothing to the slot that was granted ahead, and give it back. No answer."""

    slot: int


@dataclass(frozen=True, slots=True)
class SlotsUnmapped:
    """I have unpinned all slots but those of the newest :class:`KeptSlots`. No answer."""


@dataclass(frozen=True, slots=True)
class ImageSealed:
    """``version`` is sealed in ``slot``. Answered by :class:`Granted` (the next slot) or Denied."""

    request: int
    version: VersionId
    slot: int
    parity_wanted: int = -1  # this step or a later one needs parity, whatever the interval


@dataclass(frozen=True, slots=True)
class Withdraw:
    """My image of ``version`` was sealed and is wrong: count it no more. No answer."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class Open:
    """Give me every image of ``version`` here. Answered by :class:`Opened` or RequestRefused."""

    request: int
    version: VersionId


@dataclass(frozen=True, slots=True)
class ChunkId:
    """A chunk or small section of an image, by its content."""

    digest: bytes
    nbytes: int


@dataclass(frozen=True, slots=True)
class FetchChunk:
    """Get me the first of ``chunks`` from one of ``donors``; I will ask for the others next.

    Answered by :class:`ChunkFetched` or :class:`RequestRefused`.
    """

    request: int
    version: VersionId
    chunks: tuple[ChunkId, ...]
    donors: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class Release:
    """I read what I opened of ``version``. No answer."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class Finished:
    """Answer to :class:`FinishTask`; ``held`` is None when it could not be done."""

    version: VersionId
    rank: int  # the dead one
    held: Held | None


@dataclass(frozen=True, slots=True)
class Repaired:
    """I have ``version`` back although ``damage`` was found, in the words of each error.

    ``sources`` are the images that stood in for what was damaged.  No answer.
    """

    version: VersionId
    damage: tuple[str, ...]
    sources: tuple[str, ...]


# ---------------------------------------------------------------- manager -> rank


@dataclass(frozen=True, slots=True)
class ClientWelcome:
    """The rank may go on; ``slot`` repeats its claim, or is -1 when that slot is not its own."""

    request: int
    slot: int = -1


@dataclass(frozen=True, slots=True)
class RequestRefused:
    """The manager refuses a request; ``short``: for lack of memory."""

    request: int
    reason: str
    short: bool = False


@dataclass(frozen=True, slots=True)
class Reserved:
    """All slots of this rank. Comes with one descriptor for each, in order."""

    request: int
    nbytes: tuple[int, ...]
    slots: tuple[int, ...] = ()  # their numbers; none for a frozen block


@dataclass(frozen=True, slots=True)
class Working:
    """The answer to a request is not ready, but the work on it goes on. Also between nodes."""

    request: int = 0


@dataclass(frozen=True, slots=True)
class ChunkFetched:
    """The chunk lies, verified, at ``offset`` of the descriptor that comes along."""

    request: int
    node: int  # that supplied it; -1: none could
    offset: int
    damaged: tuple[int, ...] = ()  # nodes whose copy does not match the digest
    lost: str = ""  # if none could: why a donor is unreachable


@dataclass(frozen=True, slots=True)
class Granted:
    """``slot`` is the rank's to write. Comes with its descriptor if the rank may lack that."""

    request: int
    slot: int


@dataclass(frozen=True, slots=True)
class KeptSlots:
    """The rank's other slots are freed.  It is to have ``count``, once no more are in use."""

    slots: tuple[int, ...]
    count: int


@dataclass(frozen=True, slots=True)
class Denied:
    """No slot now, and why."""

    request: int
    reason: str


@dataclass(frozen=True, slots=True)
class ParityStatus:
    """Sent to every rank when it changes."""

    needed: bool = False  # the newest committed snapshot has data on too few nodes
    step: int = -1  # the newest that parity or replicas protect; -1: none is known
    skipped: int = -1  # lean mode: the newest that was captured here and skipped elsewhere


@dataclass(frozen=True, slots=True)
class Part:
    """Where one image lies: bytes ``[offset, offset + nbytes)`` of descriptor ``file``."""

    rank: int
    whole: bool
    file: int
    offset: int
    nbytes: int
    block_file: int = -1  # the descriptor of a frozen block, which holds the image
    block_offset: int = 0  # ... from this byte on


@dataclass(frozen=True, slots=True)
class Opened:
    """Every image of a version on this node. Comes with the descriptors that ``parts`` names."""

    request: int
    parts: tuple[Part, ...]


@dataclass(frozen=True, slots=True)
class FinishTask:
    """Finish dead ``rank``'s image of ``version``. Comes with its slot's descriptor."""

    version: VersionId
    rank: int
    nbytes: int
    block_offset: int = 0  # > 0: from here on it is in a frozen block, whose descriptor follows


# ---------------------------------------------------------------- manager <-> other nodes


@dataclass(frozen=True, slots=True)
class Standing:
    """What a node can still contribute: of all versions up to ``floor`` only ``possible``.

    Lets the others reuse slots of versions that some node skipped, which never become complete.
    Sent to a neighbour in the tree, it also speaks for the nodes behind the sender.
    """

    node: int
    incarnation: int
    floor: VersionId
    possible: tuple[VersionId, ...]


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Where the sender's manager listens: a new one, after a crash, has another port."""

    node: int
    incarnation: int
    address: str


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Send me images of ``version``: of these ranks, or of all when empty."""

    version: VersionId
    ranks: tuple[int, ...] = ()
    heads: bool = False  # of a whole image, only what precedes its small section


@dataclass(frozen=True, slots=True)
class FetchedImage:
    """The next image, followed by its first ``sent_bytes`` as data frames."""

    rank: int
    whole: bool
    nbytes: int
    sent_bytes: int


@dataclass(frozen=True, slots=True)
class FetchDone:
    """No more images; ``reason`` says why when something is missing."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class BundleRequest:
    """Which images of ``version`` do you hold? Answered by :class:`BundleAnswer`."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class BundleAnswer:
    """All images of one version on the node, in rising order of ranks; none, and why."""

    ranks: tuple[int, ...]
    nbytes: tuple[int, ...]  # same order
    digests: tuple[str, ...]
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """Send me the bytes from ``start`` to ``nbytes`` of a chunk of your images of ``version``.

    Answered by :class:`ChunkAnswer`, which the bytes follow without frames, unless it has a reason.
    Unless they are urgent, they have low priority and their digest follows them.
    """

    version: VersionId
    chunk: int
    chunk_bytes: int
    nbytes: int
    start: int = 0
    urgent: bool = False  # for a restore, which verifies its result


@dataclass(frozen=True, slots=True)
class FrozenRequest:
    """Which blocks of this chunk hold only frozen tensors? Answered by :class:`FrozenAnswer`."""

    version: VersionId
    chunk: int
    chunk_bytes: int


@dataclass(frozen=True, slots=True)
class FrozenAnswer:
    """A digest for each block, or zeros unless it is frozen; empty if none is."""

    digests: bytes
    reason: str = ""


@dataclass(frozen=True, slots=True)
class RowRequest:
    """Asks for a chunk of parity.  Answered like an urgent :class:`ChunkRequest`."""

    round: RoundId
    stripe: int
    row: int
    nbytes: int
    start: int = 0


@dataclass(frozen=True, slots=True)
class StripeRange:
    """A byte range that applies to each chunk of a stripe."""

    stripe: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class SumInput:
    """A node's part of a stripe, be it data or parity, as a term of a sum."""

    factor: int
    node: int
    address: str  # of its manager


@dataclass(frozen=True, slots=True)
class SumRequest:
    """Fetch the other inputs, add your own, and send me the sum.

    Answered like :class:`RowRequest`. If an input fails, the connection ends.
    """

    round: RoundId
    within: StripeRange
    inputs: tuple[SumInput, ...]
    block_bytes: int  # that are added up and sent at once


@dataclass(frozen=True, slots=True)
class InterfacesRequest:
    """Where else do you listen? Answered by :class:`InterfacesAnswer`."""


@dataclass(frozen=True, slots=True)
class InterfacesAnswer:
    """An address for each of ``snapshot.interfaces``; "" for one that is unusable."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DigestRequest:
    """Send me this chunk of any image of ``version``. Answered like :class:`RowRequest`."""

    version: VersionId
    chunk: ChunkId


@dataclass(frozen=True, slots=True)
class ChunkAnswer:
    """The bytes follow, unless ``reason`` says why not."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class SoundRequest:
    """What do you have of a round that is as it was, if it protects node ``lost``?

    Answered by :class:`SoundAnswer`.
    """

    round: RoundId
    lost: int
    within: StripeRange | None = None  # verify only this, which may be empty; None: everything


@dataclass(frozen=True, slots=True)
class SoundAnswer:
    """The parts of a round that are there, and in which no damage was found."""

    record: bytes  # of the parity here; b"": there is none
    chunks: tuple[int, ...]  # of data
    rows: tuple[tuple[int, int], ...]  # stripe and row
    damage: tuple[str, ...]  # what is not
    reason: str = ""


MESSAGES: tuple[type, ...] = (
    Taken,
    Setup,
    Peer,
    SetGroup,
    RankDied,
    FinishCaptures,
    AskInventory,
    CancelFlush,
    Reconnect,
    Ping,
    Flush,
    SetupRefused,
    ManagerStarted,
    Hold,
    Drop,
    Committed,
    Withdrawn,
    BoundaryCounts,
    ParityComplete,
    CapturesFinished,
    Inventory,
    Pong,
    FlushedFile,
    Flushed,
    FlushProgress,
    RebuildProgress,
    FlushRefused,
    ClientHello,
    Reserve,
    OpenBlock,
    Begin,
    ReturnSlot,
    SlotsUnmapped,
    ImageSealed,
    Withdraw,
    Open,
    ChunkId,
    FetchChunk,
    Release,
    Finished,
    Repaired,
    ClientWelcome,
    RequestRefused,
    Reserved,
    Working,
    ChunkFetched,
    Granted,
    KeptSlots,
    Denied,
    ParityStatus,
    Part,
    Opened,
    FinishTask,
    Standing,
    Whereabouts,
    FetchRequest,
    FetchedImage,
    FetchDone,
    BundleRequest,
    BundleAnswer,
    ChunkRequest,
    FrozenRequest,
    FrozenAnswer,
    RowRequest,
    SumRequest,
    InterfacesRequest,
    InterfacesAnswer,
    DigestRequest,
    ChunkAnswer,
    SoundRequest,
    SoundAnswer,
)
