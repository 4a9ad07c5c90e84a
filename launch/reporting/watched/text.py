"""The findings of watched launches as lines, for the terminal and the page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from ftrain.launch.common.output.formatting import age_text, count_text
from ftrain.launch.reporting.diagnosis import named, one_line, syndrome_text
from ftrain.launch.reporting.watched.actions import OmittedAction, Outcome
from ftrain.launch.reporting.watched.cost import Cost
from ftrain.launch.reporting.watched.findings import ENOUGH_WATCHED_S, Answer, WatchFindings
from ftrain.launch.reporting.watched.lost_time import LostTime

QUESTION = "should we turn it on?"
ACTIONS_SHOWN = 20


def findings_lines(found: WatchFindings, launches: int) -> list[str]:
    """The facts and then the answer; ``launches``: how many the run has."""
    which = count_text(launches, "launch", "launches")
    if len(found.launches) < launches:
        which = f"{len(found.launches)} of {which}"
    return [
        f"watched: {which}, {_time_text(found.watched_s)}",
        *_action_lines(found),
        *loss_lines(found.lost),
        cost_line(found.cost),
        *_answer_lines(found),
    ]


def loss_lines(lost: LostTime) -> Iterator[str]:
    """The time lost.  The lines contain nothing but numbers from the logs."""
    hangs = f"time lost to hangs: {_time_text(lost.hangs_s)}"
    if lost.hangs:
        hangs += f" in {count_text(lost.hangs, 'hang')}"
    if lost.unknown_waits:
        hangs += f"; not known in full for {count_text(lost.unknown_waits, 'wait')}"
    yield hangs
    yield f"time lost to slow ranks and links: {_time_text(lost.slow_s)}"
    yield f"time lost to restarts: {_time_text(lost.restarts_s)}"
    if lost.restarts_within_s >= 0.05:
        yield f"  within launches: {_time_text(lost.restarts_within_s)}"
    if lost.queue_s or lost.restarts_between_s or lost.unknown_restarts:
        parts = [f"{_time_text(lost.queue_s)} in the queue"]
        if lost.restarts_between_s:
            parts.append(f"{_time_text(lost.restarts_between_s)} from there to the first step")
        if lost.unknown_restarts:
            launches = count_text(lost.unknown_restarts, "launch", "launches")
            parts.append(f"the time to the first step is not known for {launches}")
        yield f"  between launches: {', '.join(parts)}"
    repeats = [f"at least {lost.steps_repeated}"] if lost.steps_repeated else []
    if lost.unknown_repeats:
        repeats.append(f"not known for {count_text(lost.unknown_repeats, 'restart')}")
    if repeats:
        yield f"  steps done again, whose time is not included: {'; '.join(repeats)}"


def cost_line(cost: Cost | None) -> str:
    """What watching has cost.  The line contains nothing but numbers from the logs."""
    if cost is None:
        return "cost of watching: not known"
    step = "no step counted" if cost.step_s is None else f"{1e3 * cost.step_s:.3f} ms per step"
    return (
        f"cost of watching: {cost.start_s:.2f} s at start-up, {step}, {100 * cost.share:.2f} % of"
        f" the time in all; each agent used {100 * cost.agent_cores:.1f} % of a core"
    )


def _action_lines(found: WatchFindings) -> Iterator[str]:
    if not (actions := found.actions):
        yield "ftrain would have taken no action of its own"
        return
    alarms = found.false_alarms
    yield f"ftrain would have taken {_counts_text(len(actions), len(alarms))}"
    if len(actions) > ACTIONS_SHOWN:
        alarm_causes = Counter(one.report.cause for one in alarms)
        for cause, count in Counter(one.report.cause for one in actions).most_common():
            yield f"  {syndrome_text(cause)}: {_counts_text(count, alarm_causes[cause])}"
        yield f"  the newest {ACTIONS_SHOWN} (--json has all):"
    yield from (f"  {one_line(_action_text(one))}" for one in actions[-ACTIONS_SHOWN:])
    if found.overrides:
        yield f"overrides that avoid false alarms: {_overrides_text(found.overrides)}"


def _counts_text(actions: int, alarms: int) -> str:
    alarms_text = count_text(alarms, "false alarm") if alarms else "no false alarm"
    return f"{count_text(actions, 'action')}, with {alarms_text}"


def _action_text(action: OmittedAction) -> str:
    report = action.report
    cause = syndrome_text(report.cause)
    if report.ranks or report.nodes:
        cause += (
            f" ({named('rank', report.ranks) if report.ranks else named('node', report.nodes)})"
        )
    text = f"launch {action.launch}, step {report.step}: {cause}: {report.text}"
    if action.outcome is Outcome.NO_WAIT:
        return text
    took = "" if action.ended_s is None else _time_text(action.ended_s - action.began_s)
    if action.outcome is Outcome.OPEN:
        return f"{text}. It has lasted {took} so far"
    if action.outcome is Outcome.ENDED:
        return f"{text}. The ranks ended after {took}"
    text += ". False alarm: the job went on by itself"
    if took:
        text += f" after {took}"
    if action.sufficient_s is not None:
        return f"{text}; {report.setting}={action.sufficient_s} avoids that"
    return f"{text}; raise {report.setting} (how far is not known)" if report.setting else text


def _answer_lines(found: WatchFindings) -> Iterator[str]:
    lost = found.lost
    watched = _time_text(found.watched_s)
    if found.answer is Answer.TOO_EARLY:
        yield (
            f"answer: too little evidence yet. Training has not failed in {watched};"
            f" watch until it does, or for {ENOUGH_WATCHED_S / 3600:.0f} hours"
        )
        return
    if found.answer is Answer.YES:
        reason = count_text(lost.failures, "failure") if lost.failures else "a hang"
        took = _time_text(lost.hangs_s + lost.restarts_s)
        yield f"answer: yes. The job has had {reason} in {watched}; hangs and restarts took {took}"
    else:
        yield f"answer: only as a precaution. Training has not failed in {watched}"
    yield f"next step: preset=core {_overrides_text(found.overrides)}".rstrip()
    yield from _caveats(found.false_alarms)
    if found.without_session:
        yield "  for snapshots, the script also needs a Session, or --attach for its trainer"


def _caveats(alarms: Sequence[OmittedAction]) -> Iterator[str]:
    left = [one.report for one in alarms if one.sufficient_s is None]
    if keys := sorted({one.setting for one in left if one.setting}):
        yield f"  also raise {one_line(', '.join(keys))}; how far is not known"
    if count := sum(not one.setting for one in left):
        yield f"  no setting is known to avoid {count_text(count, 'false alarm')}"


def _overrides_text(values: Mapping[str, int]) -> str:
    return one_line(" ".join(f"{key}={value}" for key, value in values.items()))


def _time_text(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 120 else age_text(seconds)
