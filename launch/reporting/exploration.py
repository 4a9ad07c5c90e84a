"""The result of ``ftrain explore``: its file, and its text for the terminal."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.wire import BAD_INPUT
from ftrain.recovery.protocol.exploration.findings import CANDIDATE, CONFIRMED, REFUTED, Finding
from ftrain.recovery.protocol.exploration.graph import FINISHED, Edge, Trial, additional_faults
from ftrain.recovery.protocol.exploration.search import Plan

RESULT_FILE = "exploration.json"
FOUND, NONE_FOUND, INCONCLUSIVE = "found", "none found", "inconclusive"


@dataclass(frozen=True, slots=True)
class Replay:
    """How to reproduce a finding."""

    schedule: str  # path of the file for faults.replay
    command: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Exploration:
    """``exploration.json``; docs/reference/explore.md explains the fields."""

    script: str
    budget_s: float
    elapsed_s: float
    interrupted: bool
    problem: str
    untried: tuple[str, ...]
    background: tuple[str, ...]
    findings: tuple[Finding, ...]
    replays: tuple[Replay, ...]  # of the first findings: all but the refuted ones
    edges: tuple[Edge, ...]
    trials: tuple[Trial, ...]

    @property
    def verdict(self) -> str:
        """Whether something is confirmed, nothing was found, or the search is incomplete."""
        if any(finding.status == CONFIRMED for finding in self.findings):
            return FOUND
        return INCONCLUSIVE if self.gap else NONE_FOUND

    @property
    def gap(self) -> str:
        """What the search could not do, and what to do about it; empty if it is complete."""
        if self.problem:
            return self.problem
        if self.untried:
            return f"no time to inject {', '.join(self.untried)}: raise --budget"
        if any(finding.status == CANDIDATE for finding in self.findings):
            return "no time to confirm or refute every candidate: raise --budget"
        if early := [str(trial.number) for trial in self.trials if trial.outcome == FINISHED]:
            return f"the script ended too early in trial {', '.join(early)}: give it more steps"
        return ""

    def encode(self) -> bytes:
        """Encode the result as JSON, replacing bytes of the user's text that are not UTF-8."""
        fields = {"verdict": self.verdict, **msgspec.to_builtins(self)}
        return json.dumps(fields, indent=1, ensure_ascii=False).encode(errors="replace")

    def __str__(self) -> str:
        outcomes = Counter(trial.outcome for trial in self.trials)
        counts = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
        lines = [
            f"{len(self.trials)} runs in {self.elapsed_s:.0f} s ({counts or 'none ended'}),"
            f" {len(self.edges)} causal edges{'; interrupted' if self.interrupted else ''}"
        ]
        for finding, replay in zip(self.findings, self.replays, strict=False):
            runs = len(finding.shown_by) + len(finding.not_shown_by)
            lines += [
                f"{finding.status}{' cascade' if finding.cycle else ''}: {finding}",
                f"  in {len(finding.shown_by)} of {runs} trials of {plan_text(finding)}",
                f"  {replay.command}",
            ]
        lines += [f"did not persist: {one}" for one in self.findings if one.status == REFUTED]
        if self.background:
            lines.append(f"seen without any injected fault: {', '.join(self.background)}")
        if self.gap:
            lines.append(f"incomplete: {self.gap}")
        elif self.verdict == NONE_FOUND:
            lines.append("no cascade found")
        return "\n".join(lines)


def read_exploration(directory: Path) -> Exploration:
    """The result in an exploration's directory; raises :class:`RunDirectoryError`."""
    path = directory / RESULT_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Exploration)
    except (OSError, *BAD_INPUT) as error:
        raise RunDirectoryError(
            f"{path} can't be read ({error}): run ftrain explore again"
        ) from None


def plan_text(one: Trial | Finding) -> str:
    """What was injected."""
    return str(Plan(0, one.probes, one.config))


def effects_text(trial: Trial, trials: Sequence[Trial]) -> str:
    """The further faults of a trial, or all faults of a profile run."""
    found = additional_faults(trial, trials) if trial.probes else trial.occurrences
    counts = Counter(one.site.fault for one in found)
    return ", ".join(f"{name} ×{count}" if count > 1 else name for name, count in counts.items())


def trial_line(trial: Trial, trials: Sequence[Trial]) -> str:
    """A finished trial in one line."""
    effects = effects_text(trial, trials) or ("nothing further" if trial.probes else "no faults")
    outcome = f"{trial.outcome}, " if trial.probes else ""
    return f"{trial.number:>2}. {plan_text(trial)} → {effects} ({outcome}{trial.length_s:.0f} s)"
