"""Turns what a running job logs into a list of faults, and tells when the job has settled."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import median
from typing import Any

from ftrain.comms.protocol.messages import FailureKind, RankFailure, RestoreLevel
from ftrain.recovery.protocol.exploration.probes import (
    RECOVERY,
    SPARE,
    TRAINING,
    WORKER,
    Site,
    site,
)
from ftrain.recovery.protocol.membership.roster import is_consequence

_SLOW_RATIO = 4.0  # steps or writes this many times longer than usual are a fault, not noise
_WINDOW_S = 2.0  # the shortest stall or slowdown that counts
_WINDOW_STEPS = 5
_TEXT_MAX = 300
_NAME_WORDS = 8

_NODE = re.compile(r"\bnode (\d+)")
# The first pattern that matches names the faults of a warning, or of a line of the supervisor.
_WARNINGS = (
    (r"snapshot manager ended", ("snapshot_manager_restart",)),
    (r"snapshot manager.*(replaced|slow)|no answer from the snapshot", ("slow_snapshot_manager",)),
    (r"fork server.*replaced", ("slow_fork_server",)),
    (r"the coordinator (was stopped|did not answer)", ("slow_coordinator",)),
    (r"the agent of node \d+ (was stopped|did not answer)", ("slow_agent",)),
    (r"no checkpoint could be written|can't be (recorded|stored)", ("checkpoint_failure",)),
    (r"no progress in phase", ("training_stall",)),
)
# ... and those of one part of the reason why the ranks were stopped.
_REASONS = (
    (r"was lost: it is silent", ("slow_agent", "node_loss")),
    (r"was lost", ("node_loss",)),
    (r"can't be restored", ("restore_failure",)),
    (r"died:|raised |can't continue:", ("rank_crash",)),
    (r"failed: .*fork", ("slow_fork_server",)),
    (r"failed:|\bhang|\bhung|\bwait|\bcollective", ("rank_hang",)),
)


@dataclass(frozen=True, slots=True)
class Occurrence:
    """One observed fault."""

    at_s: float  # since the launch
    site: Site
    text: str = ""


class Trace:
    """The faults of one run. All times are seconds since the launch.

    Args:
        usual_step_s: the median step time of the profile runs; 0 if there is none yet.
        usual_write_s: their longest checkpoint write.
        snapshot_steps: steps between two snapshots; 0 without snapshots, and None if the overhead
            budget chooses them. Until it announces its choice, only a lapse counts as a stall.
    """

    def __init__(
        self, usual_step_s: float = 0.0, usual_write_s: float = 0.0, snapshot_steps: int | None = 1
    ) -> None:
        self.occurrences: list[Occurrence] = []
        self.steps_s: list[float] = []  # when each step ended
        self.write_s = 0.0  # the longest checkpoint write
        self.error = ""  # why the launch failed
        self._usual_step_s = usual_step_s
        self._usual_write_s = usual_write_s
        self._snapshot_steps = math.inf if snapshot_steps is None else snapshot_steps
        self._phase = RECOVERY
        self._workers: set[int] = set()
        self._coordinators = 0
        self._generation = 0
        self._stop: tuple[float, str] | None = None  # time and phase of the last stop of the ranks
        self._stop_faults: set[str] = set()
        self._step = self._total_steps = self._step_generation = 0
        self._intervals_s: list[float] = []
        self._window_s: list[float] = []
        self._snapshot = (-1, 0, 0.0)  # newest; the step and time at which it was first seen
        self._fork_servers: dict[int, tuple[int, int]] = {}

    @property
    def step_s(self) -> float:
        """The median time from one step to the next."""
        return median(self._intervals_s or [0.0])

    @property
    def finished(self) -> bool:
        """Whether the script has made its last step."""
        return 0 < self._total_steps <= self._step + 1

    def add(self, at_s: float, fault: str, text: str = "", phase: str = "") -> None:
        """Record a fault; ``text`` says on which node it is."""
        named = _NODE.search(text)
        spare = named is not None and self._workers and int(named[1]) not in self._workers
        where = site(fault, SPARE if spare else WORKER, phase or self._phase)
        self.occurrences.append(Occurrence(round(at_s, 3), where, text[:_TEXT_MAX]))

    def event(self, at_s: float, event: Mapping[str, Any]) -> None:
        """Take a line of ``events.jsonl``."""
        kind, text, data = event["kind"], event.get("text", ""), event.get("data") or {}
        if kind == "launch":
            self._coordinators += 1
            if self._coordinators > 1:
                self.add(at_s, "coordinator_restart")
        elif kind == "phase":
            self._phase_began(at_s, data["phase"], text)
        elif kind == "formation":
            self._formed(at_s, event["formation"])
        elif kind == "failed_start":
            self._reasons(text.partition(": ")[2])
        elif kind == "incident":
            self._reasons("; ".join(f"node {node} {why}" for node, why in event["nodes"]))
        elif kind == "warning":
            for fault in _match(_WARNINGS, text) or (f"warning: {_without_numbers(text)}",):
                self.add(at_s, fault, text)
        elif kind == "verdict" and event.get("links"):
            self.add(at_s, "slow_link", text)
        elif kind == "quarantine" and not data.get("released"):
            self.add(at_s, "quarantine", text)
        elif kind == "written":
            self._written(at_s, data.get("seconds", 0.0), text)
        elif kind == "schedule" and self._snapshot_steps:
            # The interval may double before that is announced.  0: only for checkpoints.
            self._snapshot_steps = 2 * data["snapshot_steps"]
        elif kind == "lapse" and data["tier"] != "final" and not data.get("ended"):
            self.add(at_s, f"{data['tier']}_stall", text)
        elif kind == "total_steps":
            self._total_steps = data["total_steps"]
        elif kind == "error":
            self.error = text

    def console(self, at_s: float, line: str) -> None:
        """Take a line that the launch printed: the supervisor writes no events."""
        if line.startswith(("ftrain: the coordinator ", "ftrain: the agent of ")):
            for fault in _match(_WARNINGS, line):
                self.add(at_s, fault, line.removeprefix("ftrain: "))

    def fork_server(self, at_s: float, node: int, agent_pid: int, pid: int) -> None:
        """Take a node's current fork server, whose restarts are not logged."""
        before = self._fork_servers.get(node)
        if pid:
            self._fork_servers[node] = agent_pid, pid
            if before is not None and before[0] == agent_pid and before[1] != pid:
                self.add(at_s, "fork_server_restart", f"node {node} has a new fork server")

    def step(self, at_s: float, step: int, generation: int) -> None:
        """Take a completed step of rank 0."""
        if self.steps_s and generation == self._step_generation:
            self._interval(at_s, at_s - self.steps_s[-1])
        self.steps_s.append(at_s)
        self._step, self._step_generation = step, generation

    def snapshot(self, at_s: float, step: int, snapshot_step: int) -> None:
        """Take a sample of the job's step and of its newest snapshot."""
        known, since_step, since_s = self._snapshot
        behind = step - since_step > 2 * self._snapshot_steps + _WINDOW_STEPS
        if snapshot_step != known or self._phase != TRAINING:
            self._snapshot = snapshot_step, step, at_s
        elif self._snapshot_steps and behind and at_s - since_s >= _WINDOW_S:
            self.add(at_s, "snapshot_stall", f"step {step} has the snapshot of step {known}")
            self._snapshot = known, step, at_s

    def trains(self, now_s: float) -> bool:
        """Whether the job completes steps at this moment, or has completed all."""
        fresh = bool(self.steps_s) and now_s - self.steps_s[-1] < self._stall_s
        return self._phase == TRAINING and (fresh or self.finished)

    def settled(self, now_s: float, since_s: float, quiet_s: float, noise: Collection[str]) -> bool:
        """Whether it has trained for ``quiet_s`` without a fault, after ``since_s``."""
        faults_s = [one.at_s for one in self.occurrences if one.site.fault not in noise]
        since_s = max([since_s, *faults_s])
        stepped = len(self.steps_s) >= _WINDOW_STEPS and self.steps_s[-_WINDOW_STEPS] > since_s
        return now_s - since_s >= quiet_s and self.trains(now_s) and (stepped or self.finished)

    @property
    def _stall_s(self) -> float:
        return max(_WINDOW_S, 2 * _WINDOW_STEPS * (self._usual_step_s or self.step_s))

    def _interval(self, at_s: float, interval_s: float) -> None:
        if self._intervals_s and interval_s > self._stall_s:
            self.add(at_s, "training_stall", f"no step for {interval_s:.1f} s", TRAINING)
        self._intervals_s.append(interval_s)
        self._window_s.append(interval_s)
        if len(self._window_s) < _WINDOW_STEPS or sum(self._window_s) < _WINDOW_S:
            return
        window_s, self._window_s = self._window_s, []
        # The machine's load may have changed since the profile runs: this run's start counts too.
        usual_s = max(self._usual_step_s, median(self._intervals_s[:_WINDOW_STEPS]))
        if median(window_s) > _SLOW_RATIO * usual_s:
            text = f"steps take {median(window_s):.3g} s instead of {usual_s:.3g} s"
            self.add(at_s - sum(window_s), "slow_rank", text, TRAINING)

    def _written(self, at_s: float, seconds: float, text: str) -> None:
        self.write_s = max(self.write_s, seconds)
        if self._usual_write_s and seconds > max(_WINDOW_S, _SLOW_RATIO * self._usual_write_s):
            self.add(at_s - seconds, "slow_disk", text, TRAINING)

    def _phase_began(self, at_s: float, phase: str, text: str) -> None:
        if phase == "stopping":
            self._stop, self._stop_faults = (at_s, self._phase), set()
            self._reasons(text)
        if phase != "recovering":  # that is a new coordinator, which the ranks don't notice
            self._phase = TRAINING if phase == "running" else RECOVERY

    def _reasons(self, text: str) -> None:
        """Why the ranks were last stopped; later messages know more than the first."""
        if self._stop is None:
            return
        for part in text.split("; "):
            if " raised " in part and is_consequence(
                RankFailure(0, FailureKind.EXCEPTION, part, 0)
            ):
                continue
            for fault in _match(_REASONS, part):
                if fault not in self._stop_faults:
                    self._stop_faults.add(fault)
                    self.add(self._stop[0], fault, part, self._stop[1])

    def _formed(self, at_s: float, formation: Mapping[str, Any]) -> None:
        if 0 < self._generation < formation["epoch"]:
            self.add(at_s, "rank_restart", f"generation {formation['epoch']} starts")
            level = formation["restore"]["level"]
            if (
                self.steps_s
                and self._snapshot_steps
                and level in (RestoreLevel.DURABLE, RestoreLevel.FRESH)
            ):
                self.add(at_s, "rollback", "no snapshot in memory could be restored")
        self._generation = formation["epoch"]
        # A node that was replaced stays one: the incident that names its loss comes later.
        self._workers |= {place["node"] for place in formation["places"]}


def _match(table: tuple[tuple[str, tuple[str, ...]], ...], text: str) -> tuple[str, ...]:
    return next((faults for pattern, faults in table if re.search(pattern, text)), ())


def _without_numbers(text: str) -> str:
    """A name for a warning that is the same in every run."""
    words = [word for word in re.sub(r"^node \d+: ", "", text).split() if "/" not in word]
    more = " …" if len(words) > _NAME_WORDS else ""
    return re.sub(r"\d+(\.\d+)?", "N", " ".join(words[:_NAME_WORDS])) + more
