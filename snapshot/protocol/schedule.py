"""Makes all ranks take their snapshots at the same steps, without the coordinator.

A snapshot commits only if every rank takes it, but each rank measures its own costs
(``budget.py``).  They agree on intervals as follows:

1. Each rank sends its snapshot manager the shortest intervals that its budget allows
   (:class:`Wish`), and repeats that now and then.
2. The managers pass the longest of those intervals up their tree (``topology.py``).
3. When the result changes, the root issues a :class:`Schedule`, which goes down the tree and to the
   ranks.  It begins at a step that is far enough ahead for every rank to hear of it first.

Both messages carry the whole state and are repeated, so any may be lost, and any manager may
restart.  Safety does not rest on this protocol.  A rank that hears of a schedule late takes
snapshots that never commit, and is in step with the others as soon as it has heard.

An *epoch* is the number of a generation here, and *boundary* ``n`` is the point after ``n`` steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.ready import Address, Ready
from ftrain.snapshot.protocol.topology import FAN_OUT, tree_of

# As an interval, this means that snapshots are taken only for checkpoints.
NEVER = 1 << 40
# The factor between the retries of a checkpoint's snapshot; see ``serves_checkpoint``.
_RETRY_STEPS = 4
_EARLIER_SCHEDULES_MAX = 8  # how many a rank remembers besides the newest


@dataclass(frozen=True, slots=True)
class Wish:
    """The shortest intervals, in steps, that a rank or all ranks of a subtree can afford."""

    epoch: int
    every: int  # between snapshots
    # Between parity rounds.  0: some rank has only two slots, so if parity is needed at all, every
    # snapshot gets it.
    parity_every: int
    from_step: int  # the earliest step at which a change may begin
    node: int = -1  # the sending node; -1 from a rank

    @property
    def intervals(self) -> tuple[int, int]:
        """The snapshot interval and the parity interval, in steps."""
        return self.every, self.parity_every


@dataclass(frozen=True, slots=True)
class Schedule:
    """The root's decision: take a snapshot at ``from_step``, and then every ``every`` steps."""

    epoch: int
    serial: int  # a schedule with a higher number replaces this one
    from_step: int
    every: int
    parity_every: int  # the steps between parity rounds, as in Wish


@dataclass(frozen=True, slots=True)
class ScheduleStatus:
    """What a rank needs to time and measure its snapshots.  Its manager sends each change."""

    schedule: Schedule | None = None  # the newest one, which may not have begun
    # A checkpoint waits for a snapshot of this step or a later one; -1 if none waits.
    checkpoint_step: int = -1
    parity_open: bool = False  # a parity round is under way
    parity_rounds: int = 0  # how many rounds have ended
    parity_cpu_s: float = 0.0  # the manager's CPU time during the newest of those


MESSAGES: tuple[type, ...] = (Wish, Schedule, ScheduleStatus)


