"""A parity round fetches only what changed, and its result is still that of a full encoding."""

import asyncio
import mmap
import os
import random
from contextlib import ExitStack, closing, contextmanager, suppress

import msgspec
import pytest
from damage_trials import Answers
from manager_process import RUN_ID, SMALL, TOPOLOGY, Rank, state
from parity_group import ParityNodes
from parity_samples import encoded, plain_chunk, record_of_rows
from test_parity_deaths import lose

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.formats.digest import DIGEST_BYTES, digest_of
from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES, write_label
from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.comms.errors import CorruptionError, PeerLostError, StateError
from ftrain.comms.protocol.messages import Notice, RoundId, Share, VersionId
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.memory import Region
from ftrain.snapshot.parity.chunks import ChunkServer, node_row
from ftrain.snapshot.parity.encoder import encode
from ftrain.snapshot.parity.layout import BLOCK_BYTES
from ftrain.snapshot.parity.reuse import ReusableBlocks
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.parity.stripes import Summer
from ftrain.snapshot.protocol.messages import PARITY
from ftrain.snapshot.source import Source
from ftrain.snapshot.store import SlotStore

CHUNK = 3 * PAGE_BYTES  # of images; not a divisor of a parity block


class Shard:
    """A rank's state: chunks that change in every step, then frozen data."""

    def __init__(self, rank, node, trained_chunks, frozen_bytes, chunk=CHUNK):
        self.rank, self.node, self.chunk = rank, node, chunk
        self.trained_bytes = trained_chunks * chunk
        self.frozen = bytearray(random.Random(rank).randbytes(frozen_bytes))

    @property
    def plan(self):
        size, key = self.trained_bytes + len(self.frozen), str(self.rank)
        segment = Segment("model/weight", "uint8", (size,), key, 0, size, Placement.whole((size,)))
        return ImagePlan((segment,), (Share(key, self.node, 0, 1),), 1000, self.chunk)

    def content(self, step):
        return state(self.rank, step, self.trained_bytes) + self.frozen

    def fill_block(self, block):
        block[LABEL_BYTES:] = self.frozen
        starts = range(0, len(self.frozen), self.chunk)
        self.digests = b"".join(digest_of(self.frozen[at : at + self.chunk]) for at in starts)
        write_label(block, self.digests)

    def write(self, slot, version, world_size=100, incarnation=100):
        """All but the seal."""
        who = ImageIdentity(
            RUN_ID, TOPOLOGY, version, self.rank, world_size, self.node, incarnation
        )
        writer = ImageWriter(slot, self.plan, who, version.step, block_bytes=len(self.frozen))
        writer.begin(SMALL % (self.rank, version.step))
        writer.data[:] = state(self.rank, version.step, self.trained_bytes)
        for chunk in range(writer.chunks):
            writer.finish_chunk(chunk)
        writer.expect_block(self.digests)
        writer.finish_block()
        return writer


# ---------------------------------------------------------------- one process, small blocks

SMALL_BLOCK = 4 * PAGE_BYTES


@pytest.fixture
def small_blocks(monkeypatch):
    for module in ("chunks", "layout", "stripes", "encoder", "reuse", "frozen_digests"):
        monkeypatch.setattr(f"ftrain.snapshot.parity.{module}.BLOCK_BYTES", SMALL_BLOCK)


class Node(Source):
    """A node's memory and chunk server, and the other nodes' connection to it."""

    def __init__(self, node, shards, run):
        self.node, self.shards, self.run = node, shards, run
        self.store = SlotStore(run_id=RUN_ID, slots=2, memory_share_max=0.5)
        self.store.custody.set_group(1, [shard.rank for shard in shards], None)
        self.slots = ParitySlots(RUN_ID, self.store.budget, lambda *_: None)
        self.server = ChunkServer(self.store, self.slots, node)
        self.sent_bytes = 0
        for shard in shards:
            self.store.adopt(shard.rank, 0, Region.create("slot", 100 * CHUNK).fd)
            self.new_block(shard)

    def new_block(self, shard):
        block = Region.create("block", LABEL_BYTES + len(shard.frozen))
        shard.fill_block(block.view)
        self.store.add_block(shard.rank, block)

    def capture(self, version):
        for shard in self.shards:
            self.store.custody.writes(shard.rank, 0, version)
            shard.write(self.store.region(shard.rank, 0).view, version).seal()
            self.store.seal(shard.rank, 0, version)

    def images(self, version):
        return {image.rank: bytes(image.view) for image in self.store.images(version)}

    def _ask(self, request, kind):
        self.answers = Answers()
        self.run(self.server.serve(self.answers, request))
        return self.answers.messages[0]

    def _open(self, request, nbytes, start=0):
        assert not self._ask(request, None).reason
        self.sent_bytes += len(self.answers.data) - DIGEST_BYTES  # which follows each range
        return plain_chunk(self.answers.data)

    def close(self):
        self.server._pool.shutdown()
        regions = [*self.store._regions.values(), *self.slots._regions.values()]
        for region in regions + [b for s in self.shards for b in self.store.blocks.of(s.rank)]:
            region.close()


