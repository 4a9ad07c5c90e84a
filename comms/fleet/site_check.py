"""Checks that a joining site and the coordinator's host can reach each other, before it trains.

A *site* is the hosts of one launch; :mod:`.site_advice` defines the first and the joining site, and
the directions.  A ring needs connections both ways, and reaching the coordinator proves only one.

The coordinator runs the check over the connection that the site has made to it:

1. It connects to the address that the site announces.
2. At the same time, it asks the site to connect to a *stand-in*: a listener that announces its
   address as the ranks on the coordinator's host do, since that address may be wrong too.
3. It retries a failure until that is certain, and then explains it to both users.

This happens when a rank connects from a host that has not passed yet.  ``ftrain check-site --join``
asks for the same check without training.  It has a stand-in of its own, and also gets the measured
rates.  :class:`SiteChecks` is the coordinator's side, and :func:`check_site` is the command's.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from contextlib import aclosing, closing, suppress
from itertools import count

from ftrain.comms.errors import PeerLostError, RemoteProtocolError
from ftrain.comms.files.background import off_loop
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.link_probe import measure_link
from ftrain.comms.fleet.protocol.messages import (
    CheckSite,
    Direction,
    LinkMeasured,
    MeasureLink,
    Obstacle,
    PeerStatus,
    SiteReport,
    View,
)
from ftrain.comms.fleet.protocol.place import Place, port_address
from ftrain.comms.fleet.protocol.plausible import fault_of_check
from ftrain.comms.fleet.ring.probe import PROBE_BYTES_MAX, ProbeListener
from ftrain.comms.fleet.site_advice import (
    coordinator_advice,
    inbound_problem,
    lasting_address,
    outbound_problem,
)
from ftrain.comms.protocol.handshake import SITE_CHECK, Identity
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.transport.channel import Channel, connect

RATE_S = 3.0  # the length of a rate measurement; TCP needs ten or more round trips to speed up
_CERTAIN_FAILURES = 2  # in a row, before a site is refused
_RETRY_S = 0.5
_REPEAT_S = 0.25  # the command repeats its request as often as a waiting rank repeats its status
_SILENCE_S = 1.5  # a site that is silent for longer may have been paused, or cut off by an outage
_CHECK_S = 90.0  # the timeout for the command's check, including the wait for other sites' checks

_SiteKey = tuple[str, str, str]  # the launch, the host's ID, and its lasting_address()


class SiteChecks:
    """The coordinator's side of the check.  All methods run in its event loop.

    ``FleetServer`` uses one, and so does an ``ftrain check-site`` that waits in its place.

    Args:
        access: the addresses of the coordinator's host.
        announce: receives the notices for the first site's user.
        congestion: the TCP congestion control for the probes; by default the system's.
        rate_s: the length of each rate measurement.

    Raises:
        UsageError: the stand-in can't listen.
    """

    def __init__(
        self,
        access: Access,
        announce: Callable[[Notice], None],
        congestion: str = "",
        rate_s: float = RATE_S,
    ) -> None:
        self._access = access
        self._announce = announce
        self._congestion = congestion
        self._rate_s = rate_s
        self._stand_in = ProbeListener(access)
        self._passed: set[_SiteKey] = set()
        self._last_refused: dict[_SiteKey, int] = {}  # the incarnation last named in a warning
        self._measuring = asyncio.Lock()  # two measurements at once would share this host's link

    def close(self) -> None:
        """Close the stand-in."""
        self._stand_in.close()

    async def refusal(self, channel: Channel, status: PeerStatus, view: View) -> str:
        """Check a newly connected rank's host, and return why it must not join; empty if it may.

        ``FleetServer`` calls this with the rank's first ``status`` and the current ``view``.
        Statuses that the rank sends during the check are dropped, so it goes on repeating them.
        Raises PeerLostError if the rank disconnects.
        """
        place = status.place
        site = status.launch, place.host, lasting_address(place.address)
        if status.view or place in view.places:  # an earlier coordinator has admitted it
            self._passed.add(site)
        if site in self._passed or place.host == self._stand_in.place.host:
            return ""

        async with aclosing(_CheckedSite(channel)) as checked:
            report = await self._connect_both_ways(checked, place)
        if not report.problems:
            self._passed.add(site)
            return ""

        # All ranks of the host are refused for the same reason, so warn only for the first.
        why = ". Also, ".join(report.problems)
        if self._last_refused.get(site) != status.incarnation:
            self._last_refused[site] = status.incarnation
            self._announce(Notice("warning", f"the launch {status.launch} is refused: {why}", {}))
        return why

    async def answer(self, channel: Channel) -> None:
        """Serve one ``ftrain check-site --join``: check, measure, and report to both sites."""
        with suppress(TimeoutError):  # the command has the same timeout, and has given up too
            async with asyncio.timeout(_CHECK_S):
                request = await channel.receive()
                if not isinstance(request, CheckSite) or fault_of_check(request):
                    raise RemoteProtocolError(f"{channel.peer} sent an unexpected message")

                async with aclosing(_CheckedSite(channel)) as checked:
                    report = await self._connect_both_ways(
                        checked, request.place, request.coordinator
                    )
                    if not report.problems:
                        async with self._measuring:
                            report = await self._measure_rates(checked, request, report)

                self._announce(Notice("fleet", _summary(report), {}))
                await channel.send(report)
                await channel.finish()

    async def _connect_both_ways(
        self, checked: _CheckedSite, place: Place, coordinator: str = ""
    ) -> SiteReport:
        """Try to connect in both directions, until that works or has certainly failed.

        ``place`` is where the site says that it listens.  ``coordinator`` is the address at which
        it has reached the coordinator, if that is known.
        """
        stand_in = self._stand_in.place
        failures = 0
        while True:
            began_s = time.monotonic()
            # The directions are the checked site's: outbound is from it to this host.
            outbound, inbound = await asyncio.gather(  # a probe of 0 bytes only connects
                checked.measure(stand_in, 0, 0.0), self._measure(place, 0, 0.0)
            )
            obstacles = {outbound.obstacle, inbound.obstacle}
            if obstacles == {Obstacle.NONE}:
                break

            # A failure counts against the network only if neither host was short of resources,
            # and the site kept talking to the coordinator from before the attempt until after it.
            await asyncio.sleep(_RETRY_S)
            await checked.wait_for_message()
            is_certain = Obstacle.LOCAL not in obstacles and checked.silence_ended_s < began_s
            failures = failures + 1 if is_certain else 0
            if failures == _CERTAIN_FAILURES:
                break

        source_ip = self._stand_in.source(place)
        return SiteReport(
            Direction(
                port_address(stand_in.address),
                outbound_problem(stand_in.address, outbound.obstacle, coordinator),
            ),
            Direction(
                port_address(place.address),
                inbound_problem(place.address, inbound.obstacle, source_ip),
            ),
            same_host=place.host == stand_in.host,
        )

    async def _measure_rates(
        self, checked: _CheckedSite, request: CheckSite, report: SiteReport
    ) -> SiteReport:
        """Measure one direction after the other, and return ``report`` with the rates added."""
        # Use as many connections as the site's rings would.
        streams = request.ranks * request.connections
        nbytes = PROBE_BYTES_MAX // streams
        outbound = await checked.measure(self._stand_in.place, nbytes, self._rate_s, streams)
        inbound = await self._measure(request.place, nbytes, self._rate_s, streams)

        # A state transfer uses only one connection for each rank, so it may be slower.
        fetch = inbound
        if request.connections > 1:
            fetch = await self._measure(request.place, nbytes, self._rate_s, request.ranks)

        return SiteReport(
            _with_rate(report.outbound, outbound),
            # If the state-transfer probe carried no data, that is reported as the inbound failure.
            _with_rate(report.inbound, inbound if fetch.nbytes else fetch),
            report.same_host,
            # A proxy on one side answers TCP itself, and then hides the distance from that side.
            round_trip_s=2 * max(outbound.latency_s, inbound.latency_s),
            fetch_bytes_per_s=fetch.bytes_per_s,
        )

    async def _measure(
        self, target: Place, nbytes: int, seconds: float, connections: int = 1
    ) -> LinkMeasured:
        """Probe ``target`` from this host, in a thread."""
        request = MeasureLink(0, target, nbytes, seconds, connections)
        return await off_loop(measure_link, self._access, request, self._congestion)


class _CheckedSite:
    """The coordinator's connection to a site during a check.

    A task reads the channel until :meth:`aclose`.  It keeps the answers to probes, and uses all
    other messages only as signs of life.
    """

    def __init__(self, channel: Channel) -> None:
        self.silence_ended_s = 0.0  # when the site last spoke after more than `_SILENCE_S`
        self._channel = channel
        # Probes for the ring order count up from 0, so a late answer is not taken for one.
        self._probe_numbers = count(-1, -1)
        self._last_answer: LinkMeasured | None = None
        self._received = asyncio.Event()  # set for each message, and when the channel ends
        self._reader = asyncio.create_task(self._read())

    async def aclose(self) -> None:
        """Stop reading, so that another task can read the channel."""
        self._reader.cancel()
        await asyncio.wait((self._reader,))

    async def wait_for_message(self) -> None:
        """Wait for the site's next message; raises PeerLostError if the channel has ended."""
        self._received.clear()
        if not self._reader.done():
            await self._received.wait()
        if self._reader.done():
            raise PeerLostError(f"lost {self._channel.peer}")

    async def measure(
        self, target: Place, nbytes: int, seconds: float, connections: int = 1
    ) -> LinkMeasured:
        """Ask the site to probe ``target``, and return its answer; raises PeerLostError."""
        number = next(self._probe_numbers)
        self._channel.post(MeasureLink(number, target, nbytes, seconds, connections))
        while self._last_answer is None or self._last_answer.number != number:
            await self.wait_for_message()
        return self._last_answer

    async def _read(self) -> None:
        last_message_s = time.monotonic()
        with suppress(PeerLostError, RemoteProtocolError):
            while True:
                message = await self._channel.receive()
                if time.monotonic() - last_message_s > _SILENCE_S:
                    self.silence_ended_s = time.monotonic()
                last_message_s = time.monotonic()
                if isinstance(message, LinkMeasured):
                    self._last_answer = message
                self._received.set()
        self._received.set()


