"""Follows a hang in a job that is only watched (``preset=watch``), until the hang ends.

ftrain restarts nothing in such a job.  It logs the restart that it has left out as a ``WouldHave``,
and logs it again if the job goes on by itself, which shows that the restart was not needed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ftrain.comms.protocol.diagnosis_messages import ProbeResult, TelemetryReport
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome
from ftrain.recovery.protocol.would_have import Action, WouldHave

_HANGS = (Syndrome.COMMUNICATION_HANG, Syndrome.NONCOMMUNICATION_HANG)
# Finds the timeout's setting in a verdict's text.  Any other hang counts as one of hang_s, also if
# the text names hang_steps, since raising hang_s overrides that.
_TIMEOUT_KEY = re.compile(r"detection\.(?:gil_busy|loader_stall|user_stall)_s")


def would_have(action: Action, diagnosis: Diagnosis, epoch: int) -> WouldHave:
    """Return the record of an action to which a verdict would have led in generation ``epoch``."""
    return WouldHave(
        action=action,
        cause=diagnosis.syndrome.value,
        epoch=epoch,
        step=diagnosis.step,
        ranks=diagnosis.ranks,
        nodes=diagnosis.nodes,
    )


class LeftOutRestarts:
    """Lets only one verdict through for each hang of a generation.

    Without a restart, the rules find the same hang again at every report.  The hang is over once
    the node whose report has led to the verdict completes another step.
    """

    def __init__(self, config: DetectionConfig, epoch: int) -> None:
        self._config = config
        self._epoch = epoch
        self._now_s = 0.0
        self._newest_report: TelemetryReport | None = None
        # For the current hang: the left-out restart, its time, and the report that has led to it.
        self._open_hang: tuple[WouldHave, float, TelemetryReport] | None = None
        # Syndromes that persist while training continues, such as unequal counts of collectives.
        # Each is reported once.
        self._lasting_syndromes: set[Syndrome] = set()

    def receive(self, now_s: float, message: TelemetryReport | ProbeResult) -> Iterator[WouldHave]:
        """Take each message before the rules do, and yield the hang's end if it shows that."""
        self._now_s = now_s
        if isinstance(message, ProbeResult):
            return
        self._newest_report = message
        if self._open_hang is None:
            return
        action, since_s, hang_report = self._open_hang
        if message.node == hang_report.node and message.steps_done > hang_report.steps_done:
            self._open_hang = None
            yield action.ended(now_s - since_s)

    def add(
        self, diagnosis: Diagnosis, reports: Iterable[TelemetryReport]
    ) -> Iterator[Diagnosis | WouldHave]:
        """Take a verdict that would restart the ranks, and yield it and the left-out restart.

        It yields nothing for a repeat.  ``reports`` are the newest reports of all nodes.
        """
        # A deadlock has the same syndrome as unequal counts, but it names a stalled operation.
        is_lasting = diagnosis.syndrome not in _HANGS and "operation" not in diagnosis.evidence
        was_reported = is_lasting and diagnosis.syndrome in self._lasting_syndromes
        if was_reported or self._open_hang is not None or self._newest_report is None:
            return
        setting = ""
        if diagnosis.syndrome in _HANGS:
            named = _TIMEOUT_KEY.search(diagnosis.text)
            setting = named[0] if named else "detection.hang_s"
        elif is_lasting:
            self._lasting_syndromes.add(diagnosis.syndrome)

        action = would_have(Action.RESTART, diagnosis, self._epoch)
        waited_s = round(self._waited_s(reports, setting), 3)
        action = replace(action, waited_s=waited_s, setting=setting)
        # A job that trains on does not disprove a corruption, so that has no end to wait for.
        if diagnosis.syndrome is not Syndrome.CORRUPTION:
            self._open_hang = action, self._now_s, self._newest_report
        yield diagnosis
        yield action

    def _waited_s(self, reports: Iterable[TelemetryReport], setting: str) -> float:
        """Return how long the ranks have stalled, or else the timeout that ``setting`` gives."""
        stalled_s = [state.stalled_s for report in reports for state in report.stalled]
        if stalled_s or not setting:
            return max(stalled_s, default=0.0)
        return float(getattr(self._config, setting.removeprefix("detection.")))
