"""The coordinator checks both directions to a new host, and says what to open."""

from __future__ import annotations

import asyncio
import errno
import socket
from contextlib import ExitStack, closing

import pytest
import torch
from fleet_samples import SECRET, Coordinator, until
from s3_server import free_port

from ftrain.comms.errors import PeerLostError, TlsMismatchError, UsageError
from ftrain.comms.fleet import site_check
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.collectives import all_reduce
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.link_probe import measure_link, obstacle_of
from ftrain.comms.fleet.protocol.link_faults import LinkFaults
from ftrain.comms.fleet.protocol.messages import (
    CheckSite,
    Lost,
    MeasureLink,
    Member,
    Obstacle,
    Order,
    PeerStatus,
)
from ftrain.comms.fleet.protocol.peers import Limits, Peers
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.ring import probe
from ftrain.comms.fleet.ring.probe import ProbeListener
from ftrain.comms.fleet.server import FleetServer
from ftrain.comms.fleet.site_advice import (
    coordinator_advice,
    inbound_problem,
    lasting_address,
    outbound_problem,
)
from ftrain.comms.fleet.site_check import SiteChecks, check_site, checker_identity
from ftrain.comms.transport.channel import Identity, connect
from ftrain.comms.transport.shared_port import SharedPort

OWN = Identity("run", "fleet", -1, 0)


class CheckingCoordinator(Coordinator):
    """A coordinator whose host announces ``network``: the keywords of Access."""

    def __init__(self, network=None, **options):
        self.access = Access(OWN, SECRET, **(network or {}))
        super().__init__(**options)

    async def _serve(self):
        with closing(SiteChecks(self.access, self.notices.append, rate_s=0.2)) as sites:
            server = FleetServer(
                self.machine,
                "run",
                SECRET,
                save=self._save,
                announce=self.notices.append,
                sites=sites,
            )
            await server.run(self.address, self._heard)

    def refusals(self):
        return [notice.text for notice in self.notices if "is refused" in notice.text]


class Sites:
    """Starts a test's parts, and ends them."""

    def __init__(self, stack):
        self.stack = stack

    def coordinator(self, *args, **options):
        self.first = CheckingCoordinator(*args, **options)
        self.stack.callback(self.first.stop)
        return self.first

    def peer(self, number, incarnation=1, **options):
        options.setdefault("launch", f"site {number}")
        fleet = Fleet(self.first.address, "run", SECRET, number, incarnation, **options)
        return self.stack.enter_context(closing(fleet))

    def socket(self):
        """A port that refuses connections until the socket listens."""
        sock = self.stack.enter_context(socket.socket())
        sock.bind(("127.0.0.1", 0))
        return sock

    def unreachable(self):
        """The settings of a host whose port mapping leads nowhere."""
        port = self.socket().getsockname()[1]
        return {"host": f"127.0.0.1:{port}", "port": port}


@pytest.fixture
def sites():
    with ExitStack() as stack:
        yield Sites(stack)


@pytest.fixture
def apart(monkeypatch):
    """The coordinator counts as another host than the ranks."""
    monkeypatch.setattr(probe, "host_id", lambda: "the first site")
    monkeypatch.setattr(site_check, "_RETRY_S", 0.01)


@pytest.fixture
def probes(monkeypatch):
    """The peers that the coordinator has connected to."""
    targets = []

    def counted(access, wanted, congestion):
        targets.append(wanted.target.node)
        return measure_link(access, wanted, congestion)

    monkeypatch.setattr(site_check, "measure_link", counted)
    return targets


def total(*fleets):
    tensors = [torch.ones(4) for _ in fleets]
    for handle in [all_reduce(*pair) for pair in zip(fleets, tensors, strict=True)]:
        handle.wait()
    return tensors[0][0].item()


# ---------------------------------------------------------------- joins


@pytest.mark.usefixtures("apart")
def test_an_unreachable_site_is_refused_and_the_members_notice_nothing(sites, probes):
    first = sites.coordinator(members_min=2)
    members = sites.peer(0), sites.peer(1)
    for member in members:
        member.wait_for_view(30)
    before, closed = first.machine.hard, sites.unreachable()
    for rank in [sites.peer(number, launch="far", **closed) for number in (2, 3)]:
        with pytest.raises(UsageError) as refused:
            rank.wait_for_view(30)
        assert str(refused.value).startswith(
            f"the first site can't reach the joining site at {closed['host']} (the connection was"
        )
    assert first.refusals() == [f"the launch far is refused: {refused.value}"]
    assert probes.count(2) >= 2
    assert first.machine.hard == before  # no change was even begun
    assert total(*members) == 2


@pytest.mark.usefixtures("apart")
def test_a_first_site_that_announces_a_wrong_address_is_named(sites):
    closed = sites.unreachable()
    sites.coordinator(closed)
    problem = f"^the joining site can't reach the first site at {closed['host']} "
    with pytest.raises(UsageError, match=problem):
        sites.peer(1).wait_for_view(30)


