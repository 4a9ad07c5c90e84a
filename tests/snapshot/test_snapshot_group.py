"""Several snapshot managers: commit by gossip, node loss, fetching from another node."""

from __future__ import annotations

import contextlib
import mmap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from manager_process import RUN_ID, SECRET, SMALL, TOPOLOGY, Manager, Rank, state, until

from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader, ImageWriter, held_of
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.comms.errors import AuthenticationError, PeerLostError, StateError
from ftrain.comms.protocol.messages import Sealed, VersionId
from ftrain.comms.transport.channel import Identity, connect_blocking
from ftrain.snapshot.fetch import fetch_images
from ftrain.snapshot.protocol.messages import (
    AskInventory,
    BoundaryCounts,
    Committed,
    FetchRequest,
    Standing,
)


def v(step: int, epoch: int = 1) -> VersionId:
    return VersionId(epoch, step)


def form(
    managers: list[Manager], epoch: int = 1, ranks: int = 1, base: VersionId | None = None
) -> None:
    """Make the managers one group."""
    for place, manager in enumerate(managers):
        peers = [other for other in managers if other is not manager]
        manager.group(epoch, ranks, first_rank=place * ranks, peers=peers, base=base)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[list[Manager]]:
    """Two managers, not yet a group."""
    with contextlib.ExitStack() as stack:
        managers = [
            stack.enter_context(Manager(tmp_path, node=n, incarnation=100 + n, wait=False))
            for n in (0, 1)
        ]
        for manager in managers:
            manager.wait_started()
        yield managers


def identity(node: int = 7, role: str = "rank", incarnation: int = 1) -> Identity:
    return Identity(RUN_ID, role, node, incarnation)


