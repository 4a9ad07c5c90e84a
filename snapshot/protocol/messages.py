"""The messages between a snapshot manager and its agent, its ranks and other nodes.

There are three conversations:

- The agent uses a socket that the manager has inherited.  It sends :class:`Setup` first.
- A rank connects to the local socket ``Setup.socket_path``, and sends :class:`ClientHello` first.
  Each request has a number, ``request``, which its answer repeats.  The manager also sends tasks
  and status without being asked.
- Another node connects over an authenticated channel, either as a manager (role ``smp``) that takes
  part in commits, or to fetch data.

Some local messages have file descriptors attached, and their docstrings say so.  Class and field
names are wire names, so some keep older words:

- ``version`` is a snapshot.  An *image* is one rank's part of it, and a *slot* holds one image.
- ``epoch`` is the number of a generation, and the *group* is that generation's nodes.
- To *flush* is to write a checkpoint.
- ``incarnation`` tells a node's agent from earlier ones, whose snapshots died with them.

A *frozen block* holds a rank's frozen tensors for all its images.  ``placement.py`` explains the
chunks, stripes and rows of parity.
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
    """Names a slot that an earlier manager of this node created, and the new one takes over."""

    rank: int  # or PARITY
    slot: int  # the slot's number; a negative one names a frozen block of the rank


PARITY = -1
"""Stands in a ``rank`` field for the node's slots of parity, which belong to no rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The agent's first message.  One descriptor is attached for each of ``taken``, in order.

    It is answered by :class:`ManagerStarted` or :class:`SetupRefused`.
    """

    run_id: str
    secret: str  # the job's secret, in hexadecimal
    node: int
    incarnation: int  # identifies the agent, with whose process the snapshots live and die
    socket_path: str  # where the ranks connect
    bind: str  # the address at which the manager listens for other nodes
    host: str  # the name under which other nodes reach it
    slots: int  # per rank
    memory_share_max: float  # the share of the free memory that snapshots may take
    bytes_per_s_max: float  # the rate limit for writing checkpoints; 0: none
    checkpoint_dir: str  # "" if checkpoints are off
    taken: tuple[Taken, ...] = ()
    generation: int = 1  # counts this agent's managers from 1; it is not the job's generation
    parity_bytes_per_s_max: float = 0.0  # the rate limit for fetching the inputs of parity; 0: none
    scrub_every_s: float = 0.0  # between checks of the protected snapshot for damage; 0: never
    lean_if_short: bool = False  # lean mode is allowed: two slots per rank if `slots` do not fit
    state_dir: str = ""  # where injected disk faults are described
    # Where spare nodes learn the sizes of slots to allocate in advance.  With "" they allocate
    # none.
    handoff_dir: str = ""
    interfaces: str = ""  # the value of `snapshot.interfaces`
    cores: int = 0  # this node's share of the host's cores; 0: all
    # With `lean_if_short`, a state above this share of the memory is lean even if more would fit.
    lean_above: float = LARGE_STATE
    host_nodes: int = 1  # how many nodes share the host's memory
    bucket: BucketAccess = NO_BUCKET  # the object store, for direct uploads


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node of the job, and the address of its manager."""

    node: int
    incarnation: int  # identifies the node's agent
    address: str  # "host:port" of its manager; "" while that is unknown


@dataclass(frozen=True, slots=True, kw_only=True)
class SetGroup:
    """Describes the current generation: its nodes, this node's ranks, and what they restore.

    The agent sends it before it forks the ranks, whenever something in it changes (such as a peer's
    address), and once after every :class:`Setup`.  The manager ignores one of an older generation.
    """

    epoch: int
    first_rank: int  # this node's lowest rank
    local_world: int  # how many ranks this node has
    world_size: int
    peers: tuple[Peer, ...] = ()  # all nodes but this one
    # The snapshot in memory that the ranks restore from, which is kept until this generation
    # commits one.  None if they start anew or from a checkpoint.
    base: VersionId | None = None
    dead: tuple[int, ...] = ()  # local ranks of this generation that have already ended
    guards: tuple[int, ...] = ()  # this node's parity group, including itself; (): none
    parity: int = 0  # how many nodes of that group may be lost
    kept: RoundId | None = None  # the earlier round whose parity is kept until there is a newer one
    rebuild: Rebuild | None = None  # what must be rebuilt here before a rank can restore `base`
    # The peers that keep this node's non-sharded state; None: all.
    holders: tuple[int, ...] | None = None
    fan_out: int = FAN_OUT  # the most children of a node in the tree over all nodes
    memory: MemoryLevel = MemoryLevel.FULL  # the highest memory level that the node may use


