"""What any part of the runtime may know of its process: its launcher, and if it has a Session."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NoReturn, Protocol

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.protocol.messages import Adoption, ChoiceReport
from ftrain.recovery.protocol.audit import Verdict
from ftrain.recovery.protocol.membership.replay import Action
from ftrain.recovery.protocol.resize_effect import ResizeEffect
from ftrain.recovery.protocol.spikes import Spike


class Launcher(Protocol):
    """What the runtime asks of the launcher, mostly to recover in place."""

    error_file: str  # in the rank's log directory

    def report(self, error: BaseException) -> bool: ...
    def report_spike(self, spike: Spike, update_steps: int) -> None: ...
    def report_learning(self, action: Action, step: int, text: str) -> None: ...
    def report_audit(self, verdict: Verdict) -> None: ...
    def report_dataset(self, text: str) -> None: ...
    def report_choice(self, text: str, choice: ChoiceReport) -> None: ...
    def report_adoption(self, text: str, adoption: Adoption) -> None: ...
    def report_resize(self, text: str, effect: ResizeEffect | None) -> None: ...
    def report_cannot_restart(self, text: str) -> None: ...
    def park(self, earliest_step: int) -> RankEnvironment: ...
    def refuse(self, why: str) -> None: ...
    def restart(self, why: str) -> NoReturn: ...
    def distrust_warm_ranks(self, why: str) -> NoReturn: ...
    def fail(self, error: BaseException) -> NoReturn: ...


_launcher: tuple[int, Launcher | None] = 0, None  # the rank's process, which its children are not
_loaded = _has_session = False
before_rerun: list[Callable[[], None]] = []  # called before this process runs the script again


def launcher() -> Launcher | None:
    """The launcher, in the process of a rank that it has started."""
    return _launcher[1] if _launcher[0] == os.getpid() else None


def report_cannot_restart(text: str) -> None:
    """Tell the user why a restore would be refused: through the launcher, if there is one."""
    link = launcher()
    if link is None:
        sys.stderr.write(f"ftrain: {text}\n")
    else:
        link.report_cannot_restart(text)


def set_launcher(link: Launcher | None) -> None:
    """Record that this process is a rank, started by the launcher ``link``."""
    global _launcher
    _launcher = os.getpid(), link


def is_loaded() -> bool:
    """Whether :mod:`ftrain.runtime.session` is imported, and with it torch."""
    return _loaded


def mark_loaded() -> None:
    """See :func:`is_loaded`."""
    global _loaded
    _loaded = True


def has_session() -> bool:
    """Whether the script has created a Session."""
    return _has_session


def mark_session(exists: bool = True) -> None:
    """See :func:`has_session`."""
    global _has_session
    _has_session = exists
