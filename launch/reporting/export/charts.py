"""The page's charts, as Plotly figures whose size does not grow with the number of steps.

Plotly interprets tags in its labels, so any text that comes from a log is escaped.
"""

from __future__ import annotations

import html
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from itertools import cycle
from typing import Any

import numpy as np

from ftrain.launch.reporting.history import JobHistory, RunHistory
from ftrain.launch.reporting.steps import Floats, Ints, step_of
from ftrain.launch.reporting.timeline import Span, job_spans, marks, rank_spans, slow_spans

Figure = dict[str, Any]
Trace = dict[str, Any]

POINTS_MAX = 1000  # per line
RANK_ROWS_MAX = 32
_TEETH_MAX = 80  # a denser sawtooth is drawn as its peaks
_NUMBERED_MAX = 20  # more incidents than this get a marker only

BLUE, RED, ORANGE, GREEN = "#3b73c4", "#d6403f", "#f0a030", "#2f9466"
PURPLE, GREY, INK, YELLOW = "#8a5fc0", "#aab2bd", "#3a4350", "#ecd04a"
_GROUP_COLORS = (BLUE, GREEN, PURPLE, "#2aa7b8", "#a5713f", "#cf64a5", INK)
_LEVEL_COLORS = {"memory": BLUE, "parity": PURPLE, "disk": GREEN, "object store": INK}
_SPAN_COLORS = {
    "start": GREY,
    "training": BLUE,
    "rolled back": ORANGE,
    "detection": "#f2b8b5",
    "restart": RED,
    "straggler": YELLOW,
}
_MARKERS = {
    "checkpoint": ("diamond", GREEN),
    "upload": ("triangle-up", INK),
    "coordinator restart": ("square", PURPLE),
    "injected fault": ("triangle-down", ORANGE),
    "failure": ("x", "#8f1414"),
    "verdict": ("circle", INK),
    "quarantine": ("hexagon", "#cf64a5"),
}


def step_chart(run: RunHistory, name: str | None) -> Figure:
    """A logged value by step, or the step time if ``name`` is None, with incidents marked."""
    traces: list[Trace] = []
    for job, color in zip(run.jobs, cycle(_GROUP_COLORS)):
        if name is None:
            keys, values = job.steps.keys, job.steps.step_s
        elif column := job.steps.logged.get(name):
            keys, values = column.keys, column.mean
        else:
            continue
        steps, lost, finite = step_of(keys), job.steps.is_superseded(keys), np.isfinite(values)
        label = job.name or ("slowest rank" if name is None else "mean of ranks")
        traces += _line(label, steps[~lost & finite], values[~lost & finite], color)
        if len(at := _thin(np.flatnonzero(lost & finite))):
            marker = {"color": ORANGE, "size": 4}
            traces.append(_trace("rolled back", steps[at], values[at], "markers", marker=marker))
        if len(at := _thin(np.flatnonzero(~finite))):
            style = {"marker": {"color": INK, "symbol": "x"}, "yaxis": "y2", "hoverinfo": "x+name"}
            traces.append(_trace("not finite", steps[at], [0.9] * len(at), "markers", **style))
    y_axis = _axis()
    if name is None:
        drawn = [y for trace in traces for y in trace["y"] if y > 0] or [1]
        ratio = max(drawn) / min(drawn)
        y_axis = _axis("seconds", rangemode="tozero", hoverformat=".3~r")
        if ratio > 10:  # a slow first step must not flatten the others
            y_axis |= {"type": "log", "tickformat": "~r", "dtick": 1 if ratio > 300 else "D2"}
    overlay = {"overlaying": "y", "range": [0, 1.04], "visible": False, "fixedrange": True}
    return _figure([*traces, *_incident_marks(run)], _axis("step"), y_axis, yaxis2=overlay)


