"""Faults in one of three groups that train together, and what becomes of all of them."""

from __future__ import annotations

import itertools
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from common import Record, StepFiles, median_step_s
from replica_arms import LAYERS, Arm, Groups, running

GROUPS = 3
_START_S = 90.0
_STRIKE_S = 20.0
_AGREE_S = 15.0
_EXIT_S = 5.0
_NEWEST = 8  # steps


class StuckError(RuntimeError):
    """The groups do not come to train together."""


@dataclass(frozen=True, slots=True)
class Fault:
    """``order`` is what one rank does, as the job reads it; empty: none of them has a fault."""

    title: str
    order: str = ""
    coordinator: bool = False  # is killed, behind the rank if there is one


FAULTS = {
    "kill": Fault("SIGKILL between steps", "kill boundary"),
    **{
        f"backward-{number + 1}": Fault(f"... in backward, bucket {number + 1}", f"kill {number}")
        for number in range(LAYERS)
    },
    "stop": Fault("SIGSTOP between steps", "stop boundary"),
    "stop-2": Fault("... in backward, bucket 2", "stop 1"),
    "coordinator-kill": Fault("coordinator and a rank killed", "kill boundary", coordinator=True),
    "coordinator": Fault("coordinator killed", coordinator=True),
    "hang": Fault("Python hangs between steps", "hang boundary"),
}


@dataclass(frozen=True, slots=True)
class Patience:
    """How long things are waited for, in seconds."""

    onward_s: float  # the others' next step; as long is watched when only the coordinator died
    back_s: float  # until the one with the fault is back, after that


class Run:
    """Three groups of one arm that train; faults come one after the other."""

    def __init__(self, groups: Groups, patience: Patience, rng: random.Random) -> None:
        self._groups, self._patience, self._rng = groups, patience, rng
        self._read = StepFiles(groups.folder).read
        self.whole = True  # all are there, as if nothing had happened

    def strike(self, fault: Fault) -> Record:
        """Commit a fault, and tell what came of it."""
        self._gather()
        victim = self._rng.randrange(GROUPS) if fault.order else -1
        pids = {record["rank"]: record["epoch"] for record in self._read()}
        step_s = median_step_s(self._read()[-_NEWEST * GROUPS :])
        struck_ns = self._commit(fault, victim)
        done = max(r["step"] for r in self._read() if r["t_ns"] <= struck_ns)
        others = {rank: pid for rank, pid in pids.items() if rank != victim}

        def onward() -> dict[int, Record]:  # the first step of each that needed no lost one
            later = [r for r in self._read() if r["step"] > done and r["epoch"] == pids[r["rank"]]]
            return {r["rank"]: r for r in reversed(later) if r["rank"] in others}

        def settled() -> bool:
            ahead = onward()
            return all(rank in ahead or not alive(pid) for rank, pid in others.items())

        if victim < 0:
            until(lambda: not all(map(alive, others.values())), self._patience.onward_s)
        else:
            until(settled, self._patience.onward_s)
        ended_ns = time.monotonic_ns()
        if not all(map(alive, others.values())):  # who goes down with it does so soon
            until(lambda: not any(map(alive, others.values())), _EXIT_S)
        exited = [rank for rank, pid in others.items() if not alive(pid)]
        found: Record = {"done": done, "exited": len(exited), "ended_s": _s(ended_ns, struck_ns)}
        found["step_s"] = step_s
        mine = [r for r in self._read() if r["step"] >= done and r["epoch"] in others.values()]
        if victim < 0:
            found["pause_s"] = longest_pause(mine, ended_ns)
        elif len(first := onward()) == len(others):
            found["onward_s"] = max(_s(r["t_ns"], struck_ns) for r in first.values())
        found["discarded"] = discarded(mine)
        missing = [*exited, *([victim] if victim >= 0 else [])]
        if exited or victim < 0 or "onward_s" in found:
            found |= self._return(missing, pids, struck_ns)
        self.whole = not exited and (victim < 0 or "back_s" in found)
        here = [rank for rank in pids if rank not in missing or "back_s" in found]
        goes_on = victim < 0 or "onward_s" in found or "back_s" in found
        found["equal"] = self._agree(here) if goes_on else None
        if "back_s" in found and "onward_s" in found and not exited:
            since = [r for r in self._read() if r["step"] > done and r["epoch"] in others.values()]
            found["rejoin_step_s"] = longest_pause(since, max(r["t_ns"] for r in since))
        return found

    def _gather(self) -> None:
        """Until all take part, and have for some steps."""

        def together() -> bool:
            newest = [[r for r in self._read() if r["rank"] == n][-_NEWEST:] for n in range(GROUPS)]
            return all(
                len(rows) == _NEWEST and all(r["members"] == GROUPS for r in rows)
                for rows in newest
            )

        if not until(together, _START_S):
            raise StuckError(f"no common training in {_START_S:g} s:\n{self._groups.tail()}")
        time.sleep(self._rng.uniform(0, 0.3))  # so that faults come at any moment of a step

    def _commit(self, fault: Fault, victim: int) -> int:
        folder = self._groups.folder
        struck = folder / "struck"
        struck.unlink(missing_ok=True)
        if fault.order:
            fresh = folder / "order"
            fresh.write_text(fault.order)
            fresh.rename(folder / f"fault-{victim}")
            if not until(lambda: struck.exists() and bool(struck.read_text()), _STRIKE_S):
                raise StuckError(f"the fault was not committed:\n{self._groups.tail()}")
        if fault.coordinator:
            self._groups.kill_coordinator()
        return int(struck.read_text()) if fault.order else time.monotonic_ns()

    def _return(self, missing: list[int], pids: dict[int, int], struck_ns: int) -> Record:
        """When all who were lost take part again, as new processes."""

        def back() -> dict[int, Record]:
            new = [r for r in self._read() if r["epoch"] != pids[r["rank"]]]
            full = [r for r in new if r["t_ns"] > struck_ns and r["members"] == GROUPS]
            return {r["rank"]: r for r in reversed(full) if r["rank"] in missing}

        if not missing or not until(lambda: len(back()) == len(missing), self._patience.back_s):
            return {}
        last = max(back().values(), key=lambda r: r["t_ns"])
        return {
            "back_s": _s(last["t_ns"], struck_ns),
            "start_s": _s(last["t_ns"], last["born_ns"]),
            "back_at": min(r["step"] for r in back().values()),
        }

    def _agree(self, ranks: list[int]) -> bool | None:
        """Whether these have the same weights after a later step; None: nobody got there."""
        began_ns = time.monotonic_ns()

        def common() -> list[set[str]]:
            weights: dict[int, dict[int, str]] = {}
            for r in self._read():
                if r["t_ns"] > began_ns and "weights" in r:
                    weights.setdefault(r["step"], {})[r["rank"]] = r["weights"]
            return [set(each.values()) for each in weights.values() if len(each) == len(ranks)]

        if len(ranks) < 2 or not until(lambda: bool(common()), _AGREE_S):
            return None
        return all(len(each) == 1 for each in common())


