"""DiLoCo groups at their own pace, on a simulated clock and fleet.

The rules are the product's.  Each group has two generators, which yield how long they sleep: the
training loop, as in ``strategy.py``, and the thread that answers polls, as in ``polling.py``.
"""

from __future__ import annotations

import copy
import heapq
import random
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from itertools import count, pairwise
from types import SimpleNamespace
from unittest import mock

from shrinking import fewest

from ftrain.runtime.extensions.replicas.diloco import pace
from ftrain.runtime.extensions.replicas.diloco.protocol import pacing, rounds
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import (
    Header,
    Progress,
    Purpose,
    Record,
)
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule

LOOK_S, DELAY_S, JITTER = 0.05, 0.01, 0.02
FAULTS = ("slowdown", "speedup", "stall", "long stall", "kill", "kill in a poll", "join")
CALM_ROUNDS, SETTLING_ROUNDS = 12, 6


@dataclass(frozen=True)
class Case:
    """``faults``: when, in shares of a round; what; and a number that picks the group."""

    seed: int
    schedule: Schedule
    steps_s: tuple[float, ...]
    deadline_s: float
    faults: tuple[tuple[float, str, int], ...]


def draw(seed):
    rng = random.Random(seed)
    steps, fragments = rng.choice([(12, 1), (24, 1), (12, 2), (24, 3)])
    overlap = rng.choice([0, 1, steps // fragments - 1]) if fragments > 1 else 0
    steps_s = tuple(rng.choice([0.2, 0.2, 0.37, 0.8, 1.3]) for _ in range(rng.randint(2, 4)))
    faults = [(rng.uniform(0, 8), rng.choice(FAULTS), rng.randrange(60)) for _ in range(8)]
    schedule = Schedule(steps, fragments, overlap, rng.choice([1, 1, 2]))
    return Case(seed, schedule, steps_s, rng.choice([1.0, 600.0]), tuple(sorted(faults)))


@dataclass
class Gather:
    members: list
    given: dict = field(default_factory=dict)
    result: dict | None = None


class Group:
    def __init__(self, world, number, step_s):
        self.world, self.number, self.step_s = world, number, step_s
        self.slowest_s, self.doomed = step_s, False
        self.schedule, self.samples = world.case.schedule, world.rng.choice([1, 2, 8])
        self.alive, self.stalled_s, self.round = True, 0.0, 0
        self.record, self.progress = Record(), Progress(since=[0] * self.schedule.fragments)
        self.attendance, self.missed, self.result, self.poll_s = None, deque(), None, 0.0
        data = SimpleNamespace(idle=False, index=-1, shard_turns=lambda turns: None)
        self.run = SimpleNamespace(step=0, data=data, training=SimpleNamespace(objects={}))
        self.pace, self.stopwatch = pace.OwnPace(self.run, self.schedule, str), pace.Stopwatch()
        self.unsent = [0] * self.schedule.fragments  # samples, counted apart from the product
        self.sending, self.hurried, self.behind = 0, 0, False
        self.doing, self.headers, self.first_round = "joining", {}, 0

    def start(self, record):
        """Enter the fleet, as a founder if there is no ``record``."""
        world = self.world
        if record is None:
            self.record = yield from self.poll(Header(Purpose.ROLL_CALL))
        else:
            self.record, ready_s = record, world.now_s + world.rng.uniform(0, world.round_s)
            while True:
                found = yield from self.poll(Header(Purpose.FOLLOW), world.now_s >= ready_s)
                if found and self.number in found.admitted:
                    break
                yield from world.until(lambda: world.is_awaited(self))
            yield from world.until(lambda: found.round in world.positions)
            self.run.step, self.progress = copy.deepcopy(world.positions[found.round])
            self.progress.since = [self.run.step] * self.schedule.fragments
            self.progress.steps = self.progress.skipped = 0
        known = world.case.deadline_s, self.record, world.now_s
        self.attendance = pacing.Attendance(self.number, self.schedule, *known)
        self.stopwatch = pace.Stopwatch()
        self.follow(self.record)
        world.spawn(self, self.answer_polls())
        yield from self.train()

    def poll(self, header, ready=False):
        world, number = self.world, self.round
        own = {"batch": self.samples, "samples": self.samples}
        header = replace(header, history=self.record.history, **own)
        headers, record = (yield from world.gather(self, "headers", header)), None
        if rounds.is_decided(headers):
            elected = rounds.elect(headers)
            world.check_exchange(headers, elected)
            flags = yield from world.gather(self, "sum", (ready, self.sending))
            survivors, asking = {g: headers[g] for g in flags}, [g for g in flags if flags[g][0]]
            record = rounds.conclude(self.record, elected, survivors, asking, (), number)
            record = pacing.rescaled(record, survivors)
            record = pacing.planned(record, self.record, survivors, self.schedule.inner_steps)
            world.check_record(record, survivors, {g: sent for g, (_, sent) in flags.items()})
            if record.purpose is not Purpose.ROLL_CALL:
                self.record = record
        self.round, self.headers = number + 1, headers
        world.let_in(self)
        return record

    def answer_polls(self):
        world, attendance = self.world, self.attendance
        while True:
            due = (attendance.own and world.now_s >= self.poll_s) or world.is_awaited(self)
            if not due or (header := attendance.answer(world.now_s)) is None:
                yield LOOK_S
                continue
            self.poll_s, self.behind = world.now_s + attendance.poll_s, bool(self.missed)
            if (record := (yield from self.poll(header))) is None:
                attendance.undecided(self.headers, world.now_s)
                continue
            attendance.concluded(record, world.now_s)
            if header.purpose is not Purpose.LATE:
                self.result = record
            elif record.purpose is not Purpose.ROLL_CALL:
                self.missed.append(record)

    def train(self):
        world, run, schedule, progress = self.world, self.run, self.schedule, self.progress
        while run.step < world.last_step:
            yield from self.update()
            with self.stopwatch.waiting():
                yield from self.merge_if_due()
                if (index := schedule.due(run.step)) is not None:
                    yield from self.send(Purpose.STEP, index)
                    yield from self.merge_if_due()
        for index in range(schedule.fragments + 1):
            if progress.pending is not None:
                yield from self.merge()
            if index < schedule.fragments:
                yield from self.send(Purpose.FINAL, index)
        yield from self.submit(Header(Purpose.ROLL_CALL))
        yield from world.until(lambda: self.result)
        self.alive, self.doing = False, "done"

    def update(self):
        world, run, schedule, self.doing = self.world, self.run, self.schedule, "training"
        left = schedule.until_due(run.step, world.last_step)
        self.pace.plan_update(lambda: self.attendance.must_hurry(left))
        self.pace.begin_update()
        first, total = next(self.pace._turns())
        world.check_samples(self, first, total)
        if not run.data.idle:
            yield self.step_s * world.rng.uniform(1 - JITTER, 1 + JITTER)
            yield from world.until(lambda: world.now_s >= self.stalled_s)
            self.unsent = [samples + self.samples for samples in self.unsent]
            self.stopwatch.count_step()
        for _ in range(schedule.accumulate):
            run.step += 1
            self.progress.count(skipped=run.data.idle, update=not run.step % schedule.accumulate)
        self.pace.end_update()

    def send(self, purpose, index):
        world, progress, attendance = self.world, self.progress, self.attendance
        step = self.run.step
        self.doing = f"claiming the exchange of step {step}"
        yield from world.until(lambda: self.missed or not attendance.standing_in)
        if not attendance.claim():
            assert self.missed, "a group skips an exchange that has not taken place"
            self.result, progress.pending = self.missed.popleft(), Header(purpose, step, index)
            return
        assert not self.missed, "a group contributes although it has exchanges to catch up with"
        steps = self.schedule.inner_steps * self.schedule.accumulate
        weight = progress.weight(self.number, purpose, index, step, steps)
        progress.since[index], self.sending, self.unsent[index] = step, self.unsent[index], 0
        yield world.rng.uniform(0, 2 * LOOK_S)  # for the pseudo-gradient
        header = Header(purpose, step, index, weight, steps=progress.steps)
        progress.pending, progress.steps = self.stopwatch.stamp(header), 0
        world.arrived.setdefault((purpose, step, index), {})[self.number] = world.now_s
        yield from self.submit(progress.pending)

    def submit(self, header):
        self.doing = f"submitting {header}"
        yield from self.world.until(lambda: not self.attendance.standing_in)
        self.result, self.poll_s = None, 0.0
        self.attendance.submit(header)

    def merge_if_due(self):
        pending = self.progress.pending
        if pending is not None and self.run.step >= self.schedule.merge_step(pending.step):
            yield from self.merge()

    def merge(self):
        progress, sent, self.doing = self.progress, self.progress.pending, "merging"
        yield from self.world.until(lambda: self.result)
        record, progress.pending = self.result, None
        merged = record.purpose, record.step, record.fragment
        assert merged == (sent.purpose, sent.step, sent.fragment), "another exchange is merged"
        assert record.previous == progress.record.history, "an exchange is left out"
        self.follow(record)
        if record.admitted:
            self.world.positions[record.round] = self.run.step, copy.deepcopy(progress)

    def follow(self, record):
        self.progress.record, self.progress.roster = record, record.roster
        self.pace.follow(self.progress, record.groups.index(self.number))


class World:
    """:meth:`run` raises an AssertionError that names the broken invariant."""

    def __init__(self, case):
        self.case, self.rng, self.now_s = case, random.Random(case.seed), 0.0
        self.round_s = case.schedule.inner_steps * min(case.steps_s)
        self.queue, self.order, self.seen = [], count(), Counter()
        self.groups, self.waiting, self.gathers = [], [], {}
        self.records, self.positions, self.arrived, self.draws = {}, {}, {}, {}
        self.last_step = self.calm_step = 1 << 60
        self.progress_s = 0.0

    def monotonic(self):
        return self.now_s

    def spawn(self, group, process, delay_s=0.0):
        heapq.heappush(self.queue, (self.now_s + delay_s, next(self.order), group, process))

    def until(self, condition):
        while not condition():
            yield LOOK_S

    def run(self):
        with mock.patch.object(pace, "time", self):
            self.groups = [Group(self, *one) for one in enumerate(self.case.steps_s)]
            for group in self.groups:
                self.spawn(group, group.start(None))
            self.spawn(None, self.disturb())
            while self.queue:
                self.now_s, _, group, process = heapq.heappop(self.queue)
                if (group is None or group.alive) and (sleep_s := next(process, None)) is not None:
                    self.spawn(group, process, sleep_s)
                stuck = self.now_s > self.progress_s + 60 * self.round_s
                assert not stuck, f"no exchange ends: {[g.doing for g in self.groups if g.alive]}"
        self.check_calm_rounds()
        return self.seen

    # ---- the fleet: all survivors get the same result, each after a delay of its own

    def gather(self, group, name, value):
        members = [one for one in self.groups if one.first_round <= group.round]
        gather = self.gathers.setdefault((group.round, name), Gather(members))
        gather.given[group.number] = value
        others = [one for one in members if one.alive and one.attendance and one is not group]
        if group.doomed and others and all(one.missed for one in others):
            group.alive = False
            yield 0
        while gather.result is None:
            alive = [one.number for one in gather.members if one.alive]
            if all(number in gather.given for number in alive):
                gather.result = {number: gather.given[number] for number in alive}
            else:
                yield LOOK_S
        yield self.rng.uniform(0, DELAY_S)
        return gather.result

    def is_awaited(self, group):
        return (group.round, "headers") in self.gathers

    def let_in(self, donor):
        """Between two rounds of the fleet."""
        while self.waiting and not self.is_awaited(donor) and donor.record.count:
            self.groups.append(group := Group(self, len(self.groups), self.waiting.pop()))
            group.round = group.first_round = donor.round
            self.spawn(group, group.start(donor.record))

    def disturb(self):
        for at, kind, pick in self.case.faults:
            yield max(0.0, at * self.round_s - self.now_s)
            training = [one for one in self.groups if one.alive and one.attendance]
            if not training or ("kill" in kind and len(training) < 2):
                continue
            group = training[pick % len(training)]
            self.seen[kind] += 1
            if kind == "kill":
                group.alive = False
            elif kind == "kill in a poll":  # that only late groups answer
                for one in training:
                    one.doomed = one is group
                    if not one.doomed:
                        one.stalled_s = self.now_s + 3.5 * self.round_s
            elif kind == "join":
                self.waiting.append(min(self.case.steps_s) * (1 + pick % 4))
            elif "stall" in kind:
                group.stalled_s = self.now_s + self.round_s * (0.4 if kind == "stall" else 3.5)
            else:
                step_s = group.step_s * (2.5 if kind == "slowdown" else 0.4)
                group.step_s = min(max(step_s, self.round_s / 48), self.round_s * 0.7)
                group.slowest_s = max(group.slowest_s, group.step_s)
        yield from self.until(self.is_calm)
        for group in self.groups:
            group.doomed = False
        steps = self.case.schedule.inner_steps * self.case.schedule.accumulate
        newest = max(one.run.step for one in self.groups)
        self.calm_step = newest + SETTLING_ROUNDS * steps
        self.last_step = newest + CALM_ROUNDS * steps + self.rng.randrange(2) * steps // 2
        if self.rng.random() < 0.3:  # one group misses the end
            yield from self.until(lambda: self.newest.step >= self.last_step - steps)
            self.calm_step, self.seen["stall at the end"] = self.last_step, 1
            [one for one in self.groups if one.alive][-1].stalled_s = self.now_s + 4 * self.round_s

    def is_calm(self):
        alive = [one for one in self.groups if one.alive]
        return not self.waiting and all(g.attendance and g.stalled_s < self.now_s for g in alive)

    @property
    def newest(self):
        return next(reversed(self.records.values()))

    # ---- invariants

    def check_samples(self, group, first, total):
        known = self.draws.setdefault(group.run.step, (total, {}))
        assert known[0] == total, "groups disagree on the position in the data"
        if group.run.data.idle:
            self.seen["hurried"] += first is not None
            calm = self.calm_step <= group.run.step < self.last_step
            group.hurried += calm and first is not None
            return
        assert first is not None, "a group has no samples"
        assert first + group.samples <= total, "a group's samples are the next step's"
        for sample in range(first, first + group.samples):
            assert known[1].setdefault(sample, group) is group, "a sample is trained twice"

    def check_exchange(self, headers, elected):
        assert elected is not None, "an exchange has no contribution"
        for one in headers.values():
            assert one.purpose is not Purpose.TRAINING, "a group in training is passed over"
            assert one.history == elected.history, "the outer states differ"
            assert not one.purpose.contributes or one.subject == elected.subject, "unequal steps"

    def check_record(self, record, headers, sent):
        if record.round in self.records:
            assert self.records[record.round] == record, "groups conclude differently"
            return
        self.records[record.round], self.progress_s = record, self.now_s
        if record.purpose is Purpose.ROLL_CALL:
            return
        late = [g for g, one in headers.items() if one.purpose is Purpose.LATE]
        self.seen.update(late=len(late), admitted=len(record.admitted))
        assert not any(one.steps for one in record.roster if one.group in late), (
            "samples are set aside for a group that may stay away"
        )
        sent = {g: sent[g] for g, one in headers.items() if one.purpose.contributes}
        if total := sum(sent.values()):
            weights = sum(one.weight for one in headers.values())
            for group, samples in sent.items():
                assert abs(headers[group].weight / weights - samples / total) < 1e-9, (
                    "the average is not weighted by the samples that were trained"
                )
            steps = {g: samples / headers[g].samples for g, samples in sent.items()}
            moved = sum(headers[g].weight * steps[g] for g in sent) / record.weight
            plain = sum(sent[g] * steps[g] for g in sent) / total
            most = min(max(steps.values()), 1.5 * plain)
            assert abs(moved - (plain if record.purpose is Purpose.FINAL else most)) < 1e-6, (
                "the average stands for a wrong number of steps"
            )
        self.check_wait(record, late)

    def check_wait(self, record, late):
        """Of the groups that train all steps: neither too long nor too short."""
        schedule, before = self.case.schedule, self.previous(record)
        full = [one.group for one in before.roster if one.steps == schedule.inner_steps]
        arrived = self.arrived[record.purpose, record.step, record.fragment]
        overlap_s = before.round_s * schedule.overlap / schedule.inner_steps
        grace_s = min(max(before.round_s / 4 + overlap_s, 1.0), overlap_s + self.case.deadline_s)
        late = [number for number in late if not self.groups[number].behind]
        assert not late or self.now_s - min(arrived.values()) >= grace_s, (
            "a group is called late before its grace is over"
        )
        steps = schedule.overlap + schedule.inner_steps / 10 + 2
        for group in (self.groups[number] for number in late):
            stalled = group.stalled_s > min(arrived.values())
            assert stalled or not before.round_s or steps * group.slowest_s > grace_s, (
                "a group is late that could have ended its round early"
            )
        ready = [at_s for g, at_s in arrived.items() if g in full and self.groups[g].alive]
        if ready and before.round_s and not before.admitted:
            assert self.now_s - min(ready) <= grace_s + before.round_s / 10 + 1.0, (
                "the fastest group waits too long"
            )

    def previous(self, record):
        return next(one for one in self.records.values() if one.history == record.previous)

    def check_calm_rounds(self):
        """Some rounds after the last fault, all groups arrive together."""
        done, steps = [g for g in self.groups if g.doing == "done"], self.case.schedule.inner_steps
        assert len({one.progress.record.history for one in done}) == 1, "unequal ends"
        calm = [one for one in self.records.values() if self.calm_step < one.step < self.last_step]
        fastest_s = min(one.step_s for one in done)
        for group in done if calm else ():
            efforts = [one for r in calm for one in r.efforts if one.group == group.number]
            assert any(one.weight for one in efforts), "a group never contributes"
            if group.step_s > min(steps * fastest_s / 4, self.case.deadline_s):
                continue  # one step may outlast the grace
            plans = [one.steps for r in calm for one in r.roster if one.group == group.number]
            ideal = steps * fastest_s / group.step_s
            assert all(-0.5 - 0.08 * ideal <= ideal - n <= 1 + 0.08 * ideal for n in plans), (
                f"plans {plans} do not follow the speed, which allows {ideal:.1f} steps"
            )
            assert not any(one.missed for one in efforts), "a steady group is late"
            assert not group.hurried, "a steady group leaves out steps that were planned"
            assert sum(a != b for a, b in pairwise(plans)) <= 1, "noise changes a plan to and fro"
            self.seen["steady"] += 1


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
