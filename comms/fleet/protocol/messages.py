"""The messages between a fleet's coordinator and its peers, and the coordinator's stored state.

- A *member* is a replica group, and its ``width`` ranks are *peers*.  Peer ``n`` is rank
  ``n % width`` of member ``n // width``.
- A *lane* is the same-numbered rank of every member.  The peers of a lane form a ring.
- An *incarnation* numbers the starts of a member, and rises with each restart.
- A *view* is one membership and ring order.  A *change* is an attempt to get to the next view.
  Each change has a new number, and the view that results from it takes that number.
- An *operation* is one collective.  It is identified by a *tag*, which the caller chooses, and a
  number that counts the operations of that tag.

A peer sends :class:`PeerStatus`, and the coordinator sends :class:`FleetDirective`.  Each carries
the sender's full state and not a difference, so a lost or repeated message costs only time.

The names of these classes and of their fields are part of the wire format and of the stored state.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.ring.ring import OpId

OPS_MAX = 8192  # operations that a peer may have open at once
TAGS_MAX = 65536  # tags run from 0 to TAGS_MAX - 1
AHEAD_MAX = 65536  # operations by which a peer may be ahead of the others
LOST_MAX = 64  # lost neighbours in a status; the newest are kept
WHY_CHARS_MAX = 500  # length of Lost.why

MatchingSettings = tuple[tuple[str, str], ...]
"""The (name, value) pairs of the settings that have to be equal in all members."""

Counts = tuple[tuple[int, int], ...]
"""Pairs of a tag and the number of its next operation.  A tag that is not listed is at 0."""


@dataclass(frozen=True, slots=True)
class OpState:
    """A halted peer's progress in one operation, from which ``verdicts.py`` decides the outcome.

    A peer reports each operation that it has begun and not ended, and those that ended as undone.
    """

    op: OpId
    attempt: int  # the view in which it was put on the ring; 0 if it is on no ring
    whole: bool  # this peer has the entire result, and has told the others or is about to
    # One bit for each chunk of the result that this peer has.  Empty if the result can't be passed
    # on, as in a reduce-scatter.
    held: bytes = b""


@dataclass(frozen=True, slots=True)
class Lost:
    """A peer's report that it lost its connection to a ring neighbour, or could not connect."""

    peer: int  # the neighbour, or the reporting peer itself if the fault was its own
    why: str
    number: int  # the view whose ring broke or could not be built
    reached: bool = True  # False if the connection was never made
    garbled: bool = False  # the neighbour's data was corrupt, or broke the protocol


class Stage(Enum):
    """How far a peer has come in the newest change that it knows of."""

    NONE = "none"  # it has completed no stage yet, or the change is over
    BUILT = "built"  # it has connected the next view's ring, beside the running one
    HELD = "held"  # it starts no operation until it hears where the next view begins
    HALTED = "halted"  # its ring has stopped, so PeerStatus.ops is final


class Stall(Enum):
    """Whether a peer's operations make progress, and if not, why."""

    NO = "no"  # they make progress, or none is open
    WAITS = "waits"  # the peer waits for others to begin an operation
    OVERDUE = "overdue"  # like WAITS, and the peer's deadline has passed
    STUCK = "stuck"  # all peers have begun the operation, but no data moves


@dataclass(frozen=True, slots=True)
class GroupState:
    """Describes a replica group's training state, so that the newest state can be found."""

    step: int = -1  # the last step that was averaged with other groups; -1 if not reported
    trains: bool = False  # the group has the fleet's state, rather than the one it started with
    restarted: bool = False  # the group restored this state after a failure, within its launch


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """Everything that a peer reports to the coordinator.  It is sent whenever it changes."""

    peer: int
    incarnation: int
    sequence: int  # rises with each change of the status, so that a stale one is recognised
    place: Place
    view: int = 0  # the view whose ring the peer uses; 0 before its first
    number: int = 0  # the newest change that the peer knows of
    stage: Stage = Stage.NONE  # its progress in that change
    counts: Counts = ()  # the operations that it has begun; valid in the stages HELD and HALTED
    ops: tuple[OpState, ...] = ()  # its open operations; valid in the stage HALTED
    lost: tuple[Lost, ...] = ()  # neighbours lost in `view`, or while building a later ring
    stall: Stall = Stall.NO
    leaving: bool = False  # the peer asks for an orderly leave, and begins no more operations
    ended_s: float = 0.0  # Unix time at which all groups finished the run's last step, or 0
    pong: int = 0  # the newest ping that the peer has received
    terms: MatchingSettings = ()  # the settings that must match in all members
    launch: str = ""  # identifies the peer's launch, and stays the same across restarts
    unacknowledged: int | None = None  # the right neighbour, while TCP retransmits to it in vain
    state: GroupState = GroupState()


