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
    """Holds back each record until the nodes' restart checks arrive, and then publishes it.

    To *publish* a record is to add the combined result of the checks to it, and to pass it to the
    callback ``publish``. At most one record waits at a time.

    The waiting record is also stored in the file ``path``. If this coordinator dies, the next one
    with the same launch id ``launch`` takes the record from there. It ignores the file if the
    record's generation is in ``logged``, the generations whose incidents are already in the log.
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
        """Holds back an incident's record until ``nodes`` have sent their restart checks.

        It is called once all ``nodes`` have completed a step after the incident. The record is
        logged at once if all checks have already arrived, or if this restart can't be checked. An
        older record that still waits is logged first, with the checks that it has.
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
        """Creates the record of a resume, and holds it back until the nodes' restart checks arrive.

        ``formation`` has the new generation's nodes and restore plan. No record is created if the
        plan restores no state or asks for no check. In any case, an older record stops waiting.
        """
        self.flush("the job was resized first")
        if (plan := formation.restore).checks_values and plan.version is not None:
            nodes = frozenset(place.node for place in formation.places)
            resume = ResumeRecord(plan.version.step, formation.epoch)
            self._waiting = WaitingRecord(self._launch, None, nodes, resume)
            self._store.write_later(self._file, self._waiting)

    def hear(self, report: NodeReport) -> None:
        """Notes the restart check in a node's report, if the report has one.

        If a record waits for checks and all its nodes have now sent a final result, it is logged.
        """
        if report.check is not None:
            self._checks.setdefault(report.check.epoch, {})[report.node] = report.check
            if self._waiting is not None and self._is_complete():
                self.flush("")

    def flush(self, why: str) -> None:
        """Logs the record that waits for restart checks, if any, without waiting any longer.

        The record gets the combined result of the checks so far. A missing check counts as
        "unchecked", with ``why`` as the reason. A resume's record is dropped instead if no node has
        sent a check. The record's copy on the disk is deleted.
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
        """Returns the restart check of an earlier restart in this incident, if that check matters.

        It matters if the restored snapshot was taken after that restart; otherwise the result is
        None. Say generation 2 fails. Generation 3 restores, loses a value, takes a snapshot and
        fails too. Generation 4 restores that snapshot exactly, so only the check of generation 3
        shows the loss.

        ``nodes`` is the number of checks to expect. Missing ones count as "unchecked".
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
