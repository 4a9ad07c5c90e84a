"""Which version the group protects with parity, one after the other, and when one is protected.

Theory of operation:

* Versions are protected in *rounds*.  The node with the lowest number leads: it opens a round for
  the newest version that all nodes hold, and the next one when that is over.  Nobody else picks
  versions, so that all encode the same one.  A process numbers its rounds from a number on that no
  earlier process of its node has reached, so a leader that starts again need not know anything.
* In a round every node keeps its images of the version, and those that hold parity fetch what they
  need from the others.  A node that has all its parity says so, and a round is *over* once every
  node said it: the version is protected, everywhere, before anybody gives up the one before.
* A node that can't take part (it holds the version no more) says that, and the leader opens another
  round as soon as there is a newer version.
* What is said is said again until it has its effect, so that any message may be lost, and rounds
  only grow, so that any may come late or twice.
* A node that starts again may keep two rounds, and not know that the newer one is over: without a
  slot for a newer version it would never hear of a newer round either.  So the leader says now and
  then which one was over last; and it tries again, as long as there is nothing newer, what was
  given up, for that may have stood in the way of what is newer.

All messages travel along a tree whose root is the leader.  That every node has its parity is
established by a :class:`TreeVote`, with a round in the place of a step.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from ftrain.checkpoint.protocol.tree_vote import SideVote, TreeVote, Unanimous, VotesSeen
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.protocol.ready import Address, Ready
from ftrain.snapshot.protocol.topology import FAN_OUT, tree_of

_REPEAT_TICKS = 3
_REMIND_TICKS = 21  # of what is settled


@dataclass(frozen=True, slots=True)
class Protect:
    """The leader's message: this round is for this version.

    Of the rounds from ``first`` on, which its process opened, ``over`` is the newest that was over
    (0: none of them), so that those behind it were given up; of earlier ones it does not know.
    """

    epoch: int
    round: int
    version: VersionId
    first: int
    over: int


@dataclass(frozen=True, slots=True)
class Unable:
    """Tells the leader that a node takes no part in this round."""

    epoch: int
    round: int


@dataclass(frozen=True, slots=True)
class ParityMade:
    """Some nodes have all their parity of a round, whose number is ``step`` in the version."""

    message: SideVote


@dataclass(frozen=True, slots=True)
class ParitySeen:
    """Which :class:`ParityMade` of the receiver's the sender has."""

    message: VotesSeen


@dataclass(frozen=True, slots=True)
class Begin:
    """Effect: keep the images of ``version``, fetch its parity, then :meth:`Protection.done`; what
    a round before had begun is given up, but not what it may have protected: see ``first`` and
    ``over`` of :class:`Protect`."""

    round: int
    version: VersionId
    first: int
    over: int


@dataclass(frozen=True, slots=True)
class Protected:
    """Effect: every node has its parity of this version; what is older need not be kept."""

    round: int
    version: VersionId


MESSAGES: tuple[type, ...] = (Protect, Unable, ParityMade, ParitySeen)


class _Stage(Enum):
    """How far the newest round is here."""

    OPEN = "open"
    REFUSED = "this node takes no part"
    OVER = "over"