@pytest.mark.usefixtures("apart")
def test_a_site_is_checked_once_for_each_address(sites, probes):
    first = sites.coordinator()
    for incarnation in (1, 2):
        rank = sites.peer(0, incarnation)
        rank.wait_for_view(30)
        assert total(rank) == 1
        rank.leave(0.2)
    assert probes == [0]
    with pytest.raises(UsageError, match="can't reach the joining site"):
        sites.peer(0, 3, **sites.unreachable()).wait_for_view(30)
    assert len(first.refusals()) == 1


@pytest.mark.usefixtures("apart")
def test_a_new_coordinator_does_not_check_the_members(sites, probes):
    first = sites.coordinator()
    sites.peer(0).wait_for_view(30)
    first.stop()
    first.start()
    until(lambda: any("coordinator is new" in one.text for one in first.notices), "the recovery")
    assert probes == [0]


def test_groups_on_the_coordinators_host_are_not_checked(sites, probes):
    sites.coordinator()
    assert sites.peer(0).wait_for_view(30)
    assert not probes


@pytest.mark.usefixtures("apart")
def test_failures_while_a_site_is_silent_are_no_verdict(sites, monkeypatch):
    monkeypatch.setattr(site_check, "_SILENCE_S", 0.05)
    first, port = sites.coordinator(), free_port()
    access = Access(Identity("run", "rank", 0, 1), SECRET, port=port)
    place = sites.stack.enter_context(closing(ProbeListener(access))).place
    status = PeerStatus(0, 1, 1, Place(0, 1, place.address, "far", place.local))

    async def join():
        async with await connect(first.address, access.identity, SECRET, encrypt=True) as channel:
            attempts = 0
            while True:
                channel.post(status)
                try:
                    message = await asyncio.wait_for(channel.receive(), 0.01)
                except TimeoutError:
                    continue
                if not isinstance(message, MeasureLink):
                    return attempts, message
                attempts += 1
                await asyncio.sleep(0.2)  # the pause
                if attempts == 3:
                    sites.stack.enter_context(SharedPort(["127.0.0.1"], port)).start()
                channel.post(measure_link(access, message))

    attempts, directive = asyncio.run(join())
    assert attempts >= 3
    assert directive.order is not Order.LEAVE
    assert not first.refusals()


# ---------------------------------------------------------------- the command's check


def test_a_running_fleet_answers_a_check_and_stays_as_it_is(sites):
    first = sites.coordinator()
    member = sites.peer(0)
    member.wait_for_view(30)
    before = first.machine.hard
    access = Access(checker_identity(), SECRET)
    report = asyncio.run(check_site(access, first.address, ranks=2, connections=2))
    assert not report.problems
    assert report.same_host
    assert report.round_trip_s > 0
    rates = report.inbound.bytes_per_s, report.outbound.bytes_per_s, report.fetch_bytes_per_s
    assert min(rates) > 0
    assert f"the check of the site at {report.inbound.address} passed" in first.notices[-1].text
    assert first.machine.hard == before
    assert total(member) == 1


@pytest.mark.usefixtures("apart")
def test_a_check_reports_each_direction(sites):
    there, here = sites.unreachable(), sites.unreachable()
    first = sites.coordinator(there)
    report = asyncio.run(check_site(Access(checker_identity(), SECRET, **here), first.address))
    assert f"can't reach the first site at {there['host']} " in report.outbound.problem
    assert f"can't reach the joining site at {here['host']} " in report.inbound.problem
    assert all(problem in first.notices[-1].text for problem in report.problems)


def test_a_coordinator_without_checks_ends_the_command(sites):
    plain = Coordinator()
    sites.stack.callback(plain.stop)
    with pytest.raises(PeerLostError, match="has not finished the check"):
        asyncio.run(check_site(Access(checker_identity(), SECRET), plain.address))


@pytest.mark.parametrize("ranks", [0, None])
def test_a_senseless_request_ends_only_its_connection(sites, ranks):
    first = sites.coordinator()
    place = Place(0, 1, "127.0.0.1:1", "", "")

    async def ask():
        channel = await connect(first.address, checker_identity(), SECRET, encrypt=True)
        async with channel:
            channel.post(PeerStatus(0, 1, 1, place) if ranks is None else CheckSite(place, "", 0))
            await channel.receive()

    with pytest.raises(PeerLostError):
        asyncio.run(ask())
    assert sites.peer(0).wait_for_view(30)


# ---------------------------------------------------------------- causes and advice


