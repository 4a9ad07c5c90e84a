"""What a fleet's coordinator and its peers say to each other.

A *member* of a fleet is a replica group; its ranks are *peers*.  Peer ``n`` is rank ``n % width``
of member ``n // width``, and the peers of one *lane* (equal rank in every member) form a ring.
Both sides always say the whole of what they know or want, so a lost or repeated message costs time
only.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.ring.ring import OpId

OPS_MAX = 8192  # operations that a peer may have under way
TAGS_MAX = 65536
AHEAD_MAX = 65536  # operations that a peer may have begun before another one
LOST_MAX = 64  # neighbours that a peer speaks of, the newest
WHY_CHARS_MAX = 500  # of a reason

MatchingSettings = tuple[tuple[str, str], ...]
"""Names and values of settings that have to be equal in all members."""

Counts = tuple[tuple[int, int], ...]
"""For each tag the number of the next operation; a tag that is missing: 0."""


@dataclass(frozen=True, slots=True)
class OpState:
    """An operation that has begun here and not ended, or that ended here because it was undone."""

    op: OpId
    attempt: int  # view in which it began
    whole: bool  # its result is here, so this peer has told the others or is about to
    held: bytes = b""  # bit for each chunk of the result that is here; empty: can't be passed on


@dataclass(frozen=True, slots=True)
class Lost:
    """A neighbour that a peer lost its connection to, or could not connect to."""

    peer: int
    why: str
    number: int  # of the view whose ring it was, or was to be
    reached: bool = True  # there was a connection
    garbled: bool = False  # what came over it breaks the protocol


class Stage(Enum):
    """How far a peer has come in the change that it was told of last."""

    NONE = "none"
    BUILT = "built"  # its ring of the next view is there
    HELD = "held"  # and it begins nothing more before it hears when to use it
    HALTED = "halted"  # its ring has stopped, `ops` are final


class Stall(Enum):
    """Whether operations make progress."""

    NO = "no"
    WAITS = "waits"  # for others to begin
    OVERDUE = "overdue"  # the same, beyond this peer's deadline
    STUCK = "stuck"  # all have begun, and nothing moves


@dataclass(frozen=True, slots=True)
class GroupState:
    """The training state that a replica group has."""

    step: int = -1  # up to which it is averaged with other groups; -1: the peer does not tell
    trains: bool = False  # it is the fleet's state, and no longer the one that the group came with
    restarted: bool = False  # the group has restored it after a failure, within its launch


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The whole of what a peer knows about itself."""

    peer: int
    incarnation: int
    sequence: int
    place: Place
    view: int = 0  # whose ring it uses; 0: none yet
    number: int = 0  # newest change that it was told of
    stage: Stage = Stage.NONE  # in that
    counts: Counts = ()  # final in HELD and HALTED
    ops: tuple[OpState, ...] = ()  # final in HALTED
    lost: tuple[Lost, ...] = ()  # since it uses `view`
    stall: Stall = Stall.NO
    leaving: bool = False
    ended_s: float = 0.0  # unix time at which it had made the run's last step, as all had
    pong: int = 0  # newest ping that it heard
    terms: MatchingSettings = ()
    launch: str = ""  # that its process belongs to, in all its lives
    unacknowledged: int | None = None  # its right neighbour, while TCP retransmits to it in vain
    state: GroupState = GroupState()


class Verdict(Enum):
    """What becomes of an operation that a change interrupted. Not mentioned: nobody began it."""

    DONE = "done"  # everybody has the result
    MEND = "mend"  # between them they have it, and pass it on in the next ring
    UNDONE = "undone"  # it never was, also for who has yet to begin it


@dataclass(frozen=True, slots=True)
class Decision:
    """The verdict on one operation of one lane."""

    op: OpId
    lane: int
    verdict: Verdict
    held: tuple[tuple[int, bytes], ...] = ()  # MEND: peer, its bits


class Order(Enum):
    """What the coordinator wants."""

    WAIT = "wait"  # to be let in
    PREPARE = "prepare"  # build the ring of the next view beside the present one
    HOLD = "hold"  # begin nothing more, and say what was begun
    HALT = "halt"  # stop the ring, and say what there is
    RUN = "run"  # the view holds
    LEAVE = "leave"  # this incarnation is not in it, and never will be again


class Farewell(Enum):
    """Whether a peer that has to leave may rejoin after a restart."""

    COME_AGAIN = "come again"
    UNFIT = "unfit"  # it would be refused again
    OVER = "over"  # the run has ended