def _incident_marks(run: RunHistory) -> Iterator[Trace]:
    found = [(job, one) for job in run.jobs for one in job.incidents]
    found = [(job, one) for job, one in found if one.step is not None]
    steps, few = [one.step for _, one in found], len(found) <= _NUMBERED_MAX
    if not found:
        return
    yield _trace(
        "incident",
        steps,
        [1] * len(steps),
        "markers+text" if few else "markers",
        yaxis="y2",
        cliponaxis=False,
        marker={"color": RED, "symbol": "triangle-down", "size": 10 if few else 6},
        text=[incident_label(job, one.number) for job, one in found],
        textposition="top center",
        textfont={"color": RED},
        hovertext=[_label(f"{job.name} {one.text}") for job, one in found],
        hoverinfo="text",
    )
    if few:
        x, y = [at for step in steps for at in (step, step, None)], [0, 1, None] * len(steps)
        line = {"color": RED, "width": 1, "dash": "dot"}
        yield _trace("incident", x, y, "lines", yaxis="y2", line=line, hoverinfo="skip")


def incident_label(job: JobHistory, number: int) -> str:
    """How charts and tables refer to an incident."""
    return str(number) if job.group is None else f"g{job.group}.{number}"


def lag_charts(run: RunHistory) -> tuple[Figure | None, Figure | None]:
    """The lag of the copies in memory and of the checkpoints, whose scales differ widely."""
    unit_s, x_axis = _time_axis(run)
    panels: tuple[list[Trace], list[Trace]] = [], []
    for job, group_color in zip(run.jobs, cycle(_GROUP_COLORS)):
        for level, (wall_s, lag) in job.protection_lag().items():
            color = group_color if job.name else _LEVEL_COLORS[level]
            x, name = (wall_s - run.began_s) / unit_s, f"{job.name} {level}".strip()
            if len(lag) > POINTS_MAX and np.count_nonzero(np.diff(lag) < 0) > _TEETH_MAX:
                firsts = np.linspace(0, len(lag), _TEETH_MAX, endpoint=False).astype(int)
                peaks, name = np.maximum.reduceat(lag, firsts), f"{name}, peak"
                x, lag = np.append(x[firsts], x[-1]), np.append(peaks, peaks[-1])
            dash = "dot" if level in ("parity", "object store") else "solid"
            panels[level not in ("memory", "parity")].extend(
                _line(name, x, lag, color, dash=dash, shape="hv")
            )
    figures = []
    for traces in panels:
        top = max([2, *(max(trace["y"]) for trace in traces)])
        y_axis = _axis(
            "steps behind",
            tickformat="~s",
            range=[-0.05 * top, 1.1 * top],
            dtick=1 if top < 6 else None,
        )
        figures.append(_figure(traces, x_axis, y_axis, height=190) if traces else None)
    return figures[0], figures[1]


