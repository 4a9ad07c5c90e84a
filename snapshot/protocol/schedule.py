"""Makes all ranks take their snapshots at the same steps, without the coordinator.

* Each rank says which intervals its budget allows (:class:`Wish`), and repeats that now and then.
* The snapshot managers pass the longest intervals up a tree.  When those change, the root issues a
  :class:`Schedule`, which goes down the tree and to the ranks.
* A schedule begins at a step that lies far enough ahead for every rank to hear of it first.
* Both messages are whole states and are repeated, so any may be lost and any manager may restart.

Safety does not rest on this.  A rank that hears of a schedule late takes snapshots that never
commit, and is in step with the others as soon as it has heard.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.ready import Address, Ready
from ftrain.snapshot.protocol.topology import FAN_OUT, tree_of

NEVER = 1 << 40  # as an interval: snapshots are taken only for checkpoints
_RETRY_STEPS = 4  # see serves_checkpoint()


@dataclass(frozen=True, slots=True)
class Wish:
    """The shortest intervals, in steps, that a rank or all ranks of a subtree can afford."""

    epoch: int
    every: int
    parity_every: int  # 0: a rank has two slots, so if parity is needed, every snapshot gets it
    from_step: int  # the earliest step at which a change may begin
    node: int = -1  # the sender, between managers

    @property
    def intervals(self) -> tuple[int, int]:
        """The snapshot interval and the parity interval, in steps."""
        return self.every, self.parity_every


@dataclass(frozen=True, slots=True)
class Schedule:
    """Snapshots are taken at ``from_step`` and each ``every`` steps after it."""

    epoch: int
    serial: int
    from_step: int
    every: int
    parity_every: int


@dataclass(frozen=True, slots=True)
class ScheduleStatus:
    """A manager sends it to its ranks whenever it changes."""

    schedule: Schedule | None = None
    checkpoint_step: int = -1  # a checkpoint waits for a snapshot of this step or a later one
    parity_open: bool = False  # a parity round is under way
    parity_rounds: int = 0  # that have ended
    parity_cpu_s: float = 0.0  # of the manager, during the newest of those


MESSAGES: tuple[type, ...] = (Wish, Schedule, ScheduleStatus)


class Scheduler:
    """One snapshot manager's part.  Its effect is each new :class:`Schedule`.

    ``first_serial`` is above all that earlier managers of this node have used.
    """

    def __init__(self, me: int, first_serial: int) -> None:
        self.schedule: Schedule | None = None  # the newest, which may not have begun
        self._me = me
        self._serial = first_serial
        self._epoch = 0
        self._parent: int | None = None
        self._children: tuple[int, ...] = ()
        self._of_ranks: dict[int, Wish] = {}
        self._of_children: dict[int, Wish] = {}
        self._sent: tuple[int, int] | None = None
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    def new_group(self, epoch: int, nodes: Sequence[int], fan_out: int = FAN_OUT) -> None:
        """The group of ``epoch`` began; one that is not newer than the present is ignored."""
        if epoch > self._epoch:
            self._epoch, self.schedule, self._sent = epoch, None, None
            self._parent, self._children = tree_of(self._me, nodes, fan_out)
            self._of_ranks, self._of_children = {}, {}

    def wish(self, rank: int, wish: Wish) -> None:
        """A rank of this node has sent ``wish``."""
        if wish.epoch == self._epoch:
            self._of_ranks[rank] = wish
            self._pass_up(repeat=False)

    def receive(self, message: object) -> None:
        """A child's wish, or the parent's schedule."""
        if isinstance(message, Wish):
            if message.epoch == self._epoch and message.node in self._children:
                self._of_children[message.node] = message
                self._pass_up(repeat=False)
        elif isinstance(message, Schedule):
            is_new = self.schedule is None or message.serial > self.schedule.serial
            if is_new and message.epoch == self._epoch:
                self._adopt(message)

    def tick(self) -> None:
        """One unit of logical time has passed: repeat both messages."""
        self._pass_up(repeat=True)
        self._pass_down()

    def ready(self) -> Ready[None]:
        """What has to be done now."""
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    def _combined(self, wishes: Sequence[Wish]) -> Wish:
        parity_every = [wish.parity_every for wish in wishes]
        return Wish(
            self._epoch,
            max(wish.every for wish in wishes),
            max(parity_every) if all(parity_every) else 0,
            max(wish.from_step for wish in wishes),
            self._me,
        )

    def _pass_up(self, *, repeat: bool) -> None:
        if not (wishes := [*self._of_ranks.values(), *self._of_children.values()]):
            return
        wish = self._combined(wishes)
        changed, self._sent = self._sent != wish.intervals, wish.intervals
        if self._parent is None and changed:
            self._serial += 1
            from_step = self._first_step(wish)
            self._adopt(Schedule(self._epoch, self._serial, from_step, *wish.intervals))
        elif self._parent is not None and (changed or repeat):
            self._messages.append((self._parent, wish))

    def _first_step(self, wish: Wish) -> int:
        """A change adds no snapshot that neither interval calls for, and leaves no longer gap."""
        old = self.schedule
        if old is None or old.every == wish.every == NEVER:  # there is no next snapshot to wait for
            return wish.from_step
        if wish.from_step <= old.from_step:  # that one has not begun
            return min(old.from_step, wish.from_step + wish.every)
        last = wish.from_step - 1 - (wish.from_step - 1 - old.from_step) % old.every
        return max(wish.from_step, last + min(old.every, wish.every))

    def _adopt(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self._effects.append(schedule)
        self._pass_down()

    def _pass_down(self) -> None:
        if self.schedule is not None:
            self._messages += [(child, self.schedule) for child in self._children]


class Timetable:
    """The schedules that one rank has heard of."""

    def __init__(self) -> None:
        self._schedules: list[Schedule] = []  # by their first steps

    @property
    def newest(self) -> Schedule | None:
        """The newest schedule, which may not have begun yet."""
        return self._schedules[-1] if self._schedules else None

    def add(self, schedule: Schedule) -> None:
        """Add ``schedule`` if it is newer; it replaces the others from its first step on."""
        known = self._schedules
        if not known or schedule.serial > known[-1].serial:
            earlier = [one for one in known if one.from_step < schedule.from_step]
            self._schedules = [*earlier[-8:], schedule]

    def at(self, step: int) -> Schedule | None:
        """The schedule in force at boundary ``step``."""
        return next((one for one in reversed(self._schedules) if one.from_step <= step), None)

    def next_event(self, step: int) -> int:
        """The first boundary after ``step`` with a snapshot, or at which a schedule begins."""
        if (schedule := self.at(step)) is None:
            return step + 1
        due = step + schedule.every - (step - schedule.from_step) % schedule.every
        return min([due, *(one.from_step for one in self._schedules if one.from_step > step)])

    def is_due(self, previous: int, step: int) -> bool:
        """Whether a snapshot falls due after boundary ``previous`` and up to ``step``.

        Under gradient accumulation only some boundaries can have one.
        """
        if (schedule := self.at(step)) is None:
            return True
        return crossed(schedule.every, previous - schedule.from_step, step - schedule.from_step)


def crossed(every: int, previous: int, step: int) -> bool:
    """Whether a multiple of ``every`` (0: never) lies after ``previous`` and up to ``step``.

    Under gradient accumulation, updates may never fall on a multiple itself.
    """
    return every > 0 and step // every > previous // every


def serves_checkpoint(target: int, previous: int, step: int) -> bool:
    """Whether boundary ``step`` gets a snapshot for the checkpoint that waits for ``target``.

    That is the target itself.  Some ranks may hear of it too late, so until a snapshot commits, all
    try again 4, 16, 64, … steps after it.
    """
    offset = 0
    while target + offset <= previous:
        offset = _RETRY_STEPS * (offset or 1)
    return target >= 0 and target + offset <= step