class Scheduler:
    """One snapshot manager's state machine for agreeing on a schedule.

    ``snapshot/scheduling.py`` drives it in the manager's event loop.  Its only effect is each new
    :class:`Schedule`, which the manager passes on to its ranks.

    Args:
        me: this node's number.
        first_serial: a number above all serials that earlier managers of this node have used.
    """

    def __init__(self, me: int, first_serial: int) -> None:
        self.schedule: Schedule | None = None  # the newest, which may not have begun
        self._me = me
        self._serial = first_serial
        self._epoch = 0
        self._parent: int | None = None
        self._children: tuple[int, ...] = ()
        self._rank_wishes: dict[int, Wish] = {}  # the newest of each local rank
        self._child_wishes: dict[int, Wish] = {}  # the newest of each child node
        self._last_intervals: tuple[int, int] | None = None  # the newest combined intervals
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    def new_group(self, epoch: int, nodes: Sequence[int], fan_out: int = FAN_OUT) -> None:
        """Begin generation ``epoch`` with these nodes, unless that or a newer one has begun."""
        if epoch > self._epoch:
            self._epoch = epoch
            self.schedule = None
            self._last_intervals = None
            self._parent, self._children = tree_of(self._me, nodes, fan_out)
            self._rank_wishes = {}
            self._child_wishes = {}

    def wish(self, rank: int, wish: Wish) -> None:
        """Record the wish of a rank of this node, and pass on any change."""
        if wish.epoch == self._epoch:
            self._rank_wishes[rank] = wish
            self._pass_up(repeat=False)

    def receive(self, message: object) -> None:
        """Handle a child's wish or the parent's schedule, unless it is outdated."""
        if isinstance(message, Wish):
            if message.epoch == self._epoch and message.node in self._children:
                self._child_wishes[message.node] = message
                self._pass_up(repeat=False)
        elif isinstance(message, Schedule):
            is_new = self.schedule is None or message.serial > self.schedule.serial
            if is_new and message.epoch == self._epoch:
                self._adopt(message)

    def tick(self) -> None:
        """Repeat the wish to the parent and the schedule to the children.  Called periodically."""
        self._pass_up(repeat=True)
        self._pass_down()

    def ready(self) -> Ready[None]:
        """Return the messages and effects that have accumulated since the last call."""
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages = []
        self._effects = []
        return ready

    def _combined(self, wishes: Sequence[Wish]) -> Wish:
        """Return one wish that satisfies all: the longest intervals and the latest start."""
        parity_every = [wish.parity_every for wish in wishes]
        return Wish(
            self._epoch,
            max(wish.every for wish in wishes),
            max(parity_every) if all(parity_every) else 0,
            max(wish.from_step for wish in wishes),
            self._me,
        )

    def _pass_up(self, *, repeat: bool) -> None:
        """Send the subtree's wish to the parent, or on the root issue a schedule, if it changed.

        With ``repeat``, an unchanged wish is sent too.
        """
        wishes = [*self._rank_wishes.values(), *self._child_wishes.values()]
        if not wishes:
            return

        wish = self._combined(wishes)
        changed = self._last_intervals != wish.intervals
        self._last_intervals = wish.intervals
        if self._parent is None and changed:
            self._serial += 1
            from_step = self._first_step(wish)
            self._adopt(Schedule(self._epoch, self._serial, from_step, *wish.intervals))
        elif self._parent is not None and (changed or repeat):
            self._messages.append((self._parent, wish))

    def _first_step(self, wish: Wish) -> int:
        """Return the step at which a new schedule for ``wish`` begins.

        The change adds no snapshot that neither the old nor the new interval calls for, and leaves
        no gap that is longer than both.
        """
        old = self.schedule
        # There is no next snapshot of the old schedule to line up with.
        if old is None or old.every == wish.every == NEVER:
            return wish.from_step

        # The old schedule has not begun.  Keep its first snapshot, unless that is too far away.
        if wish.from_step <= old.from_step:
            return min(old.from_step, wish.from_step + wish.every)

        # Continue from the old schedule's last snapshot, after the shorter of the two intervals.
        last_snapshot = wish.from_step - 1 - (wish.from_step - 1 - old.from_step) % old.every
        return max(wish.from_step, last_snapshot + min(old.every, wish.every))

    def _adopt(self, schedule: Schedule) -> None:
        """Make ``schedule`` the newest, and tell the local ranks and the children."""
        self.schedule = schedule
        self._effects.append(schedule)
        self._pass_down()

    def _pass_down(self) -> None:
        if self.schedule is not None:
            self._messages += [(child, self.schedule) for child in self._children]


class Timetable:
    """The schedules that one rank has heard of.  The rank's ``Pacer`` asks it at step boundaries.

    It keeps several, because the newest usually begins in the future.
    """

    def __init__(self) -> None:
        self._schedules: list[Schedule] = []  # ordered by their first steps

    @property
    def newest(self) -> Schedule | None:
        """The newest schedule, which may not have begun yet."""
        return self._schedules[-1] if self._schedules else None

    def add(self, schedule: Schedule) -> None:
        """Add ``schedule`` if it is the newest.  It replaces the others from its first step on."""
        schedules = self._schedules
        if not schedules or schedule.serial > schedules[-1].serial:
            earlier = [old for old in schedules if old.from_step < schedule.from_step]
            self._schedules = [*earlier[-_EARLIER_SCHEDULES_MAX:], schedule]

    def at(self, step: int) -> Schedule | None:
        """Return the schedule that is in force at boundary ``step``, or None before the first."""
        return next((known for known in reversed(self._schedules) if known.from_step <= step), None)

    def next_event(self, step: int) -> int:
        """Return the first boundary after ``step`` that has a snapshot or begins a schedule."""
        schedule = self.at(step)
        if schedule is None:
            return step + 1
        due = step + schedule.every - (step - schedule.from_step) % schedule.every
        return min([due, *(later.from_step for later in self._schedules if later.from_step > step)])

    def is_due(self, previous: int, step: int) -> bool:
        """Whether a snapshot falls due after boundary ``previous`` and up to ``step``.

        It takes a range because under gradient accumulation only some boundaries can have a
        snapshot. Until the first schedule begins, a snapshot is always due.
        """
        schedule = self.at(step)
        if schedule is None:
            return True
        return crossed(schedule.every, previous - schedule.from_step, step - schedule.from_step)


def crossed(every: int, previous: int, step: int) -> bool:
    """Whether a multiple of ``every`` (0: never) lies after ``previous`` and up to ``step``.

    Under gradient accumulation, updates may never fall on a multiple itself.
    """
    return every > 0 and step // every > previous // every


def serves_checkpoint(target: int, previous: int, step: int) -> bool:
    """Whether boundary ``step`` gets a snapshot for a checkpoint of step ``target`` (-1: none).

    The snapshot is due at the target itself.  Some ranks may hear of the target too late, so until
    a snapshot commits, all try again 4, 16, 64, … steps after it.  ``previous`` is the last
    boundary that could have had a snapshot.
    """
    offset = 0
    while target + offset <= previous:
        offset = _RETRY_STEPS * (offset or 1)
    return target >= 0 and target + offset <= step