def shown_ranks(run: RunHistory, job: JobHistory) -> list[int]:
    """The ranks that have a row in the timeline; those in incidents and verdicts come first."""
    ranks = sorted(job.ranks, key=lambda rank: rank not in job.suspects)
    return sorted(ranks[: max(1, RANK_ROWS_MAX // len(run.jobs))])


def timeline_chart(run: RunHistory) -> Figure:
    """A row for each job, and one for each of its ranks."""
    unit_s, x_axis = _time_axis(run)
    labels: list[str] = []
    by_kind: dict[str, list[tuple[int, Span]]] = defaultdict(list)
    for job in run.jobs:
        ranks = shown_ranks(run, job)
        rows = {rank: row for row, rank in enumerate([None, *ranks], start=len(labels))}
        labels += [f"<b>{job.name or 'job'}</b>", *(f"rank {rank}" for rank in ranks)]
        for span in (*job_spans(job), *rank_spans(job), *slow_spans(job), *marks(job)):
            if span.rank in rows:
                by_kind[span.kind].append((rows[span.rank], span))
            elif span.kind in ("failure", "verdict"):
                by_kind[span.kind].append((rows[None], span))
    traces = []
    for kind, color in _SPAN_COLORS.items():
        points: list[tuple[float | None, int | None, str]] = []
        for row, span in by_kind[kind]:
            begin, end = (span.begin_s - run.began_s) / unit_s, (span.end_s - run.began_s) / unit_s
            text = _label(f"{kind}, {span.end_s - span.begin_s:,.2f} s: {span.text}")
            points += [(at, row, text) for at in (begin, (begin + end) / 2, end)]
            points.append((None, None, ""))
        if points:  # thick lines draw far faster than bars
            x, y, texts = zip(*points, strict=True)
            line = {"color": color, "width": 6 if kind == "straggler" else 16}
            traces.append(_trace(kind, x, y, "lines", line=line, text=texts, hoverinfo="text"))
    for kind, (symbol, color) in _MARKERS.items():
        if found := [by_kind[kind][at] for at in _thin(np.arange(len(by_kind[kind])))]:
            few = len(found) <= 50
            line = {"color": "white", "width": int(few)}
            marker = {"symbol": symbol, "color": color, "size": 10 if few else 5, "line": line}
            x = tuple((span.begin_s - run.began_s) / unit_s for _, span in found)
            texts = tuple(_label(f"{kind}: {span.text}") for _, span in found)
            style = {"marker": marker, "text": texts, "hoverinfo": "text"}
            traces.append(_trace(kind, x, [row for row, _ in found], "markers", **style))
    y_axis = _axis(tickvals=list(range(len(labels))), ticktext=labels, showgrid=False)
    y_axis |= {"range": [len(labels) - 0.4, -0.6], "fixedrange": True}
    return _figure(traces, x_axis, y_axis, height=84 + 24 * len(labels))


def _line(
    name: str, x: Floats | Ints, y: Floats | Ints, color: str, **style: str
) -> Iterator[Trace]:
    """A line.  A long one is the mean of each bucket, in a band from its minimum to its maximum."""
    line = {"color": color, "width": 1.5, **style}
    if len(x) <= POINTS_MAX:
        yield _trace(name, x, y, "lines+markers" if len(x) < 10 else "lines", line=line)
        return
    edges = np.linspace(0, len(x), POINTS_MAX + 1).astype(int)
    firsts = edges[:-1]
    x = x[(firsts + edges[1:]) // 2]
    yield _trace(name, x, np.add.reduceat(y, firsts) / np.diff(edges), "lines", line=line)
    pale = "rgba({},{},{},0.25)".format(*bytes.fromhex(color[1:]))
    band = {"line": {"color": pale, "width": 1}, "fillcolor": pale}
    yield _trace(name, x, np.minimum.reduceat(y, firsts), "lines", **band)
    yield _trace(name, x, np.maximum.reduceat(y, firsts), "lines", fill="tonexty", **band)


def _thin(indices: Ints) -> Ints:
    return indices[:: 1 + len(indices) // POINTS_MAX]


def _label(text: str) -> str:
    lines = textwrap.wrap(text[:500].strip(), 70, max_lines=4)
    return "<br>".join(html.escape(line, quote=False) for line in lines)


def _trace(name: str, x: Any, y: Any, mode: str, **style: Any) -> Trace:
    x, y = (axis.tolist() if isinstance(axis, np.ndarray) else axis for axis in (x, y))
    return {"name": name, "legendgroup": name, "x": x, "y": y, "mode": mode, **style}


def _axis(title: str = "", **settings: Any) -> dict[str, Any]:
    style = {"gridcolor": "#eceff3", "zeroline": False, "ticklabelstandoff": 4}
    return {"title": {"text": title, "standoff": 6, "font": {"size": 11}}, **style, **settings}


def _time_axis(run: RunHistory) -> tuple[int, dict[str, Any]]:
    total_s = max(1.0, run.ended_s - run.began_s)
    units = ((3600, "hours"), (60, "minutes"))
    unit_s, unit = next((one for one in units if total_s > 5 * one[0]), (1, "seconds"))
    return unit_s, _axis(f"{unit} since the start", range=[0, 1.01 * total_s / unit_s])


def _figure(traces: list[Trace], xaxis: Any, yaxis: Any, **layout: Any) -> Figure:
    in_legend = set()
    for trace in traces:
        trace["showlegend"] = trace["name"] not in in_legend
        in_legend.add(trace["name"])
    legend = {
        "orientation": "h",
        "x": 0,
        "y": 1.09 if "yaxis2" in layout else 1,
        "yanchor": "bottom",
    }
    defaults = {
        "height": 260,
        # Wide enough for the labels: Plotly draws a chart again whenever a margin has to grow.
        "margin": {"l": 64, "r": 12, "t": 58 if "yaxis2" in layout else 42, "b": 40},
        "font": {"family": "Inter, system-ui, sans-serif", "size": 11, "color": INK},
        "showlegend": True,
        "legend": legend | {"traceorder": "normal"},
        "hoverlabel": {"align": "left", "namelength": -1},
    }
    return {"data": traces, "layout": {**defaults, "xaxis": xaxis, "yaxis": yaxis, **layout}}
