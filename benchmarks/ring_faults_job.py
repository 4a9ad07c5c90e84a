"""One member of :mod:`ring_faults`: sums for ever, and tells of each."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import timedelta
from multiprocessing.connection import Connection

import torch
import torch.distributed as dist
import xxhash
from fleets import RUN, SECRET

from ftrain.comms.errors import FleetChangedError
from ftrain.comms.fleet.collectives import all_reduce, memory
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.ring.rendezvous import RingSettings
from ftrain.comms.fleet.settings import FleetSettings

MODES = ("in place, retried", "in place, told", "apart, retried", "apart, told")


class Data:
    """What members bring, and what comes out.

    Member ``m`` brings random whole numbers, the same ones each time and again every ``PERIOD`` (no
    block ends there), plus one that belongs to the operation and ``m``.  All sums are below 2**24,
    so float32 is exact in any order.  A killed process keeps its connections until the kernel has
    all of its memory back, so there should not be much of it.
    """

    PERIOD = 1_000_003

    def __init__(self, members: int) -> None:
        self.sums = torch.zeros(1 << members, self.PERIOD)
        self.scratch = torch.empty(self.PERIOD)
        for member in range(members):
            draw = torch.Generator().manual_seed(member)
            brought = torch.randint(0, 1 << 16, (self.PERIOD,), generator=draw).float()
            for subset in range(1 << member, 2 << member):
                torch.add(self.sums[subset ^ (1 << member)], brought, out=self.sums[subset])

    def put(self, member: int, number: int, tensor: torch.Tensor) -> None:
        """What a member brings into an operation."""
        for part in tensor.split(self.PERIOD):
            torch.add(self.sums[1 << member][: len(part)], _extra(member, number), out=part)

    def right(self, members: Sequence[int], number: int, tensor: torch.Tensor) -> bool:
        """Whether the tensor is the sum of what these brought."""
        extra = sum(_extra(member, number) for member in members)
        torch.add(self.sums[sum(1 << m for m in members)], extra, out=self.scratch)
        return all(
            torch.equal(part, self.scratch[: len(part)]) for part in tensor.split(self.PERIOD)
        )


def _extra(member: int, number: int) -> float:
    return float((7 * number + 13 * member) % 61)


def serve(
    pipe: Connection,
    address: str,
    member: int,
    incarnation: int,
    host: str,
    shares: bool,
    members: int,
    count: int,
) -> None:
    """Tells when an operation begins and that it is over, then a record of it, once checked."""
    torch.set_num_threads(1)
    data = Data(members)
    settings = FleetSettings(ring=RingSettings(share_memory=shares))
    fleet = Fleet(address, RUN, SECRET, member, incarnation, bind=host, settings=settings)
    fleet.wait_for_view(60)
    tensor, out = torch.empty(count), torch.empty(count)
    while True:
        number = fleet.next_number()
        mode = MODES[number % len(MODES)]
        data.put(member, number, tensor)
        apart = mode.startswith("apart")
        began_s = time.monotonic()
        pipe.send(("began", number, began_s))
        handle = all_reduce(
            fleet, tensor, out=out if apart else None, retry=mode.endswith("retried")
        )
        try:
            handle.wait(60)
            ended_s = time.monotonic()
            pipe.send(("returned", number))
            result = out if apart else tensor
            right = data.right(handle.members, number, result)
            if apart:
                right = right and data.right((member,), number, tensor)
            digest = xxhash.xxh3_64_intdigest(memory(result))
        except FleetChangedError:
            ended_s = time.monotonic()
            pipe.send(("returned", number))
            right, digest = data.right((member,), number, tensor), 0
        record = {
            "number": number,
            "mode": mode,
            "view": handle.view,
            "members": handle.members,
            "digest": digest,
            "right": right and handle.op.number == number,
            "began_s": began_s,
            "ended_s": ended_s,
        }
        pipe.send(("ended", record))


def serve_gloo(pipe: Connection, port: int, member: int, members: int, count: int) -> None:
    """Sums in one process group after the other, each for as long as the pipe says or it lives."""
    torch.set_num_threads(1)
    data = Data(members)
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    tensor = torch.empty(count)
    while True:
        prefix, group, operations = pipe.recv()
        dist.init_process_group(
            "gloo",
            store=dist.PrefixStore(prefix, store),
            rank=group.index(member),
            world_size=len(group),
            timeout=timedelta(seconds=30),
        )
        number = 0
        try:
            while number < operations:
                data.put(member, number, tensor)
                began_s = time.monotonic()
                pipe.send(("began", number, began_s))
                dist.all_reduce(tensor)
                ended_s = time.monotonic()
                pipe.send(("returned", number))
                record = {
                    "number": number,
                    "members": group,
                    "right": data.right(group, number, tensor),
                    "began_s": began_s,
                    "ended_s": ended_s,
                }
                pipe.send(("ended", record))
                number += 1
        except RuntimeError:
            pipe.send(("failed", time.monotonic()))
        dist.destroy_process_group()
