"""One port for all listeners of a host, and what strangers can do to it."""

from __future__ import annotations

import os
import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import torch
from fleet_samples import SECRET, Coordinator, until
from hostile_frames import ended, resources
from test_tls import relay

from ftrain.comms.errors import PeerLostError, UsageError
from ftrain.comms.fleet import access as access_module
from ftrain.comms.fleet.access import Access, announced_address
from ftrain.comms.fleet.collectives import all_reduce
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.peer_listener import PeerListener
from ftrain.comms.fleet.protocol.place import port_address, route_of
from ftrain.comms.fleet.protocol.state_messages import StateAsk
from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.comms.fleet.shared_state import synchronise
from ftrain.comms.protocol.handshake import ClientHandshake, Identity
from ftrain.comms.transport import shared_port
from ftrain.comms.transport.shared_port import SharedPort, listen_as_coordinator
from ftrain.comms.transport.strangers import Strangers
from ftrain.comms.transport.tls import TlsHandshake

HOST = "127.0.0.1"


@pytest.fixture(autouse=True)
def other_hosts(monkeypatch):
    """All peers are in this process, and would find each other's unix sockets."""
    monkeypatch.setattr(access_module, "_own_listener", lambda *_: None)


@contextmanager
def open_port(*binds):
    with socket.socket() as holder:  # no other process gets the number meanwhile
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        holder.bind(("", 0))
        number = holder.getsockname()[1]
        with SharedPort(binds or [HOST], number) as port:
            port.start()
            yield number, port


def access(node, **options):
    return Access(Identity("run", "rank", node, 1), SECRET, **options)


def named(node, port, **options):
    """A listener that answers each message with its number."""

    def serve(channel):
        while channel.receive():
            channel.send(StateAsk(str(node)))

    return closing(PeerListener(access(node, port=port, **options), serve, 30))


def ask(channel):
    channel.send(StateAsk("who"))
    return channel.receive().name


def who(address):
    with access(9).connect(address, 10) as channel:
        return ask(channel)


def test_listeners_come_and_go_behind_one_port():
    with open_port() as (port, _), named(0, port) as first:
        with named(1, port) as second:
            assert {port_address(one.address) for one in (first, second)} == {f"{HOST}:{port}"}
            assert [who(one.address) for one in (first, second)] == ["0", "1"]
        with pytest.raises(PeerLostError, match=f"^{HOST}:{port}: "):
            who(second.address)
        with named(1, port) as again:
            assert who(again.address) == "1"


def test_a_connection_does_not_go_through_the_owner_of_the_port():
    with (
        open_port() as (port, owner),
        named(0, port) as listener,
        access(9).connect(listener.address, 10) as channel,
    ):
        owner.close()
        assert ask(channel) == "0"


def test_two_launches_on_a_host_own_the_same_port_and_one_may_end():
    with open_port() as (port, first), SharedPort([HOST], port) as second, named(0, port) as one:
        second.start()
        assert {who(one.address) for _ in range(20)} == {"0"}
        first.close()
        assert {who(one.address) for _ in range(20)} == {"0"}


def test_a_port_that_is_taken_is_an_error():
    with (
        socket.create_server((HOST, 0)) as other,
        pytest.raises(UsageError, match=r"can't listen on .*choose another address or port"),
    ):
        SharedPort([HOST], other.getsockname()[1])
    with (
        open_port() as (port, _),
        listen_as_coordinator("localhost", port),
        pytest.raises(UsageError, match=f"can't listen on {HOST}:{port}"),
    ):
        listen_as_coordinator(HOST, port)


@pytest.mark.parametrize(
    ("bind", "host", "announced"),
    [
        ("10.0.0.1", "", "10.0.0.1:7"),
        ("0.0.0.0", "gpu.example", "gpu.example:7"),
        ("0.0.0.0", "gpu.example:41234", "gpu.example:41234"),
        ("::", "2001:db8::1", "[2001:db8::1]:7"),
        ("::", "[2001:db8::1]", "[2001:db8::1]:7"),
        ("::", "[2001:db8::1]:41234", "[2001:db8::1]:41234"),
    ],
)
def test_the_announced_address(bind, host, announced):
    assert announced_address(bind, host, 7) == announced


def test_a_host_reaches_its_own_coordinator_without_the_port_mapping():
    own = access(0, bind="0.0.0.0", host="gpu.example:41234", port=29500)
    assert own.from_inside("gpu.example:41234") == "127.0.0.1:29500"
    assert own.from_inside("gpu.example:41235") == "gpu.example:41235"


