"""A fleet whose sites stop, crash, lose their disks and return in any order.

The fleet's machines, the histories, the pins, the fences and the retention policy are the
product's.  The truth is a tree with one node for each step that was trained.
"""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from unittest import mock

from shrinking import fewest

from ftrain.checkpoint.protocol.lineage import newest, next_fence
from ftrain.checkpoint.protocol.marks import Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.versions import survey_of
from ftrain.comms.fleet.protocol import peer
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator, Phase
from ftrain.comms.fleet.protocol.messages import GroupState, Order
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.protocol.messages import VersionId
from ftrain.runtime.extensions.replicas import adoption
from ftrain.runtime.extensions.replicas.connection import FleetPlace

FEW = 10  # steps, as the manual says
GATHER_TICKS, JOIN_TICKS, FAULT_TICKS = 10, 120, 1500
LIMITS = Limits(silence_ticks=8, patient_ticks=12, change_ticks=30, join_ticks=JOIN_TICKS)
FAULTS = ("start", "stop", "kill", "crash", "lose disk", "roll back", "kill coordinator")
WEIGHTS = (9, 3, 2, 3, 1, 1, 1)


@dataclass(frozen=True)
class Case:
    """``faults``: the tick, what happens, and to which sites."""

    seed: int
    sites: int
    etcd: bool  # else the coordinator runs at site 0, and has its state on that site's disk
    inner_steps: int  # 1: synchronous groups
    snapshot_steps: int
    checkpoint_steps: int
    faults: tuple[tuple[int, str, tuple[int, ...]], ...]


def draw(seed):
    rng = random.Random(seed)
    sites, faults = rng.randint(2, 4), []
    for _ in range(45):
        struck = rng.sample(range(sites), rng.choice([1, 1, 1, sites]))
        faults.append((rng.randrange(FAULT_TICKS), *rng.choices(FAULTS, WEIGHTS), tuple(struck)))
    for tick, kind, _ in faults[:]:  # the others go while a site joins
        if kind == "start" and rng.random() < 0.4:
            ending = rng.choice(["stop", "kill", "crash"])
            faults.append((tick + rng.randrange(14), ending, (rng.randrange(sites),)))
    intervals = rng.choice([1, 1, 8, 30]), rng.choice([3, 25]), rng.choice([7, 40])
    return Case(seed, sites, rng.random() < 0.3, *intervals, tuple(sorted(faults)))


@dataclass(frozen=True, eq=False)
class Step:
    """The weights after a step."""

    number: int = 0
    parent: Step | None = field(default=None, repr=False)

    def common(self, other):
        """The last step that has led to both."""
        own = self
        while own is not other and own.number and other.number:
            own, other = (own, other.parent) if own.number < other.number else (own.parent, other)
        return own.number if own is other else 0


@dataclass(frozen=True)
class Saved:
    """A snapshot or checkpoint, with what a survey asks of one."""

    fence: int
    weights: Step
    state: dict
    lost_stages = ()

    @property
    def step(self):
        return self.weights.number

    @property
    def key(self):
        return self.fence, self.step

    @property
    def version(self):
        return VersionId(*self.key)


class Store:
    """A checkpoint directory, or an object store, which has no pins."""

    def __init__(self):
        self.saved, self.fences, self.marks, self.pins = {}, {}, Marks(), set()

    def survey(self):
        fences = self.fences | self.marks.fences
        found = [(one, "") for one in self.saved.values()]
        return survey_of("", found, fences, newest(fences.values()), (), 0, self.marks)

    def versions(self):
        return self.survey().versions

    def pin(self, key):
        self.pins.add(key)

    def publish(self, saved):
        """Returns whether the sweep has kept an older checkpoint for its higher step."""
        self.saved[saved.key] = saved
        survey, policy = self.survey(), Retention.of_job(2)
        history = [one.key for one in survey.versions]
        keep = policy.remaining(history, (one.key for one in survey.hidden))
        keep |= survey.marked_kept(policy) | self.pins
        highest = max(step for _, step in self.saved)
        self.saved = {key: one for key, one in self.saved.items() if key in keep}
        assert highest == max(step for _, step in self.saved), "the highest step is deleted"
        return max(step for _, step in history) > saved.step


