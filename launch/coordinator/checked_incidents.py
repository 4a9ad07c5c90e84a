"""Delays the report of a restart until the nodes have sent the results of their restart checks.

An *incident* is a failure and the recovery from it. A *resume* is a generation that restores saved
state without a preceding failure. A *record* is the log entry for either of them. The *restart
check* tests whether the restored ranks continue exactly as the earlier ranks did.
"""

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
    """Adds the nodes' combined restart check to each record, then calls ``publish`` with it.

    At most one record waits for checks at a time. It is also stored in the file ``path``, so that
    the next coordinator of ``launch`` can publish it if this one dies. ``logged`` lists the
    generations whose incidents are already in the event log; a stored record of such a generation
    is ignored.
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
        """Publishes an incident's record once all ``nodes`` have checked the restart.

        It is called once all ``nodes`` have completed a step after the incident. A record that
        still waits is flushed first. The new record is published at once if the checks have already
        arrived, or if this restart can't be checked.
        """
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
        """Starts to wait for the restart checks of a generation that does not follow a failure.

        A record that still waits is flushed first. Nothing is awaited if the generation restores no
        state, or if its restore plan asks for no check.
        """
        self.flush("the job was resized first")
        if (plan := formation.restore).checks_values and plan.version is not None:
            nodes = frozenset(place.node for place in formation.places)
            resume = ResumeRecord(plan.version.step, formation.epoch)
            self._waiting = WaitingRecord(self._launch, None, nodes, resume)
            self._store.write_later(self._file, self._waiting)

    def hear(self, report: NodeReport) -> None:
        """Notes the restart check in a node's report, if the report has one.

        The waiting record is published once all of its nodes have sent a final result.
        """
        if report.check is not None:
            self._checks.setdefault(report.check.epoch, {})[report.node] = report.check
            if self._waiting is not None and self._is_complete():
                self.flush("")

    def flush(self, why: str) -> None:
        """Publishes the waiting record, if any, with the checks so far, and deletes its file.

        If a node's check is missing, it counts as "unchecked", with ``why`` as the reason. The
        record of a resume is dropped instead if no node has sent a check.
        """
        if (waiting := self._waiting) is None:
            return
        results = self._results()
        has_stepped = bool(results)
        if not results or len(results) < len(waiting.nodes):
            # This result goes first, so that a replacement node's reason doesn't hide ``why``.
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
        """Returns the combined check of an earlier restart within the same incident, or None.

        Such a restart took steps, but failed before the incident was closed. If the last restart
        has restored its snapshot, the last check can't show what the earlier restart had lost. The
        result is None if the restored state is not from such a restart. If fewer than ``nodes``
        nodes have checked that restart, the missing checks count as "unchecked".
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
