"""What clients of a coordinator see while it campaigns, and its predecessor once it has won."""

import asyncio
import gc
import socket
from unittest.mock import Mock

import pytest

from ftrain.comms.job import Election, JobSpec
from ftrain.comms.store.base import Leader
from ftrain.configs.schema import DetectionConfig, FtrainConfig, LaunchConfig
from ftrain.launch.common.coordination.leader_address import (
    coordinator_address,
    following_leaders,
    set_leader,
)
from ftrain.launch.coordinator.election import ElectionCandidate
from ftrain.launch.coordinator.takeover import announce_to_missing, probe_host


@pytest.mark.parametrize("turns", range(4))
def test_a_client_that_connects_as_the_election_is_won_is_not_left_waiting(turns, monkeypatch):
    """It connects so many turns of the event loop earlier.  A timeout would cost it its lease."""

    async def win(*_):
        client.connect(listener.getsockname())
        for _ in range(turns):
            await asyncio.sleep(0)
        return Mock()

    async def campaign():
        await ElectionCandidate._campaign(Mock(_listener=listener))
        for _ in range(10):
            await asyncio.sleep(0)

    monkeypatch.setattr(asyncio, "to_thread", win)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        listener.setblocking(False)
        client.settimeout(10)
        gc.disable()  # it would close a forgotten connection
        try:
            asyncio.run(campaign())
            listener.accept()[0].close()  # left for the new leader
        except BlockingIOError:
            assert client.recv(1) == b""
        finally:
            gc.enable()


def test_a_new_leader_tells_a_live_supervisor_and_notices_one_that_is_gone():
    launch = LaunchConfig(host="127.0.0.1", bind="127.0.0.1")
    job = JobSpec(
        run_id="r",
        secret="ab" * 16,
        run_dir="/r",
        config=FtrainConfig(launch=launch, detection=DetectionConfig(node_lease_s=60)),
        argv=("train.py",),
        module=False,
        script_digest="0",
        coordinator="",
        front_pid=0,
        election=Election("r", "old:1"),
    )

    async def scenario():
        probes, new = asyncio.Queue(), Leader("new:1", 7)
        async with following_leaders(job, Leader("old:1", 5)) as host:
            await probe_host(host.election.supervisor, 60, probes.put_nowait)
            assert probes.get_nowait() is True
            await announce_to_missing(job, new, {1: host.election.supervisor}, ())
            while coordinator_address(host) != "new:1":
                await asyncio.sleep(0.01)
            set_leader(host.coordinator, Leader("old:1", 5))  # its own coordinator wakes up
            assert coordinator_address(host) == "new:1"
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{closed.getsockname()[1]}"
            task = asyncio.create_task(probe_host(address, 60, probes.put_nowait))
            assert await probes.get() is False
            task.cancel()

    asyncio.run(asyncio.wait_for(scenario(), 60))
