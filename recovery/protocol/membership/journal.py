"""The membership machine's output: the state to persist, and the effects in their order."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ftrain.comms.protocol.messages import Notice
from ftrain.comms.protocol.ready import Address, Ready
from ftrain.recovery.protocol.membership.effects import Announce
from ftrain.recovery.protocol.membership.records import MembershipHard


class Journal:
    """Collects what the driver has to store and do next.

    ``hard`` is the newest state, and ``stored`` is the one that the disk has.
    """

    def __init__(self, hard: MembershipHard, stored: MembershipHard | None = None) -> None:
        self.hard = hard
        self._stored = stored
        self._effects: list[object] = []

    def update(self, **changes: Any) -> None:
        """Change these fields of ``hard``."""
        self.hard = replace(self.hard, **changes)

    def update_size(self, **changes: Any) -> None:
        """Change these fields of ``hard.size``."""
        self.update(size=replace(self.hard.size, **changes))

    def emit(self, effect: object) -> None:
        """Have the driver perform ``effect``, once it has stored ``hard``."""
        self._effects.append(effect)

    def announce(self, notice: Notice) -> None:
        """Show ``notice`` to whoever watches the job."""
        self.emit(Announce(notice))

    def say(self, kind: str, text: str, data: dict[str, object] | None = None) -> None:
        """Announce a notice.  Without ``data``, it names the current generation."""
        self.announce(Notice(kind, text, {"epoch": self.hard.epoch} if data is None else data))

    def take(self, messages: Iterable[tuple[Address, object]] = ()) -> Ready[MembershipHard]:
        """Everything since the last call.  The state is included only if it has changed."""
        changed = self.hard if self.hard != self._stored else None
        ready = Ready(changed, tuple(messages), tuple(self._effects))
        self._stored = self.hard
        self._effects = []
        return ready
