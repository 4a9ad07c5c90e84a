"""Holds the record of an incident or a resume back until the nodes have reported their checks."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import CheckOutcome, Formation, NodeReport, RestartCheck
from ftrain.launch.coordinator.state import WAITING_RECORD, WaitingRecord
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.incidents import IncidentRecord, ResumeRecord
from ftrain.recovery.protocol.restart_check import combined

_INTERRUPTED = "another failure came first"


class CheckedIncidents:
    """Calls ``publish`` once for each incident and each resume, with its check.

    A waiting record is also in the file ``path``, for the next coordinator if this one dies.
    ``logged``: the generations whose incidents the event log already has.
    """

    def __init__(
        self,
        path: Path,
        launch: str,
        files: FileQueue,
        publish: Callable[[IncidentRecord | ResumeRecord], None],
        logged: Collection[int],
    ) -> None:
        self._launch = launch
        self._publish = publish
        self._store = StateStore(path.parent, files)
        self._file = replace(WAITING_RECORD, name=path.name)

        # These are the nodes' newest checks, by generation and node.
        self._checks: dict[int, dict[int, RestartCheck]] = {}

        # An earlier coordinator of this launch may have died before it could log its record.
        self._waiting: WaitingRecord | None = None
        stored = self._store.read(self._file)
        if stored is not None and stored.launch == launch and stored.epoch not in logged:
            self._waiting = stored

    def add(self, record: IncidentRecord, nodes: Collection[int]) -> None:
        """Every one of ``nodes`` has completed a step after this incident."""
        self.flush(_INTERRUPTED)
        why = "" if record.restore.checks_values else record.restore.unchecked
        if not record.progress_known:
            why = "the script runs no ftrain.Session loop"
        earlier = None if why else self._earlier_result(record, len(nodes))
        self._checks = {record.new_epoch: self._checks.get(record.new_epoch, {})}
        awaited = frozenset(() if why else nodes)
        self._waiting = WaitingRecord(self._launch, record, awaited, earlier=earlier)
        if self._is_complete():
            self.flush(why)
        else:
            self._store.write_later(self._file, self._waiting)

    def expect_resume(self, formation: Formation) -> None:
        """Await the restart check of a generation that follows no failure."""
        self.flush("the job was resized first")
        if (plan := formation.restore).checks_values and plan.version is not None:
            nodes = frozenset(place.node for place in formation.places)
            resume = ResumeRecord(plan.version.step, formation.epoch)
            self._waiting = WaitingRecord(self._launch, None, nodes, resume)
            self._store.write_later(self._file, self._waiting)

    def hear(self, report: NodeReport) -> None:
        """Take a node's report."""
        if report.check is not None:
            self._checks.setdefault(report.check.epoch, {})[report.node] = report.check
            if self._waiting is not None and self._is_complete():
                self.flush("")

    def flush(self, why: str) -> None:
        """Publish the waiting record; ``why`` is the reason if a node has not reported."""
        if (waiting := self._waiting) is None:
            return
        results = self._results()
        has_stepped = bool(results)
        if not results or len(results) < len(waiting.nodes):
            # First, so that a replacement node's reason doesn't hide it.
            missing = RestartCheck(waiting.epoch, CheckOutcome.UNCHECKED, why, conclusive=True)
            results.insert(0, missing)
        self._waiting = None
        if waiting.record is not None:
            check = combined(results)
            if waiting.earlier is not None:
                # Both are conclusive, so that an exact one can't outweigh the other.
                both = [replace(one, conclusive=True) for one in (check, waiting.earlier)]
                check = combined(both)
            self._publish(replace(waiting.record, check=check))
        elif waiting.resume is not None and has_stepped:
            self._publish(replace(waiting.resume, check=combined(results)))
        self._store.write_later(self._file, None)

    def _earlier_result(self, record: IncidentRecord, nodes: int) -> RestartCheck | None:
        """The check of a restart that took steps, but failed before it had closed the incident.

        The last restart compares only with that one's state, so it can't show what that one lost.
        """
        restored = record.restore.parent
        if restored is None or restored.epoch <= record.epoch:
            return None
        found = list(self._checks.get(restored.epoch, {}).values())
        if len(found) < nodes:
            missing = CheckOutcome.UNCHECKED
            found.insert(0, RestartCheck(restored.epoch, missing, _INTERRUPTED, conclusive=True))
        return combined(found)

    def _results(self) -> list[RestartCheck]:
        assert self._waiting is not None
        found = self._checks.get(self._waiting.epoch, {})
        return [found[node] for node in self._waiting.nodes if node in found]

    def _is_complete(self) -> bool:
        assert self._waiting is not None
        return sum(not one.provisional for one in self._results()) == len(self._waiting.nodes)
