"""``telemetry.jsonl``: the inputs of the diagnosis rules, for replaying their verdicts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from ftrain.comms.files.background import FileQueue
from ftrain.comms.monitoring.events import EventLog, read_events
from ftrain.comms.protocol.diagnosis_messages import ProbeResult, TelemetryReport
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files.events import VerdictEvent
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis

TELEMETRY_FILE = "telemetry.jsonl"
_BYTES_MAX = 32 * 1024 * 1024  # the coordinator rewrites half of it when it is full
_CLOSE_S = 1.0
_KINDS: dict[str, type[TelemetryReport | ProbeResult]] = {
    "report": TelemetryReport,
    "probe": ProbeResult,
}


class TelemetryLog:
    """Appends the agents' messages, from the first one on.  Writing never blocks or raises."""

    def __init__(self, run_dir: Path, config: FtrainConfig) -> None:
        self._queue = FileQueue("ftrain-telemetry")
        bytes_max = min(_BYTES_MAX, config.events.bytes_max)
        self._log = EventLog(run_dir / TELEMETRY_FILE, bytes_max, queue=self._queue)

    def write(self, now_s: float, message: TelemetryReport | ProbeResult) -> None:
        """Record a message with the time at which the rules get it."""
        kind = "report" if isinstance(message, TelemetryReport) else "probe"
        self._log.write(kind, now_s=now_s, message=message)

    def close(self) -> None:
        """Close the file."""
        self._log.close()
        self._queue.close(_CLOSE_S)


def read_telemetry(run_dir: Path) -> Iterator[tuple[float, TelemetryReport | ProbeResult]]:
    """The recorded messages with their times, oldest first; damaged lines are skipped."""
    for line in read_events(run_dir / TELEMETRY_FILE):
        with suppress(KeyError, TypeError, ValueError):
            yield float(line["now_s"]), msgspec.convert(line["message"], _KINDS[line["kind"]])


def verdict_event(
    found: Diagnosis, epoch: int, action: str, stacks: dict[str, str]
) -> VerdictEvent:
    """The event for a verdict of the rules."""
    return VerdictEvent(
        text=found.text,
        syndrome=found.syndrome.value,
        ranks=found.ranks,
        links=found.links,
        nodes=found.nodes,
        location=found.location.value,
        action=action,
        epoch=epoch,
        step=found.step,
        evidence=found.evidence,
        stacks=stacks,
        notified=found.notify,
    )
