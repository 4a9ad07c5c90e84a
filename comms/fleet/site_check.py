"""Checks that a site and the coordinator's host reach each other, before the site trains.

The coordinator connects to the address that the site announces.  The site connects to a listener
that stands in for the ranks of the coordinator's host, whose announced address may be wrong too.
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

RATE_S = 3.0  # for each rate; TCP needs ten round trips and more to reach it
_FAILURES = 2  # in a row, before a site is refused
_RETRY_S = 0.5
_REPEAT_S = 0.25  # between a checker's requests, as between a waiting rank's statuses
_SILENCE_S = 1.5  # of a site, after which a failure may be due to a pause or an outage
_CHECK_S = 90.0  # for the command's whole check, including the wait for those of other sites

_Site = tuple[str, str, str]  # launch, host and announced address


class SiteChecks:
    """The coordinator's side.  ``access`` is that of its host; raises UsageError."""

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
        self._passed: set[_Site] = set()
        self._refused: dict[_Site, int] = {}  # the newest incarnation that was announced
        self._measuring = asyncio.Lock()  # two measurements would share this host's link

    def close(self) -> None:
        """Stop listening."""
        self._stand_in.close()

    async def refusal(self, channel: Channel, status: PeerStatus, view: View) -> str:
        """Why a peer that has just connected must not join; empty: it may.

        The statuses that it sends meanwhile are dropped, which makes it repeat them.  Raises
        PeerLostError when it goes away.
        """
        place = status.place
        site = status.launch, place.host, lasting_address(place.address)
        if status.view or place in view.places:  # an earlier coordinator has admitted it
            self._passed.add(site)
        if site in self._passed or place.host == self._stand_in.place.host:
            return ""
        async with aclosing(_Visitor(channel)) as visitor:
            report = await self._reach(visitor, place)
        if not report.problems:
            self._passed.add(site)
            return ""
        why = ". Also, ".join(report.problems)
        if self._refused.get(site) != status.incarnation:  # once for all ranks of a host
            self._refused[site] = status.incarnation
            self._announce(Notice("warning", f"the launch {status.launch} is refused: {why}", {}))
        return why

    async def answer(self, channel: Channel) -> None:
        """Serve one ``ftrain check-site --join``, and announce the result."""
        with suppress(TimeoutError):  # it has given up by then
            async with asyncio.timeout(_CHECK_S):
                request = await channel.receive()
                if not isinstance(request, CheckSite) or fault_of_check(request):
                    raise RemoteProtocolError(f"{channel.peer} sent what it may not say")
                async with aclosing(_Visitor(channel)) as visitor:
                    report = await self._reach(visitor, request.place, request.coordinator)
                    if not report.problems:
                        async with self._measuring:
                            report = await self._with_rates(visitor, request, report)
                self._announce(Notice("fleet", _summary(report), {}))
                await channel.send(report)
                await channel.finish()

    async def _reach(self, visitor: _Visitor, place: Place, coordinator: str = "") -> SiteReport:
        """Connect in both directions, until that works or has certainly failed."""
        own, failures = self._stand_in.place, 0
        while True:
            began_s = time.monotonic()
            outbound, inbound = await asyncio.gather(
                visitor.measure(own, 0, 0.0), self._measure(place, 0, 0.0)
            )
            obstacles = {outbound.obstacle, inbound.obstacle}
            if obstacles == {Obstacle.NONE}:
                break
            await asyncio.sleep(_RETRY_S)
            await visitor.hear()
            certain = Obstacle.LOCAL not in obstacles and visitor.silence_ended_s < began_s
            failures = failures + 1 if certain else 0
            if failures == _FAILURES:
                break
        source = self._stand_in.source(place)
        return SiteReport(
            Direction(
                port_address(own.address),
                outbound_problem(own.address, outbound.obstacle, coordinator),
            ),
            Direction(
                port_address(place.address),
                inbound_problem(place.address, inbound.obstacle, source),
            ),
            same_host=place.host == own.host,
        )

    async def _with_rates(
        self, visitor: _Visitor, request: CheckSite, report: SiteReport
    ) -> SiteReport:
        """Measure one direction after the other."""
        streams = request.ranks * request.connections
        load = PROBE_BYTES_MAX // streams, self._rate_s
        outbound = await visitor.measure(self._stand_in.place, *load, streams)
        inbound = await self._measure(request.place, *load, streams)
        fetch = inbound
        if request.connections > 1:
            fetch = await self._measure(request.place, *load, request.ranks)
        return SiteReport(
            _with_rate(report.outbound, outbound),
            _with_rate(report.inbound, inbound if fetch.nbytes else fetch),
            report.same_host,
            # A proxy on one side answers TCP itself, and then hides the distance from that side.
            round_trip_s=2 * max(outbound.latency_s, inbound.latency_s),
            fetch_bytes_per_s=fetch.bytes_per_s,
        )

    async def _measure(
        self, target: Place, nbytes: int, seconds: float, connections: int = 1
    ) -> LinkMeasured:
        wanted = MeasureLink(0, target, nbytes, seconds, connections)
        return await off_loop(measure_link, self._access, wanted, self._congestion)


