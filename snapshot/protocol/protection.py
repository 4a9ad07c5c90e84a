"""Agrees on which snapshot the nodes protect with parity, and on when that parity is complete.

Parity is useful only if all nodes have encoded the same snapshot.  So the whole job works in
*rounds*, one snapshot at a time.  The node with the lowest number is the *leader*, and all messages
travel along a tree whose root it is.  In identifiers, a *version* is a snapshot, an *epoch* is the
number of a generation, and the *group* is all nodes of that generation.

One round:

1. The leader opens a round for the newest committed snapshot, and sends :class:`Protect`.
2. Each node keeps its slots of that snapshot, fetches what it needs from other nodes, and computes
   its parity (:class:`Begin`).
3. A node that has all its parity votes, in a :class:`TreeVote`.  The leader votes last.
4. Once a node knows that all have voted, the round is *complete* (``over`` in messages).  Only then
   may it drop the parity of the round before (:class:`Protected`; see ``keeping.py``).
5. The leader opens the next round for the first snapshot that is a parity interval newer.

A node that can't take part, for example because it has overwritten the snapshot, sends
:class:`Unable`.  The leader then *abandons* the round, and opens one for the next
snapshot that commits, without waiting for the interval.

Messages are repeated until they have had their effect, so any may be lost.  Round numbers only
grow, so any may arrive late or twice.  If a snapshot manager dies during a round:

- The previous round still protects its snapshot, because the unfinished one has replaced nothing.
- A restarted leader needs no memory of earlier rounds.  It numbers its own from a value that no
  earlier process of its node has reached.
- Any other restarted node takes part again when :class:`Protect` is repeated.  It may find the
  parity of two rounds, and not know that the newer one is complete.  Keeping both can leave it
  without a slot for a new snapshot, and then no new round would ever tell it.  So between rounds
  the leader repeats the last complete one.  If the last one was abandoned, the leader tries that
  snapshot again, because the abandoned round may be what blocks newer snapshots.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from ftrain.checkpoint.protocol.tree_vote import SideVote, TreeVote, Unanimous, VotesSeen
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.protocol.ready import Address, Ready
from ftrain.snapshot.protocol.topology import FAN_OUT, tree_of

# A message that has had no effect yet is repeated after this many ticks.
_REPEAT_TICKS = 3
# Between rounds, the leader sends a reminder after this many.  It is a multiple of the above.
_REMIND_TICKS = 21


@dataclass(frozen=True, slots=True)
class Protect:
    """From the leader to all nodes: this round protects ``version``.

    ``first`` and ``over`` tell which earlier rounds a node may drop.  The leader's process has
    abandoned each earlier round from ``first`` on that is newer than ``over``.  It knows nothing
    about the rounds before ``first``.
    """

    epoch: int
    round: int  # the round's number
    version: VersionId
    first: int  # the number at which the leader's process began to count its rounds
    over: int  # the newest complete round among those; 0 if there is none


@dataclass(frozen=True, slots=True)
class Unable:
    """Tells the leader that some node takes no part in this round."""

    epoch: int
    round: int


@dataclass(frozen=True, slots=True)
class ParityMade:
    """A vote: the nodes on the sender's side of the tree have all their parity of a round.

    The round's number is in ``message.version.step``.
    """

    message: SideVote


@dataclass(frozen=True, slots=True)
class ParitySeen:
    """Tells a neighbour which of its :class:`ParityMade` votes have arrived."""

    message: VotesSeen


@dataclass(frozen=True, slots=True)
class Begin:
    """Effect: keep the slots of ``version``, and compute this node's parity for them.

    The caller answers with :meth:`Protection.done` or :meth:`Protection.unable`.  It stops work on
    any earlier round, but keeps parity that may be complete on all nodes.  ``first`` and ``over``
    tell which that is; see :class:`Protect`.
    """

    round: int
    version: VersionId
    first: int
    over: int


@dataclass(frozen=True, slots=True)
class Protected:
    """Effect: every node has its parity of ``version``, so older parity need not be kept."""

    round: int
    version: VersionId


MESSAGES: tuple[type, ...] = (Protect, Unable, ParityMade, ParitySeen)


class _Stage(Enum):
    """How far the newest round has come on this node."""

    OPEN = "open"
    REFUSED = "this node takes no part"
    ENDED = "over"  # it is complete or was abandoned, or there has been no round yet


class Protection:
    """One node's state machine for parity rounds.

    ``snapshot/parity/protector.py`` drives it in the snapshot manager's event loop.  Its inputs are
    :meth:`new_group`, :meth:`held_by_all`, :meth:`done`, :meth:`unable`, :meth:`receive` and
    :meth:`tick`.  :meth:`ready` then returns the messages to send, and the effects :class:`Begin`
    and :class:`Protected`.

    Args:
        me: this node's number.
        first_round: a round number above all that earlier managers of this node have used.
    """

    def __init__(self, me: int, first_round: int) -> None:
        self._me = me
        self._first_round = first_round
        self._epoch = 0
        self._nodes: tuple[int, ...] = ()
        self._parent: int | None = None
        self._children: tuple[int, ...] = ()
        self._vote = TreeVote(me)  # on whether every node has its parity

        self._round = 0  # the newest round that this node knows of; 0 if there is none
        self._version: VersionId | None = None  # the snapshot of that round
        self._stage = _Stage.ENDED
        self._newest_committed: VersionId | None = None  # the candidate for the next round
        # The snapshot of the last round that ended, in either way.  The next round needs a newer
        # one.
        self._settled_version: VersionId | None = None
        self._has_parity = False  # this node has all its parity of the newest round
        # The rounds for which an Unable was sent to the parent since the last repetition.
        self._forwarded_refusals: set[int] = set()
        # The generation's newest round that is known here to be complete; 0 if there is none.
        self._completed_round = 0

        self._ticks = 0
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    @property
    def leads(self) -> bool:
        """Whether this node opens the rounds.  A single node has no parity, and opens none."""
        return len(self._nodes) > 1 and self._me == self._nodes[0]

    @property
    def is_settled(self) -> bool:
        """Whether the newest round is complete, so that ticks bring only the leader's reminders."""
        is_complete = self._stage is _Stage.ENDED and self._completed_round == self._round
        return is_complete and not self._forwarded_refusals and self._vote.is_settled

    def new_group(
        self, epoch: int, nodes: Sequence[int], base: VersionId | None, fan_out: int = FAN_OUT
    ) -> None:
        """Begin generation ``epoch``, unless that or a newer one has begun already.

        ``base`` is the snapshot that the ranks restore from, if all ``nodes`` hold it.  It gets the
        first round.
        """
        if epoch <= self._epoch:
            return
        self._epoch = epoch
        self._nodes = tuple(sorted(nodes))
        self._parent, self._children = tree_of(self._me, nodes or [self._me], fan_out)
        parents = () if self._parent is None else (self._parent,)
        self._vote.new_group(epoch, (*parents, *self._children))

        self._round = 0
        self._version = None
        self._stage = _Stage.ENDED
        self._completed_round = 0
        self._newest_committed = base
        self._settled_version = None
        self._open_round()

    def held_by_all(self, version: VersionId, every: int = 0) -> None:
        """Offer a committed snapshot for the next round.

        ``every`` is the parity interval.  A snapshot less than that many steps after the newest
        round's is ignored, unless that round was abandoned.
        """
        was_abandoned = self._stage is _Stage.ENDED and self._completed_round != self._round
        is_too_soon = self._version is not None and version.step < self._version.step + every
        if is_too_soon and not was_abandoned:
            return
        if self._newest_committed is None or version > self._newest_committed:
            self._newest_committed = version
            self._open_round()

    def done(self, round_: int) -> None:
        """Answer :class:`Begin`: this node has computed all its parity of the round."""
        if round_ == self._round and self._stage is _Stage.OPEN:
            self._has_parity = True
            self._vote_if_ready()

    def unable(self, round_: int) -> None:
        """Answer :class:`Begin`: the snapshot is gone from this node, or its parity won't fit."""
        if round_ == self._round and self._stage is _Stage.OPEN:
            self._stage = _Stage.REFUSED
            self._send_unable()

    def tick(self) -> None:
        """Advance logical time by one unit, and repeat the messages that have had no effect yet."""
        self._ticks += 1
        self._vote.tick()
        if self._ticks % _REPEAT_TICKS:
            return

        self._forwarded_refusals.clear()
        if self.leads and self._stage is _Stage.OPEN:
            self._send_round()
        elif self._stage is _Stage.REFUSED:
            self._send_unable()
        elif self.leads and self._ticks % _REMIND_TICKS == 0:
            self._remind()

    def receive(self, message: object) -> None:
        """Handle a neighbour's message.  One of another generation is ignored."""
        if isinstance(message, Protect) and message.epoch == self._epoch:
            self._messages += [(child, message) for child in self._children]
            self._on_protect(message)
        elif isinstance(message, Unable) and message.epoch == self._epoch:
            self._on_unable(message)
        elif isinstance(message, ParityMade | ParitySeen):
            self._vote.receive(message.message)
            self._vote_if_ready()

    def ready(self) -> Ready[None]:
        """Return the messages and effects that have accumulated since the last call."""
        self._collect_vote()
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages = []
        self._effects = []
        return ready

    # ---- the leader, and the path of an Unable to it

    def _open_round(self) -> None:
        """On the leader, open a round if none is running and there is a new snapshot to protect."""
        version = self._newest_committed
        if not self.leads or self._stage is not _Stage.ENDED or version is None:
            return
        if self._settled_version is not None and version <= self._settled_version:
            return

        number = max(self._round + 1, self._first_round)
        self._begin_round(
            Protect(self._epoch, number, version, self._first_round, self._completed_round)
        )
        self._send_round()

    def _send_round(self) -> None:
        """Send the leader's :class:`Protect` for the newest round to its children."""
        if self._version is not None:
            message = Protect(
                self._epoch, self._round, self._version, self._first_round, self._completed_round
            )
            self._messages += [(node, message) for node in self._children]

    def _remind(self) -> None:
        """Repeat the newest round if it is complete, and otherwise open another one.

        This is for restarted nodes; see the module's docstring.
        """
        if self._completed_round == self._round:
            self._send_round()
        else:
            self._settled_version = None
            self._open_round()

    def _on_unable(self, message: Unable) -> None:
        """On the leader, abandon the round.  Elsewhere, forward the message once per repetition."""
        if self.leads and message.round == self._round:
            self._end_round()
        elif self._parent is not None and message.round not in self._forwarded_refusals:
            self._forwarded_refusals.add(message.round)
            self._messages.append((self._parent, message))

    # ---- every node

    def _vote_if_ready(self) -> None:
        """Vote for the open round if this node has its parity.

        The leader votes only after all others.  So a round that it has abandoned can't complete
        anywhere, even if the node that was unable restarts and then takes part.
        """
        # The vote is made for snapshots, so the round's number takes the place of a step.
        version = VersionId(self._epoch, self._round)
        may_vote = not self.leads or self._vote.others_voted(version)
        if self._stage is _Stage.OPEN and self._has_parity and may_vote:
            self._vote.vote(version)
        # Take the result at once, so that a late Unable can't abandon a round that is complete.
        self._collect_vote()

    def _collect_vote(self) -> None:
        """Queue the vote's outgoing messages, and complete a round for which all have voted."""
        output = self._vote.ready()
        self._messages += [(receiver, _wrapped(message)) for receiver, message in output.messages]
        for effect in output.effects:
            assert isinstance(effect, Unanimous)
            self._complete_round(effect.version.step)

    def _begin_round(self, message: Protect) -> None:
        """Make ``message``'s round the newest one, and have the caller compute its parity."""
        self._has_parity = False
        self._round = message.round
        self._version = message.version
        self._stage = _Stage.OPEN
        self._effects.append(Begin(message.round, message.version, message.first, message.over))

    def _on_protect(self, message: Protect) -> None:
        """Follow the leader into a round that is new to this node."""
        if not self.leads and message.round > self._round:
            self._begin_round(message)

    def _send_unable(self) -> None:
        self._on_unable(Unable(self._epoch, self._round))

    def _complete_round(self, round_: int) -> None:
        """Report that all nodes have voted for a round, unless it has ended or been superseded."""
        if round_ == self._round and self._version and self._stage is not _Stage.ENDED:
            self._completed_round = round_
            self._effects.append(Protected(round_, self._version))
            self._end_round()

    def _end_round(self) -> None:
        """End the newest round, whether complete or abandoned, and open the next if possible."""
        if self._stage is not _Stage.ENDED:
            self._stage = _Stage.ENDED
            self._settled_version = self._version
            self._open_round()


def _wrapped(message: object) -> ParityMade | ParitySeen:
    """Wrap a message of the vote, so that receivers can tell it from a vote on a commit."""
    if isinstance(message, SideVote):
        return ParityMade(message)
    assert isinstance(message, VotesSeen)
    return ParitySeen(message)