class Group:
    """Rounds as the protector makes them: the previous one is dropped once the next is sealed."""

    def __init__(self, nodes, parity):
        self.nodes, self.parity, self.step = nodes, parity, 0

    def round(self, before=lambda nbytes: None):
        """Capture and protect a step; returns the bytes that were sent."""
        self.step += 1
        version, round_ = VersionId(3, 40 + self.step), RoundId(3, self.step)
        for node in self.nodes:
            node.capture(version)
            node.sent_bytes = 0
        rows = tuple(node_row(node.store, node.node, version) for node in self.nodes)
        try:
            for node in self.nodes:
                record = record_of_rows(rows, self.parity, node.node)
                record = msgspec.structs.replace(record, round=self.step, version=version)
                node.slots.take(round_)
                writer, summer = node.slots.write(record), Summer(engine().engine, before)
                encode(writer, node.slots.reusable, self.nodes.__getitem__, summer, lambda: None)
                node.slots.sealed(writer.seal())
        except PeerLostError, CorruptionError, StateError:
            for node in self.nodes:
                node.slots.drop(round_)
            raise
        self.version, self.newest = version, round_
        for node in self.nodes:
            for held in node.slots.held()[:-1]:
                node.slots.drop(held.round)
        return sum(node.sent_bytes for node in self.nodes)

    def state_bytes(self):
        return sum(shard.plan.total_bytes for node in self.nodes for shard in node.shards)

    def assert_fully_encoded(self):
        images = {node.node: node.images(self.version) for node in self.nodes}
        for node in self.nodes:
            found = node.slots.reader(self.newest)
            assert found.record.rows == encoded(images, self.parity, node.node).record.rows
            assert not list(found.damaged())


@contextmanager
def group_of(shards, parity):
    with ExitStack() as stack:
        run = stack.enter_context(closing(asyncio.new_event_loop())).run_until_complete
        nodes = [Node(number, mine, run) for number, mine in enumerate(shards)]
        for node in nodes:
            stack.callback(node.close)
        yield Group(nodes, parity)


def alike(nodes, frozen_pages=400):
    ranks = [(2 * node, 2 * node + 1) for node in range(nodes)]
    size = frozen_pages * PAGE_BYTES
    return [[Shard(rank, node, 2, size) for rank in mine] for node, mine in enumerate(ranks)]


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "parity"), [(2, 1), (3, 1), (5, 2)])
def test_traffic_does_not_grow_with_the_frozen_weights(small_blocks, nodes, parity):
    with group_of(alike(nodes), parity) as group:
        assert group.round() == parity * group.state_bytes()
        steady = group.round()
        # Per rank: header, trained chunks, and a shared block at each end. A stripe combines up
        # to parity + 1 different parts of the nodes' snapshots.
        changed = 2 * nodes * (2 * PAGE_BYTES + 2 * CHUNK + 2 * SMALL_BLOCK)
        assert 0 < steady <= parity * (parity + 1) * changed < parity * group.state_bytes() / 8
        assert group.round() == steady
        node = group.nodes[1]
        node.shards[0].frozen[200 * PAGE_BYTES] ^= 1
        node.new_block(node.shards[0])
        assert group.round() == steady + parity * (nodes - parity) * SMALL_BLOCK
        group.assert_fully_encoded()
        assert group.round() == steady
        group.assert_fully_encoded()


@pytest.mark.parametrize("seed", [2, 4, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 1))])
def test_parity_is_right_after_any_history(small_blocks, seed):
    draw = random.Random(seed)
    count = draw.randint(2, 5)
    shards = [
        [
            Shard(3 * node + n, node, draw.randrange(1, 4), PAGE_BYTES * draw.randrange(1, 90))
            for n in range(draw.randint(1, 3))
        ]
        for node in range(count)
    ]

    def interrupt(nbytes):
        if draw.random() < 0.05:
            raise PeerLostError("interrupted")

    with group_of(shards, draw.randint(1, min(2, count - 1))) as group:
        for _ in range(14):
            node = draw.choice(group.nodes)
            shard = draw.choice(node.shards)
            event = draw.choice(["none", "change", "change and undo", "move", "damage"])
            if event.startswith("change"):
                before = shard.frozen
                shard.frozen = bytearray(draw.randbytes(len(before)))
                node.new_block(shard)
                if event.endswith("undo"):
                    with suppress(PeerLostError):
                        group.round(interrupt)
                    shard.frozen = before
                    node.new_block(shard)
            elif event == "move":
                shard.trained_bytes = CHUNK * draw.randrange(1, 6)
            elif event == "damage":
                for region in node.slots._regions.values():
                    region.view[draw.randrange(PAGE_BYTES * 2, region.nbytes)] ^= 1
                node.slots.reusable.recheck()
            group.round()
            group.assert_fully_encoded()


