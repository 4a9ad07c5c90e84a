"""The time that watched launches have lost to hangs, slow ranks and restarts.

Hangs and restarts are spans of Unix time.  Where they overlap, the time belongs to the hang.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from ftrain.launch.common.run_files.events import FormationEvent, StallEvent, VerdictEvent
from ftrain.launch.reporting.pauses import detected_at
from ftrain.launch.reporting.watched.actions import OmittedAction, Outcome
from ftrain.launch.reporting.watched.launch_log import LaunchLog

Span = tuple[float, float]


@dataclass(slots=True)
class LostTime:
    """The sums over a run's watched launches."""

    hangs: int = 0
    hangs_s: float = 0.0
    unknown_waits: int = 0  # whose end or effect is not recorded, so `hangs_s` may lack time
    slow_s: float = 0.0
    failures: int = 0  # of ranks or launches that had trained
    restarts_within_s: float = 0.0
    restarts_between_s: float = 0.0  # without `queue_s`
    queue_s: float = 0.0  # from a failed launch's end to the start of the next
    unknown_restarts: int = 0  # the next launch has recorded no first step
    steps_repeated: int = 0  # at least
    unknown_repeats: int = 0  # restarts that `steps_repeated` lacks

    @property
    def restarts_s(self) -> float:
        """All the time of restarts, with the queue."""
        return self.restarts_within_s + self.restarts_between_s + self.queue_s


def lost_time(
    logs: Sequence[LaunchLog], actions: Sequence[OmittedAction]
) -> tuple[LostTime, list[Span]]:
    """The sums, and the hangs in the order of time.  ``logs`` has all launches of the run."""
    lost = LostTime()
    hangs: list[Span] = []
    within: list[Span] = []
    between: list[Span] = []
    counts_steps = any(sample.step for log in logs for sample in log.samples)
    for log, following in zip_longest(logs, logs[1:]):
        if not log.summary.account.watched:
            continue
        own = [one for one in actions if one.launch == log.number]
        spans, unknown_waits = _hangs(log, own, counts_steps=counts_steps)
        hangs += spans
        lost.unknown_waits += unknown_waits
        lost.slow_s += log.summary.account.diagnosis.lost_s
        within += _restarts_within(log, lost)
        # No restart avoids a time limit or Ctrl-C.  But a job that hangs is ended by a signal too.
        is_stuck = any(one.outcome is Outcome.ENDED for one in own)
        has_failed = log.has_failed and (is_stuck or not log.summary.signalled)
        lost.failures += has_failed and bool(log.summary.account.running_s)
        if has_failed and following is not None:
            between += _restart_between(log, following, lost)
    hangs = _merged(hangs)
    lost.hangs = len(hangs)
    lost.hangs_s = _length_s(hangs)
    lost.restarts_within_s = _length_beside_s(within, hangs)
    lost.restarts_between_s = _length_beside_s(between, hangs + within)
    return lost, hangs


def _hangs(
    log: LaunchLog, actions: Iterable[OmittedAction], *, counts_steps: bool
) -> tuple[list[Span], int]:
    """The hangs of a launch, and the number of waits that the log does not explain."""
    spans: list[Span] = []
    unknown: list[Span] = []
    doubtful: list[Span] = []  # unknown too, unless another record shows a hang then
    for one in actions:
        if one.outcome is Outcome.NO_WAIT or not one.report.waited_s:
            continue
        known = (one.began_s, one.ended_s or one.began_s + one.report.waited_s)
        # The ranks of a node may train on while its agent is silent.
        (doubtful if one.report.cause == "silent_node" else spans).append(known)
        if one.ended_s is None:
            unknown.append(known)
    for epoch, reported_s, waited_s in _reported_waits(log):
        advanced = log.has_advanced(epoch, reported_s, waited_s) if counts_steps else None
        if advanced or log.has_finished(epoch):
            continue
        began_s = reported_s - waited_s
        failed_s = log.ranks_ended_s(epoch)
        may_yet_end = log.is_live and failed_s is None
        outlasted_ranks = failed_s is not None and failed_s <= reported_s
        if outlasted_ranks or not (advanced is None or may_yet_end):
            spans.append((began_s, failed_s or log.ended_s))
        else:
            doubtful.append((began_s, reported_s))
    unknown += [one for one in doubtful if not any(a < one[1] and one[0] < b for a, b in spans)]
    return spans, len(_merged(unknown))


def _reported_waits(log: LaunchLog) -> Iterator[tuple[int, float, float]]:
    """The generation, the time and the length so far of each report of a wait."""
    epoch = 0
    for event in log.events:
        match event:
            case FormationEvent():
                epoch = event.formation.epoch
            case StallEvent():
                yield epoch, event.wall_s, event.data.stalled_s
            case VerdictEvent(evidence={"waited_s": float(waited_s) | int(waited_s)}):
                yield event.epoch, event.wall_s, waited_s


def _restarts_within(log: LaunchLog, lost: LostTime) -> list[Span]:
    """The spans of a launch's incidents.  Their other figures are added to ``lost``."""
    spans = []
    running_s = log.summary.account.running_s
    for incident in log.summary.incidents:
        began_s = detected_at(incident)
        spans.append((began_s, began_s + incident.restart_s))
        lost.failures += 0 < running_s < began_s
        lost.steps_repeated += incident.steps_recomputed
        lost.unknown_repeats += not incident.steps_known
    if (since_s := log.open_incident_s) is not None:
        spans.append((since_s, log.ended_s))
    return spans


def _restart_between(log: LaunchLog, following: LaunchLog, lost: LostTime) -> list[Span]:
    """The start of the launch after a failed one.  The other figures are added to ``lost``."""
    lost.queue_s += max(0.0, following.began_s - log.ended_s)
    account = following.summary.account
    if log.summary.account.running_s:
        sampled = log.samples[-1].step if log.samples else 0
        reached = max(sampled, log.summary.account.counted_step)
        # Step 0 is also recorded if a script has resumed at an unknown step.
        if 0 < account.first_step <= reached:
            lost.steps_repeated += reached - account.first_step
        else:
            lost.unknown_repeats += 1
    if not (account.running_s or following.has_failed):
        lost.unknown_restarts += 1
        return []
    return [(max(log.ended_s, following.began_s), account.running_s or following.ended_s)]


def _merged(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for began_s, ended_s in sorted(span for span in spans if span[0] < span[1]):
        if merged and began_s <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(ended_s, merged[-1][1]))
        else:
            merged.append((began_s, ended_s))
    return merged


def _length_s(spans: Iterable[Span]) -> float:
    return sum((ended_s - began_s for began_s, ended_s in _merged(spans)), 0.0)


def _length_beside_s(spans: list[Span], counted: list[Span]) -> float:
    return max(0.0, _length_s(spans + counted) - _length_s(counted))
