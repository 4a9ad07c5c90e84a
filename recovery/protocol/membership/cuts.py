"""Finds the cut links that keep a generation from starting.

A node that needs other nodes' snapshots reports the snapshot managers that don't answer it, until
its ranks train.  So does a node whose link diagnosis has named as the cause of a hang.  Such a link
is **suspect** if the coordinator still hears both nodes.  It is **cut** once it has been suspect
for :data:`CUT_S`, in which the node's restore has not advanced.

``rules/links.py`` acts on them.  Nothing is persisted: a new coordinator measures again.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ftrain.comms.protocol.waits import CUT_S as CUT_S
from ftrain.recovery.protocol.membership.roster import Roster

RETRY_S = 300.0  # between two starts across a link that stays cut


@dataclass(slots=True)
class Link:
    """``node`` gets no answer from the snapshot manager of ``peer``."""

    node: int
    peer: int
    ticks: int = 0  # since it became suspect
    stalled_ticks: int = 0  # since then, the newest start, or the restore's last progress
    done_bytes: int = 0  # of that restore
    tried: bool = False  # ranks were started although it was cut
    announced: bool = False

    def __str__(self) -> str:
        return f"node {self.node} can't reach node {self.peer}"


class Cuts:
    """The suspect links, from the newest reports in ``roster``."""

    def __init__(self, roster: Roster, tick_s: float) -> None:
        self.cut_ticks = round(CUT_S / tick_s)
        self.retry_ticks = round(RETRY_S / tick_s)
        self._roster = roster
        self._links: dict[tuple[int, int], Link] = {}

    def tick(self) -> None:
        """One unit of logical time has passed."""
        for link in self._current():
            report = self._roster.report(link.node)
            done_bytes = sum(one.done_bytes for one in report.transfers) if report else 0
            advances = done_bytes > link.done_bytes
            link.done_bytes = done_bytes
            # A node that has died is silent, but counts as present until its lease is over.
            silent = self._roster.is_silent((link.node, link.peer), self.cut_ticks // 2)
            link.ticks += 1
            link.stalled_ticks = 0 if advances or silent else link.stalled_ticks + 1

    def suspect(self, members: Collection[int], ignored: Collection[int]) -> Link | None:
        """The longest stalled link of one of ``members``, unless an end of it is ``ignored``."""
        links = (
            link
            for link in self._current()
            if link.node in members and link.node not in ignored and link.peer not in ignored
        )
        return max(links, key=lambda link: link.stalled_ticks, default=None)

    def is_cut(self, link: Link) -> bool:
        """Whether the job should stop counting on the link."""
        return link.stalled_ticks >= self.cut_ticks

    def started(self) -> None:
        """A generation begins, which gets the whole time again."""
        for link in self._links.values():
            link.tried = link.tried or self.is_cut(link)
            link.stalled_ticks = 0

    def _current(self) -> Collection[Link]:
        present = self._roster.present()
        reported = [(report.node, address) for report in present for address in report.unreachable]
        # An address that no node has any more is that of a manager which has been replaced.
        nodes = {report.smp_address: report.node for report in present} if reported else {}
        pairs = [(node, nodes[address]) for node, address in reported if address in nodes]
        self._links = {pair: self._links.get(pair) or Link(*pair) for pair in pairs}
        return self._links.values()
