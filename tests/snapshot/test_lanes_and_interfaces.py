"""How many worker threads a host gets, and which interfaces they use."""

import asyncio
import os
import threading
from collections import Counter
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from damage_trials import SECRET, running_loop

from ftrain.comms.errors import PeerLostError, UsageError
from ftrain.comms.transport.addresses import check_interfaces, interface_names
from ftrain.comms.transport.channel import Identity, serve
from ftrain.snapshot import lanes
from ftrain.snapshot.lanes import Cores, Lanes, Load
from ftrain.snapshot.network import Connections, Interfaces, Network
from ftrain.snapshot.protocol.messages import InterfacesAnswer


def test_background_threads_follow_the_cores_that_training_leaves_free(monkeypatch):
    host = SimpleNamespace(now_s=0, busy_s=0)
    monkeypatch.setattr(lanes, "usable_cores", lambda: 64)
    monkeypatch.setattr(lanes, "time", SimpleNamespace(monotonic=lambda: host.now_s))
    monkeypatch.setattr(lanes, "_others_busy_s", lambda: host.busy_s)
    whole, quarter = Cores(), Cores(16)
    assert (whole.paused(), quarter.paused(), whole.beside_training()) == (64, 16, 1)
    for busy, expected in ((16, (16, 6)), (56, (4, 1)), (64, (1, 1)), (40, (12, 3))):
        host.now_s, host.busy_s = host.now_s + 2, host.busy_s + 2 * busy
        assert (whole.beside_training(), quarter.beside_training()) == expected


@pytest.mark.parametrize(
    ("usable", "idle_s", "share"), [(64, 480, 0.25), (64, 0, 1), (64, 650, 0), (8, 480, 1)]
)
def test_the_load_counts_only_idle_cores_that_no_quota_withholds(
    monkeypatch, usable, idle_s, share
):
    host = SimpleNamespace(now_s=5, idle_s=1000)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    monkeypatch.setattr(lanes, "usable_cores", lambda: usable)
    monkeypatch.setattr(lanes, "time", SimpleNamespace(monotonic=lambda: host.now_s))
    monkeypatch.setattr(lanes, "_idle_s", lambda: host.idle_s)
    load = Load()
    host.now_s += 10
    host.idle_s += idle_s
    assert load.busy_share() == share


def test_worker_threads_run_together_and_raise_only_when_all_have_stopped():
    together, ended = threading.Barrier(4, timeout=30), []

    def work(number):
        together.wait()
        if number == "bad":
            raise KeyError(number)
        threading.Event().wait(0.02)
        ended.append(number)
        return number

    with closing(Lanes("test", lambda: 4)) as four:
        assert four.map(work, range(8)) == list(range(8))
        with pytest.raises(KeyError):
            four.map(work, ["bad", 8, 9, 10])
        assert sorted(ended) == list(range(11))


@pytest.fixture
def peer():
    """Another node with a main address and two interfaces, and the network to it."""

    async def answer(channel):
        while await channel.receive():
            await channel.send(InterfacesAnswer(tuple(one.address for one in servers[1:])))

    async def stop(server):
        server.close()
        await server.wait_closed()

    with running_loop() as loop:

        def run(work):
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        who, warnings = Identity("run", "smp", 1, 1), []
        servers = [run(serve(f"127.0.{n}.1:0", who, SECRET, answer)) for n in range(3)]
        network = Network(who, SECRET, ["127.0.1.2", "127.0.2.2"], warnings.append)
        connections = Connections(network, lambda node: servers[0].address)
        yield connections, lambda number: run(stop(servers[number])), warnings
        network.close()
        for server in servers:
            run(stop(server))


def paths(connections, count):
    with ExitStack() as stack:
        sources = [stack.enter_context(connections.lane())(1) for _ in range(count)]
        assert all(source.interfaces() for source in sources)
        sockets = [source._channel._socket for source in sources]
        return Counter((one.getsockname()[0], one.getpeername()[0]) for one in sockets)


def test_connections_spread_over_the_interfaces_and_avoid_a_dead_one(peer):
    connections, stop, warnings = peer
    first, second = ("127.0.1.2", "127.0.1.1"), ("127.0.2.2", "127.0.2.1")
    assert paths(connections, 6) == {first: 3, second: 3}
    assert paths(connections, 1) + paths(connections, 1) == {first: 1, second: 1}
    assert not warnings
    stop(1)
    assert paths(connections, 4) == {second: 4}
    stop(2)
    assert paths(connections, 4) == {("127.0.0.1", "127.0.0.1"): 4}
    assert ["snapshot.interfaces" in text for text in warnings] == [True, True]


def test_a_dead_node_is_not_blamed_on_the_interfaces(peer):
    connections, stop, warnings = peer
    paths(connections, 2)
    for number in range(3):
        stop(number)
    with pytest.raises(PeerLostError):
        paths(connections, 1)
    assert not warnings


@pytest.mark.parametrize("name", ["nope0", "x" * 2000, "10.0.0.1", "lö", "lo,nope0"], ids=len)
def test_an_unknown_interface_is_refused_with_the_choices(name):
    with pytest.raises(UsageError, match=r"snapshot.interfaces: .* choose from lo"):
        check_interfaces(name)


def test_a_manager_skips_an_interface_that_has_gone_and_a_local_job_opens_none():
    assert interface_names("[ib0, ib1,ib0]") == interface_names("ib0,ib1") == ["ib0", "ib1"]
    assert not Interfaces("lo", "127.0.0.1").listeners
    found = Interfaces("gone0,lo", "0.0.0.0")
    found.listeners.pop().close()
    assert (found.hosts, len(found.problems)) == (["", "127.0.0.1"], 1)
