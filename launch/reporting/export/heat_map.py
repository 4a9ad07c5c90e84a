"""The page's heat maps of the delays between nodes, one for each link probe."""

from __future__ import annotations

import statistics
from typing import Any

from ftrain.launch.common.run_files.events import ProbeEvent
from ftrain.launch.reporting.export.charts import BLUE, INK, RED, Figure, Trace
from ftrain.launch.reporting.history import JobHistory, RunHistory

PROBES_MAX = 20
NODES_MAX = 64
_PALE_RATIO = 5  # the scale reaches this many medians, so that healthy links are pale
_LABELLED_MAX = 12  # nodes up to which the cells show their values


def shown_probes(run: RunHistory) -> list[tuple[JobHistory, ProbeEvent]]:
    """The probe with the worst link, then the newest others."""
    found = [(job, probe) for job in run.jobs for probe in job.probes if probe.delays]
    found.sort(key=lambda pair: -pair[1].wall_s)
    if found:
        worst = max(range(len(found)), key=lambda at: max(map(_severity, found[at][1].delays)))
        found.insert(0, found.pop(worst))
    return found[:PROBES_MAX]


def probed_nodes(probe: ProbeEvent) -> list[int]:
    """The nodes of a probe; those at the ends of the worst links come first."""
    links = sorted(probe.delays, key=_severity, reverse=True)
    return list(dict.fromkeys(node for link in links for node in link[:2]))


def heat_map(probe: ProbeEvent) -> Figure:
    """A row for each sending node and a column for each receiving one."""
    nodes = sorted(probed_nodes(probe)[:NODES_MAX])
    delays = {(sender, receiver): delay_s for sender, receiver, delay_s in probe.delays}
    cells = [[delays.get((sender, receiver)) for receiver in nodes] for sender in nodes]
    timed = [[None if s is None or s < 0 else round(s * 1e3, 2) for s in row] for row in cells]
    cut = [[1 if s is not None and s < 0 else None for s in row] for row in cells]
    labels, few = list(map(str, nodes)), len(nodes) <= _LABELLED_MAX
    shared = {"type": "heatmap", "x": labels, "y": labels, "hoverongaps": False}
    gaps = {"xgap": 2, "ygap": 2} if few else {}
    traces: list[Trace] = []
    if values := [ms for row in timed for ms in row if ms is not None]:
        texts = [["" if ms is None else f"{ms:,.1f}" for ms in row] for row in timed]
        top = max(*values, _PALE_RATIO * statistics.median_low(values), 0.01)
        scale = {"zmin": 0, "zmax": top, "colorscale": [[0, "#e8eef8"], [1, BLUE]]}
        bar = {"title": {"text": "ms"}, "thickness": 10, "outlinewidth": 0}
        style = _texts(texts, "%{text} ms", few=few)
        traces.append({**shared, **gaps, **scale, **style, "z": timed, "colorbar": bar})
    if any(map(any, cut)):
        style = _texts([["cut" if one else "" for one in row] for row in cut], "cut", few=few)
        color = {"colorscale": [[0, RED], [1, RED]], "showscale": False}
        traces.append({**shared, **gaps, **color, **style, "z": cut})
    layout = {
        "height": 260,
        "margin": {"l": 56, "r": 12, "t": 12, "b": 44},
        "font": {"family": "Inter, system-ui, sans-serif", "size": 11, "color": INK},
        "xaxis": _axis("receiving node"),
        "yaxis": _axis("sending node") | {"autorange": "reversed"},
    }
    return {"data": traces, "layout": layout}


def _severity(link: tuple[int, int, float]) -> float:
    return link[2] if link[2] >= 0 else float("inf")


def _texts(texts: list[list[str]], hover: str, *, few: bool) -> dict[str, Any]:
    return {
        "text": texts,
        "texttemplate": "%{text}" if few else "",
        "hovertemplate": f"node %{{y}} → node %{{x}}: {hover}<extra></extra>",
    }


def _axis(title: str) -> dict[str, Any]:
    text = {"text": title, "standoff": 6, "font": {"size": 11}}
    return {"title": text, "type": "category", "showgrid": False, "ticks": ""}