class Site:
    def __init__(self, world, number):
        self.world, self.number = world, number
        self.disk, self.copies = Store(), Store()
        self.machine = self.snapshot = self.stopping_since = self.restart_at = None
        self.fence, self.linked, self.trains, self.notes = 0, False, False, []
        self.asks_to_join = False  # as far as the coordinator has heard
        self.has_lost_view = False  # its ring was granted from a coordinator state that is lost

    @property
    def shared_step(self):
        return self.weights.number - self.weights.number % self.world.case.inner_steps

    @property
    def saved_step(self):
        saved = self.snapshot or next(iter(self.disk.versions()), None)
        return saved.step - saved.step % self.world.case.inner_steps if saved else 0

    def start(self, *, restarted=False):
        """Restore, and ask to join."""
        world = self.world
        restored = self.snapshot or next(iter(self.disk.versions()), None)
        self.fence = max(self.fence, self.disk.marks.epoch) + 1
        for store in (self.disk, self.copies):
            before = (store.fences | store.marks.fences).values()
            store.fences[self.fence] = next_fence(self.fence, restored and restored.version, before)
        place = FleetPlace("", "", b"", self.number, checkpoint_dir=str(self.number))
        self.history = adoption.GroupHistory(place, self.notes.append)
        self.weights = restored.weights if restored else Step()
        self.history.load(restored.state if restored else {}, self.weights.number)
        self.restarted = restarted and restored is not None
        state = GroupState(self.shared_step, restarted=self.restarted)
        self.incarnation = world.now * 10 + self.number + 10
        self.machine = peer.FleetPeer(Place(self.number, self.incarnation, "", "", ""), state=state)
        self.members, self.up, self.down = (), deque(), deque()
        self.settled_sequence = math.inf  # later messages were sent with the fleet's state
        self.trains, self.restart_at, self.fetched_ticks = False, None, 0

    def end(self):
        """Its ranks are gone."""
        if self.linked and self.world.coordinator is not None:
            self.world.coordinator.disconnected(self.number, self.incarnation)
        self.machine = self.stopping_since = self.restart_at = None
        self.linked = self.trains = self.asks_to_join = False

    def crash(self):
        self.end()
        self.restart_at = self.world.now + self.world.rng.choice([2, 6, 30])

    def kill(self):
        self.end()
        self.snapshot = None

    def save(self, *, checkpoint):
        self.snapshot = Saved(self.fence, self.weights, self.history.state())
        if checkpoint and self.weights.number:
            self.disk.publish(self.snapshot)
            self.world.seen["kept the highest"] += self.copies.publish(self.snapshot)

    def roll_back(self):
        *_, target = versions = self.disk.versions()
        for store in (self.disk, self.copies):
            fences = (store.fences | store.marks.fences).values()
            history = [one.version for one in versions]
            store.marks = store.marks.rolled_back(self.fence + 1, target.version, fences, history)
        self.fence += 1

    def tick(self):
        world, machine = self.world, self.machine
        if self.restart_at is not None and world.now >= self.restart_at:
            self.start(restarted=True)
        if machine is None:
            return
        if self.trains:
            self.settled_sequence = min(self.settled_sequence, machine.status.sequence)
            machine.holds(GroupState(self.shared_step, trains=True))
        if self.stopping_since is not None:
            machine.leave()
        for member, incarnation in self.members:
            other = world.sites[member]
            if other.machine is None or other.incarnation != incarnation:
                machine.lost(machine.status.view, member, "it closed the connection")
        machine.tick()
        self.talk()
        if self.stopping_since is not None and (
            machine.over or world.now > self.stopping_since + 20
        ):
            if self.trains:
                self.save(checkpoint=True)
            self.kill()
        elif machine.over:
            self.crash()

    def talk(self):
        world, machine, coordinator = self.world, self.machine, self.world.coordinator
        if coordinator is not None and not self.linked:
            self.linked, self.up, self.down = True, deque(), deque()
            coordinator.connected(self.number, self.incarnation)
            machine.connected()
        while self.down and world.rng.random() < 0.8:
            machine.receive(self.down.popleft())
        while ready := machine.ready():
            self.up += [message for _, message in ready.messages]
            for effect in ready.effects:
                self.perform(effect)
        while self.linked and self.up and world.rng.random() < 0.8:
            world.deliver(self, self.up.popleft())

    def perform(self, effect):
        if isinstance(effect, peer.Build):
            self.machine.built(effect.view)
        elif isinstance(effect, peer.Hold):
            self.machine.held(effect.number, ())
        elif isinstance(effect, peer.Halt):
            self.members = ()
            self.machine.halted(effect.number, (), ())
        elif isinstance(effect, peer.Install | peer.Switch):
            members = self.world.views[effect.view].members
            self.members = tuple((one.member, one.incarnation) for one in members)
            self.machine.moved(effect.view)
            self.has_lost_view &= not self.linked  # else the order is the lost coordinator's

    def adopt(self, donor):
        own, shared_step, notes = self.weights, self.shared_step, len(self.notes)
        saved = next(iter(self.disk.versions()), None)
        self.weights, self.trains = donor.weights, True
        theirs, step = donor.history.state(), donor.weights.number
        self.history.adopt(theirs, step, own_step=own.number, shared_step=shared_step)
        common = own.common(donor.weights)
        loses = own.number - common > FEW and (shared_step > common or not common)
        if loses and not (saved and saved.step <= common):
            assert len(self.notes) > notes, "a site gives up its work without a word"
            assert not saved or saved.key in self.disk.pins, "a site's work is not pinned"
            self.world.seen["older state" if step < own.number else "another history"] += 1
        else:
            assert len(self.notes) == notes, "an ordinary join is reported"
            self.world.seen["ordinary loss" if own.number > common else "catching up"] += 1