def _with_rate(direction: Direction, measured: LinkMeasured) -> Direction:
    """Return ``direction`` with the measured rate, or with a problem if no data arrived."""
    if measured.bytes_per_s > 0:
        return Direction(direction.address, bytes_per_s=measured.bytes_per_s)
    problem = (
        f"a connection to {direction.address} opens, but carries no data: check the path for lost"
        " packets and its MTU"
    )
    return Direction(direction.address, problem)


def _summary(report: SiteReport) -> str:
    """Return the line that tells the first site's user the result of a check."""
    subject = f"the check of the site at {report.inbound.address}"
    if report.problems:
        return f"{subject} failed: {'. Also, '.join(report.problems)}"
    return (
        f"{subject} passed: round trip {report.round_trip_s * 1e3:.1f} ms,"
        f" {rate_text(report.inbound.bytes_per_s)} to it,"
        f" {rate_text(report.outbound.bytes_per_s)} from it"
    )


def rate_text(bytes_per_s: float) -> str:
    """Format a rate in Mbit/s, the unit that network providers use."""
    mbit = bytes_per_s * 8 / 1e6
    return f"{mbit:.{0 if mbit >= 100 else 1}f} Mbit/s"


# ------------------------------------------------------------------ the command's side


def checker_identity() -> Identity:
    """Return a new identity for :func:`check_site`, which needs no run ID to be accepted."""
    return Identity(SITE_CHECK, SITE_CHECK, 0, secrets.randbits(62))


