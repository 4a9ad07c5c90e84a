"""Writes ``<run_dir>/rounds.jsonl``: one line for each exchange that a DiLoCo group has merged.

Each line describes all groups, so ``launch/reporting/rounds.py`` can report on the whole fleet from
any one group's run directory.
"""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.files.background import BRIEF_S, FileQueue
from ftrain.comms.monitoring.events import EventLog
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Purpose, Record


class RoundLog:
    """The writer of one group's log, whose size is limited by ``bytes_max``.

    Every rank creates one, but only rank 0's ``DilocoStrategy`` writes.  So the file and the thread
    that writes it are opened at the first line.
    """

    def __init__(self, run_dir: str, bytes_max: int) -> None:
        self._path = Path(run_dir, "rounds.jsonl")
        self._bytes_max = bytes_max
        self._writer: tuple[EventLog, FileQueue] | None = None

    def write(self, record: Record, inner_steps: int) -> None:
        """Append the line for a merged exchange, without waiting for the file system.

        In the line, ``groups`` and ``totals`` are each group's work for this exchange and for the
        whole run.  ``plan`` says how many of a round's ``inner_steps`` each group trains next.
        """
        if self._writer is None:
            queue = FileQueue("ftrain-rounds")
            self._writer = EventLog(self._path, self._bytes_max, queue=queue), queue
        log, _ = self._writer
        log.write(
            "round",
            count=record.count,
            step=record.step,
            fragment=record.fragment,
            final=record.purpose is Purpose.FINAL,
            inner_steps=inner_steps,
            groups=record.efforts,
            plan={
                trainer.group: inner_steps if trainer.steps < 0 else trainer.steps
                for trainer in record.roster
            },
            totals=record.totals,
        )

    def close(self) -> None:
        """Close the file, and wait briefly for the lines that are still queued."""
        if self._writer is not None:
            log, queue = self._writer
            self._writer = None
            log.close()
            queue.close(BRIEF_S)