def test_a_name_is_resolved_for_each_connection(monkeypatch):
    names = {}
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *more: resolve(names.get(host, host), *more)
    )
    with open_port("127.0.0.2") as (port, before), named(0, port, host="site.test") as listener:
        names["site.test"] = "127.0.0.2"
        assert who(listener.address) == "0"
        before.close()
        with SharedPort(["127.0.0.3"], port) as after:
            after.start()
            names["site.test"] = "127.0.0.3"
            assert who(listener.address) == "0"


def test_the_other_interfaces_have_the_same_port(monkeypatch):
    monkeypatch.setattr("ftrain.comms.fleet.ring.rendezvous._OTHERS_S", 20)
    settings = RingSettings(share_memory=False, connections=2)
    with open_port(HOST, "127.0.0.2") as (port, _), ExitStack() as stack:
        meetings = [
            RingRendezvous(access(node).identity, SECRET, ways=["127.0.0.2"], port=port)
            for node in range(2)
        ]
        places = [stack.enter_context(closing(meeting)).place for meeting in meetings]
        with ThreadPoolExecutor(2) as pool:
            for ring in pool.map(lambda one: one.join(1, places, settings, timeout_s=20), meetings):
                stack.enter_context(closing(ring))
                reached = {sock.getpeername() for sock in ring._out.sockets()}
                assert reached == {(HOST, port), ("127.0.0.2", port)}


def test_a_rank_that_is_gone_is_blamed_although_its_port_answers():
    with open_port() as (port, _):
        one, gone = (RingRendezvous(access(n).identity, SECRET, port=port) for n in range(2))
        gone.close()
        with closing(one), pytest.raises(PeerLostError) as raised:
            one.join(1, [one.place, gone.place], RingSettings(share_memory=False), timeout_s=5)
    assert (raised.value.node, raised.value.reached) == (1, False)


@contextmanager
def two_sites(connections=1):
    """The coordinator and a peer behind one port, and a peer behind a mapping to another."""
    settings = FleetSettings(RingSettings(share_memory=False, connections=connections))
    with ExitStack() as stack:
        first, second = (stack.enter_context(open_port())[0] for _ in range(2))
        mapped, seen = stack.enter_context(relay(f"{HOST}:{second}"))
        coordinator = Coordinator(listen_as_coordinator(HOST, first), members_expected=2)
        stack.callback(coordinator.stop)
        fleets = []
        for peer, options in enumerate(({"port": first}, {"port": second, "host": mapped})):
            fleet = Fleet(f"{HOST}:{first}", "run", SECRET, peer, 1, settings=settings, **options)
            fleets.append(stack.enter_context(closing(fleet)))
        for fleet in fleets:
            fleet.wait_for_view(20)
        # The coordinator announces a view after it has sent it.
        until(lambda: any("members" in one.data for one in coordinator.notices), "the notice")
        yield fleets, coordinator, first, seen


def sum_up(fleets):
    tensors = [torch.randn(100_000) for _ in fleets]
    total = tensors[0] + tensors[1]
    for handle in list(map(all_reduce, fleets, tensors, strict=False)):
        handle.wait(20)
    assert all(torch.equal(tensor, total) for tensor in tensors)


@pytest.mark.parametrize("connections", [1, 4])
def test_coordinator_rings_state_and_probes_use_the_one_port(connections):
    with two_sites(connections) as (fleets, _, _, seen):
        sum_up(fleets)
        assert len(seen[0]) > 400_000
        states = [{"w": torch.zeros(300_000)}, {"w": torch.randn(300_000)}]
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(synchronise, fleets, states, (1, 2)))
        assert torch.equal(states[0]["w"], states[1]["w"])
        assert len(seen[1]) > 1_200_000
        assert fleets[0]._rendezvous.measure(fleets[1].place, 1 << 20, 2.0)[0] > 0


def test_a_peer_that_was_admitted_outlasts_a_refusal_from_the_coordinators_address():
    coordinator = Coordinator()
    with closing(Fleet(coordinator.address, "run", SECRET, 0, 1)) as fleet:
        fleet.wait_for_view(20)
        coordinator.stop()
        with closing_coordinator(Coordinator(coordinator.address, run_id="another")):
            until(lambda: "another run" in fleet._link.trouble, "the refusal")
        coordinator.start()
        with closing_coordinator(coordinator):
            until(lambda: not fleet.absent_s, "the new connection")
            all_reduce(fleet, torch.ones(3)).wait(20)


@contextmanager
def closing_coordinator(coordinator):
    try:
        yield
    finally:
        coordinator.stop()


