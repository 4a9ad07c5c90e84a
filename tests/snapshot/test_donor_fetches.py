"""Ranks restore from other nodes' real snapshot managers, through their own node's."""

from __future__ import annotations

import mmap
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import pytest
import torch
from manager_process import CHUNK_BYTES, RUN_ID, SECRET, SMALL, Manager, Rank, state, until

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import CorruptionError
from ftrain.comms.protocol.messages import NodePlace, Notice, RestorePlan, VersionId
from ftrain.runtime.step.restore.peers import Donors, readable
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.snapshot.client import SnapshotClient

CHUNKS, STEP, LOCAL_RANKS = 24, 5, 4
NBYTES = CHUNKS * CHUNK_BYTES
VERSION = VersionId(1, STEP)
WEIGHTS = state(0, STEP, NBYTES)


class Replica(Rank):
    """Captures the same bytes as every other rank."""

    def content(self, step):
        return WEIGHTS


class Cluster:
    """Donors that hold one replicated tensor, and a node without it."""

    def __init__(self, stack, folder, donors, **options):
        self.stack = stack
        self.donors = [stack.enter_context(Manager(folder, node=n, wait=False)) for n in donors]
        self.node = stack.enter_context(Manager(folder, node=9, **options))
        for donor in self.donors:
            donor.wait_started()
            donor.group()
            with Replica(donor, nbytes=NBYTES) as rank:
                rank.capture(STEP)
        self.node.group(2, LOCAL_RANKS)

    def sources(self, rank, manager=None, epoch=2):
        manager = manager or self.node
        client = SnapshotClient(
            manager.socket_path, rank=rank, world_size=LOCAL_RANKS, epoch=epoch, node=manager.node
        )
        self.stack.callback(client.close)
        places = [NodePlace(d.node, d.incarnation, 0, 1, "", d.address) for d in self.donors]
        context = SimpleNamespace(
            job_id=RUN_ID,
            node=manager.node,
            incarnation=manager.incarnation,
            secret=SECRET,
            formation=SimpleNamespace(donors=(), places=places),
        )
        plan = RestorePlan("memory", VERSION, sources=tuple(d.node for d in self.donors))
        return Donors(context, plan, VERSION, client, spread=manager is self.node), client, context


@contextmanager
def cluster(folder, donors=(0, 1, 2), **options):
    with ExitStack() as stack:
        yield Cluster(stack, folder, donors, **options)


def restored(restoration):
    tensor = torch.zeros(NBYTES, dtype=torch.uint8)
    restoration.fill([StateTensor.whole("model/weight", tensor, "all")])
    return bytes(tensor.numpy())


def fetched(manager, client):
    """What the manager says when a rank reserves its slots, which ends the restore."""
    client.reserve(CHUNK_BYTES)
    return manager.expect(Notice, lambda notice: notice.kind == "fetched").data


def cached_bytes(manager):
    folder = f"/proc/{manager.process.pid}/fd"
    files = {}
    for fd in os.listdir(folder):
        with suppress(FileNotFoundError):  # closed meanwhile
            if "ftrain-fetched" in os.readlink(f"{folder}/{fd}"):
                file = os.stat(f"{folder}/{fd}")
                files[file.st_ino] = file.st_blocks * 512
    return sum(files.values())


def damage(donor, chunks):
    donor.drain()
    with mmap.mmap(donor.memory[0, 0], 0) as slot:
        first = ImageReader(bytes(slot)).header.layout.data_offset
        for chunk in chunks:
            slot[first + chunk * CHUNK_BYTES] ^= 1


def test_a_node_fetches_the_state_once_from_all_donors_and_frees_it(tmp_path):
    with cluster(tmp_path) as nodes:
        ranks = [nodes.sources(rank) for rank in range(LOCAL_RANKS)]
        with ThreadPoolExecutor() as pool:  # three ranks at once, and a late one
            found = list(pool.map(restored, [Restoration([], one[0]) for one in ranks[1:]]))
        assert [*found, restored(Restoration([], ranks[0][0]))] == [WEIGHTS] * LOCAL_RANKS
        assert cached_bytes(nodes.node) == NBYTES
        data = fetched(nodes.node, ranks[0][1])
        assert (data["nbytes"], list(data["donors"])) == (NBYTES, [0, 1, 2])
        until(lambda: cached_bytes(nodes.node) == 0)


def test_a_dead_donor_and_a_damaged_one_are_replaced(tmp_path):
    with cluster(tmp_path) as nodes:
        sources, _, _ = nodes.sources(0)
        (image,) = sources()
        assert image.small == SMALL % (0, STEP)
        nodes.donors[0].kill()  # whose image it is, and which has supplied a part
        damage(nodes.donors[1], range(CHUNKS))
        assert restored(Restoration([image], verify="off")) == WEIGHTS
        assert sources.lost is None
        assert sources.damage
        assert all(text.startswith("the copy on node 1 of") for text in sources.damage)
        assert sources.sources == [f"step {STEP} in the memory of node 2"]


@pytest.mark.slow
def test_what_no_donor_has_intact_is_an_error_even_without_verification(tmp_path):
    with cluster(tmp_path, (0, 1)) as nodes:
        for donor in nodes.donors:
            damage(donor, [7])
        sources, _, _ = nodes.sources(0)
        with pytest.raises(CorruptionError, match="chunk 7 does not match its digest"):
            restored(Restoration([], sources, verify="off"))
        assert sources.lost is None
        sources, _, _ = nodes.sources(1)
        images = sources()
        for donor in nodes.donors:
            donor.kill()
        with pytest.raises(CorruptionError, match="chunk 7 can't be fetched"):
            restored(Restoration(images))
        assert sources.lost is not None  # so the snapshot is not marked as bad


@pytest.mark.slow
def test_without_room_in_the_budget_nothing_is_cached_and_the_restore_succeeds(tmp_path):
    with cluster(tmp_path, (0, 1), memory_share_max=1e-12) as nodes:
        assert restored(Restoration([], nodes.sources(0)[0])) == WEIGHTS
        until(lambda: cached_bytes(nodes.node) == 0)  # a fetching thread may still hold a chunk


@pytest.mark.slow
def test_a_repair_fetches_only_the_damaged_chunk(tmp_path):
    with cluster(tmp_path, (0, 1)) as nodes:
        node = nodes.donors[0]
        damage(node, [3])
        node.group(2, base=VERSION)
        sources, client, context = nodes.sources(0, node)
        restoration = Restoration(readable(context, VERSION, client.open(VERSION), 0), sources)
        assert restored(restoration) == WEIGHTS
        assert restoration.sources == [f"rank 0's share of step {STEP} in the memory of node 1"]
        assert fetched(node, client)["nbytes"] == CHUNK_BYTES
