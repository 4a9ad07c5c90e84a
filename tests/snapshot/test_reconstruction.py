"""Rebuilds over loopback from the product's own servers: their bytes, and faults in the middle."""

import asyncio
import random
import socket
import threading
from contextlib import closing, contextmanager
from dataclasses import astuple

import pytest
from damage_trials import (
    ROUND,
    SECRET,
    VERSION,
    Memory,
    Trial,
    is_sealed,
    running_loop,
    sealed_image,
)
from parity_samples import write_parity

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import CorruptionError, PeerLostError
from ftrain.comms.protocol.messages import Rebuild
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.lanes import Lanes
from ftrain.snapshot.network import Connections
from ftrain.snapshot.parity import chunks
from ftrain.snapshot.parity.damage import find_damage
from ftrain.snapshot.parity.encoder import encode
from ftrain.snapshot.parity.layout import ParityReader, ParityWriter
from ftrain.snapshot.parity.rebuilder import Rebuilder
from ftrain.snapshot.parity.reconstruction import Reconstruction
from ftrain.snapshot.parity.reuse import ReusableBlocks
from ftrain.snapshot.parity.stripes import Summer
from ftrain.snapshot.parity.survivors import HopelessError
from ftrain.snapshot.protocol.messages import SumRequest
from ftrain.snapshot.source import Source
from ftrain.snapshot.store import SlotStore

SPARE = 99


class Group(Trial):
    """Equal nodes of two ranks without damage, of which node 0 is lost."""

    def __init__(self, loop, nodes, parity):
        self.draw, self.parity = random.Random(0), parity
        self.run_coroutine = lambda work: asyncio.run_coroutine_threadsafe(work, loop).result()
        self.images = {
            n: {r: sealed_image(self.draw, r, n, VERSION, 2 << 20) for r in (2 * n, 2 * n + 1)}
            for n in range(nodes)
        }
        self.nodes = {n: self._survivor(n) for n in range(1, nodes)}
        for n, node in self.nodes.items():
            summer = Summer(engine().engine)
            write_parity(node.parity.view, self._record(n), self.images, summer).seal()
            node.start()
        self.room = {r: memoryview(bytearray(len(i))) for r, i in self.images[0].items()}
        self.nbytes = sum(map(len, self.room.values()))

    __repr__ = object.__repr__

    def rebuilt(self):
        found = self.rebuild(0, self.room)
        assert all(bytes(self.room[rank]) == image for rank, image in self.images[0].items())
        assert found.received_bytes == self.nbytes
        return found

    def moved(self, node, end):
        return sum(n for pair, n in self.traffic.items() if pair[end] == node) / self.nbytes


@contextmanager
def group_of(nodes, parity):
    with running_loop() as loop, Group(loop, nodes, parity) as group:
        yield group


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "parity"), [(8, 1), (8, 2), (2, 1)])
def test_no_link_carries_much_more_than_one_copy_and_no_survivor_hashes(nodes, parity, monkeypatch):
    hashed = []
    monkeypatch.setattr(ImageReader, "verify_chunk", lambda *call: hashed.append(call))
    monkeypatch.setattr(ParityReader, "damaged_blocks", lambda *call: hashed.append(call) or ())
    with group_of(nodes, parity) as group:
        group.rebuilt()
        assert 1 <= group.moved(SPARE, 1) <= 1.1
        for node in group.nodes:
            assert 0.8 <= group.moved(node, 0) <= 1.2
            assert group.moved(node, 1) <= 1.2
    assert not hashed


def test_one_rank_alone_costs_only_its_bytes():
    with group_of(4, 1) as group:
        found = group.rebuild(0, {1: group.room[1]}, ranks=(1,))
        assert [image.rank for image in found.images] == [1]
        assert bytes(group.room[1]) == group.images[0][1]
        assert group.moved(SPARE, 1) <= 0.55