@dataclass(frozen=True, slots=True)
class RankDied:
    """Says that a local rank has ended, so that a survivor may have to finish its image."""

    epoch: int
    rank: int


@dataclass(frozen=True, slots=True)
class FinishCaptures:
    """Asks for :class:`CapturesFinished`, once no more images of ``epoch`` can be completed."""

    epoch: int
    deadline_s: float  # answer after this many seconds at the latest


@dataclass(frozen=True, slots=True)
class AskInventory:
    """Asks for an :class:`Inventory` at once."""


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Has the manager drop its connections to other managers, and forget their addresses.

    A :class:`SetGroup` with the current addresses follows.
    """


@dataclass(frozen=True, slots=True)
class CancelFlush:
    """Has the manager refuse any :class:`Flush` that waits for a commit; a newer one follows."""


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks for a :class:`Pong` at once.  The agent replaces a manager that does not answer."""


@dataclass(frozen=True, slots=True)
class Flush:
    """Orders this node's files of a checkpoint; :class:`Flushed` or :class:`FlushRefused` answers.

    The manager writes ``version`` if that is committed and still in memory.  Otherwise it writes
    the next snapshot of that generation to commit that is no older.
    """

    version: VersionId
    fence: int  # the generation under which the files are written
    # For a handover: write exactly these files of `version`; no rank is alive.
    task: WriteTask | None = None
    striped: bool = False  # all nodes write, so each writes only its stripe of replicated state
    launch: str = ""  # the launch whose claim on the checkpoint directory covers the files
    bucket: str | None = None  # if not None, upload the files instead, with this owner's token


# ---------------------------------------------------------------- manager -> agent


@dataclass(frozen=True, slots=True)
class SetupRefused:
    """Says that the manager can't work with this :class:`Setup`, and exits."""

    why: str  # the reason, for the user
    exit_code: int


@dataclass(frozen=True, slots=True)
class ManagerStarted:
    """The answer to :class:`Setup` when the manager is ready to serve."""

    address: str  # "host:port" at which other nodes reach the manager
    held: tuple[Held, ...]  # the images that it found in an earlier manager's slots
    parity: tuple[HeldParity, ...] = ()  # the parity that it found there


@dataclass(frozen=True, slots=True)
class Hold:
    """Has the agent keep the attached descriptor of a slot open, in place of any earlier one.

    The slot then survives this manager, and the next one gets it with :class:`Setup`.
    """

    rank: int
    slot: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class Drop:
    """Has the agent close its descriptor of a slot, so that the memory is given back."""

    rank: int
    slot: int


@dataclass(frozen=True, slots=True)
class Committed:
    """Reports the newest snapshot that every node holds, as far as this node knows."""

    version: VersionId
    replicated: bool = False  # the snapshot survives the loss of a node even without parity


@dataclass(frozen=True, slots=True)
class ParityComplete:
    """Reports that every node of generation ``epoch`` has its parity of ``version``."""

    version: VersionId
    epoch: int


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """Reports that a rank's image of ``version`` has proved wrong, so it must not be restored."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class BoundaryCounts:
    """Reports how many collectives other nodes' ranks had enqueued at the boundary of a snapshot.

    A rank whose count differs from the others' has skipped a collective.
    """

    version: VersionId
    ranks: tuple[int, ...]
    collectives: tuple[int, ...]  # in the same order as `ranks`


@dataclass(frozen=True, slots=True)
class CapturesFinished:
    """The answer to :class:`FinishCaptures`, with the fields of an :class:`Inventory`."""

    epoch: int
    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...] = ()


@dataclass(frozen=True, slots=True)
class Inventory:
    """Lists all that this node holds, for the coordinator's restore plan.

    ``held`` has the whole images of its own ranks, and the non-sharded state that it keeps for
    other nodes.  No parity round changes any of this until the next generation begins.
    """

    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...] = ()


@dataclass(frozen=True, slots=True)
class Pong:
    """The answer to :class:`Ping`."""


@dataclass(frozen=True, slots=True)
class FlushedFile:
    """One rank's checkpoint file, which is written and synced but not yet published."""

    rank: int
    path: str  # relative to the checkpoint directory
    nbytes: int
    digest: str


@dataclass(frozen=True, slots=True)
class Flushed:
    """The answer to :class:`Flush` once every file of this node is written and synced."""

    asked: VersionId  # the snapshot that the order named
    version: VersionId  # the snapshot that was written, which may be newer
    fence: int
    files: tuple[FlushedFile, ...]