class Verdict(Enum):
    """The outcome of an operation that a halt interrupted (see ``verdicts.py``).

    An operation gets no verdict if no survivor has it open.
    """

    DONE = "done"  # every survivor has the result, and returns it
    MEND = "mend"  # repair: together the survivors have the result, and share it in the next ring
    UNDONE = "undone"  # aborted, also for the peers that have yet to begin it


@dataclass(frozen=True, slots=True)
class Decision:
    """The verdict on one operation of one lane."""

    op: OpId
    lane: int
    verdict: Verdict
    held: tuple[tuple[int, bytes], ...] = ()  # for MEND: each survivor and its OpState.held


class Order(Enum):
    """What the coordinator tells a peer to do."""

    WAIT = "wait"  # wait to be admitted
    PREPARE = "prepare"  # build the next view's ring beside the running one
    HOLD = "hold"  # start no more operations, and report which have begun
    HALT = "halt"  # stop the ring, and report the progress of the open operations
    RUN = "run"  # use the view, which has been granted
    LEAVE = "leave"  # this incarnation is out of the fleet for good


class Farewell(Enum):
    """Whether a peer that has to leave may rejoin after a restart."""

    COME_AGAIN = "come again"  # it may rejoin as a new incarnation
    UNFIT = "unfit"  # it would be refused again
    OVER = "over"  # the run has ended


@dataclass(frozen=True, slots=True)
class FleetDirective:
    """Everything that the coordinator wants of one peer.

    A field whose comment begins with an order, such as "RUN:", is valid only with that order.
    """

    peer: int
    incarnation: int
    order: Order
    number: int  # the newest change; a directive with a lower number is stale
    view: int = 0  # PREPARE, HOLD: the view that is being prepared.  RUN: the granted view
    # The peers of this lane in that view, in ring order.  Empty unless the peer still has to build
    # the ring.
    ring: tuple[int, ...] = ()
    places: tuple[Place, ...] = ()  # the addresses that the peer needs (see plausible.needed)
    members: tuple[int, ...] = ()  # the view's member numbers, in ring order
    first: Counts = ()  # RUN: the view's first operations.  After a halt, only a joiner uses it
    halted: bool = False  # RUN: the view follows a HALT rather than a HOLD
    decisions: tuple[Decision, ...] = ()  # RUN after HALT: the verdicts for the peer's lane
    waiting: bool = False  # RUN: the view has too few members, so begin no operation
    lost: tuple[int, ...] = ()  # RUN: the members that have failed and not rejoined
    ping: int = 0  # the peer echoes this in PeerStatus.pong, to show that it is alive
    heard: int = 0  # acknowledges the peer's statuses up to this sequence
    reason: str = ""  # WAIT, LEAVE: an explanation for the user
    farewell: Farewell = Farewell.COME_AGAIN  # LEAVE: whether the peer may rejoin


class Obstacle(Enum):
    """Why a connection to a peer failed.  The values are shown to the user."""

    NONE = ""
    REFUSED = "the connection was refused"
    NO_ANSWER = "no answer"
    NO_ROUTE = "no route, or a firewall rejects it"
    UNKNOWN_NAME = "the name is unknown"
    OTHER_SERVICE = "another service answers, or the connection is closed at once"
    LOCAL = "the connecting host is short of resources"  # which says nothing about the network


@dataclass(frozen=True, slots=True)
class MeasureLink:
    """The coordinator's request that a peer measure how fast it can send to ``target``."""

    number: int  # identifies the probe, and is repeated in the answer
    target: Place
    nbytes: int  # the most to send on each connection; 0 only tests the connection
    seconds: float  # the longest time to send for
    connections: int = 1  # how many to use in parallel


