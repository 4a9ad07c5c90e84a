"""Real snapshot managers with eight ranks' snapshots each; the benchmark is their agent."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES, write_label
from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.protocol.messages import Notice, Rebuild, Share, VersionId
from ftrain.comms.transport import local
from ftrain.configs.schema import SnapshotConfig
from ftrain.snapshot.client import SnapshotClient
from ftrain.snapshot.memory import Region, populate
from ftrain.snapshot.protocol.messages import (
    FlushRefused,
    ManagerStarted,
    Peer,
    SetGroup,
    Setup,
    Taken,
)

RANKS = 8  # of a node
RUN_ID, SECRET = "bench", "00" * 32
VERSION = VersionId(1, 1)
_TENSOR_BYTES = 8 << 20
_WAIT_S = 300.0


class Node:
    """A snapshot manager."""

    def __init__(self, folder: Path, node: int, taken: dict[Taken, int] | None = None) -> None:
        taken = taken or {}
        self.node = node
        self.socket_path = local.abstract_name(f"smp{node}")
        self.link, theirs = local.pair()
        fd, probe = theirs.fileno(), Path(__file__).with_name("data_path_probe.py")
        command = [sys.executable, str(probe), str(folder), "--fd", str(fd)]
        self.process = subprocess.Popen(command, pass_fds=[fd])
        theirs.close()
        self.link.settimeout(_WAIT_S)
        self.link.send(
            Setup(
                run_id=RUN_ID,
                secret=SECRET,
                node=node,
                incarnation=1,
                socket_path=self.socket_path,
                bind="127.0.0.1",
                host="127.0.0.1",
                slots=2,
                memory_share_max=0.9,
                bytes_per_s_max=0.0,
                checkpoint_dir=str(folder / "checkpoints"),
                taken=tuple(taken),
            ),
            list(taken.values()),
        )
        self.address = self.expect(ManagerStarted).address

    def expect(self, kind: Any, wanted: Callable[[Any], bool] = lambda _: True) -> Any:
        """The next message of this kind that is wanted; others are dropped."""
        while True:
            message, fds = self.link.receive()
            for fd in fds:
                os.close(fd)
            warning = isinstance(message, Notice) and message.kind == "warning"
            if warning or isinstance(message, FlushRefused):
                raise RuntimeError(message)
            if isinstance(message, kind) and wanted(message):
                return message

    def client(self, rank: int, world_size: int, epoch: int) -> SnapshotClient:
        """A rank's connection."""
        return SnapshotClient(
            self.socket_path, rank=rank, world_size=world_size, epoch=epoch, node=self.node
        )

    def close(self) -> None:
        """End it; its memory goes too."""
        self.link.close()
        self.process.wait(60)


def set_group(
    nodes: Sequence[Node], epoch: int, rebuilds: Sequence[Rebuild] = (), **more: Any
) -> None:
    """Begin a generation; ``more`` are fields of :class:`SetGroup`."""
    more = {"local_world": RANKS, "base": VERSION if epoch > 1 else None, **more}
    for at, node in enumerate(nodes):
        group = SetGroup(
            epoch=epoch,
            first_rank=at * more["local_world"],
            world_size=len(nodes) * more["local_world"],
            peers=tuple(Peer(one.node, 1, one.address) for one in nodes if one is not node),
            guards=tuple(sorted(one.node for one in nodes)),
            rebuild=next((one for one in rebuilds if one.node == node.node), None),
            **more,
        )
        node.link.send(group)


def state_of(rank: int, nbytes: int) -> tuple[StateTensor, ...]:
    """Random tensors that no other rank has."""
    values = torch.from_numpy(np.random.default_rng(rank).random(nbytes // 8))
    parts = enumerate(values.split(_TENSOR_BYTES // 8))
    return tuple(StateTensor.whole(f"model/{rank}.{n}", part, str(rank)) for n, part in parts)


def engine_of(client: SnapshotClient, node: int, rank: int, world_size: int) -> CaptureEngine:
    """What takes a rank's snapshots."""
    return CaptureEngine(
        client,
        lambda version, of: ImageIdentity(RUN_ID, "", version, of, world_size, node, 1),
        lambda key: Share(key, node, 0, 1),
        rank=rank,
        chunk_bytes=SnapshotConfig().chunk_bytes,
        local_ranks=RANKS,
    )


class SharedData:
    """Random tensor data that all ranks' snapshots map as their frozen block, so that a group of
    large nodes fits in memory. It is much larger than the CPU's caches."""

    def __init__(self, nbytes: int) -> None:
        self._nbytes, size = nbytes - nbytes % PAGE_BYTES, SnapshotConfig().chunk_bytes
        self._block = Region.create("shared", LABEL_BYTES + self._nbytes)
        data = self._block.view[LABEL_BYTES:]
        np.random.default_rng(0).random(out=np.frombuffer(data))
        self._digests = b"".join(
            digest_of(data[at : at + size]) for at in range(0, len(data), size)
        )
        write_label(self._block.view, self._digests)

    def node(self, folder: Path, node: int, nodes: int) -> Node:
        """A manager that holds a snapshot of each of its ranks."""
        taken, size = {}, self._nbytes
        with ExitStack() as stack:
            for rank in range(node * RANKS, (node + 1) * RANKS):
                whole, share = Placement.whole((size,)), Share(str(rank), node, 0, 1)
                segment = Segment(f"model/{rank}", "uint8", (size,), share.key, 0, size, whole)
                plan = ImagePlan((segment,), (share,), 0, SnapshotConfig().chunk_bytes)
                slot = stack.enter_context(closing(Region.create("slot", plan.total_bytes - size)))
                who = ImageIdentity(RUN_ID, "", VERSION, rank, nodes * RANKS, node, 1)
                writer = ImageWriter(slot.view, plan, who, block_bytes=size)
                writer.begin(b"")
                writer.expect_block(self._digests)
                writer.finish_block()
                writer.seal()
                taken |= {Taken(rank, -1): self._block.fd, Taken(rank, 0): slot.fd}
            return Node(folder, node, taken)

    def spare(self, folder: Path, node: int, lost: int) -> Node:
        """A manager whose slots are allocated and cleared, like those of an idle spare."""
        taken = {}
        with ExitStack() as stack:
            for rank in range(lost * RANKS, (lost + 1) * RANKS):
                slot = stack.enter_context(closing(Region.create("slot", self._nbytes + (1 << 20))))
                populate(slot.view)
                taken[Taken(rank, 0)] = slot.fd
            return Node(folder, node, taken)

    def close(self) -> None:
        """Free the memory."""
        self._block.close()
