"""Follows a hang whose restart is left out, because the job is only watched, until it ends."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ftrain.comms.protocol.diagnosis_messages import ProbeResult, TelemetryReport
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome
from ftrain.recovery.protocol.would_have import Action, WouldHave

_HANGS = (Syndrome.COMMUNICATION_HANG, Syndrome.NONCOMMUNICATION_HANG)
# The timeout that a verdict names.  hang_steps is left out, since hang_s overrides it.
_TIMEOUT_KEY = re.compile(r"detection\.(?:gil_busy|loader_stall|user_stall)_s")


def would_have(action: Action, found: Diagnosis, epoch: int) -> WouldHave:
    """The record of an action that a verdict would have led to."""
    return WouldHave(
        action=action,
        cause=found.syndrome.value,
        epoch=epoch,
        step=found.step,
        ranks=found.ranks,
        nodes=found.nodes,
    )


class LeftOutRestarts:
    """Lets one verdict through for each hang of a generation, which the rules find again and again.

    The hang is over once the node whose report has led to the verdict completes another step.
    """

    def __init__(self, config: DetectionConfig, epoch: int) -> None:
        self._config = config
        self._epoch = epoch
        self._now_s = 0.0
        self._newest: TelemetryReport | None = None
        # The action, its time, and the report that has led to it.
        self._open: tuple[WouldHave, float, TelemetryReport] | None = None
        # These causes last although the job goes on, as unequal counts of collectives do.
        self._lasting: set[Syndrome] = set()

    def receive(self, now_s: float, message: TelemetryReport | ProbeResult) -> Iterator[WouldHave]:
        """Take each message before the rules do.  Yields the action again if the job goes on."""
        self._now_s = now_s
        if isinstance(message, ProbeResult):
            return
        self._newest = message
        if self._open is None:
            return
        action, since_s, cause = self._open
        if message.node == cause.node and message.steps_done > cause.steps_done:
            self._open = None
            yield action.ended(now_s - since_s)

    def add(
        self, found: Diagnosis, reports: Iterable[TelemetryReport]
    ) -> Iterator[Diagnosis | WouldHave]:
        """Yield a verdict that would restart the ranks, and that action, unless it is known."""
        if self._open is not None or self._newest is None or found.syndrome in self._lasting:
            return
        setting = ""
        if found.syndrome in _HANGS:
            named = _TIMEOUT_KEY.search(found.text)
            setting = named[0] if named else "detection.hang_s"
        else:
            self._lasting.add(found.syndrome)
        action = would_have(Action.RESTART, found, self._epoch)
        waited_s = round(self._waited_s(reports, setting), 3)
        action = replace(action, waited_s=waited_s, setting=setting)
        if found.syndrome is not Syndrome.CORRUPTION:  # training on does not disprove that
            self._open = action, self._now_s, self._newest
        yield found
        yield action

    def _waited_s(self, reports: Iterable[TelemetryReport], setting: str) -> float:
        """How long the ranks have stalled, or else the timeout that has passed."""
        stalled_s = [state.stalled_s for report in reports for state in report.stalled]
        if stalled_s or not setting:
            return max(stalled_s, default=0.0)
        return float(getattr(self._config, setting.removeprefix("detection.")))
