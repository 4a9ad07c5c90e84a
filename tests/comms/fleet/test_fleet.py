"""A fleet of real processes: members are killed, stopped and cut off, come and go, in the middle of
sums; the coordinator dies."""

from __future__ import annotations

import signal
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from fleet_samples import SECRET, Coordinator, Peer, fleet_of, until

from ftrain.comms.errors import FtrainError, StoreUnreachableError
from ftrain.comms.fleet.collectives import all_reduce
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.leader_file import write_leader
from ftrain.comms.fleet.protocol.coordinator import Phase
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.server import TICK_S
from ftrain.comms.store.base import Leader

LINKS = ("memory", "tcp")


def agree(peers: Sequence[Peer]) -> None:
    """All sums were right, and everybody got the same of each."""
    outcomes: dict[int, Any] = {}
    for peer in peers:
        sums = peer.sums()
        numbers = [one["op"] for one in sums]
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))  # each just once
        for one in sums:
            assert one["right"], one
            outcome = (one["view"], one["members"], one["value"])
            assert outcomes.setdefault(one["op"], outcome) == outcome


def last_members(peer: Peer) -> list[int]:
    return peer.sums()[-1]["members"]


@pytest.mark.slow
@pytest.mark.parametrize(("links", "where"), [("memory", "inplace"), ("tcp", "apart")])
def test_the_rest_goes_on_when_one_is_killed(links: str, where: str) -> None:
    with fleet_of(range(4), 3_000_000, links, where) as (_, peers):
        for left in ([0, 1, 3], [0, 3], [3]):
            victim = next(
                peer for peer in peers if peer.process.poll() is None and peer.number not in left
            )
            victim.signal(signal.SIGKILL)
            victim.process.wait()
            rest = [peer for peer in peers if peer.number in left]
            until(lambda: all(last_members(peer) == left for peer in rest), f"a sum of {left}")  # noqa: B023
        agree(peers)


@pytest.mark.slow
@pytest.mark.parametrize("links", LINKS)
@pytest.mark.waits
def test_one_that_stands_still_is_left_behind_and_does_not_come_back(links: str) -> None:
    with fleet_of(range(3), 300_000, links) as (_, peers):
        peers[1].signal(signal.SIGSTOP)
        rest = [peers[0], peers[2]]
        until(lambda: all(last_members(peer) == [0, 2] for peer in rest), "a sum without it")
        peers[1].signal(signal.SIGCONT)
        until(peers[1].error, "being told")
        assert peers[1].error().startswith("FleetLeftError: ")
        more = peers[0].sums()[-1]["op"]
        until(lambda: peers[0].sums()[-1]["op"] > more + 3, "further sums")
        assert last_members(peers[0]) == [0, 2]
        agree(peers)


@pytest.mark.slow
def test_one_that_stands_still_for_a_moment_stays() -> None:
    with fleet_of(range(3), 300_000, "memory") as (coordinator, peers):
        for _ in range(4):
            peers[1].signal(signal.SIGSTOP)
            time.sleep(0.4)
            peers[1].signal(signal.SIGCONT)
            before = peers[0].sums()[-1]["op"]
            until(lambda: peers[0].sums()[-1]["op"] > before + 3, "further sums")  # noqa: B023
        assert last_members(peers[0]) == [0, 1, 2]
        assert coordinator.machine.hard.view.number == 1
        agree(peers)


def test_members_come_and_go_while_the_others_go_on() -> None:
    with fleet_of([0, 1], 300_000, "memory") as (coordinator, peers):
        came = Peer(coordinator.address, 5, 1, 300_000, "memory")
        peers.append(came)
        until(lambda: came.sums() and last_members(peers[0]) == [0, 1, 5], "its first sum", 30)
        assert peers[1].process.stdin is not None
        peers[1].process.stdin.close()
        until(lambda: peers[1].process.poll() is not None, "the end of who left")
        until(lambda: peers[1].said[-1] == {"left": True}, "its last line")
        until(lambda: last_members(came) == [0, 5], "a sum without it")
        again = Peer(coordinator.address, 1, 2, 300_000, "memory")
        peers.append(again)
        until(lambda: again.sums() and last_members(came) == [0, 5, 1], "its return", 30)
        agree(peers)
        undone = [n for n in coordinator.notices if "lost" in n.text or "gone" in n.text]
        assert not undone, "nobody had to stop for that"


def test_operations_wait_for_enough_members() -> None:
    with fleet_of([0, 1], 300_000, "memory", members_min=2) as (coordinator, peers):
        peers[1].signal(signal.SIGKILL)
        until(lambda: coordinator.machine.hard.view.numbers == (0,), "the loss")
        time.sleep(0.5)  # for hundreds of sums, if it went on alone
        peers.append(Peer(coordinator.address, 1, 2, 300_000, "memory"))
        until(lambda: last_members(peers[0]) == [0, 1] and len(peers[2].sums()) > 2, "more", 30)
        first = peers[2].sums()[0]
        until(lambda: peers[0].sums()[-1]["op"] >= first["op"], "the same sum")
        before = [one for one in peers[0].sums() if one["view"] < first["view"]]
        assert sum(one["members"] == [0] for one in before) <= 1  # the one that was under way
        assert first["op"] == before[-1]["op"] + 1
        agree(peers)


