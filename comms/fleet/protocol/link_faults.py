"""Finds ring links that fail although both ends are alive, and whom to evict as a last resort."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ftrain.comms.fleet.protocol.messages import Member, Stage, View
from ftrain.comms.fleet.protocol.peers import Peers
from ftrain.comms.fleet.protocol.routing import Link
from ftrain.comms.fleet.protocol.traffic.ring_links import ring_pairs


class CorruptionCounter:
    """Counts, for each peer, how often one of its links delivered corrupt data.

    The first time is tolerated, as a bit may have flipped in transit.  Either end of a link can be
    at fault, so the peer with the highest count is blamed, and the sender in a tie.
    """

    def __init__(self) -> None:
        self._links: Counter[int] = Counter()

    def worst(self, links: Sequence[tuple[int, int]]) -> int | None:
        """Count these (receiver, sender) links and return the peer to evict, if any."""
        before = self._links.copy()
        self._links.update(peer for link in links for peer in set(link))
        senders = {sender for _, sender in links}
        again = [peer for link in links for peer in link if before[peer]]
        return max(again, key=lambda p: (self._links[p], p in senders, p), default=None)


class LinkFaults:
    """Tracks link failures across views and evicts the members that keep causing them."""

    def __init__(self, peers: Peers, width: int) -> None:
        self._peers, self._width = peers, width
        self._corruption = CorruptionCounter()
        self._unreachable: set[tuple[int, frozenset[int]]] = set()  # second attempt's view, members

    def corrupt_links(self, members: Sequence[Member], view: int) -> list[tuple[int, int]]:
        """The (receiver, sender) pairs that reported corrupt data in ``view``."""
        return [
            (status.peer, lost.peer)
            for status in self._peers.of(members)
            for lost in status.lost
            if lost.garbled and lost.number == view
        ]

    def evict_corrupting(
        self, members: tuple[Member, ...], links: Sequence[tuple[int, int]]
    ) -> tuple[Member, ...]:
        """Evict the member blamed for repeated corruption, and return the rest."""
        worst = self._corruption.worst(links)
        for member in members:
            if worst is not None and worst in self._peers.numbers(member):
                why = "what it and its neighbours said to each other made no sense, again"
                self._peers.give_up(worst, member.incarnation, why)
        return self._peers.present(members)

    def unconnected_links(self, view: View) -> list[Link]:
        """The links of a view's ring that one of their ends could not connect."""
        failed = self._unconnected(view)
        return [link for link in ring_pairs(view.numbers) if frozenset(link) in failed]

    def has_failed(self, view: View) -> bool:
        """Whether the ring that is being built for a view has failed, and the cause has arrived.

        A peer that can't connect to one neighbour closes its connection to the other.  That one's
        report may arrive first and names the wrong link, so it counts only once all have reported.
        """
        statuses = self._peers.of(view.members)
        failed = {s.peer for s in statuses if any(lost.number == view.number for lost in s.lost)}
        others = (status.peer for status in statuses if status.peer not in failed)
        return bool(failed) and (
            bool(self._unconnected(view))
            or all(self._peers.stage(peer, view.number) is not Stage.NONE for peer in others)
        )

    def unbuilt(self, view: View) -> list[Link]:
        """A link to itself for each member that failed by itself, such as for lack of memory."""
        failed = self._unconnected(view)
        return [(number, number) for number in view.numbers if frozenset((number,)) in failed]

    def _unconnected(self, view: View) -> set[frozenset[int]]:
        return {
            frozenset((status.peer // self._width, lost.peer // self._width))
            for status in self._peers.of(view.members)
            for lost in status.lost
            if not lost.reached and lost.number == view.number
        }

    def evict_unreachable(
        self,
        members: tuple[Member, ...],
        links: Sequence[Link],
        views: tuple[int, int],
        failed_links: Counter[int],
    ) -> tuple[Member, ...]:
        """Evict one of two members that failed to connect twice in a row; return the rest.

        One failure is tolerated, because a member may have been paused.  The one with more
        ``failed_links`` is evicted, and in a tie the later one in the ring.
        ``views`` are the numbers of the view in which ``links`` failed, and of the next one.
        """
        places = {member.member: place for place, member in enumerate(members)}
        before, self._unreachable = self._unreachable, set()
        for link in links:
            self._unreachable.add((views[1], frozenset(link)))
            if (views[0], frozenset(link)) not in before or not {*link} <= places.keys():
                continue
            ranked = sorted(link, key=lambda number: (failed_links[number], places[number]))
            stays, goes = (members[places[number]] for number in ranked)
            if self._peers.present((stays,)):
                why = self.explain(goes, stays, views[0])
                for peer in self._peers.numbers(goes):
                    self._peers.give_up(peer, goes.incarnation, why)
        return self._peers.present(members)

    def explain(self, member: Member, other: Member, view: int) -> str:
        """The message for ``member`` after it and ``other`` failed to connect in a view."""
        return (
            f"it can't connect with replica group {other.member}"
            f"{self._cause((other, member), view)}: check their network, and that each site admits"
            " inbound TCP connections to its fleet.port"
        )

    def _cause(self, ends: tuple[Member, Member], view: int) -> str:
        """What one end has reported of its failure to connect to the other, in parentheses."""
        numbers = {end.member for end in ends}
        reports = [
            f" (group {status.peer // self._width}: {lost.why.partition('): ')[2] or lost.why})"
            for status in self._peers.of(ends)
            for lost in status.lost
            if not lost.reached and lost.number == view and lost.peer // self._width in numbers
        ]
        # The end that connects knows the cause.  The other one only knows that nobody came.
        return max(reports, key=lambda text: "can't connect" in text, default="")


class SilentLinks:
    """Finds links that acknowledge no data for ``silence_ticks`` while both ends answer pings."""

    def __init__(self, peers: Peers, width: int, silence_ticks: int) -> None:
        self._peers, self._width, self._silence_ticks = peers, width, silence_ticks
        # By (view, sending peer, receiving peer): the ping and the tick at which it began.
        self._suspects: dict[tuple[int, int, int], tuple[int, int]] = {}
        self._dead: dict[Link, int] = {}  # the view in which it was found
        self._now = 0

    def tick(self, members: Sequence[Member]) -> None:
        """Look at the newest reports of these members."""
        self._now += 1
        peers, before, self._suspects = self._peers, self._suspects, {}
        for status in peers.of(members):
            if status.unacknowledged is None:
                continue
            ends = status.peer, status.unacknowledged
            link = ends[0] // self._width, ends[1] // self._width
            # A host that is cut off as a whole is no dead link, and has its own timeout.
            if link[0] == link[1] or not all(peers.answers(end, -1) for end in ends):
                continue
            key = status.view, *ends
            ping, since = self._suspects[key] = before.get(key, (peers.ping, self._now))
            overdue = self._now - since >= self._silence_ticks
            if overdue and all(peers.answers(end, ping) for end in ends):
                self._dead[link] = status.view

    def of(self, view: View) -> list[Link]:
        """The dead links of a view's ring."""
        found = [link for link, number in self._dead.items() if number == view.number]
        return [link for link in found if link in ring_pairs(view.numbers)]

    def clear(self) -> None:
        """Forget the dead links, once their rings are gone."""
        self._dead.clear()