class _Visitor:
    """The channel of a site that is being checked.  A task reads it until this is closed."""

    def __init__(self, channel: Channel) -> None:
        self.silence_ended_s = 0.0  # when it last spoke after a long silence
        self._channel = channel
        self._numbers = count(-1, -1)  # those of the ring's probes are positive
        self._answer: LinkMeasured | None = None
        self._heard = asyncio.Event()
        self._reader = asyncio.create_task(self._read())

    async def aclose(self) -> None:
        """Stop reading, so that another task can."""
        self._reader.cancel()
        await asyncio.wait((self._reader,))

    async def hear(self) -> None:
        """Wait for its next message; raises PeerLostError."""
        self._heard.clear()
        if not self._reader.done():
            await self._heard.wait()
        if self._reader.done():
            raise PeerLostError(f"lost {self._channel.peer}")

    async def measure(
        self, target: Place, nbytes: int, seconds: float, connections: int = 1
    ) -> LinkMeasured:
        """Have it probe ``target``; raises PeerLostError."""
        number = next(self._numbers)
        self._channel.post(MeasureLink(number, target, nbytes, seconds, connections))
        while self._answer is None or self._answer.number != number:
            await self.hear()
        return self._answer

    async def _read(self) -> None:
        heard_s = time.monotonic()
        with suppress(PeerLostError, RemoteProtocolError):
            while True:
                message = await self._channel.receive()
                if time.monotonic() - heard_s > _SILENCE_S:
                    self.silence_ended_s = time.monotonic()
                heard_s = time.monotonic()
                if isinstance(message, LinkMeasured):
                    self._answer = message
                self._heard.set()
        self._heard.set()


def _with_rate(direction: Direction, measured: LinkMeasured) -> Direction:
    if measured.bytes_per_s > 0:
        return Direction(direction.address, bytes_per_s=measured.bytes_per_s)
    problem = (
        f"a connection to {direction.address} opens, but carries no data: check the path for lost"
        " packets and its MTU"
    )
    return Direction(direction.address, problem)


def _summary(report: SiteReport) -> str:
    subject = f"the check of the site at {report.inbound.address}"
    if report.problems:
        return f"{subject} failed: {'. Also, '.join(report.problems)}"
    return (
        f"{subject} passed: round trip {report.round_trip_s * 1e3:.1f} ms,"
        f" {rate_text(report.inbound.bytes_per_s)} to it,"
        f" {rate_text(report.outbound.bytes_per_s)} from it"
    )


def rate_text(bytes_per_s: float) -> str:
    """A rate in the unit that providers use."""
    mbit = bytes_per_s * 8 / 1e6
    return f"{mbit:.{0 if mbit >= 100 else 1}f} Mbit/s"


def checker_identity() -> Identity:
    """A new identity for :func:`check_site`, which any run's coordinator accepts."""
    return Identity(SITE_CHECK, SITE_CHECK, 0, secrets.randbits(62))


async def check_site(
    access: Access, coordinator: str, ranks: int = 1, connections: int = 1, congestion: str = ""
) -> SiteReport:
    """Have the coordinator check this host, whose ``access`` has a :func:`checker_identity`.

    Raises UsageError if this host can't listen, and as :func:`connect`.
    """
    with closing(ProbeListener(access)) as stand_in:
        request = CheckSite(stand_in.place, coordinator, ranks, connections)
        channel = await _connect(access, coordinator)
        repeating = asyncio.create_task(_repeat(channel, request))
        try:
            async with channel, asyncio.timeout(_CHECK_S):
                while isinstance(message := await channel.receive(), MeasureLink):
                    channel.post(await off_loop(measure_link, access, message, congestion))
        except (TimeoutError, PeerLostError) as error:
            why = str(error) or f"no result within {_CHECK_S:g} s"
            raise PeerLostError(
                f"the first site at {coordinator} has not finished the check ({why}): try again"
            ) from None
        finally:
            repeating.cancel()
    if not isinstance(message, SiteReport):
        raise RemoteProtocolError(f"{coordinator} sent what it may not say")
    return message


async def _connect(access: Access, coordinator: str) -> Channel:
    address = access.from_inside(coordinator)
    try:
        return await connect(address, access.identity, access.secret, encrypt=access.encrypt)
    except (PeerLostError, RemoteProtocolError, UnicodeError) as error:
        problem = f"the joining site can't reach the first site: {error}"
        advice = coordinator_advice(coordinator, access, error)
        raise PeerLostError(f"{problem}. {advice}" if advice else problem) from None


async def _repeat(channel: Channel, request: CheckSite) -> None:
    with suppress(PeerLostError):
        while True:
            channel.post(request)
            await asyncio.sleep(_REPEAT_S)