@dataclass(frozen=True, slots=True)
class FlushProgress:
    """Reports that more of a checkpoint was written since the last such message."""

    done_bytes: int = 0
    total_bytes: int = 0  # the size of this node's part; 0: unknown


@dataclass(frozen=True, slots=True)
class RebuildProgress:
    """Sent after each second in which this node has rebuilt more of a lost node's images."""

    version: VersionId
    lost: int  # the lost node
    done_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class FlushRefused:
    """The answer to a :class:`Flush` of the snapshot ``asked`` that can't be carried out."""

    asked: VersionId
    fence: int
    reason: str
    write_failed: bool = False  # the snapshot was there, but writing it failed


# ---------------------------------------------------------------- rank -> manager


@dataclass(frozen=True, slots=True)
class ClientHello:
    """A rank's first message on each connection.

    After a manager's restart, ``slot`` and ``version`` tell the new one of a capture in progress.
    It is answered by :class:`ClientWelcome` or :class:`RequestRefused`.
    """

    request: int
    rank: int
    world_size: int
    node: int
    epoch: int
    slot: int = -1  # the slot that the rank may be writing already; -1: none
    version: VersionId | None = None  # the snapshot that it writes there; None: none yet
    numa_node: int = -1  # the NUMA node that the rank is bound to, for its slots; -1: none


@dataclass(frozen=True, slots=True)
class Reserve:
    """Asks for slots of ``nbytes``.  Answered by :class:`Reserved` or :class:`RequestRefused`."""

    request: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class OpenBlock:
    """Asks for a frozen block: the rank's newest if that has ``nbytes``, or else a new one.

    It is answered by :class:`Reserved` with that one block, or by :class:`RequestRefused`.  The
    block is kept until the rank seals an image or opens another block, and then as long as an image
    needs it.
    """

    request: int
    nbytes: int
    fresh: bool  # create a new block in any case


@dataclass(frozen=True, slots=True)
class Begin:
    """Asks for a slot for ``version``.  Answered by :class:`Granted` or :class:`Denied`.

    If ``slot`` is not -1, the rank was granted that slot in advance, and only says what it is
    writing there.  That gets no answer.
    """

    request: int
    version: VersionId
    slot: int = -1
    # In lean mode, wait for a slot instead of skipping the snapshot.  Otherwise, wait longer for a
    # commit to free one.
    required: bool = False
    urgent: bool = False  # a stop or a swap waits for the snapshot, so a slot may be borrowed


@dataclass(frozen=True, slots=True)
class ReturnSlot:
    """Gives back a slot that was granted in advance and is still unwritten.  It gets no answer."""

    slot: int


@dataclass(frozen=True, slots=True)
class SlotsUnmapped:
    """Confirms that the rank has unpinned all slots that the newest :class:`KeptSlots` omits.

    Their memory is free only from then on.  It gets no answer.
    """


@dataclass(frozen=True, slots=True)
class ImageSealed:
    """Reports that the rank's image of ``version`` is sealed in ``slot``.

    It is answered by :class:`Granted`, with a slot for the next snapshot, or by :class:`Denied`.
    """

    request: int
    version: VersionId
    slot: int
    # This step or a later one needs parity, whatever the interval; -1: none.
    parity_wanted: int = -1


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Reports that the rank's sealed image of ``version`` is wrong.  It gets no answer."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class Open:
    """Asks for this node's images of ``version``, to restore from them.

    It is answered by :class:`Opened` or :class:`RequestRefused`.  The images' slots are not
    overwritten until :class:`Release`.
    """

    request: int
    version: VersionId


@dataclass(frozen=True, slots=True)
class ChunkId:
    """Names a chunk of an image, or an image's non-sharded state, by its content."""

    digest: bytes
    nbytes: int


@dataclass(frozen=True, slots=True)
class FetchChunk:
    """Has the manager fetch the first of ``chunks`` from one of the nodes ``donors``.

    The rank will ask for the other chunks next, so the manager may fetch them ahead.  It is
    answered by :class:`ChunkFetched` or :class:`RequestRefused`.
    """

    request: int
    version: VersionId
    chunks: tuple[ChunkId, ...]
    donors: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class Release:
    """Says that the rank has finished reading what it opened of ``version``.  It gets no answer."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class Finished:
    """A surviving rank's answer to :class:`FinishTask`."""

    version: VersionId
    rank: int  # the dead rank
    held: Held | None  # the sealed image; None if it could not be finished


