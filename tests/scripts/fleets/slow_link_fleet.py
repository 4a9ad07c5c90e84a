"""A fleet in which one link is slow: what sums take before and after its ring goes round that.

Members in network namespaces (wan_net.py) add up one tensor after the other.  The link between the
first two has a tenth of the others' rate, which nobody tells the fleet: its coordinator has links
measured meanwhile.  It needs root.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from multiprocessing import get_context
from multiprocessing.connection import Connection

from wan_net import Quality, Wan, enter

SECRET = bytes(32)
FAST, SLOW = Quality(rate_mbit=50, delay_ms=5), Quality(rate_mbit=5, delay_ms=5)


def coordinate(pipe: Connection, namespace: str, host: str, members: int) -> None:
    """The fleet's coordinator, until it is told to end."""
    enter(namespace)
    from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
    from ftrain.comms.fleet.protocol.peers import Limits
    from ftrain.comms.fleet.protocol.topology import Topology
    from ftrain.comms.fleet.server import FleetServer

    news: list[str] = []
    limits = Limits(silence_ticks=400, patient_ticks=400, link_ticks=400)  # nothing fails here
    server = FleetServer(
        FleetCoordinator(members_expected=members, limits=limits),
        "run",
        SECRET,
        save=lambda state: None,
        announce=lambda notice: news.append(notice.text),
        topology=Topology(),
    )

    async def run() -> None:
        serving = asyncio.create_task(server.run(f"{host}:0", pipe.send))
        await asyncio.to_thread(pipe.recv)
        serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving

    asyncio.run(run())
    pipe.send(news)


def add_up(
    pipe: Connection, namespace: str, host: str, number: int, nbytes: int, enough: float
) -> None:
    """One member: sums until one of them wants to end, and what each took in which ring."""
    enter(namespace)
    import torch

    from ftrain.comms.fleet.collectives import all_reduce
    from ftrain.comms.fleet.fleet import Fleet

    torch.set_num_threads(1)
    fleet = Fleet(pipe.recv(), "run", SECRET, number, 1, bind=host)
    fleet.wait_for_view(60)
    tensor, out = torch.ones(nbytes // 4), torch.empty(nbytes // 4)
    sums = []
    while True:
        tensor[0] = 1000.0 if pipe.poll() or enough <= 0 else 1.0  # the sum tells all to end
        began_s = time.monotonic()
        handle = all_reduce(fleet, tensor, out=out)
        handle.wait(60)
        ended_s = time.monotonic()
        if not bool((out[1:] == len(handle.members)).all()):
            raise SystemExit("a sum is wrong")
        sums.append((began_s, ended_s, handle.members))
        order = handle.members
        if {0, 1} <= set(order) and 1 < abs(order.index(0) - order.index(1)) < len(order) - 1:
            enough -= 1
        if out[0] > 999:
            break
    pipe.send(sums)
    pipe.recv()  # the others may not know yet that it is over
    fleet.close()


def measure(members: int, nbytes: int, seconds: float, enough: float = math.inf) -> dict:
    """Sums for so long, or until ``enough`` have been made without the slow link."""
    context = get_context("spawn")
    pipes, processes = [], []

    def start(what: object, *arguments: object) -> Connection:
        ours, theirs = context.Pipe()
        process = context.Process(target=what, args=(theirs, *arguments), daemon=True)
        process.start()
        processes.append(process)
        return ours

    with Wan(members, FAST) as wan:
        wan.change(SLOW, source=0, target=1)
        wan.change(SLOW, source=1, target=0)
        coordinator = start(coordinate, wan.namespace(0), wan.address(0), members)
        address = coordinator.recv()
        for number in range(members):
            place = wan.namespace(number), wan.address(number)
            pipes.append(start(add_up, *place, number, nbytes, enough))
            pipes[-1].send(address)
        if not pipes[0].poll(seconds):
            pipes[0].send("end")
        sums, *_ = [pipe.recv() for pipe in pipes]
        for pipe in (*pipes, coordinator):
            pipe.send("end")
        news = coordinator.recv()
        for process in processes:
            process.join(20)
    return {"members": members, "mib": nbytes / (1 << 20), "news": news, "rings": by_ring(sums)}


def by_ring(sums: list[tuple[float, float, tuple[int, ...]]]) -> list[dict]:
    """For each order of the ring when it began, and what its sums took."""
    found: list[dict] = []
    first_s = sums[0][0]
    for began_s, ended_s, order in sums:
        if not found or found[-1]["order"] != order:
            found.append({"order": order, "since_s": began_s - first_s, "walls_s": []})
        found[-1]["walls_s"].append(ended_s - began_s)
    return found