class Protection:
    """One node's part; receives and sends :class:`Protect`, :class:`Unable`,
    :class:`ParityMade` and :class:`ParitySeen`.

    Its inputs besides messages are :meth:`new_group`, :meth:`held_by_all`, :meth:`done` and
    :meth:`unable`; its effects :class:`Begin` and :class:`Protected`.
    """

    def __init__(self, me: int, first_round: int) -> None:
        self._me = me
        self._first_round = first_round
        self._epoch = 0
        self._nodes: tuple[int, ...] = ()
        self._parent: int | None = None
        self._children: tuple[int, ...] = ()
        self._commit = TreeVote(me)
        self._round = 0  # the newest that this node knows of
        self._version: VersionId | None = None  # of it
        self._stage = _Stage.OVER
        self._newest: VersionId | None = None  # that all nodes hold
        self._settled: VersionId | None = None  # protected or given up: next is a newer one
        self._made = False  # this node has its parity of it
        self._passed_up: set[int] = (
            set()
        )  # rounds of which an Unable was sent since the last repeat
        self._over = 0  # newest round of this epoch that was over, as far as is known here
        self._ticks = 0
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    @property
    def leads(self) -> bool:
        """Whether this node opens the rounds."""
        return len(self._nodes) > 1 and self._me == self._nodes[0]

    @property
    def is_settled(self) -> bool:
        """Whether the newest round is complete, so that ticks bring only the leader's reminders."""
        is_complete = self._stage is _Stage.OVER and self._over == self._round
        return is_complete and not self._passed_up and self._commit.is_settled

    def new_group(
        self, epoch: int, nodes: Sequence[int], base: VersionId | None, fan_out: int = FAN_OUT
    ) -> None:
        """The group of ``epoch`` began, whose nodes all hold ``base``; older ones are ignored."""
        if epoch <= self._epoch:
            return
        self._epoch, self._nodes = epoch, tuple(sorted(nodes))
        self._parent, self._children = tree_of(self._me, nodes or [self._me], fan_out)
        above = () if self._parent is None else (self._parent,)
        self._commit.new_group(epoch, (*above, *self._children))
        self._round, self._version, self._stage, self._over = 0, None, _Stage.OVER, 0
        self._newest, self._settled = base, None
        self._open()

    def held_by_all(self, version: VersionId, every: int = 0) -> None:
        """Every node of the group holds ``version``.

        It gets no round within ``every`` steps of the newest round's, unless that was given up.
        """
        given_up = self._stage is _Stage.OVER and self._over != self._round
        if self._version and not given_up and version.step < self._version.step + every:
            return
        if self._newest is None or version > self._newest:
            self._newest = version
            self._open()

    def done(self, round_: int) -> None:
        """Answer to :class:`Begin`: all parity that this node keeps is there."""
        if round_ == self._round and self._stage is _Stage.OPEN:
            self._made = True
            self._announce()

    def unable(self, round_: int) -> None:
        """Answer to :class:`Begin`: the version is here no more, or there is no memory for it."""
        if round_ == self._round and self._stage is _Stage.OPEN:
            self._stage = _Stage.REFUSED
            self._say_unable()

    def tick(self) -> None:
        """One unit of logical time has passed: say again what has had no effect yet."""
        self._ticks += 1
        self._commit.tick()
        if self._ticks % _REPEAT_TICKS:
            return
        self._passed_up.clear()
        if self.leads and self._stage is _Stage.OPEN:
            self._propose()
        elif self._stage is _Stage.REFUSED:
            self._say_unable()
        elif self.leads and self._ticks % _REMIND_TICKS == 0:
            self._remind()

    def receive(self, message: object) -> None:
        """Another node's message."""
        if isinstance(message, Protect) and message.epoch == self._epoch:
            self._messages += [(child, message) for child in self._children]
            self._follow(message)
        elif isinstance(message, Unable) and message.epoch == self._epoch:
            self._heed(message)
        elif isinstance(message, ParityMade | ParitySeen):
            self._commit.receive(message.message)
            self._announce()

    def ready(self) -> Ready[None]:
        """What has to be done now."""
        self._follow_vote()
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    # ---- the leader

    def _open(self) -> None:
        """Open a round if there is something to protect and no round is under way."""
        version = self._newest
        if not self.leads or self._stage is not _Stage.OVER or version is None:
            return
        if self._settled is not None and version <= self._settled:
            return
        number = max(self._round + 1, self._first_round)
        self._begin(Protect(self._epoch, number, version, self._first_round, self._over))
        self._propose()

    def _propose(self) -> None:
        if self._version is not None:
            first, over = self._first_round, self._over
            message = Protect(self._epoch, self._round, self._version, first, over)
            self._messages += [(node, message) for node in self._children]

    def _remind(self) -> None:
        if self._over == self._round:
            self._propose()
        else:
            self._settled = None
            self._open()

    def _heed(self, message: Unable) -> None:
        if self.leads and message.round == self._round:
            self._settle()
        elif self._parent is not None and message.round not in self._passed_up:
            self._passed_up.add(message.round)
            self._messages.append((self._parent, message))

    # ---- everybody

    def _announce(self) -> None:
        """Say that the parity is here.

        The leader is the last to say so: a round that it gave up is over nowhere, even if the node
        that was unable starts again and is not any more.
        """
        version = VersionId(self._epoch, self._round)
        may_vote = not self.leads or self._commit.others_voted(version)
        if self._stage is _Stage.OPEN and self._made and may_vote:
            self._commit.vote(version)
        self._follow_vote()  # at once: a late Unable must not give up a round that is over

    def _follow_vote(self) -> None:
        vote = self._commit.ready()
        self._messages += [(to, _wrapped(message)) for to, message in vote.messages]
        for effect in vote.effects:
            assert isinstance(effect, Unanimous)
            self._end(effect.version.step)

    def _begin(self, message: Protect) -> None:
        self._made = False
        self._round, self._version, self._stage = message.round, message.version, _Stage.OPEN
        self._effects.append(Begin(message.round, message.version, message.first, message.over))

    def _follow(self, message: Protect) -> None:
        if not self.leads and message.round > self._round:
            self._begin(message)

    def _say_unable(self) -> None:
        self._heed(Unable(self._epoch, self._round))

    def _end(self, round_: int) -> None:
        if round_ == self._round and self._version and self._stage is not _Stage.OVER:
            self._over = round_
            self._effects.append(Protected(round_, self._version))
            self._settle()

    def _settle(self) -> None:
        """The round is over, whichever way."""
        if self._stage is not _Stage.OVER:
            self._stage, self._settled = _Stage.OVER, self._version
            self._open()


def _wrapped(message: object) -> ParityMade | ParitySeen:
    """A message of the commit, told apart from those of versions in memory."""
    if isinstance(message, SideVote):
        return ParityMade(message)
    assert isinstance(message, VotesSeen)
    return ParitySeen(message)