def test_damage_on_every_survivor_costs_only_its_ranges():
    with group_of(5, 2) as group:
        for number, node in group.nodes.items():  # in all stripes, but nowhere at the same offset
            record = group._record(number).without_digests()
            for chunk in range(3):
                at = chunk * record.chunk_bytes + 100_000 * number
                local, offset = divmod(at, group.nbytes // 2)
                node.images[2 * number + local].view[offset] ^= 1
        assert len({text.partition(":")[0] for text in group.rebuilt().damage}) > 1
        assert group.moved(SPARE, 1) <= 1.1


def test_damage_beyond_the_parity_is_named_and_leaves_no_snapshot():
    with group_of(3, 1) as group:
        group.nodes[2].images[5].view[1 << 20] ^= 1
        with pytest.raises(HopelessError, match=r"rank 5's snapshot: chunk \d+ does not match"):
            group.rebuilt()
        assert not any(map(is_sealed, group.room.values()))


@pytest.mark.slow
@pytest.mark.parametrize(("parity", "returns"), [(1, True), (2, False), (1, False)])
def test_a_survivor_that_fails_in_the_middle_costs_what_was_under_way(parity, returns, monkeypatch):
    monkeypatch.setattr("ftrain.snapshot.protocol.rebuild.RANGE_BYTES_MIN", 1 << 15)
    monkeypatch.setattr("ftrain.snapshot.protocol.rebuild.RANGE_BYTES_MAX", 1 << 15)
    asked, failures = [], []

    def count(request):
        if isinstance(request, SumRequest):
            asked.append(request.within.stop - request.within.start)

    def fail(request):
        count(request)
        if sum(asked) > group.nbytes / 2 and not (returns and failures):
            failures.append(request)
            raise PeerLostError("died")

    with group_of(4, parity) as group:
        for node in group.nodes.values():
            node.before = fail if node.number == 2 else count
        if returns or parity == 2:
            group.rebuilt()
            assert 1 < sum(asked) / group.nbytes <= 1.1
        else:
            with pytest.raises(PeerLostError, match="snapshot manager of node 2"):
                group.rebuilt()
            assert not any(map(is_sealed, group.room.values()))


def test_a_retry_of_the_survey_does_not_use_up_the_retries_of_the_decoding():
    failed = set()

    def fail_once_of_each_kind(request):
        if type(request) not in failed:
            failed.add(type(request))
            raise PeerLostError("restarting")

    with group_of(3, 1) as group:
        group.nodes[2].before = fail_once_of_each_kind
        group.rebuilt()  # its timeout of 0 s allows one retry
    assert len(failed) > 1


def test_a_manager_rebuilds_only_the_ranks_that_its_predecessor_has_not_published():
    async def rebuild(store, group):
        async def grow(rank, nbytes, slot):
            store.grow(rank, slot, store.allocate(rank, slot, nbytes))

        results = []
        rebuilder = Rebuilder(
            store,
            Identity("run", "smp", SPARE, 100),
            SECRET,
            grow=grow,
            address_of=lambda node: group.nodes[node].listening.address,
            on_rebuilt=results.append,
            on_settled=lambda: None,
            on_trouble=results.append,
        )
        rebuilder.begin(Rebuild(ROUND, 0, SPARE), VERSION, [*group.nodes])
        await rebuilder.settled(VERSION)
        rebuilder._network.close()
        return results

    with group_of(3, 1) as group:
        images = group.images[0]
        store = SlotStore(run_id="run", slots=2, memory_share_max=0.5)
        store.custody.set_group(VERSION.epoch + 1, [0, 1], VERSION)
        published = Memory(len(images[1]))
        published.view[:] = images[1]
        store.adopt(1, 0, published.fd)
        (result,) = group.run_coroutine(rebuild(store, group))

    # With two slots, a second copy would leave rank 1 none for its next snapshot.
    assert store.custody.sealed(VERSION) == [(0, 0), (1, 0)]
    assert {image.rank: bytes(image.view) for image in store.images(VERSION)} == images
    assert result.nbytes == len(images[0])
    for rank in images:
        store.drop_slot(rank, 0)


def rebuild_across_a_cut(group, writer, pair, after, monkeypatch):
    """As a survivor does for a checkpoint.  The ``pair`` lose their link at the ``after``th sum."""
    sums, connect = [], Source.connect

    def connect_unless_cut(source, *arguments):
        if {source._identity.node, source.node} == pair and len(sums) >= after:
            source.close()
            raise PeerLostError("can't connect: No route to host")
        return connect(source, *arguments)

    monkeypatch.setattr(Source, "connect", connect_unless_cut)
    monkeypatch.setattr("ftrain.snapshot.protocol.rebuild.RANGE_BYTES_MIN", 1 << 17)
    monkeypatch.setattr("ftrain.snapshot.protocol.rebuild.RANGE_BYTES_MAX", 1 << 17)
    for node in group.nodes.values():
        node.before = lambda request: isinstance(request, SumRequest) and sums.append(request)
    network = group.nodes[writer].server.network
    peers = Connections(network, lambda node: group.nodes[node].listening.address)
    order = Rebuild(ROUND, 0, writer)
    Reconstruction(order, VERSION, peers, [*group.nodes], 0, detours=True).fill(group.room, 1)


@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 9], ids=["before", "in the middle"])
@pytest.mark.parametrize("writer", [1, 3])
def test_a_final_save_goes_around_a_cut_between_two_survivors(writer, after, monkeypatch):
    with group_of(4, 1) as group:
        rebuild_across_a_cut(group, writer, {1, 2}, after, monkeypatch)
        assert group.room == group.images[0]