@dataclass(frozen=True, slots=True)
class Repaired:
    """Reports that the rank has restored ``version`` in spite of damage.  It gets no answer."""

    version: VersionId
    damage: tuple[str, ...]  # the text of each error
    sources: tuple[str, ...]  # the images that replaced the damaged parts


# ---------------------------------------------------------------- manager -> rank


@dataclass(frozen=True, slots=True)
class ClientWelcome:
    """The answer to a :class:`ClientHello` that the manager accepts."""

    request: int
    slot: int = -1  # the slot that the rank claimed; -1 if it claimed none, or may not write it


@dataclass(frozen=True, slots=True)
class RequestRefused:
    """The answer to a request that the manager can't fulfil."""

    request: int
    reason: str
    short: bool = False  # the reason is a lack of memory


@dataclass(frozen=True, slots=True)
class Reserved:
    """Hands over all of a rank's slots, or one frozen block, with their descriptors in order."""

    request: int
    nbytes: tuple[int, ...]  # the size of each
    slots: tuple[int, ...] = ()  # their numbers; empty for a frozen block


@dataclass(frozen=True, slots=True)
class Working:
    """Says that work on a request continues, so that the asker does not time out.

    Managers also send it to other nodes.
    """

    request: int = 0


@dataclass(frozen=True, slots=True)
class ChunkFetched:
    """Answers :class:`FetchChunk`.  The verified chunk is at ``offset`` of the attached file."""

    request: int
    node: int  # the node that supplied the chunk; -1 if none could
    offset: int
    damaged: tuple[int, ...] = ()  # nodes whose copy does not match the digest
    lost: str = ""  # if none could supply it: why a donor is unreachable


@dataclass(frozen=True, slots=True)
class Granted:
    """Lets the rank write ``slot``.  Its descriptor is attached if the rank may not have it yet."""

    request: int
    slot: int


@dataclass(frozen=True, slots=True)
class KeptSlots:
    """Tells a rank that its other slots were freed.  It answers with :class:`SlotsUnmapped`."""

    slots: tuple[int, ...]  # the numbers of the slots that remain
    count: int  # how many the rank is to have in the end; surplus ones are freed once unused


@dataclass(frozen=True, slots=True)
class Denied:
    """Says that the rank gets no slot now, and why."""

    request: int
    reason: str


@dataclass(frozen=True, slots=True)
class ParityStatus:
    """How far parity has come.  The manager sends each change to all its ranks."""

    needed: bool = False  # the newest committed snapshot has data on too few nodes
    step: int = -1  # the newest step that parity or replicas protect; -1: none is known
    skipped: int = -1  # in lean mode, the newest step that was captured here but skipped elsewhere


@dataclass(frozen=True, slots=True)
class Part:
    """Where one image lies: ``nbytes`` from ``offset`` on, in one of the attached descriptors."""

    rank: int
    whole: bool  # False: the image has only the non-sharded state
    file: int  # an index into the descriptors of the Opened message
    offset: int
    nbytes: int
    block_file: int = -1  # the index of the frozen block's descriptor; -1: the image has no block
    block_offset: int = 0  # from this byte on, the image is in that block


@dataclass(frozen=True, slots=True)
class Opened:
    """The answer to :class:`Open`, with the descriptors that ``parts`` refer to attached."""

    request: int
    parts: tuple[Part, ...]


@dataclass(frozen=True, slots=True)
class FinishTask:
    """Asks a survivor to finish the dead ``rank``'s image, whose slot's descriptor is attached."""

    version: VersionId
    rank: int
    nbytes: int
    # If positive, the image is in a frozen block from this byte on, and the block's descriptor is
    # attached too.
    block_offset: int = 0


# ---------------------------------------------------------------- manager <-> other nodes


@dataclass(frozen=True, slots=True)
class Standing:
    """Says that of the snapshots up to ``floor``, a node can complete only those in ``possible``.

    The others will never commit, so the receiver can reuse their slots.  Sent to a neighbour in the
    tree, it also speaks for the nodes on the sender's side (``standings.py``).
    """

    node: int
    incarnation: int
    floor: VersionId
    possible: tuple[VersionId, ...]


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Announces the address of the sender's manager, which has a new port after each restart."""

    node: int
    incarnation: int
    address: str


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Asks for images of ``version``.

    The answer is a :class:`FetchedImage` for each, and then :class:`FetchDone`.
    """

    version: VersionId
    ranks: tuple[int, ...] = ()  # empty: all that the node has
    # Send a whole image only up to its non-sharded state: header, index, digests.
    heads: bool = False


@dataclass(frozen=True, slots=True)
class FetchedImage:
    """Announces an image, whose first ``sent_bytes`` follow as data frames."""

    rank: int
    whole: bool  # False: the image has only the non-sharded state
    nbytes: int  # the image's full size
    sent_bytes: int


@dataclass(frozen=True, slots=True)
class FetchDone:
    """Ends the answer to a :class:`FetchRequest`.  ``reason`` says why something is missing."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class BundleRequest:
    """Asks which images of ``version`` a node holds.  Answered by :class:`BundleAnswer`."""

    version: VersionId