def test_damaged_parity_is_not_copied_into_another_slot(small_blocks):
    with group_of(alike(3, 100), 1) as group:
        group.round()
        row = group.nodes[0].slots.writable(group.newest, 0)
        row[:] = bytes(len(row))
        group.round()
        group.assert_fully_encoded()


@pytest.mark.parametrize("hashed_before", [False, True])
def test_damaged_frozen_weights_never_enter_parity(small_blocks, hashed_before):
    with group_of(alike(3, 100), 1) as group:
        if hashed_before:
            group.round()
            for node in group.nodes:  # as if only their managers had restarted
                node.slots.reusable = ReusableBlocks()
        node = group.nodes[1]
        (block,) = node.store.blocks.of(node.shards[0].rank)
        block.view[50 * PAGE_BYTES] ^= 1
        with pytest.raises((CorruptionError, StateError), match=r"node 1: .* frozen .* is damaged"):
            group.round()
        node.new_block(node.shards[0])  # the same digests
        group.round()
        group.assert_fully_encoded()


# ---------------------------------------------------------------- real snapshot managers


class FrozenRank(Rank):
    """``nbytes`` of frozen data, after one trained chunk."""

    def __init__(self, manager, rank, *, nbytes, **more):
        super().__init__(manager, rank, nbytes=100_000, **more)
        self.shard = Shard(rank, manager.node, 1, nbytes, chunk=16 * PAGE_BYTES)
        self.new_block()

    def new_block(self):
        self.shard.fill_block(self.client.open_block(LABEL_BYTES + len(self.shard.frozen), True))

    def capture(self, step):
        version = self.version(step)
        slot = self.client.begin(version, wait_s=10)
        writer = self.shard.write(slot, version, self.world_size, self.incarnation)
        self.client.begun(version)
        writer.seal()
        self.client.sealed(version, writer.held())
        return writer.held()


def flip(manager, at, wanted):
    manager.drain()
    fds = [fd for place, fd in manager.memory.items() if wanted(*place)]
    assert fds
    for fd in fds:
        with mmap.mmap(fd, os.fstat(fd).st_size) as view:
            view[at] ^= 1


def assert_rebuilt(world, lost, step):
    expected = {node: world.ranks[node].shard.content(step) for node in lost}
    for node in lost[1:]:
        world.lose(node)
    world.replace(lost, [10 + node for node in lost], lose(world, lost[0]), VersionId(1, step))
    world.join()
    for node in lost:
        assert digest_of(world.ranks[node].restored(step, epoch=1)[node]) == digest_of(
            expected[node]
        )


@pytest.mark.slow
def test_lost_nodes_are_rebuilt_from_kept_parity(tmp_path):
    with ParityNodes(tmp_path, 4, parity=2, sizes=[5 * BLOCK_BYTES] * 4) as world:
        world.join(FrozenRank)
        world.protect(1)
        world.protect(2)
        world.managers[2].kill()
        world.managers[2].start()
        world.group(**world.last)
        world.ranks[3].shard.frozen[-100] ^= 1
        world.ranks[3].new_block()
        world.protect(3)
        # From now on, a round that read this byte would fail or make wrong parity.
        flip(world.managers[1], -100, lambda rank, slot: rank == 1 and slot < 0)
        for step in (4, 5):
            world.protect(step)
        assert_rebuilt(world, [1, 3], 5)


@pytest.mark.slow
def test_the_scrub_repairs_kept_parity_in_every_slot(tmp_path):
    with ParityNodes(tmp_path, 3, sizes=[5 * BLOCK_BYTES] * 3, scrub_every_s=0.2) as world:
        world.join(FrozenRank)
        world.protect(1)
        world.protect(2)
        flip(world.managers[2], -100_000, lambda rank, slot: rank == PARITY)
        world.managers[2].expect(Notice, lambda notice: notice.kind == "repair")
        world.protect(3)  # into the slot that the scrub did not look at
        assert_rebuilt(world, [0], 3)
