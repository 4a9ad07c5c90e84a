"""Finds ring links that fail although both ends are alive, and evicts a member as a last resort.

A link can fail in three ways: it delivers corrupt data, it can't be connected, or it is connected
but *silent*, which means that its data is never acknowledged.  :class:`LinkFaults` handles the
first two after the peers have reported them, and :class:`SilentLinks` detects the third.  The
coordinator owns both, and asks ``routing.py`` for a ring order that avoids the dead links.

A ``Link`` is a pair of member numbers.  Only corruption is tracked by peer numbers.
"""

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
        self._counts: Counter[int] = Counter()  # by peer

    def worst(self, links: Sequence[tuple[int, int]]) -> int | None:
        """Count these (receiver, sender) links, and return the peer to evict, if any."""
        before = self._counts.copy()
        self._counts.update(peer for link in links for peer in set(link))
        senders = {sender for _, sender in links}
        repeaters = [peer for link in links for peer in link if before[peer]]
        return max(repeaters, key=lambda p: (self._counts[p], p in senders, p), default=None)


class LinkFaults:
    """Tracks link failures across views and evicts the members that keep causing them."""

    def __init__(self, peers: Peers, width: int) -> None:
        self._peers = peers
        self._width = width
        self._corruption = CorruptionCounter()
        # The links that had failed at the last halt, each as the view in which it gets its second
        # attempt, and its members.
        self._unreachable: set[tuple[int, frozenset[int]]] = set()

    def corrupt_links(self, members: Sequence[Member], view: int) -> list[tuple[int, int]]:
        """Return the (receiver, sender) peers of the links with corrupt data in ``view``."""
        return [
            (status.peer, lost.peer)
            for status in self._peers.statuses_of(members)
            for lost in status.lost
            if lost.garbled and lost.number == view
        ]

    def evict_corrupting(
        self, members: tuple[Member, ...], links: Sequence[tuple[int, int]]
    ) -> tuple[Member, ...]:
        """Count the corrupt ``links``, evict a member that is blamed again, and return the rest."""
        worst = self._corruption.worst(links)
        for member in members:
            if worst is not None and worst in self._peers.numbers(member):
                why = "what it and its neighbours said to each other made no sense, again"
                self._peers.evict(worst, member.incarnation, why)
        return self._peers.present(members)

    def unconnected_links(self, view: View) -> list[Link]:
        """Return the links of a view's ring that one of their ends could not connect."""
        failed = self._unconnected(view)
        return [link for link in ring_pairs(view.numbers) if frozenset(link) in failed]

    def has_failed(self, view: View) -> bool:
        """Return whether the ring being built for ``view`` has failed, and the cause is known.

        A peer that can't connect to one neighbour closes its connection to the other.  The report
        of that other neighbour may arrive first, and names the wrong link.  So a broken connection
        counts only once every peer has either built its ring or reported a failure.
        """
        statuses = self._peers.statuses_of(view.members)
        failed = {s.peer for s in statuses if any(lost.number == view.number for lost in s.lost)}
        others = (status.peer for status in statuses if status.peer not in failed)
        return bool(failed) and (
            bool(self._unconnected(view))
            or all(self._peers.stage(peer, view.number) is not Stage.NONE for peer in others)
        )

    def unbuilt(self, view: View) -> list[Link]:
        """Return the link ``(m, m)`` for each member that could not build its own end of the ring.

        Such a member has failed by itself, for example for lack of memory, so no order avoids it.
        """
        failed = self._unconnected(view)
        return [(number, number) for number in view.numbers if frozenset((number,)) in failed]

    def _unconnected(self, view: View) -> set[frozenset[int]]:
        """Return the sets of members, two or one, that could not connect in ``view``."""
        return {
            frozenset((status.peer // self._width, lost.peer // self._width))
            for status in self._peers.statuses_of(view.members)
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
        """Evict one end of each link that has failed to connect twice in a row.  Return the rest.

        The coordinator calls this in every halt.  One failure is tolerated, because a member may
        have been paused.

        Args:
            members: the survivors, in ring order.
            links: the links that could not be connected, and that no ring order avoids.
            views: the numbers of the view in which they failed, and of the next view.
            failed_links: how many links of each member have failed.  The end with more is evicted,
                and in a tie the one that is later in the ring.
        """
        failed_view, next_view = views
        positions = {member.member: position for position, member in enumerate(members)}
        failed_before = self._unreachable
        self._unreachable = set()

        for link in links:
            self._unreachable.add((next_view, frozenset(link)))
            is_second_failure = (failed_view, frozenset(link)) in failed_before
            if not is_second_failure or not {*link} <= positions.keys():
                continue
            ranked = sorted(link, key=lambda number: (failed_links[number], positions[number]))
            kept, evicted = (members[positions[number]] for number in ranked)
            # If the other end was just evicted for another link, this link is gone with it.
            if self._peers.present((kept,)):
                why = self.explain(evicted, kept, failed_view)
                for peer in self._peers.numbers(evicted):
                    self._peers.evict(peer, evicted.incarnation, why)
        return self._peers.present(members)

    def explain(self, member: Member, other: Member, view: int) -> str:
        """Return the message for ``member`` after it and ``other`` failed to connect in a view."""
        return (
            f"it can't connect with replica group {other.member}"
            f"{self._cause((other, member), view)}: check their network, and that each site admits"
            " inbound TCP connections to its fleet.port"
        )

    def _cause(self, ends: tuple[Member, Member], view: int) -> str:
        """Return the error that one of the two ``ends`` has reported, in parentheses, or ""."""
        numbers = {end.member for end in ends}
        # The text up to "): " in a peer's error names the neighbour, which the message already
        # does.
        reports = [
            f" (group {status.peer // self._width}: {lost.why.partition('): ')[2] or lost.why})"
            for status in self._peers.statuses_of(ends)
            for lost in status.lost
            if not lost.reached and lost.number == view and lost.peer // self._width in numbers
        ]
        # Prefer the end that connects, which knows the cause.  The listening end only timed out.
        return max(reports, key=lambda text: "can't connect" in text, default="")


class SilentLinks:
    """Finds links that acknowledge no data for ``silence_ticks`` while both ends answer pings.

    A paused or busy neighbour does not look like that, because its kernel still acknowledges data.
    """

    def __init__(self, peers: Peers, width: int, silence_ticks: int) -> None:
        self._peers = peers
        self._width = width
        self._silence_ticks = silence_ticks
        # By (view, sending peer, receiving peer): the newest ping and the tick at the time when the
        # link was first reported.
        self._suspects: dict[tuple[int, int, int], tuple[int, int]] = {}
        self._dead: dict[Link, int] = {}  # the view in which each was found dead
        self._now = 0

    def tick(self, members: Sequence[Member]) -> None:
        """Advance the clock, and update the suspected and dead links from the members' reports."""
        self._now += 1
        peers = self._peers
        # A link stays a suspect only if it qualifies on every tick.
        old_suspects = self._suspects
        self._suspects = {}

        for status in peers.statuses_of(members):
            if status.unacknowledged is None:
                continue
            ends = status.peer, status.unacknowledged
            link = ends[0] // self._width, ends[1] // self._width
            # A host that is cut off as a whole is no dead link, and has its own timeout.  With -1,
            # any ping counts.
            if link[0] == link[1] or not all(peers.is_responsive(end, -1) for end in ends):
                continue

            key = status.view, *ends
            first_ping, since = old_suspects.get(key, (peers.ping, self._now))
            self._suspects[key] = first_ping, since
            # Both ends must have proved to be alive after the link fell silent.
            overdue = self._now - since >= self._silence_ticks
            if overdue and all(peers.is_responsive(end, first_ping) for end in ends):
                self._dead[link] = status.view

    def of(self, view: View) -> list[Link]:
        """Return the dead links of a view's ring."""
        dead = [link for link, number in self._dead.items() if number == view.number]
        return [link for link in dead if link in ring_pairs(view.numbers)]

    def clear(self) -> None:
        """Forget the dead links, once their rings are gone."""
        self._dead.clear()
