"""Members that all answer the coordinator, while some lose every packet to each other.

``broken_link_job.py MEMBERS CONNECTIONS EARLIER LATER``, with benchmarks/ on the path.
"""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any

import torch
from fleets import RUN, SECRET, Worker, coordinated, networked, networks_work

from ftrain.comms.collectives.meeting import RingSettings
from ftrain.comms.errors import FleetLeftError
from ftrain.comms.fleet.collectives import all_reduce
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.settings import FleetSettings

WAIT_S = 30.0


def add_up(pipe: Connection, coordinator: str, member: int, host: str, connections: int) -> None:
    """Whenever asked: a sum with one bit for each member that is in it, or why there is none."""
    ring = RingSettings(share_memory=False, connections=connections)
    fleet = Fleet(coordinator, RUN, SECRET, member, 1, bind=host, settings=FleetSettings(ring=ring))
    fleet.wait_for_view(WAIT_S)
    while pipe.recv():
        bits = torch.tensor([1 << member])
        try:
            all_reduce(fleet, bits).wait()
            pipe.send(int(bits))
        except FleetLeftError as error:
            pipe.send(str(error))


def sums(members: list[Worker]) -> list[Any]:
    for member in members:
        member.pipe.send(True)
    assert all(member.pipe.poll(WAIT_S) for member in members), "the fleet hangs"
    return [member.pipe.recv() for member in members]


def main(count: int, connections: int, *parted: int) -> None:
    if why := networks_work():
        sys.exit(f"no network namespaces here: {why}")
    with ExitStack() as undo:
        network = undo.enter_context(networked(count + 1))
        leads = coordinated(network.hosts[count], network.names[count], members_expected=count)
        address, members = undo.enter_context(leads).address, []
        for number in range(count):
            own = number, network.hosts[number], connections
            members.append(Worker(add_up, address, *own, space=network.names[number]))
            undo.callback(members[-1].kill)
        everybody = (1 << count) - 1
        assert sums(members) == [everybody] * count
        network.part(*parted)
        began_s = time.monotonic()
        found = sums(members)
        print(f"they went on after {time.monotonic() - began_s:.1f} s")
        assert f"can't connect with replica group {parted[0]}" in found.pop(parted[1])
        assert found == [everybody - (1 << parted[1])] * (count - 1)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