@dataclass(frozen=True, slots=True)
class BundleAnswer:
    """Lists a node's images of one snapshot, by rising rank.  End to end, they are its *bundle*."""

    ranks: tuple[int, ...]
    nbytes: tuple[int, ...]  # the size of each image
    digests: tuple[str, ...]  # the digest of each image
    reason: str = ""  # why there are none


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """Asks for a range of a data chunk, which is one stripe's part of the node's bundle.

    It is answered by :class:`ChunkAnswer`, and then the bytes without frames.  Unless the request
    is urgent, the bytes are sent at low priority, and their digest follows them.
    """

    version: VersionId
    chunk: int  # the chunk's number
    chunk_bytes: int  # the parity group's chunk size
    nbytes: int  # where the range ends, within the chunk
    start: int = 0  # where it begins
    urgent: bool = False  # for a restore, which verifies its result by itself


@dataclass(frozen=True, slots=True)
class FrozenRequest:
    """Asks which blocks of a data chunk hold only frozen tensors, so that parity can be reused.

    A *block* here is a fixed-size part of a chunk.  It is answered by :class:`FrozenAnswer`.
    """

    version: VersionId
    chunk: int
    chunk_bytes: int


@dataclass(frozen=True, slots=True)
class FrozenAnswer:
    """The answer to :class:`FrozenRequest`."""

    # For each block its digest, or zeros if it is not frozen.  Empty if no block is frozen.
    digests: bytes
    reason: str = ""  # why the request failed, if it did


@dataclass(frozen=True, slots=True)
class RowRequest:
    """Asks for a range of a chunk of parity.  Answered like an urgent :class:`ChunkRequest`."""

    round: RoundId
    stripe: int
    row: int  # which of the stripe's chunks of parity
    nbytes: int  # where the range ends, within the chunk
    start: int = 0  # where it begins


@dataclass(frozen=True, slots=True)
class StripeRange:
    """A byte range that applies to each chunk of a stripe."""

    stripe: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class SumInput:
    """A term of a :class:`SumRequest`: one node's chunk of the stripe, whether data or parity."""

    factor: int  # its coefficient in GF(2^8)
    node: int
    address: str  # "host:port" of the node's manager


@dataclass(frozen=True, slots=True)
class SumRequest:
    """Asks a survivor to decode a range: to fetch the other inputs, add its own, and send the sum.

    It is answered like :class:`RowRequest`.  If an input fails, the survivor ends the connection.
    """

    round: RoundId
    within: StripeRange
    inputs: tuple[SumInput, ...]
    block_bytes: int  # how much is added up and sent at a time


@dataclass(frozen=True, slots=True)
class InterfacesRequest:
    """Asks a manager for an :class:`InterfacesAnswer`: its addresses on other interfaces."""


@dataclass(frozen=True, slots=True)
class InterfacesAnswer:
    """An address for each of ``snapshot.interfaces``; "" for one that is unusable."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DigestRequest:
    """Asks for a chunk by its content, from any image of ``version``.

    It is answered like :class:`RowRequest`.
    """

    version: VersionId
    chunk: ChunkId


@dataclass(frozen=True, slots=True)
class ChunkAnswer:
    """Precedes the requested bytes.  If it has a ``reason``, no bytes follow."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class SoundRequest:
    """Asks a survivor which of its chunks of a parity round are *sound*: present and undamaged.

    It is answered by :class:`SoundAnswer`.
    """

    round: RoundId
    lost: int  # the node to be rebuilt, which must be in the same parity group
    within: StripeRange | None = None  # verify only this, which may be empty; None: everything


@dataclass(frozen=True, slots=True)
class SoundAnswer:
    """Lists the chunks of a round that a node has, and in which it has found no damage."""

    record: bytes  # the encoded description of this node's parity; b"" if it has none
    chunks: tuple[int, ...]  # the numbers of the undamaged data chunks
    rows: tuple[tuple[int, int], ...]  # (stripe, row) of each undamaged chunk of parity
    damage: tuple[str, ...]  # a description of each problem that was found
    reason: str = ""  # why the request failed, if it did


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
