"""Three simpler detectors, run on a job's recorded telemetry beside ftrain's rules.

They see the steps that the ranks have timed: a sample, and all those of a slowdown.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from ftrain.comms.protocol.diagnosis_messages import TelemetryReport
from ftrain.launch.common.run_files.telemetry_log import read_telemetry

Alarm = tuple[float, str, tuple[int, ...]]  # time, "hang" or "slow", ranks
TIMEOUT_S = 1.9  # a little less than ftrain's, whose restart ends the record
WINDOW_STEPS = 15  # as long as ftrain's 1.5 s at the benchmark's step time


def reports(run_dir: Path) -> Iterator[tuple[float, TelemetryReport]]:
    """The agents' reports."""
    return ((t, one) for t, one in read_telemetry(run_dir) if isinstance(one, TelemetryReport))


def timeout(run_dir: Path) -> Iterator[Alarm]:
    """A collective timeout.  It names the first rank whose collective has waited for too long."""
    alarmed = set()
    for now_s, report in reports(run_dir):
        for state in report.stalled:
            waits = state.pending and not state.frozen and state.stalled_s > TIMEOUT_S
            if waits and not {(report.epoch, state.step + d) for d in (-1, 0, 1)} & alarmed:
                alarmed.add((report.epoch, state.step))
                yield now_s, "hang", (state.rank,)


def _by_medians(run_dir: Path, slow: Callable[[float, list[float]], bool]) -> Iterator[Alarm]:
    """Compares the ranks' median time outside collectives; one alarm until the rank recovers."""
    windows: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=WINDOW_STEPS))
    alarmed: set[int] = set()
    for now_s, report in reports(run_dir):
        for row in report.steps:
            windows[row.rank].append(row.busy_s)
        medians = {r: median(w) for r, w in windows.items() if len(w) == WINDOW_STEPS}
        if len(medians) == report.world_size:
            now = {rank for rank, own in medians.items() if slow(own, list(medians.values()))}
            yield from ((now_s, "slow", (rank,)) for rank in sorted(now - alarmed))
            alarmed = now


def relative_score(run_dir: Path) -> Iterator[Alarm]:
    """NVRx's rule: the best rank's median divided by this rank's is below 0.75."""
    return _by_medians(run_dir, lambda own, every: min(every) / own < 0.75)


def twice_the_median(run_dir: Path) -> Iterator[Alarm]:
    """A rank takes more than twice as long as the median rank."""
    return _by_medians(run_dir, lambda own, every: own > 2 * median(every))


PEERS = {"timeout": timeout, "relative score": relative_score, "twice the median": twice_the_median}
