"""``<run_dir>/rounds.jsonl``: one line for each exchange that a DiLoCo group has merged."""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.files.background import BRIEF_S, FileQueue
from ftrain.comms.monitoring.events import EventLog
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Purpose, Record


class RoundLog:
    """Each line describes all groups, so any one run directory tells about the whole fleet."""

    def __init__(self, run_dir: str, bytes_max: int) -> None:
        self._path, self._bytes_max = Path(run_dir, "rounds.jsonl"), bytes_max
        self._open: tuple[EventLog, FileQueue] | None = None

    def write(self, record: Record, inner_steps: int) -> None:
        """Append an exchange, without waiting for the file system."""
        if self._open is None:
            queue = FileQueue("ftrain-rounds")
            self._open = EventLog(self._path, self._bytes_max, queue=queue), queue
        self._open[0].write(
            "round",
            count=record.count,
            step=record.step,
            fragment=record.fragment,
            final=record.purpose is Purpose.FINAL,
            inner_steps=inner_steps,
            groups=record.efforts,
            plan={one.group: inner_steps if one.steps < 0 else one.steps for one in record.roster},
            totals=record.totals,
        )

    def close(self) -> None:
        """Close the file."""
        if self._open is not None:
            (log, queue), self._open = self._open, None
            log.close()
            queue.close(BRIEF_S)