class Trials:
    """Faults of one arm, in the same run for as long as all come together again after them."""

    def __init__(self, arm: Arm, patience: Patience, seed: int) -> None:
        self._arm, self._patience, self._rng = arm, patience, random.Random(seed)
        self._stack = ExitStack()
        self._run: Run | None = None

    def __enter__(self) -> Trials:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def some(self, fault: Fault, count: int, time_s: float) -> list[Record]:
        """Faults of one kind, until they are enough or the time is up, but at least one."""
        found: list[Record] = []
        end_s = time.monotonic() + time_s
        while not found or (len(found) < count and time.monotonic() < end_s):
            if self._run is None or not self._run.whole:
                self._run = self._begin()
            found.append(self._run.strike(fault))
        return found

    def _begin(self) -> Run:
        self._stack.close()
        folder = Path(
            self._stack.enter_context(tempfile.TemporaryDirectory(prefix="ftrain-bench-"))
        )
        groups = self._stack.enter_context(running(self._arm, "10 M", GROUPS, 10**6, folder))
        return Run(groups, self._patience, self._rng)


def alive(pid: int) -> bool:
    """Whether it has not ended, waited for or not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def until(true: Callable[[], bool], timeout_s: float) -> bool:
    """Wait for something; whether it came."""
    end_s = time.monotonic() + timeout_s
    while not true():
        if time.monotonic() > end_s:
            return False
        time.sleep(0.02)
    return True


def longest_pause(records: list[Record], ended_ns: int) -> float:
    """Of any rank, between two steps or before the end."""
    longest = 0
    for rank in {record["rank"] for record in records}:
        times = [*(r["t_ns"] for r in records if r["rank"] == rank), ended_ns]
        longest = max(longest, *(b - a for a, b in itertools.pairwise(times)))
    return longest / 1e9


def discarded(records: list[Record]) -> int:
    """Steps that were computed and thrown away, by the rank that had most of them."""
    most = 0
    for rank in {record["rank"] for record in records}:
        steps = [record["step"] for record in records if record["rank"] == rank]
        most = max(most, sum(a == b for a, b in itertools.pairwise(steps)))
    return most


def _s(after_ns: int, before_ns: int) -> float:
    return (after_ns - before_ns) / 1e9