@dataclass(frozen=True, slots=True)
class FleetDirective:
    """The whole of what the coordinator wants of one peer."""

    peer: int
    incarnation: int
    order: Order
    number: int  # of the newest change: what has a lower one is stale
    view: int = 0  # PREPARE, HOLD: that comes out of it; RUN: that holds
    ring: tuple[int, ...] = ()  # of that, the lane's peers in order, for who has yet to make it
    places: tuple[Place, ...] = ()  # of these, the peer's own and its neighbours'
    members: tuple[int, ...] = ()
    first: Counts = ()  # RUN: which operation is the first of the view, unless all halted
    halted: bool = False  # RUN: the view comes after a HALT rather than a HOLD
    decisions: tuple[Decision, ...] = ()  # RUN after HALT: those of the peer's lane
    waiting: bool = False  # RUN: too few members: begin nothing
    lost: tuple[int, ...] = ()  # RUN: members that were lost and are not back
    ping: int = 0
    heard: int = 0  # newest sequence of the peer's that this answers
    reason: str = ""
    farewell: Farewell = Farewell.COME_AGAIN  # LEAVE


class Obstacle(Enum):
    """Why a connection to a peer failed."""

    NONE = ""
    REFUSED = "the connection was refused"
    NO_ANSWER = "no answer"
    NO_ROUTE = "no route, or a firewall rejects it"
    UNKNOWN_NAME = "the name is unknown"
    OTHER_SERVICE = "another service answers, or the connection is closed at once"
    LOCAL = "the connecting host is short of resources"  # which says nothing about the network


@dataclass(frozen=True, slots=True)
class MeasureLink:
    """The coordinator wants to know how fast a peer can send to another one."""

    number: int
    target: Place
    nbytes: int  # to send on each connection, at most; 0: only connect
    seconds: float
    connections: int = 1  # at once


@dataclass(frozen=True, slots=True)
class LinkMeasured:
    """The answer: so many bytes arrived in so many seconds."""

    number: int
    nbytes: int
    seconds: float
    latency_s: float = 0.0  # one way
    obstacle: Obstacle = Obstacle.NONE

    @property
    def bytes_per_s(self) -> float:
        """The rate; 0 if nothing arrived."""
        return self.nbytes / self.seconds if self.seconds > 0 else 0.0


@dataclass(frozen=True, slots=True)
class CheckSite:
    """``ftrain check-site`` asks for a check, and repeats this to show that it still runs."""

    place: Place  # of a listener that stands in for its ranks
    coordinator: str  # the address that it has connected to
    ranks: int = 1  # that would each have links of their own
    connections: int = 1  # of each link


@dataclass(frozen=True, slots=True)
class Direction:
    """The result of a site check for the connections from one site to the other."""

    address: str  # host:port that was connected to
    problem: str = ""  # what failed and what to do; empty: nothing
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
        """What keeps the site from joining."""
        return [one.problem for one in (self.outbound, self.inbound) if one.problem]


@dataclass(frozen=True, slots=True)
class LinkCounters:
    """A peer's totals for the TCP link to its right neighbour in the ring of a view."""

    view: int
    sent_bytes: int  # that the neighbour's kernel has acknowledged
    busy_s: float  # with data in flight and the neighbour's window open
    at_s: float  # on the peer's monotonic clock


@dataclass(frozen=True, slots=True)
class Member:
    """One incarnation of a replica group."""

    member: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class View:
    """One membership of a fleet."""

    number: int = 0
    members: tuple[Member, ...] = ()  # in the ring's order
    places: tuple[Place, ...] = ()  # of all their peers
    first: Counts = ()
    halted: bool = False
    decisions: tuple[Decision, ...] = ()
    lost: tuple[int, ...] = ()  # members that did not leave in order, and are not back

    @property
    def numbers(self) -> tuple[int, ...]:
        """The members' numbers, in the ring's order."""
        return tuple(member.member for member in self.members)


@dataclass(frozen=True, slots=True)
class KnownStep:
    """How far a replica group had come when the coordinator last heard of it."""

    member: int
    incarnation: int
    step: int
    training: bool = False  # it has not left, nor have others gone on without it: it may be further


@dataclass(frozen=True, slots=True)
class FleetHard:
    """What a coordinator must not forget."""

    number: int = 0  # highest one that any change was given
    view: View = View()
    before: View = View()  # the view that a graceful change began from
    seen: tuple[Member, ...] = ()  # newest incarnation of each member that ever was in a view
    halting: bool = False  # rings were told to stop, and no view was granted since
    ended_s: float = 0.0  # unix time at which all had made the run's last step
    steps: tuple[KnownStep, ...] = ()