def test_each_cause_is_told_apart(sites, monkeypatch):
    def obstacle(address, node=-1):
        wanted = MeasureLink(1, Place(node, 0, address, "", ""), 0, 0.0)
        return measure_link(Access(checker_identity(), SECRET), wanted).obstacle

    sock = sites.socket()
    address = f"127.0.0.1:{sock.getsockname()[1]}"
    listener = sites.stack.enter_context(closing(ProbeListener(Access(OWN, SECRET))))
    assert obstacle(listener.place.address) is Obstacle.NONE
    assert obstacle(listener.place.address, node=5) is Obstacle.OTHER_SERVICE
    assert obstacle(address) is Obstacle.REFUSED
    assert obstacle("no..name:1") is Obstacle.UNKNOWN_NAME  # invalid, so nothing is looked up
    sock.listen()
    monkeypatch.setattr(probe, "GREETING_S", 0.05)
    assert obstacle(address) is Obstacle.NO_ANSWER
    assert obstacle_of(socket.gaierror(socket.EAI_NONAME, "")) is Obstacle.UNKNOWN_NAME
    assert obstacle_of(OSError(errno.EHOSTUNREACH, "")) is Obstacle.NO_ROUTE
    assert obstacle_of(OSError(errno.EMFILE, "")) is Obstacle.LOCAL


@pytest.mark.parametrize(
    ("address", "obstacle", "source", "advice"),
    [
        ("10.0.0.2:7000/ab", Obstacle.NO_ANSWER, "10.0.0.2", "port 7000 for inbound connections"),
        ("[fd00::2]:7000/ab", Obstacle.NO_ROUTE, "fd00::2", "port 7000 for inbound connections"),
        ("10.0.0.2:7000/ab", Obstacle.NO_ANSWER, "::ffff:10.0.0.2", "for inbound connections"),
        ("far.example:7000/ab", Obstacle.REFUSED, "10.0.0.2", "leads to fleet.bind and fleet.port"),
        ("10.0.0.2:7000/ab", Obstacle.OTHER_SERVICE, "", "leads to fleet.bind and fleet.port"),
        ("10.0.0.2:41234", Obstacle.NO_ANSWER, "", "open that TCP port for inbound connections"),
        ("10.0.0.2:7000/ab", Obstacle.NO_ANSWER, "192.0.2.9", "to the public address and port"),
        ("far.example:7000/ab", Obstacle.UNKNOWN_NAME, "", "a name that the other sites know"),
        ("127.0.0.1:41234", Obstacle.REFUSED, "192.0.2.9", "reaches a loopback address"),
    ],
)
def test_the_advice_fits_the_case(address, obstacle, source, advice):
    text = inbound_problem(address, obstacle, source)
    assert text.startswith(
        f"the first site can't reach the joining site at {address.removesuffix('/ab')}"
        f" ({obstacle.value}). On the joining site, "
    )
    assert text.endswith(advice)
    assert not inbound_problem(address, Obstacle.NONE, source)


def test_a_first_site_is_told_to_announce_the_address_that_works():
    def problem(coordinator):
        return outbound_problem("10.0.0.1:7000/ab", Obstacle.NO_ANSWER, coordinator)

    assert problem("192.0.2.1:40022").endswith("set fleet.host=192.0.2.1:40022 there")
    assert "fleet.host" not in problem("10.0.0.1:7000")
    assert "If --join has another address, set fleet.host" in problem("")


def test_a_site_that_misses_the_coordinator_is_told_the_port():
    assert "open TCP port 7000 there" in coordinator_advice("first.example:7000")
    assert not coordinator_advice("127.0.0.1:7000")
    assert not coordinator_advice("/runs/a:1/fleet/coordinator.json")
    assert not coordinator_advice("first.example:7000", error=TlsMismatchError())


@pytest.mark.parametrize(("host", "is_copied"), [("first.example", True), ("own.example", False)])
def test_a_site_that_announces_the_first_sites_address_is_told_so(host, is_copied):
    own = Access(checker_identity(), b"secret", "0.0.0.0", host, 7000)
    advice = coordinator_advice("first.example:7000", own)
    assert ("set fleet.host here" in advice, "open TCP" in advice) == (is_copied, not is_copied)


def test_only_a_shared_port_outlasts_a_restart():
    assert lasting_address("far:7000/ab") == lasting_address("far:7000/cd") == "far:7000"
    assert lasting_address("far:41234") == lasting_address("far:41235") == "far"


def test_an_eviction_names_the_address_that_failed():
    peers = Peers(1, Limits())
    reasons = "it did not come in time", "can't connect to 10.0.0.2:7000: Connection refused"
    for peer, why in enumerate(reasons):
        lost = Lost(1 - peer, f"node {1 - peer} (incarnation 1): {why}", 2, reached=False)
        peers.accept(PeerStatus(peer, 1, 1, Place(peer, 1, "", "", ""), lost=(lost,)))
    faults, members = LinkFaults(peers, 1), (Member(0, 1), Member(1, 1))
    for views in ((1, 2), (2, 3)):
        faults.evict_unreachable(members, [(0, 1)], views, {0: 1, 1: 1})
    assert peers.why_evicted(1, 1).startswith(
        f"it can't connect with replica group 0 (group 1: {reasons[1]}): check their network"
    )
