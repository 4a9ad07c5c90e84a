"""``ftrain report --html``: one page that holds its data, styles and chart library."""

from __future__ import annotations

import base64
import hashlib
import json
import time
from collections import Counter
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import jinja2
import numpy as np
from plotly.offline import get_plotlyjs

from ftrain.launch.common.output.formatting import (
    age_text,
    checks_text,
    count_text,
    end_text,
    size_text,
)
from ftrain.launch.common.run_files.events import (
    AuditEvent,
    CopyFailedEvent,
    DatasetEvent,
    FleetEvent,
    NumericsEvent,
    ProblemEvent,
    RepairEvent,
    ResizeEffectEvent,
    ResizeEvent,
    SpikeEvent,
    TracebackEvent,
    WithdrawnEvent,
)
from ftrain.launch.reporting.diagnosis import syndrome_text
from ftrain.launch.reporting.export import charts, heat_map
from ftrain.launch.reporting.export.output import replacing
from ftrain.launch.reporting.history import RunHistory, goodput, time_spent
from ftrain.launch.reporting.pauses import PART_NAMES
from ftrain.launch.reporting.trainers import trainer_lines
from ftrain.launch.reporting.watched.text import QUESTION, findings_lines
from ftrain.recovery.protocol.audit import Outcome

ROWS_MAX = 500  # of each list
VALUES_MAX = 50
_EVIDENCE_CHARS_MAX = 2000  # of one value

_Message = (
    ProblemEvent
    | NumericsEvent
    | SpikeEvent
    | AuditEvent
    | TracebackEvent
    | CopyFailedEvent
    | RepairEvent
    | WithdrawnEvent
    | FleetEvent
    | ResizeEvent
    | ResizeEffectEvent
)


def write(run: RunHistory, path: Path) -> None:
    """Write the page."""
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.filters |= {"duration": _duration, "date": _date, "end_text": end_text}
    environment.filters |= {"size": size_text, "syndrome": syndrome_text, "evidence": _evidence}
    scripts = [get_plotlyjs(), _asset("page.js")]
    digests = [base64.b64encode(hashlib.sha256(one.encode()).digest()).decode() for one in scripts]
    text = environment.from_string(_asset("page.html")).render(
        _content(run), scripts=scripts, digests=digests, style=_asset("page.css")
    )
    with replacing(path) as file:
        file.write(text.encode(errors="replace"))


def _content(run: RunHistory) -> dict[str, Any]:
    jobs = run.jobs
    names = sorted({name for job in jobs for name in job.steps.logged}, key=_loss_first)
    incidents = [(job, one) for job in jobs for one in job.incidents]
    incidents.sort(key=lambda pair: pair[1].detected_s)
    recovered = [one for _, one in incidents if one.recovered]
    recomputed = [one.steps_recomputed for one in recovered]
    logs = [("fleet", run.fleet_events), *((job.name, job.events) for job in jobs)]
    messages = [(who, event) for who, log in logs for event in log if isinstance(event, _Message)]
    messages = [(who, event) for who, event in messages if not _is_left_out(event)]
    messages.sort(key=lambda pair: pair[1].wall_s)
    step_s = np.concatenate([job.steps.step_s for job in jobs])
    memory_lag, disk_lag = charts.lag_charts(run)
    verdicts = [(job, one) for job in jobs for one in job.verdicts]
    verdicts.sort(key=lambda pair: pair[1].detected_s)
    stays = [(job, one) for job in jobs for one in job.quarantines]
    stays.sort(key=lambda pair: pair[1].began_s)
    probes = heat_map.shown_probes(run)
    longest = max(len(incidents), len(messages), len(verdicts), len(stays))
    return {
        "run": run,
        "now_s": time.time(),
        "notes": list(_notes(run, len(names), longest)),
        "question": QUESTION.capitalize(),
        "findings": [findings_lines(job.watched, len(job.launches)) for job in jobs if job.watched],
        "only_watched": all(
            job.watched and len(job.watched.launches) == len(job.launches) for job in jobs
        ),
        "steps": max(job.steps.completed for job in jobs),
        "step_s": np.median(step_s) if len(step_s) else None,
        "goodput": goodput(jobs),
        "recovery_s": np.median([one.pause_s for one in recovered]) if recovered else None,
        "recomputed": None if None in recomputed else sum(filter(None, recomputed)),
        "checks": (checks := Counter(one.check for one in recovered if one.check)),
        "checks_text": checks_text(checks),
        "spent": [(job, time_spent([job])) for job in jobs],
        "incident_count": len(incidents),
        "injected_count": sum(bool(one.injected) for _, one in incidents),
        "incidents": incidents[-ROWS_MAX:],
        "incident_label": charts.incident_label,
        "verdict_count": len(verdicts),
        "verdicts": verdicts[-ROWS_MAX:],
        "quarantines": stays[-ROWS_MAX:],
        "probes": probes,
        "phases": PART_NAMES,
        "messages": messages[-ROWS_MAX:],
        "names": names[:VALUES_MAX],
        "figures": {
            "values": [charts.step_chart(run, name) for name in names[:VALUES_MAX]],
            "step-time": [charts.step_chart(run, None)] if len(step_s) else [],
            "timeline": [charts.timeline_chart(run)] if run.ended_s > run.began_s else [],
            "memory-lag": [memory_lag] if memory_lag else [],
            "disk-lag": [disk_lag] if disk_lag else [],
            "links": [heat_map.heat_map(probe) for _, probe in probes],
        },
    }