@dataclass(frozen=True, slots=True)
class LinkMeasured:
    """The answer to :class:`MeasureLink`: ``nbytes`` arrived in ``seconds``."""

    number: int
    nbytes: int
    seconds: float
    latency_s: float = 0.0  # one way
    obstacle: Obstacle = Obstacle.NONE  # why no connection could be made, if so

    @property
    def bytes_per_s(self) -> float:
        """The measured rate, or 0 if nothing arrived."""
        return self.nbytes / self.seconds if self.seconds > 0 else 0.0


@dataclass(frozen=True, slots=True)
class CheckSite:
    """A request from ``ftrain check-site`` to test the network between it and the coordinator.

    The command repeats the request during the check, to show that it is still running.
    """

    place: Place  # a listener that stands in for the site's ranks
    coordinator: str  # the coordinator's address, as the site uses it
    ranks: int = 1  # ranks in a replica group, each of which would have its own links
    connections: int = 1  # TCP connections for each link


@dataclass(frozen=True, slots=True)
class Direction:
    """The result of a site check for the connections from one site to the other."""

    address: str  # host:port that was connected to
    problem: str = ""  # what failed and what to do about it; empty if the check passed
    bytes_per_s: float = 0.0


@dataclass(frozen=True, slots=True)
class SiteReport:
    """The answer to :class:`CheckSite`.  The measurements are 0 after a problem."""

    outbound: Direction  # from the checked site to the coordinator's
    inbound: Direction
    same_host: bool
    round_trip_s: float = 0.0
    fetch_bytes_per_s: float = 0.0  # inbound, with one connection for each rank

    @property
    def problems(self) -> list[str]:
        """The problems that keep the site from joining."""
        return [result.problem for result in (self.outbound, self.inbound) if result.problem]


@dataclass(frozen=True, slots=True)
class LinkCounters:
    """A peer's totals for the TCP link to its right neighbour in the ring of a view."""

    view: int
    sent_bytes: int  # bytes that the neighbour's kernel has acknowledged
    busy_s: float  # time with data in flight and the neighbour's receive window open
    at_s: float  # when the counters were read, on the peer's monotonic clock


@dataclass(frozen=True, slots=True)
class Member:
    """One incarnation of a replica group."""

    member: int  # the group's number
    incarnation: int


@dataclass(frozen=True, slots=True)
class View:
    """One membership of a fleet.  ``View()``, with number 0, stands for no view."""

    number: int = 0
    members: tuple[Member, ...] = ()  # in the ring's order
    places: tuple[Place, ...] = ()  # the addresses of all the members' peers
    first: Counts = ()  # the view's first operations; a halt keeps those of the previous view
    halted: bool = False  # the view follows a halt rather than an orderly change
    decisions: tuple[Decision, ...] = ()  # the verdicts on the operations that the halt interrupted
    lost: tuple[int, ...] = ()  # the members that have failed and not rejoined

    @property
    def numbers(self) -> tuple[int, ...]:
        """The members' numbers, in the ring's order."""
        return tuple(member.member for member in self.members)


@dataclass(frozen=True, slots=True)
class KnownStep:
    """A replica group's step when the coordinator last heard of it (see ``known_steps.py``)."""

    member: int
    incarnation: int
    step: int
    # The group may be beyond `step`: it has not left, and no others have gone on without it.
    training: bool = False


@dataclass(frozen=True, slots=True)
class FleetHard:
    """The coordinator's hard state, from which a successor takes over.

    It is stored before any directive that depends on it is sent.
    """

    number: int = 0  # the highest number that any change has been given
    view: View = View()  # the newest granted view
    before: View = View()  # the previous view, until all peers have completed an orderly change
    seen: tuple[Member, ...] = ()  # the newest incarnation of each member that was ever in a view
    halting: bool = False  # the rings were told to stop, and no view has been granted since
    ended_s: float = 0.0  # Unix time at which all groups finished the run's last step, or 0
    steps: tuple[KnownStep, ...] = ()  # each group's last known step