def test_a_flood_displaces_only_its_own_address():
    strangers = Strangers()
    assert strangers.add("distant peer", "a", 4) == []
    dropped = [one for number in range(10) for one in strangers.add(number, "b", 4)]
    assert dropped == list(range(7))
    assert strangers.add("another peer", "c", 4) == [7]
    strangers.discard(8)
    assert len(strangers) == 3
    assert strangers.add("more", "d", 3) == ["distant peer"]  # in a tie, the oldest


def stranger(port, first=b""):
    sock = socket.create_connection((HOST, port), 20, ("127.0.0.9", 0))
    with suppress(OSError):
        sock.sendall(first)
    return sock


def set_timeouts(monkeypatch, seconds):
    monkeypatch.setattr(shared_port, "_PREFIX_S", seconds)
    monkeypatch.setattr("ftrain.comms.fleet.listener.GREETING_S", seconds)
    monkeypatch.setattr("ftrain.comms.transport.channel.TLS_HANDSHAKE_S", seconds)


def test_strangers_are_bounded_and_leave_the_fleet_alone(monkeypatch, capfd):
    set_timeouts(monkeypatch, 600)
    monkeypatch.setattr(shared_port, "_STRANGERS_MAX", 32)
    monkeypatch.setattr("ftrain.comms.fleet.listener._STRANGERS_MAX", 16)
    monkeypatch.setattr("ftrain.comms.transport.channel.HANDSHAKES_MAX", 16)
    rng = random.Random(1)
    hello = TlsHandshake(ClientHandshake(access(9).identity, b"x" * 32, bytes(32))).start()
    with two_sites() as (fleets, coordinator, port, _), ExitStack() as stack:
        route = shared_port.route_prefix(route_of(fleets[0].place.address))
        openings = (b"", b"ftr", hello[:40], hello, route, route + hello[:9], route + hello)
        view, notices = fleets[0].view, len(coordinator.notices)
        descriptors, threads, _ = resources(os.getpid())
        socks = []
        for number in range(400):
            first = rng.choice((*openings, rng.randbytes(3000), b"ftrain/" + b"0" * 16))
            socks.append(stack.enter_context(stranger(port, first)))
            if number % 50 == 0:
                sum_up(fleets)

        def bounded():
            now = resources(os.getpid())
            return now[0] <= descriptors + len(socks) + 2 * 32 + 16 + 16 and now[1] <= threads + 17

        until(bounded, "the limits")
        with named(5, port) as listener:
            assert who(listener.address) == "5"
        for sock in socks:
            sock.close()
        until(lambda: resources(os.getpid())[0] <= descriptors, "their end")
        sum_up(fleets)
        assert (fleets[0].view, coordinator.notices[notices:]) == (view, [])
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("target", ["port", "coordinator", "rank"])
def test_silent_and_slow_strangers_are_dropped_after_the_timeout(target, monkeypatch):
    set_timeouts(monkeypatch, 0.5)
    hello = TlsHandshake(ClientHandshake(access(9).identity, SECRET, bytes(32))).start()
    with open_port() as (port, _), named(0, port) as listener:
        route = shared_port.route_prefix(route_of(listener.address))
        first = {"port": b"", "coordinator": hello[:30], "rank": route + hello[:30]}[target]
        rest = hello[30:130] if first else route
        with closing_coordinator(Coordinator(listen_as_coordinator(HOST, port))):
            with stranger(port, first) as sock:
                assert ended(sock)
            with stranger(port, first) as sock, pytest.raises(ConnectionError):
                drip(sock, rest)


def drip(sock, data):
    for byte in data:
        sock.sendall(bytes([byte]))
        time.sleep(0.1)


def test_no_descriptor_queues_up_for_a_listener_that_is_stopped(monkeypatch):
    """Descriptors in transit count against a limit that all of the user's processes share."""
    monkeypatch.setattr(shared_port, "_OFFER_S", 0.2)
    with open_port() as (port, _), listen_as_coordinator(HOST, port) as stopped:
        with stranger(port, b"ftrain" + bytes(40)) as sock:
            assert ended(sock)
        with stopped.accept()[0] as local:
            assert socket.recv_fds(local, 10, 10)[:2] == (b"\0", [])
            assert not local.recv(1)


def test_closing_ends_every_thread():
    before = threading.active_count()
    with open_port() as (port, _), named(0, port) as listener:
        route = shared_port.route_prefix(route_of(listener.address))
        socks = [stranger(port, route)]
        socks.append(access(9).connect(listener.address, 10))
    assert threading.active_count() <= before
    for sock in socks:
        sock.close()