@pytest.mark.slow
def test_sums_go_on_without_a_coordinator_and_changes_wait_for_it() -> None:
    with fleet_of([0, 1, 2], 300_000, "tcp") as (coordinator, peers):
        coordinator.stop()
        before = peers[0].sums()[-1]["op"]
        until(lambda: peers[0].sums()[-1]["op"] > before + 20, "sums without a coordinator")
        peers[1].signal(signal.SIGKILL)
        time.sleep(0.3)
        assert peers[0].process.poll() is None
        coordinator.start()
        until(lambda: last_members(peers[0]) == last_members(peers[2]) == [0, 2], "the change")
        agree(peers)


@pytest.mark.slow
def test_a_store_that_fails_puts_off_changes_only() -> None:
    with fleet_of([0, 1, 2], 300_000, "memory") as (coordinator, peers):
        coordinator.broken = StoreUnreachableError("nobody answers at 127.0.0.1:2379")
        before = peers[0].sums()[-1]["op"]
        until(lambda: peers[0].sums()[-1]["op"] > before + 20, "sums")
        peers[1].signal(signal.SIGKILL)
        until(lambda: any("can't change for now" in n.text for n in coordinator.notices), "a word")
        coordinator.broken = None
        until(lambda: last_members(peers[0]) == last_members(peers[2]) == [0, 2], "the change")
        agree(peers)


@pytest.mark.slow
def test_nobody_is_given_up_while_the_store_does_not_answer() -> None:
    """Nobody hears the order to halt meanwhile, and so can't follow it."""
    limits = Limits(silence_ticks=30, halt_ticks=30)
    with fleet_of([0, 1, 2], 300_000, "memory", limits=limits) as (coordinator, peers):
        coordinator.broken = StoreUnreachableError("nobody answers at 127.0.0.1:2379")
        peers[1].signal(signal.SIGKILL)
        until(lambda: any("can't change for now" in n.text for n in coordinator.notices), "a word")
        time.sleep(70 * TICK_S)
        coordinator.broken = None
        until(lambda: last_members(peers[0]) == last_members(peers[2]) == [0, 2], "the change")
        agree(peers)


@pytest.mark.slow
def test_a_coordinator_that_may_lead_no_more_says_nothing() -> None:
    with fleet_of([0, 1, 2], 300_000, "memory") as (coordinator, peers):
        coordinator.assured_s = 0.0
        stored = coordinator.state
        peers[1].signal(signal.SIGKILL)
        time.sleep(0.7)  # it takes a third of that otherwise
        assert coordinator.state == stored
        assert last_members(peers[0]) == [0, 1, 2]
        coordinator.assured_s = 1.0
        until(lambda: last_members(peers[0]) == last_members(peers[2]) == [0, 2], "the change")
        agree(peers)


def test_peers_go_where_another_coordinator_leads(tmp_path: Path) -> None:
    """The one before hangs, and closes no connection."""
    place = tmp_path / "coordinator.json"
    first = Coordinator(members_expected=2)
    peers = [Peer(str(place), number, 1, 300_000, "memory") for number in range(2)]
    later = None
    try:
        write_leader(place, Leader(first.address, 1))
        until(lambda: all(peer.sums() for peer in peers), "the first sum", 30)
        until(lambda: first.machine.phase is Phase.STEADY, "rest")
        later = Coordinator(state=first.state)
        write_leader(place, Leader(later.address, 2))
        until(lambda: later.notices, "both at the other one")
        assert later.machine.phase is Phase.STEADY
        assert [notice.text for notice in later.notices] == [
            "the coordinator is new, the fleet stands as it left it"
        ]
        agree(peers)
    finally:
        for peer in peers:
            peer.end()
        for coordinator in filter(None, (first, later)):
            coordinator.stop()


@pytest.mark.slow
def test_a_peer_does_not_wait_out_its_call_to_who_leads_no_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ftrain.comms.fleet.link._CONNECT_S", 600.0)
    place, coordinator = tmp_path / "coordinator.json", Coordinator()
    with socket.create_server(("127.0.0.1", 0)) as mute:
        write_leader(place, Leader(f"127.0.0.1:{mute.getsockname()[1]}", 1))
        fleet = Fleet(str(place), "run", SECRET, 0, 1)
        try:
            with mute.accept()[0]:
                write_leader(place, Leader(coordinator.address, 2))
                assert fleet.wait_for_view(20)
        finally:
            fleet.close()
            coordinator.stop()


def test_memory_for_inputs_is_used_again() -> None:
    coordinator = Coordinator()
    fleet = Fleet(coordinator.address, "run", SECRET, 0, 1)
    try:
        fleet.wait_for_view(10)
        for _ in range(3):
            all_reduce(fleet, torch.ones(1000)).wait(10)
        assert [spare.nbytes for _, spare in fleet.backups._spare] == [4000]
    finally:
        fleet.close()
        coordinator.stop()


def test_one_with_another_secret_is_not_let_in() -> None:
    coordinator = Coordinator()
    try:
        fleet = Fleet(coordinator.address, "run", b"x" * 32, 0, 1)
        with pytest.raises(FtrainError, match="secret"):
            fleet.wait_for_view(5)
        fleet.close()
    finally:
        coordinator.stop()
