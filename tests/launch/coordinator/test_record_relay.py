"""The coordinator and the agents keep the records of private directories equal."""

import asyncio
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

from ftrain.comms import wire
from ftrain.comms.files.handoff import Handoff
from ftrain.comms.protocol.frames import CONTROL_BYTES_MAX
from ftrain.launch.agent.node_records import NodeRecords
from ftrain.launch.common.records.catalog import is_relayed
from ftrain.launch.common.records.files import RecordFiles
from ftrain.launch.coordinator.record_relay import RecordRelay

RUN_ID = "trackers/00000000002a/rank0-0123456789abcdef.id"


class Job:
    """The coordinator has the directories ``run0`` and ``saves0``."""

    def __init__(self, place):
        self.place = place
        self.agents = {}
        self.messages = []
        self.warnings = []
        (place / "run0/state").mkdir(parents=True)
        files = RecordFiles(place / "run0", place / "saves0", is_relayed)
        self.relay = RecordRelay(files, "launch", self._offer, self.warnings.append)
        self.tasks = [asyncio.create_task(self.relay.run())]

    def _sent(self, node, message):
        self.messages.append((node, message))
        data = wire.encode(message)
        assert len(data) < CONTROL_BYTES_MAX
        return wire.decode(data)

    def _offer(self, node, offer):
        self.agents[node].receive(self._sent(node, offer))

    def join(self, node, run, saves):
        def send(reply):
            self.relay.hear(node, self._sent(node, reply))

        link = SimpleNamespace(connected=True, send=send)
        self.agents[node] = NodeRecords(self.place / run, self.place / saves, link)
        self.tasks.append(asyncio.create_task(self.agents[node].run()))
        self.relay.connected(node)

    async def form(self):
        for _ in range(2):
            assert await self.relay.exchange(self.agents.keys, 60) == []


@asynccontextmanager
async def running(place):
    job = Job(place)
    try:
        yield job
    finally:
        for task in job.tasks:
            task.cancel()
        await asyncio.gather(*job.tasks, return_exceptions=True)


def write(path, text, time_s):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    os.utime(path, (time_s, time_s))


def test_all_hosts_have_the_last_write_whatever_their_clocks_say(tmp_path):
    async def scenario():
        async with running(tmp_path) as job:
            for node in range(3):
                job.join(node, f"run{node}", f"saves{node}")
            for writer, time_s in ((1, 3000), (2, 1000), (0, 2000), (0, 2000), (1, 500)):
                text = f"{len(job.messages):9}"
                write(tmp_path / f"saves{writer}/trainers.json", text, time_s)
                await job.form()
                assert [one.read_text() for one in tmp_path.glob("*/trainers.json")] == [text] * 3

    asyncio.run(scenario())


def test_shared_directories_are_left_alone(tmp_path):
    async def scenario():
        async with running(tmp_path) as job:
            write(tmp_path / "saves0/trainers.json", "shared", 1000)
            write(tmp_path / "run1" / RUN_ID, "id", 1000)
            inode = (tmp_path / "run1" / RUN_ID).stat().st_ino
            job.join(0, "run0", "saves0")
            job.join(1, "run1", "saves0")
            job.join(2, "run1", "saves0")
            await job.form()
            assert (tmp_path / "run0" / RUN_ID).read_text() == "id"
            assert (tmp_path / "run1" / RUN_ID).stat().st_ino == inode
            assert {one.name for _, sent in job.messages for one in sent.records} == {
                f"run/{RUN_ID}"
            }
            assert [node for node, _ in job.messages].count(0) == 2

    asyncio.run(scenario())


def test_a_spare_gets_this_launchs_handoff_in_several_messages(tmp_path):
    member, spare = (Handoff(str(tmp_path / f"saves{node}/handoff-launch")) for node in (1, 2))
    set_ups = {f"set-up-{rank}": os.urandom(3 << 20) for rank in range(3)}

    async def scenario():
        async with running(tmp_path) as job:
            job.join(1, "run1", "saves1")
            await job.form()
            for name, content in set_ups.items():
                member.write(name, content)
            spare.write("set-up-7", b"of an earlier launch")
            write(tmp_path / "run2/state/recovery.json", "of an earlier launch", 1000)
            job.join(2, "run2", "saves2")
            await job.form()

    asyncio.run(scenario())
    assert {name: spare.read(name) for name in spare.names("set-up")} == set_ups
    assert not (tmp_path / "run0/state/recovery.json").exists()


def test_a_silent_node_and_a_bad_disk_are_reported_and_catch_up(tmp_path):
    async def scenario():
        async with running(tmp_path) as job:
            write(tmp_path / "run0" / RUN_ID, "id", 1000)
            assert await job.relay.exchange(lambda: [1], 0.01) == [1]
            write(tmp_path / "run1/trackers", "in the way", 1000)
            job.join(1, "run1", "saves1")
            await job.form()
            (warning,) = job.warnings
            assert warning.startswith("node 1 can't keep the run's records up to date")
            (tmp_path / "run1/trackers").unlink()
            await job.form()
            assert (tmp_path / "run1" / RUN_ID).read_text() == "id"

    asyncio.run(scenario())
