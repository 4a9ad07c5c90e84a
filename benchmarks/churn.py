"""Members come, go, die and stand still while they work: nothing may be wrong, late or left over.

::

    python benchmarks/churn.py --minutes 10 [--tcp] [--hog] [--storms] [--kills] [--seed 1]

Two to ten members do all-reduces and broadcasts of three tags at once: one of 16 MiB, two of 1 KiB
to 16 MiB.  At random one is killed, stopped for a moment (0.1 to 0.5 s: it has to stay) or for 2 s
(it has to go), leaves in order or joins, and the coordinator is killed and started again; with
``--kills`` one is killed or spawned every 0.5 to 2 s and nothing else happens, as in PCCL's stress
test.  Members 0 and 1 live through all of it.  With ``--hog`` three processes for each core do
nothing but compute; with ``--storms`` members touch 256 MiB of new memory at random.

Checked all the time: every result, that all members have the same one (membership, digest, or that
it was undone), that numbers have no gaps in a life, that nobody is evicted who was not stopped for
long, that something ends at least every 20 s; at the end, that the two, and with ``--kills`` the
coordinator, usually have no more descriptors, threads and memory in the last quarter of the run
than in the second.

Times are from a fault until member 0 has a result of 16 MiB without the victim, whatever else
happens meanwhile; ring_faults.py measures one fault at a time.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

from churn_job import LARGE_TAG, hog, serve
from common import Record, merged, print_table, write_results
from fleets import Coordinator, StuckError, Worker, coordinated, hear

STEADY, MEMBERS_MAX = 2, 10
QUIET_S = 20.0  # without any operation that ends
_EARLY_S, _CALM_S, _REST_S = 10.0, 4.0, 1.5
_NEW_AIM = 0.05  # the chance, each time that something happens
_WORD_S = 10.0  # until who was stopped for long has heard whether it is out
_MORE = (4, 4, 64)  # of each resource
_MORE_WARMING, _WARM_S = (8, 8, 192), 300.0  # until a process has had its largest tensors
_MODES = ("tcp", "hog", "storms", "kills")
_RESOURCES = ("descriptors", "threads", "MiB")
_TOLD = {
    "join": "a member is started",
    "kill": "a member is killed",
    "leave": "a member is asked to leave",
    "lead": "the coordinator is killed",
}
_OUTCOMES = 20_000  # that are remembered


class Member(Worker):
    """One life."""

    def __init__(self, address: str, number: int, life: int, shares: bool) -> None:
        super().__init__(serve, address, number, life, shares)
        self.number, self.life = number, life
        self.next: dict[int, int] = {}
        self.done = 0
        self.view = 0  # of its newest result
        self.may_go = False  # it was stopped for long, or asked to leave
        self.out = False  # it was told that it is not in the fleet any more
        self.stopped_until = 0.0


class Churn:
    """One run."""

    def __init__(self, coordinator: Coordinator, options: argparse.Namespace) -> None:
        self.coordinator = coordinator
        self.options = options
        self.draw = random.Random(options.seed)
        self.members: list[Member] = []
        self.outcomes: dict[tuple[int, int], object] = {}
        self.wrong: list[str] = []
        self.faults: Counter[str] = Counter()
        self.happened: deque[tuple[float, str]] = deque(maxlen=200)
        self.ended = self.undone = 0
        self.lives = 0
        self.results: Counter[int] = Counter()  # of member 0, by tag
        self.struck: dict[int, tuple[str, float, int]] = {}  # still in results: how, when, view
        self.onward_s: dict[str, list[float]] = {"kill": [], "long": []}
        self.slowest: list[str] = []  # what happened in the longest time after a kill
        self.used: dict[str, list[tuple[int, int, int]]] = {}
        self.later: list[tuple[float, Callable[[], None]]] = []
        self.last_s = time.monotonic()
        self.coordinated = True
        self.aim = 3  # members that there are about to be
        for number in range(3):
            self.join(number)

    # ------------------------------------------------------------------ what happens

    def join(self, number: int) -> None:
        """A new life of a member."""
        self.lives += 1
        address, shares = self.coordinator.address, not self.options.tcp
        self.members.append(Member(address, number, self.lives, shares))

    def happen(self) -> None:
        """One thing at random."""
        now, draw = time.monotonic(), self.draw
        awake = [m for m in self.members if not m.may_go and now > m.stopped_until + _REST_S]
        mortal = [m for m in awake if m.number >= STEADY and m.view]
        absent = (
            set(range(MEMBERS_MAX)) - {member.number for member in self.members} - {*self.struck}
        )
        if draw.random() < _NEW_AIM:
            self.aim = draw.randint(STEADY, MEMBERS_MAX)
        changes = ("join",) * 3 if len(self.members) < self.aim else ("kill", "long", "leave")
        what = draw.choice(("moment", "moment", "lead", *changes))
        if self.options.kills:
            what = "join" if absent and (not mortal or draw.random() < 0.6) else "kill"
        if what == "join" and absent:
            self.join(draw.choice(sorted(absent)))
        elif what == "lead" and self.coordinated:
            self.coordinator.kill()
            self.coordinated = False
            self.later.append((now + draw.uniform(0, 1), self.lead))
        elif what == "moment" and awake:
            self.stop(draw.choice(awake), draw.uniform(0.1, 0.5))
        elif what in ("kill", "long", "leave") and mortal:
            victim = draw.choice(mortal)
            victim.may_go = True
            if what != "leave":
                self.struck[victim.number] = what, now, victim.view
            if what == "kill":
                self.remove(victim)
            elif what == "long":
                self.stop(victim, 2.0)
            else:
                victim.pipe.send("leave")
                victim.stopped_until = math.inf
        else:
            return
        self.faults[what] += 1
        if what in _TOLD:
            self.happened.append((now, _TOLD[what]))
        stormy = [member for member in awake if not member.may_go]
        if self.options.storms and stormy:
            draw.choice(stormy).pipe.send("storm")

    def lead(self) -> None:
        """The coordinator comes back."""
        self.coordinator.start()
        self.coordinated = True
        self.happened.append((time.monotonic(), "the coordinator is back"))

    def stop(self, member: Member, seconds: float) -> None:
        """For a while."""
        member.signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        self.happened.append((stopped_s, f"{member.number} stops for {seconds:.2f} s"))
        member.stopped_until = stopped_s + seconds

        def go_on() -> None:
            if member in self.members:
                member.signal(signal.SIGCONT)
                if not member.may_go and time.monotonic() - stopped_s >= 0.5:
                    self.faults["moment, overdue"] += 1  # this benchmark stood still
                    member.may_go = True
                self.later.append((time.monotonic() + _WORD_S, stays))

        def stays() -> None:  # it was not stopped for long enough
            member.may_go = time.monotonic() < member.stopped_until + _WORD_S
            if member in self.members and not member.may_go:
                self.struck.pop(member.number, None)

        self.later.append((member.stopped_until, go_on))

    def remove(self, member: Member) -> None:
        """It is no more."""
        member.kill()
        self.members.remove(member)

    # ------------------------------------------------------------------ what is checked

    def heard(self, worker: Worker, said: Any) -> None:
        """What a process says."""
        if worker is self.coordinator.worker:
            self.coordinator.heard(said)
            return
        assert isinstance(worker, Member)
        if said[0] == "ended":
            self.compare(worker, *said[1:])
        elif said[0] == "out" and not worker.out:
            worker.out = True
            if not worker.done:  # somebody else was lost while it came
                self.faults["come in vain"] += 1
            elif not worker.may_go:
                story = self.story(time.monotonic() - _WORD_S)
                self.wrong.append(
                    "\n".join([f"member {worker.number} was evicted: {said[1]}", *story])
                )

    def story(self, since_s: float) -> list[str]:
        """Faults and the coordinator's news since a moment, a line each."""
        told = sorted([*self.coordinator.news, *self.happened])
        return [f"{at_s - since_s:6.2f} s: {text}" for at_s, text in told if at_s >= since_s]

    def compare(self, member: Member, tag: int, number: int, outcome: Any, right: bool) -> None:
        """One operation's end."""
        self.last_s = time.monotonic()
        self.ended += 1
        self.undone += outcome == "undone"
        member.done += 1
        known = self.outcomes.setdefault((tag, number), outcome)
        if not right or known != outcome:
            why = f"is {outcome}, {'right' if right else 'wrong'}; elsewhere {known}"
            self.wrong.append(f"member {member.number}: {tag}, {number} {why}")
        if number != member.next.get(tag, number):
            self.wrong.append(f"member {member.number}: {number} after {member.next[tag] - 1}")
        member.next[tag] = number + 1
        if outcome != "undone":
            member.view = outcome[0]
            if member.number == 0:
                self.count(tag, *outcome[:2])
        while len(self.outcomes) > _OUTCOMES:
            del self.outcomes[next(iter(self.outcomes))]

    def count(self, tag: int, view: int, members: tuple[int, ...]) -> None:
        """A result of member 0: perhaps the first large one after a fault."""
        self.results[tag] += 1
        for victim, (what, struck_s, last_view) in list(self.struck.items()):
            if tag == LARGE_TAG and victim not in members and view > last_view:
                self.onward_s[what].append(self.last_s - struck_s)
                if what == "kill" and self.onward_s[what][-1] == max(self.onward_s[what]):
                    self.slowest = self.story(struck_s)
                del self.struck[victim]

    def look_after(self, seconds: float) -> None:
        """Listen for a while, and do what is due."""
        until_s = time.monotonic() + seconds
        while (now := time.monotonic()) < until_s:
            for due in [one for one in self.later if one[0] <= now]:
                self.later.remove(due)
                due[1]()
            workers: list[Worker] = [*self.members]
            workers += [self.coordinator.worker] if self.coordinated else []
            hear(workers, self.heard, 0.02)
            for member in [member for member in self.members if member.over or member.out]:
                if member.number < STEADY or not (member.may_go or member.out):
                    self.wrong.append(f"member {member.number} ended")
                self.remove(member)
            if now - self.last_s > QUIET_S:
                self.give_up()

    def give_up(self) -> None:
        """Nothing ends any more: have everybody say where it stands."""
        for member in self.members:
            member.signal(signal.SIGCONT)
            member.signal(signal.SIGUSR1)
            time.sleep(0.5)  # one stack trace after the other
        news = "\n".join(text for _, text in self.coordinator.news[-8:])
        raise StuckError(f"nothing has ended for {QUIET_S:g} s; stacks are above.\n{news}")

    def measure(self) -> None:
        """Note what those use that live through all of it."""
        steady: dict[str, Worker] = {f"member {m.number}": m for m in self.members[:STEADY]}
        steady |= {"the coordinator": self.coordinator.worker} if self.options.kills else {}
        for name, worker in steady.items():
            root = Path(f"/proc/{worker.process.pid}")
            pages = int((root / "statm").read_text().split()[1])
            counts = len(os.listdir(root / "fd")), len(os.listdir(root / "task"))
            mib = pages * os.sysconf("SC_PAGE_SIZE") >> 20
            self.used.setdefault(name, []).append((*counts, mib))

    def usual(self) -> dict[str, dict[str, list[float]]]:
        """Of each resource of each of them, the median in each quarter of the run: a storm or a
        change that is under way neither hides a leak nor looks like one."""
        return {
            name: {
                what: [median(each[n * len(each) // 4 :][: len(each) // 4 + 1]) for n in range(4)]
                for what, each in zip(_RESOURCES, zip(*used, strict=True), strict=True)
            }
            for name, used in self.used.items()
        }

    def leaks(self) -> list[str]:
        """What they have more of in the last quarter than in the second."""
        limits = _MORE if 60 * self.options.minutes >= _WARM_S else _MORE_WARMING
        return [
            f"{name}: {quarters[1]:.0f} {what}, later {quarters[3]:.0f}"
            for name, usual in self.usual().items()
            for (what, quarters), limit in zip(usual.items(), limits, strict=True)
            if quarters[3] > quarters[1] + limit
        ]

    def summary(self) -> str:
        """One line."""
        faults = ", ".join(f"{what} {count}" for what, count in sorted(self.faults.items()))
        here = len(self.members)
        return f"{self.ended} ends, {self.undone} undone, {here} here, {faults or 'no faults'}"


def run(options: argparse.Namespace, churn: Churn) -> float:
    """Until the time is over; returns how long it was, in seconds."""
    while not churn.results:
        churn.look_after(0.1)
    began_s = said_s = time.monotonic()
    end_s = began_s + 60 * options.minutes
    churn.look_after(min(_EARLY_S, 15 * options.minutes))
    while (now := time.monotonic()) < end_s and not churn.wrong:
        churn.measure()
        churn.happen()
        churn.look_after(churn.draw.uniform(*((0.5, 2.0) if options.kills else (0.2, 1.2))))
        if now - said_s >= 10:
            said_s = now
            print(f"{now - began_s:.0f} s: {churn.summary()}", flush=True)
    churn.look_after(_CALM_S)  # whatever was begun comes to its end
    churn.wrong += churn.leaks()
    return time.monotonic() - began_s


def record_of(churn: Churn, took_s: float) -> Record:
    """What is kept of a run."""
    return {
        "minutes": churn.options.minutes,
        "options": " ".join(f"--{mode}" for mode in _MODES if getattr(churn.options, mode)),
        "ended": churn.ended,
        "undone": churn.undone,
        "results_per_s": churn.results.total() / took_s,
        "large_results_per_s": churn.results[LARGE_TAG] / took_s,
        "onward_s": {
            what: {"count": len(each), "median": median(each), "longest": max(each)}
            for what, each in churn.onward_s.items()
            if each
        },
        "slowest": churn.slowest,
        "lives": churn.lives,
        "faults": dict(churn.faults),
        "resources": churn.usual(),
        "wrong": churn.wrong,
    }


def show(record: Record) -> None:
    """As a table."""
    signals = {"kill": "SIGKILL", "long": "SIGSTOP"}
    rows = [
        ["outcomes checked, of all members", record["ended"]],
        ["of those undone", record["undone"]],
        ["operations a second", f"{record['results_per_s']:.1f}"],
        ["of those of 16 MiB", f"{record['large_results_per_s']:.1f}"],
        *(
            [
                f"{signals[what]} to next success",
                "{median:.2f} s, at most {longest:.2f}".format(**s),
            ]
            for what, s in record["onward_s"].items()
        ),
        ["lives of members", record["lives"]],
        *sorted(record["faults"].items()),
        *(
            [f"{what} of {name}, by quarter", ", ".join(f"{one:.0f}" for one in quarters)]
            for name, usual in record["resources"].items()
            for what, quarters in usual.items()
        ),
        ["wrong", len(record["wrong"])],
    ]
    if record["slowest"]:
        print("in the longest time after a SIGKILL:", *record["slowest"], sep="\n")
    print_table(f"churn for {record['minutes']:g} minutes, {os.cpu_count()} cores", ("", ""), rows)


def main() -> None:
    """Run, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--minutes", type=float, default=10)
    for mode in _MODES:
        parser.add_argument(f"--{mode}", action="store_true")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # nothing may outlive it
    cores = os.cpu_count() or 1
    with coordinated(members_expected=3) as coordinator:
        churn = Churn(coordinator, options)
        hogs = [Worker(hog) for _ in range(3 * cores if options.hog else 0)]
        try:
            record = record_of(churn, run(options, churn))
        finally:
            for worker in (*churn.members, *hogs):
                if not worker.over:
                    worker.kill()
    show(record)
    if not options.no_results:
        write_results("churn", {"records": merged("churn", [record], "minutes", "options")})
    if churn.wrong:
        sys.exit("\n".join(churn.wrong[:10]))


if __name__ == "__main__":
    main()
