"""Makes the coordinator's messages count in the steps of the run or trainer that they are about."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ftrain.comms.protocol.messages import (
    FailureKind,
    NodeReport,
    Notice,
    RankFailure,
    RestartCheck,
)
from ftrain.launch.common.output.step_numbers import StepNumbers, names_step
from ftrain.recovery.protocol.membership.replay import Action
from ftrain.recovery.protocol.membership.roster import RAISED_KINDS, error_line

_KEPT_MAX = 256
# The script or the rank has worded these.  A restore fails before the rank knows its offset.
_RANKS_FAILURES = (
    *RAISED_KINDS,
    *(FailureKind.USAGE, FailureKind.RESIZE, FailureKind.UNSAVED, FailureKind.STARTED_OVER),
    *(FailureKind.NEW_START, FailureKind.LOSS, FailureKind.NON_FINITE, FailureKind.SPIKE),
    FailureKind.OVERFLOW,
)
_RANKS_NOTICES = (
    "adoption",
    "cannot_restart",
    "choice",
    "dataset",
    "rate_jump",
    "resize_effect",
    "unequal_draws",
)
_RANKS_ACTIONS = (Action.LEARNING_STOPPED, Action.LEARNING_RESUMED)
_UNCONVERTED_NOTICES = ("progress", "summary", "traceback")


class OwnSteps:
    """Converts the launcher's own words.  What a rank has worded has own steps, and is kept.

    Args:
        paths: the user's, which messages may name.
    """

    def __init__(self, numbers: StepNumbers, paths: Iterable[str] = ()) -> None:
        self.numbers = numbers
        self._paths = [path for path in paths if names_step(path)]
        self._kept: dict[str, None] = {}  # oldest first
        self._has_session = False
        self._has_counted = False  # steps of a loop without a Session, which have no offset

    def hear(self, report: NodeReport) -> None:
        """Take the offset of a node's ranks, and the texts that they have worded."""
        offset = report.updates.step_offset
        self._has_session |= offset is not None
        self._has_counted |= report.counted_step > 0
        if offset is not None and report.updates.complete:
            self.numbers.restore_finished(report.step_max, offset)
        elif offset is not None:
            self.numbers.train_with(offset)
        self.keep_failures(report.failures)
        self.keep_check(report.check)

    def hear_notice(self, notice: Notice) -> None:
        """Take a node's notice, which may pass on a rank's words."""
        if notice.kind in _RANKS_NOTICES or notice.data.get("action") in _RANKS_ACTIONS:
            self.keep(notice.text, *(one for one in notice.data.values() if isinstance(one, str)))

    def keep_failures(self, failures: Iterable[RankFailure]) -> None:
        """Never convert what the script or a rank has said about these."""
        for failure in failures:
            self.keep(failure.error)
            if failure.kind in _RANKS_FAILURES:
                self.keep(failure.cause, error_line(failure.cause))

    def keep_check(self, check: RestartCheck | None) -> None:
        """Never convert the words of the ranks' restart check."""
        if check is not None:
            self.keep(check.reason, check.remedy)

    def keep(self, *texts: str) -> None:
        """Never convert these texts, wherever a message quotes them."""
        for text in filter(names_step, texts):
            quoted = text.rstrip(".")
            self._kept.pop(quoted, None)
            self._kept[quoted] = None
            if len(self._kept) > _KEPT_MAX:
                del self._kept[next(iter(self._kept))]

    def convert(self, text: str) -> str:
        """``text`` with own steps in place of stored ones."""
        if (self._has_counted and not self._has_session) or not names_step(text):
            return text
        return self.numbers.convert(text, [*self._paths, *self._kept])

    def convert_notice(self, notice: Notice) -> Notice:
        """Convert a notice's text, and a wait's subject, which supervisors format."""
        if notice.kind in _UNCONVERTED_NOTICES:
            return notice
        data = notice.data
        if notice.kind == "wait":
            data = {**data, "what": self.convert(str(data["what"]))}
        return replace(notice, text=self.convert(notice.text), data=data)