def test_versions_commit_when_every_node_sealed_them(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        one.capture(1)
        time.sleep(0.15)
        for manager in pair:
            manager.drain()
            assert not any(isinstance(message, Committed) for message in manager.inbox)
        two.capture(1)
        for manager in pair:
            manager.newest_committed(v(1))
        for step in range(2, 12):
            assert one.capture(step), one.client.denied
            assert two.capture(step), two.client.denied
            for manager in pair:
                manager.newest_committed(v(step))
        whole = {(held.rank, held.whole) for held in pair[0].inventory() if held.version == v(11)}
        assert whole == {(0, True), (1, False)}


def test_agents_hear_what_other_nodes_ranks_had_enqueued(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        for step in (1, 2):
            one.capture(step)
            two.capture(step)
        pair[0].expect(BoundaryCounts, BoundaryCounts(v(2), (1,), (2,)).__eq__)
        pair[1].expect(BoundaryCounts, BoundaryCounts(v(2), (0,), (2,)).__eq__)


def test_one_node_is_never_more_than_its_slots_ahead(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        assert all(one.capture(step) for step in (1, 2, 3))
        assert not one.capture(4)
        assert one.client.denied.startswith("commit pending")
        assert two.capture(1)
        pair[0].newest_committed(v(1))
        assert two.capture(2)
        pair[0].newest_committed(v(2))
        assert one.capture(5), one.client.denied


def test_a_boundary_waits_a_moment_for_another_node_rather_than_lose_its_version(
    pair: list[Manager],
) -> None:
    """The other node's word is under way when the rank has no slot left. On a machine that is busy
    with something else it may come too late, but not every time."""
    form(pair)
    waited: list[bool] = []
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        for first in range(1, 50, 10):
            assert one.capture(first), one.client.denied
            assert two.capture(first), two.client.denied
            pair[0].newest_committed(v(first))
            assert all(one.capture(first + step) for step in (1, 2)), one.client.denied
            writer = two.start(first + 1)
            assert writer is not None
            with ThreadPoolExecutor(1) as pool:
                third = pool.submit(one.capture, first + 3)
                time.sleep(0.02)
                two.seal(writer, first + 1)
                waited.append(third.result() is not None)
            for step in (2, 3):  # what the first rank skipped is not captured here either
                two.capture(first + step)
            pair[0].newest_committed(v(first + 3 if waited[-1] else first + 2))
    assert any(waited)


def test_the_last_snapshot_waits_longer_for_another_node(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        assert all(one.capture(step) for step in (1, 2, 3))
        assert not one.capture(4)
        with ThreadPoolExecutor(1) as pool:
            last = pool.submit(one.client.begin, v(5), 15.0)
            time.sleep(0.3)  # any other snapshot is skipped by now
            assert all(two.capture(step) for step in (1, 2))
            assert last.result() is not None, one.client.denied


def test_a_version_that_one_node_skipped_blocks_nobody(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        pair = [stack.enter_context(Manager(tmp_path, node=n, slots=2)) for n in (0, 1)]
        form(pair)
        one = stack.enter_context(Rank(pair[0], 0, world_size=2))
        two = stack.enter_context(Rank(pair[1], 1, world_size=2))
        one.capture(1)
        two.capture(1)
        for manager in pair:
            manager.newest_committed(v(1))
        assert one.capture(2)  # node 1 skips this one
        assert two.capture(3)
        until(lambda: one.capture(one.client._newest_begun.step + 1))
        step = one.client._newest_begun.step
        until(lambda: two.capture(step) or two.client._newest_begun.step >= step)
        until(lambda: _both_capture(one, two))
        for manager in pair:
            manager.newest_committed(v(4))


def _both_capture(one: Rank, two: Rank) -> bool:
    step = max(one.client._newest_begun.step, two.client._newest_begun.step) + 1
    first, second = one.capture(step), two.capture(step)
    return first is not None and second is not None


def test_lost_node_leaves_its_small_state_and_the_rest_can_be_fetched(
    pair: list[Manager], tmp_path: Path
) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        for step in (1, 2, 3):
            one.capture(step)
            two.capture(step)
            for manager in pair:
                manager.newest_committed(v(step))
    pair[1].kill()
    pair[1].close()
    with Manager(tmp_path, node=2, incarnation=300) as fresh:
        form([pair[0], fresh], epoch=2, base=v(3))
        with Rank(pair[0], 0, epoch=2, world_size=2) as one:
            assert one.restored(3, epoch=1) == {0: state(0, 3), 1: b""}
            address = pair[0].address
            images = fetch_images(address, v(3), identity(), bytes.fromhex(SECRET))
            assert [(image.rank, image.whole) for image in images] == [(0, True), (1, False)]
            reader = ImageReader(images[0].buffer)
            assert reader.segment_bytes(reader.segments[0]) == state(0, 3)
            assert ImageReader(images[1].buffer).small == SMALL % (1, 3)
            only = fetch_images(address, v(3), identity(), bytes.fromhex(SECRET), ranks=[1])
            assert [image.rank for image in only] == [1]
            with Rank(fresh, 1, epoch=2, world_size=2) as two:
                one.capture(4)
                two.capture(4)
                for manager in (pair[0], fresh):
                    manager.newest_committed(v(4, 2))


def test_fetching_says_what_is_missing(pair: list[Manager]) -> None:
    manager = pair[0]
    form([manager])
    secret = bytes.fromhex(SECRET)
    with Rank(manager) as rank:
        rank.capture(1)
        with pytest.raises(StateError, match="holds nothing"):
            fetch_images(manager.address, v(5), identity(), secret)
        with pytest.raises(StateError, match=r"\[8\]"):
            fetch_images(manager.address, v(1), identity(), secret, ranks=[0, 8])
        with pytest.raises(AuthenticationError):
            fetch_images(manager.address, v(1), identity(), bytes(32))
        with pytest.raises(PeerLostError):
            fetch_images("127.0.0.1:1", v(1), identity(), secret)


@pytest.mark.slow
def test_reader_that_stops_reading_holds_up_nobody(pair: list[Manager]) -> None:
    manager = pair[0]
    form([manager])
    with Rank(manager, nbytes=30_000_000) as rank:
        rank.capture(1)
        channel = connect_blocking(manager.address, identity(), bytes.fromhex(SECRET))
        channel.send(FetchRequest(v(1)))
        channel.receive()
        for step in range(2, 8):
            assert rank.capture(step), rank.client.denied
        assert rank.restored(1) == {0: state(0, 1, 30_000_000)}, "it was still being sent"
        channel.close()
        until(
            lambda: rank.capture(rank.client._newest_begun.step + 1) and v(1) not in held(manager)
        )


def held(manager: Manager) -> set[VersionId]:
    return {image.version for image in manager.inventory()}


def test_restarted_manager_learns_again_what_the_group_knows(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        for step in (1, 2):
            one.capture(step)
            two.capture(step)
            for manager in pair:
                manager.newest_committed(v(step))
        pair[1].kill()
        assert one.capture(3)
        pair[1].start()
        pair[1].group(ranks=1, first_rank=1, peers=pair[:1])  # node 0 is not told its new address
        assert two.capture(3)
        for manager in pair:
            manager.newest_committed(v(3))
        until(lambda: any(not h.whole and h.version == v(3) for h in pair[1].inventory()))


def test_a_node_returns_with_a_manager_that_was_replaced_while_it_was_idle(pair) -> None:
    def commit(epoch):
        form(pair, epoch)
        for rank, manager in enumerate(pair):
            with Rank(manager, rank, epoch=epoch, world_size=2) as one:
                assert one.capture(1)
        for manager in pair:
            manager.newest_committed(v(1, epoch))

    commit(1)
    form(pair[:1], 2)
    pair[1].kill()
    pair[1].start()
    pair[1].group(first_rank=1, peers=pair[:1])  # its agent repeats the last group that it was in
    with Rank(pair[1], 1, world_size=2):
        time.sleep(0.2)  # node 0 ignores its greeting, which nothing shows
    commit(3)


def test_a_new_manager_forms_its_group_over_damaged_memory(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        for step in (1, 2):
            one.capture(step)
            two.capture(step)
            for manager in pair:
                manager.newest_committed(v(step))
        pair[0].kill()
        for fd in pair[0].memory.values():
            with mmap.mmap(fd, 0) as memory:
                memory[one.plan.layout.small_offset] ^= 1
        pair[0].start()
        pair[0].group(first_rank=0, peers=pair[1:])
        assert one.capture(3), one.client.denied
        assert two.capture(3), two.client.denied
        for manager in pair:
            manager.newest_committed(v(3))
        pair[0].drain()
        assert pair[0].notices == []


def test_dead_or_frozen_peer_does_not_stall_this_node(pair: list[Manager]) -> None:
    form(pair)
    with Rank(pair[0], 0, world_size=2) as one, Rank(pair[1], 1, world_size=2) as two:
        one.capture(1)
        two.capture(1)
        pair[0].newest_committed(v(1))
        pair[1].kill()
        began_s = time.monotonic()
        assert [bool(one.capture(step)) for step in range(2, 8)] == [True, True] + [False] * 4
        assert time.monotonic() - began_s < 8.0
        assert pair[0].finish_captures(deadline_s=1.0)


def test_gossip_of_strangers_is_not_believed(pair: list[Manager]) -> None:
    form(pair)
    secret = bytes.fromhex(SECRET)
    with Rank(pair[0], 0, world_size=2) as one:
        one.capture(1)
        lies: list[object] = [
            Sealed(v(1), 1, 101, (), ()),
            Sealed(v(1), 0, 100, (), ()),
            Standing(1, 101, v(5), ()),
            AskInventory(),
        ]
        for liar in (
            identity(node=1, role="smp", incarnation=99),  # an earlier life of node 1
            identity(node=5, role="smp", incarnation=101),
            identity(node=1, role="rank", incarnation=101),
        ):
            for lie in lies:
                with connect_blocking(pair[0].address, liar, secret) as channel:
                    channel.send(lie)
                    channel.settimeout(0.02)
                    with contextlib.suppress(PeerLostError):
                        channel.receive()
        time.sleep(0.1)
        pair[0].drain()
        assert not any(isinstance(message, Committed) for message in pair[0].inbox)
        assert pair[0].inventory()


def test_the_inventory_of_many_ranks(pair: list[Manager]) -> None:
    form(pair)
    plan = ImagePlan((), (), 100, 4096)
    records, images = [], []
    for rank in range(1, 512):
        buffer = bytearray(plan.total_bytes)
        who = ImageIdentity(RUN_ID, TOPOLOGY, v(1), rank, 512, 1, 101)
        writer = ImageWriter(buffer, plan, who, whole=False)
        writer.begin(b"small")
        writer.seal()
        records.append(held_of(ImageReader(buffer)))
        images.append(bytes(buffer))
    peer = identity(node=1, role="smp", incarnation=101)
    with connect_blocking(pair[0].address, peer, bytes.fromhex(SECRET)) as channel:
        channel.send(Sealed(v(1), 1, 101, tuple(records), tuple(images)))
        until(lambda: pair[0].inventory())
    assert [held.rank for held in pair[0].inventory()] == list(range(1, 512))


def test_broken_small_images_are_refused(pair: list[Manager]) -> None:
    form(pair)
    plan = ImagePlan((), (), 100, 4096)
    buffer = bytearray(plan.total_bytes)
    who = ImageIdentity(RUN_ID, TOPOLOGY, v(1), 1, 2, 1, 101)
    writer = ImageWriter(buffer, plan, who, whole=False)
    writer.begin(b"small")
    writer.seal()
    record = held_of(ImageReader(buffer))
    peer = identity(node=1, role="smp", incarnation=101)
    for bad in (b"garbage", bytes(buffer[:-1]), bytes(4096)):
        with connect_blocking(pair[0].address, peer, bytes.fromhex(SECRET)) as channel:
            channel.send(Sealed(v(1), 1, 101, (record,), (bad,)))
            with pytest.raises(PeerLostError):
                channel.receive()
    assert not pair[0].inventory()
    with connect_blocking(pair[0].address, peer, bytes.fromhex(SECRET)) as channel:
        channel.send(Sealed(v(1), 1, 101, (record,), (bytes(buffer),)))
        until(lambda: pair[0].inventory())