def _notes(run: RunHistory, names: int, rows: int) -> Iterator[str]:
    """The program's trainers, changes of the data, and what the page leaves out."""
    for job in run.jobs:
        yield from trainer_lines(job.trainers)
        found = job.summary.latest.account.diagnosis if job.summary.latest else None
        if found and (step := found.learning_stopped_at) is not None:
            yield f"Nothing was learned since step {step}: the loss scaler skips every update."
        for number, launch in enumerate(job.summary.launches.values(), start=1):
            changes = [one.text for one in launch.problems if isinstance(one, DatasetEvent)]
            if changes:
                yield f"Launch {number}{f' of {job.name}' if job.name else ''}: {changes[0]}"
    if any(job.state == "no end recorded" for job in run.jobs):
        yield "A launch recorded no end: it was killed, or its hosts don't report here."
    if any(job.summary.dropped_events for job in run.jobs):
        yield "Old events were dropped to stay within events.bytes_max: totals are incomplete."
    if any(job.steps.truncated for job in run.jobs):
        yield "Old step records were dropped to stay within events.bytes_max."
    if hidden := sum(len(job.ranks) - len(charts.shown_ranks(run, job)) for job in run.jobs):
        yield f"The timeline omits {count_text(hidden, 'rank')}; --trace has all of them."
    if names > VALUES_MAX:
        yield f"The page has {VALUES_MAX} of {names} logged values; --parquet has all of them."
    probes = [probe for job in run.jobs for probe in job.probes]
    if len(probes) > heat_map.PROBES_MAX:
        yield f"The page has {heat_map.PROBES_MAX} of {len(probes)} link probes; --parquet has all."
    if any(len(heat_map.probed_nodes(probe)) > heat_map.NODES_MAX for probe in probes):
        yield f"A heat map shows the {heat_map.NODES_MAX} nodes with the worst links."
    if rows > ROWS_MAX:
        yield f"The lists show the newest {ROWS_MAX} entries; --parquet has all of them."


def _loss_first(name: str) -> tuple[bool, bool, str]:
    return name != "loss", "loss" not in name, name


def _evidence(value: object) -> str:
    text = value if isinstance(value, str) else json.dumps(_rounded(value), ensure_ascii=False)
    return text if len(text) <= _EVIDENCE_CHARS_MAX else f"{text[:_EVIDENCE_CHARS_MAX]}…"


def _rounded(value: object) -> object:
    if isinstance(value, dict):
        return {key: _rounded(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(_rounded, value))
    return float(f"{value:.4g}") if isinstance(value, float) and abs(value) < 1000 else value


def _asset(name: str) -> str:
    return files("ftrain.launch.reporting.export").joinpath(name).read_text("utf-8")


def _duration(seconds: float | None) -> str:
    if seconds is None:
        return "–"
    if seconds >= 120:
        return age_text(seconds)
    return f"{round(seconds * 1e3, 2):.3g} ms" if 0 < seconds < 0.9995 else f"{seconds:.3g} s"


def _date(wall_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(wall_s))


def _is_left_out(event: object) -> bool:
    passed = isinstance(event, AuditEvent) and event.data.outcome is Outcome.EQUAL
    return passed or isinstance(event, DatasetEvent)  # the notes have that