class World:
    """:meth:`run` raises an AssertionError that names the broken invariant."""

    def __init__(self, case):
        self.case, self.rng, self.now, self.seen = case, random.Random(case.seed), 0, Counter()
        self.sites = [Site(self, number) for number in range(case.sites)]
        self.coordinator = self.hard = None
        self.views = {}
        # The step that each site has trained to, or come with, since the coordinator's state began.
        self.reached = {}
        self.unaccounted = set()  # the sites that could train last, and were not seen to leave
        self.heard = {}  # each site's newest incarnation that this coordinator's state has heard of
        self.heard_training = {}  # and that it has heard to have the fleet's state
        self.starters = set()  # the sites that the coordinator has last decided to begin with
        self.first_donors = set()  # those with the highest step, until a ring is seen to train
        self.known_at_start = set()  # the sites whose steps it knew at such a decision
        self.gathered_ticks = self.waited_ticks = self.started_view = 0

    def run(self):
        with mock.patch.object(adoption, "rank_store", lambda _, name: self.sites[int(name)].disk):
            for site in self.sites:
                site.start()
            faults = deque(self.case.faults)
            while self.now < FAULT_TICKS:
                while faults and faults[0][0] <= self.now:
                    _, kind, struck = faults.popleft()
                    for number in struck:
                        self.seen[kind] += self.strike(kind, self.sites[number])
                self.tick()
            for _ in range(JOIN_TICKS + 100):
                for site in self.sites:
                    self.strike("start", site)
                self.tick()
        assert all(site.trains for site in self.sites), "training does not resume"
        assert len({site.weights for site in self.sites}) == 1, "the sites train apart"
        return self.seen

    def strike(self, kind, site):
        """Returns whether the fault could happen."""
        runs = site.machine is not None or site.restart_at is not None
        if kind == "start" and not runs:
            site.start()
        elif kind == "stop" and site.machine is not None and site.stopping_since is None:
            site.stopping_since = self.now
        elif kind == "kill" and runs:
            site.kill()
        elif kind == "crash" and site.machine is not None:
            site.crash()
        elif kind == "lose disk":
            site.kill()
            site.disk, site.copies, site.fence = Store(), Store(), 0
            if site.number == 0 and not self.case.etcd:
                self.end_coordinator()
                self.hard, self.reached, self.unaccounted, self.heard = None, {}, set(), {}
                self.heard_training, self.started_view = {}, 0
                for other in self.sites:  # their numbers of changes are void
                    other.has_lost_view = True
                    if other.machine is not None and not other.machine.status.view:
                        other.crash()
        elif kind == "roll back" and not runs and len(site.disk.versions()) > 1:
            site.roll_back()
        elif kind == "kill coordinator" and self.coordinator is not None:
            self.end_coordinator()
        else:
            return False
        return True

    def end_coordinator(self):
        self.coordinator, self.gathered_ticks, self.waited_ticks = None, 0, 0
        self.known_at_start = set()
        for site in self.sites:
            site.linked = site.asks_to_join = False

    def tick(self):
        self.now += 1
        hosts = self.sites if self.case.etcd else self.sites[:1]
        if all(one.machine is None and one.restart_at is None for one in hosts):
            self.end_coordinator()
        elif self.coordinator is None:
            founders = () if self.case.etcd else (0,)
            self.coordinator = FleetCoordinator(
                hard=self.hard, gather_ticks=GATHER_TICKS, limits=LIMITS, founders=founders
            )
        for site in self.sites:
            site.tick()
        if self.coordinator is not None:
            self.coordinator.tick()
            self.pump()
            self.check_wait()
        for members in dict.fromkeys(site.members for site in self.sites if site.machine):
            self.train(members)

    def deliver(self, site, status):
        number, is_new = site.number, self.heard.get(site.number) != status.incarnation
        self.heard[number] = status.incarnation
        site.asks_to_join = not (status.view or status.leaving)
        if site.trains and status.sequence > site.settled_sequence:
            self.heard_training[number] = status.incarnation
            self.reached[number] = site.shared_step
            (self.unaccounted.discard if status.leaving else self.unaccounted.add)(number)
        elif is_new and site.restarted:
            self.reached[number] = max(status.state.step, self.reached.get(number, 0))
        elif is_new or number not in self.reached:
            self.reached[number] = status.state.step
            self.unaccounted.discard(number)
        if self.cancels_start(number):
            self.unaccounted -= self.starters
            self.seen["cancelled start"] += 1
        self.coordinator.receive(status)

    def cancels_start(self, number):
        """Whether this site brings newer state after the decision to begin, but before the view."""
        prepares = self.coordinator.phase in (Phase.PREPARING, Phase.HOLDING)
        if not prepares or self.hard.view.members or number in self.known_at_start:
            return False
        return number in self.ahead_of(self.starters)

    def pump(self):
        while ready := self.coordinator.ready():
            self.hard = ready.hard_state or self.hard
            if self.hard is not None and self.views.get(self.hard.view.number) != self.hard.view:
                view = self.views[self.hard.view.number] = self.hard.view
                self.unaccounted = self.unaccounted & {*view.numbers} or self.unaccounted
            for number, message in ready.messages:
                starts = message.order is Order.PREPARE and not self.hard.view.members
                if starts and message.view > self.started_view:
                    self.started_view = message.view
                    self.check_start({*message.members})
                if self.sites[number].linked:
                    self.sites[number].down.append(message)

    def train(self, members):
        """A step of the sites in one ring, or of a transfer among them."""
        sites = [self.sites[number] for number, _ in members]
        if not sites or any(one.machine is None or one.members != members for one in sites):
            return
        if not (donors := [one for one in sites if one.trains]):
            first = max(sites, key=lambda one: one.weights.number)
            self.check_first({one.number for one in sites})
            first.history.begin_branch(first.incarnation, first.weights.number)
            first.trains = True
            return
        for site in sites:
            site.fetched_ticks += 1
            stays = any(one.stopping_since is None for one in donors)
            if not site.trains and site.fetched_ticks > 3 and stays:
                site.adopt(donors[0])
        if all(one.trains and one.stopping_since is None for one in sites):
            weights = Step(sites[0].weights.number + 1, sites[0].weights)
            for site in sites:
                site.weights = weights
                checkpoint = (weights.number + site.number) % self.case.checkpoint_steps == 0
                due = (weights.number + 13 * site.number) % self.case.snapshot_steps == 0
                if checkpoint or due:
                    site.save(checkpoint=checkpoint)
            heard = [one for one in sites if self.heard_training.get(one.number) == one.incarnation]
            self.reached |= {one.number: one.shared_step for one in heard}
            if heard == sites:
                # A ring that turns up after a new view was granted can't take that view back.
                is_late = sites[0].has_lost_view and self.hard and self.hard.view.members
                granted = self.unaccounted if is_late else set()
                self.unaccounted = granted | {one.number for one in sites}
                self.first_donors = set()

    # ---- the wait at a new start

    def check_wait(self):
        """The coordinator must not wait for newer state without a reason, or without an end."""
        present = {one.number for one in self.sites if one.linked and one.asks_to_join}
        gathers = self.coordinator.phase is Phase.GATHERING and present
        self.gathered_ticks = self.gathered_ticks + 1 if gathers else 0
        waits = any(one.key == "fleet.join_timeout_s" for one in self.coordinator.waits(1.0))
        self.waited_ticks = self.waited_ticks + 1 if waits else 0
        assert self.waited_ticks <= JOIN_TICKS, "the wait for newer state has no end"
        if waits:
            assert self.ahead_of(present) or (self.unaccounted | self.first_donors) - present, (
                "the fleet waits although no absent site can be ahead"
            )
            assert not present & self.unaccounted, "the fleet waits after an ordinary crash"

    def check_start(self, present):
        """The coordinator has decided to begin with these sites."""
        if self.has_newer_state(present):
            waited = self.gathered_ticks >= JOIN_TICKS - 1
            assert waited or present & self.unaccounted, "the fleet begins without its newest state"
            self.seen["gave up waiting"] += waited
        else:
            self.seen["waited"] += self.waited_ticks > 0
        self.seen["ordinary crash"] += bool(present & self.unaccounted)
        self.starters = present
        highest = max(self.sites[number].shared_step for number in present)
        self.first_donors = {n for n in present if self.sites[n].shared_step == highest}
        self.known_at_start.update(self.reached)
        best = max(self.reached[number] for number in present)
        awaited = () if present & self.unaccounted else self.ahead_of(present)
        kept = self.reached.keys() - self.unaccounted - {*awaited}
        self.reached = {number: self.reached[number] for number in {*kept, *present}}
        self.unaccounted &= present
        self.unaccounted |= {number for number in present if self.reached[number] == best}

    def check_first(self, present):
        """The sites of a ring begin from their own state: no donor may have just left them."""
        if all(self.heard.get(number) == self.sites[number].incarnation for number in present):
            assert not self.has_newer_state(present) or present & self.unaccounted, (
                "sites go on without the state that they were about to fetch"
            )

    def has_newer_state(self, present):
        """Whether an absent site still has steps that the fleet knows of and ``present`` lack."""
        best = max(self.reached[number] for number in present)
        return any(self.sites[n].saved_step > best + FEW for n in self.ahead_of(present))

    def ahead_of(self, present):
        best = max(self.reached[number] for number in present)
        return [number for number, step in self.reached.items() if step > best + FEW]


def failure(case):
    """What is wrong in ``case``, or None."""
    try:
        World(case).run()
    except AssertionError as error:
        return str(error).splitlines()[0]
    return None


def shrink(case):
    """``case`` without the faults that its failure does not need."""
    faults = fewest(case.faults, lambda faults: failure(replace(case, faults=faults)))
    return replace(case, faults=faults)