def test_a_final_save_without_a_way_around_the_cut_names_both_nodes(monkeypatch):
    with group_of(3, 1) as group:
        with pytest.raises(PeerLostError, match="node 1 gets no answer from node 2"):
            rebuild_across_a_cut(group, 1, {1, 2}, 0, monkeypatch)
        assert not any(map(is_sealed, group.room.values()))


def test_five_threads_encode_the_same_parity_as_one_and_the_scrub_finds_each_range(monkeypatch):
    for module in ("layout", "stripes", "encoder", "reuse", "damage"):
        monkeypatch.setattr(f"ftrain.snapshot.parity.{module}.BLOCK_BYTES", 1 << 15)
    monkeypatch.setattr("ftrain.snapshot.parity.damage._TASK_BYTES", 1 << 17)
    with group_of(4, 2) as group, closing(Lanes("test", lambda: 5)) as lanes:
        group.nodes[0] = group._survivor(0)
        group.nodes[0].start()
        node, threads = group.nodes[1], set()
        reader, reusable = ParityReader(node.parity.view), ReusableBlocks()
        writer = ParityWriter(memoryview(bytearray(len(node.parity.view))), reader.record)
        reusable.begin(0, writer)
        peers = Connections(node.server.network, lambda n: group.nodes[n].listening.address)
        summer = Summer(engine().engine, lambda _: threads.add(threading.get_ident()))
        encode(writer, reusable, peers, summer, lambda: None, lanes)
        assert writer.seal() == reader.record
        assert len(threads) > 1

        node.images[2].view[(1 << 20) + 7] ^= 1
        node.parity.view[reader.data_offset + 100_000] ^= 1
        with node.server.pinned(VERSION) as images:
            found = [astuple(one.within) for one in find_damage(reader, images, lanes)]
        assert found == [(2, 1 << 20, (1 << 20) + 4096), (0, 3 << 15, 4 << 15)]


def test_a_bit_that_flips_on_its_way_does_not_enter_parity(monkeypatch):
    def flipped(pieces, real=chunks._with_digest):
        first, *rest = real(pieces)
        return [memoryview(bytes([first[0] ^ 1])), first[1:], *rest]

    with group_of(2, 1) as group:
        address, buffer = group.nodes[1].listening.address, memoryview(bytearray(group.nbytes))
        with closing(Source(1, address, Identity("run", "smp", SPARE, 1), SECRET)) as source:
            source.chunk(VERSION, 0, len(buffer), len(buffer)).read_into(buffer)
            assert bytes(buffer) == b"".join(group.images[1].values())
            monkeypatch.setattr(chunks, "_with_digest", flipped)
            with pytest.raises(CorruptionError, match="node 1 was damaged on its way"):
                source.chunk(VERSION, 0, len(buffer), len(buffer)).read_into(buffer)


def test_only_a_parity_round_has_low_priority():
    def priorities():
        sockets = [one._socket for node in group.nodes.values() for one in node.channels]
        return {one.getsockopt(socket.IPPROTO_IP, socket.IP_TOS) for one in sockets}

    with group_of(3, 1) as group:
        group._traffic = priorities
        group.rebuilt()
        assert group.traffic == {0}
        address = group.nodes[1].listening.address
        with closing(Source(1, address, Identity("run", "smp", SPARE, 1), SECRET)) as source:
            for source.urgent in (False, True):
                source.chunk(VERSION, 0, 10, 10).read_into(memoryview(bytearray(10)))
                sock = group.nodes[1].channels[-1]._socket
                assert sock.getsockopt(socket.IPPROTO_IP, socket.IP_TOS) == (
                    0 if source.urgent else 4
                )