async def check_site(
    access: Access, coordinator: str, ranks: int = 1, connections: int = 1, congestion: str = ""
) -> SiteReport:
    """Have the coordinator check this host, run the probes that it asks for, and return its report.

    Args:
        access: this host's addresses, with a :func:`checker_identity`.
        coordinator: the first site's ``host:port``.
        ranks, connections: the ranks of a replica group, and the TCP connections of each ring link.
        congestion: the TCP congestion control for the probes; by default the system's.

    Raises:
        UsageError: this host can't listen.
        PeerLostError: the coordinator can't be reached, or does not finish the check.
        AuthenticationError: one side refuses the other's handshake.
        RemoteProtocolError: the coordinator sends an unexpected message.
    """
    with closing(ProbeListener(access)) as stand_in:
        request = CheckSite(stand_in.place, coordinator, ranks, connections)
        channel = await _connect(access, coordinator)
        repeating = asyncio.create_task(_repeat(channel, request))
        try:
            async with channel, asyncio.timeout(_CHECK_S):
                message = await channel.receive()
                while isinstance(message, MeasureLink):
                    channel.post(await off_loop(measure_link, access, message, congestion))
                    message = await channel.receive()
        except (TimeoutError, PeerLostError) as error:
            why = str(error) or f"no result within {_CHECK_S:g} s"
            raise PeerLostError(
                f"the first site at {coordinator} has not finished the check ({why}): try again"
            ) from None
        finally:
            repeating.cancel()

    if not isinstance(message, SiteReport):
        raise RemoteProtocolError(f"{coordinator} sent an unexpected message")
    return message


async def _connect(access: Access, coordinator: str) -> Channel:
    """Connect to the coordinator; if it is unreachable, raise PeerLostError with advice."""
    address = access.from_inside(coordinator)
    try:
        return await connect(address, access.identity, access.secret, encrypt=access.encrypt)
    except (PeerLostError, RemoteProtocolError, UnicodeError) as error:
        problem = f"the joining site can't reach the first site: {error}"
        advice = coordinator_advice(coordinator, access, error)
        raise PeerLostError(f"{problem}. {advice}" if advice else problem) from None


async def _repeat(channel: Channel, request: CheckSite) -> None:
    """Send ``request`` until the task is cancelled, to show that this site is still running."""
    with suppress(PeerLostError):
        while True:
            channel.post(request)
            await asyncio.sleep(_REPEAT_S)
