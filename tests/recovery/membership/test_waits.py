"""What a job waits for: as its state machines say it, and as the terminal and `status` show it."""

import asyncio
import json
import math
import os

import msgspec
import pytest
from coordinated_job import DONE, LEASE, RUNNING, STOPPED, Job, running
from launching import wait_for

from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.messages import PeerStatus
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.protocol.messages import NodeGone, Notice, RankFailure, StopRequest
from ftrain.comms.protocol.waits import Wait
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.cli.commands import main
from ftrain.launch.common.run_files import waits
from ftrain.launch.common.run_files.waits import WaitTracker, read_waits, recorded
from ftrain.launch.supervisor.waits import HostWaits, waiting
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.numerics import NumericsRules


def wait_of(job):
    (wait,) = job.machine.waits(1.0)
    return wait


def lose_node_1(job):
    job.give(NodeGone(1, 1, "SIGKILL"))
    job.say(0, state=STOPPED)


def ticks_until_it_ends(job, node):
    """The wait's real duration, while ``node`` keeps reporting."""
    key = wait_of(job).key
    for ticks in range(1, 100):
        job.say(node)
        job.tick()
        if key not in [wait.key for wait in job.machine.waits(1.0)]:
            return ticks
    return math.inf


@pytest.mark.parametrize("ticks", [0, 20])
def test_the_deadline_for_a_lost_node_is_the_real_one(ticks):
    job, _ = running(quarantine=QuarantinePolicy(replace_ticks=ticks))
    assert not list(job.machine.waits(1.0))
    lose_node_1(job)
    wait = wait_of(job)
    assert (wait.what, wait.key) == (
        "1 of 2 nodes: node 1 was lost: SIGKILL",
        "launch.replace_timeout_s",
    )
    assert (wait.left_s, wait.routine) == (ticks or math.inf, False)
    assert ticks_until_it_ends(job, 0) == pytest.approx(wait.left_s, abs=1)


def test_an_elastic_job_names_its_last_call_and_its_minimum():
    for nodes_min, key, ticks in ((1, "launch.last_call_s", 15), (2, "launch.join_timeout_s", 40)):
        job, policy = (
            Job(),
            ElasticPolicy(nodes_min=nodes_min, last_call_ticks=15, timeout_ticks=40),
        )
        job.machine = Membership(sizing=ElasticSize(policy, 2), nodes=2, hard=None, **job.options)
        job.say(0)
        assert (wait_of(job).key, wait_of(job).left_s) == (key, ticks)
        assert ticks_until_it_ends(job, 0) == pytest.approx(ticks, abs=1)


def test_each_part_of_a_start_and_a_restart_names_its_nodes():
    job = Job(quarantine=QuarantinePolicy(stop_ticks=30, health_checks=True, health_ticks=7))
    job.say()
    assert (wait_of(job).key, wait_of(job).left_s) == ("detection.health_timeout_s", 7)
    job.say(0, health_check=1)
    job.say(1, health_check=1, warming=True)
    assert wait_of(job).what == "the script's libraries to be imported on node 1"
    epoch = job.form()
    job.say(1, epoch=epoch, state=RUNNING, warming=False)
    assert wait_of(job).what == "the script's setup and first step on node 0"
    assert wait_of(job).key == "detection.user_stall_s"
    assert wait_of(job).limit == "no deadline unless a hang is detected"
    job.say(0, epoch=epoch, state=RUNNING)
    job.start()
    job.say(1)
    assert (wait_of(job).what, wait_of(job).left_s) == (
        "node 0 to report to the new coordinator",
        LEASE,
    )
    job.say(0, state=STOPPED, failures=(RankFailure(0, "signal", "SIGKILL", 5),))
    what = "the ranks on node 1 to exit and free their memory"
    assert wait_of(job) == Wait("ranks_exit", what, 30, "detection.stop_timeout_s")
    job.say(1, exit_progress=1)
    assert (wait_of(job).left_s, wait_of(job).limit) == (math.inf, "up to 30 s without progress")


def test_a_replay_names_the_spare_that_a_new_coordinator_has_not_heard_of():
    job = Job(spares=1, replays=NumericsRules(resolve([]).numerics))
    job.say(0, 1, 2)
    job.run(0)
    job.start()
    job.say(0, 1)
    job.say(0, state=STOPPED, failures=(RankFailure(0, "non_finite", "NaN", 5, step=3),))
    job.say(1, state=STOPPED)
    what = "node 2 to report to the new coordinator"
    assert wait_of(job) == Wait("nodes", what, LEASE, "detection.node_lease_s")


def test_a_stop_and_the_last_save_name_their_limits():
    job, _ = running(save_at_end=True, grace_ticks=40, flush_ticks=50)
    job.give(StopRequest("SIGTERM"))
    assert (wait_of(job).key, wait_of(job).left_s) == ("launch.stop_grace_s", 20)
    job.say(pausing=True, boundaries=(3,))
    job.say(state=DONE, stopped_at=3)
    assert job.machine.phase is Phase.SAVING
    assert wait_of(job).what == "nodes 0, 1 to write the checkpoint of step 3"
    assert wait_of(job).limit == "up to 50 s without progress"


def test_a_fleet_names_its_quorum_and_its_missing_groups():
    machine, seen = FleetCoordinator(members_min=2, members_expected=3, gather_ticks=50), []
    for peer in range(3):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, Place(peer, 1, "127.0.0.1:1", "host", "name")))
        machine.ready()
        seen += [(wait.what, wait.left_s, wait.key) for wait in machine.waits(1.0)]
    assert seen == [
        ("2 replica groups (fleet.groups_min), with 1 present", math.inf, ""),
        ("all 3 replica groups, with 2 present", 50, "fleet.gather_s"),
    ]


def test_a_wait_is_reported_late_then_at_changes_and_ever_more_rarely():
    events, now_s = [], 0
    tracker = WaitTracker(events.append, lambda: now_s)
    for now_s in range(500):
        nodes = Wait("nodes", "A" if now_s < 3 else "B", 600, "some.timeout_s")
        brief = [Wait("brief", "C")] * (now_s % 3 > 0)
        tracker.update([nodes, Wait("start", "D", routine=True), *brief])
    tracker.update([])
    assert [(e.data.what, e.data.waited_s, e.data.ended) for e in events] == [
        *[("A", 2, False), ("B", 7, False), ("D", 10, False)],
        *[("B", seconds, False) for seconds in (60, 120, 240, 480)],
        *[("B", 499, True), ("D", 499, True)],
    ]
    assert events[3].text == "waiting for B; 1.0 min so far, up to 9.0 min more (some.timeout_s)"
    assert events[2].text == "waiting for D; 10 s so far, no deadline"


def test_a_host_shows_a_wait_once_and_forgets_it_with_the_coordinator(tmp_path):
    events, said, clock = [], [], iter((0, 5))
    tracker = WaitTracker(events.append, lambda: next(clock))
    for _ in range(2):
        tracker.update([Wait("nodes", "node 1")])
    host = HostWaits(tmp_path, said.append)
    for _ in range(2):  # from the backlog, and as one of the open waits
        host.hear(Notice("wait", "", msgspec.to_builtins(events[0].data)))
    wait_for(lambda: read_waits(tmp_path))
    assert (len(said), read_waits(tmp_path)) == (1, (events[0].data,))
    host.disconnected()
    host._file._file.close(60)
    assert not read_waits(tmp_path)


def test_status_shows_a_launch_that_has_no_ranks_yet(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(waits, "BRIEF_S", 60.0)
    monkeypatch.setattr(waits, "_QUIET_S", 0.0)

    async def until_shown():
        while not read_waits(tmp_path):
            await asyncio.sleep(0.01)

    async def download():
        async with waiting(HostWaits(tmp_path, print), Wait("download", "a download")):
            await until_shown()

    asyncio.run(asyncio.wait_for(download(), 60))
    assert "waiting for a download; " in capsys.readouterr().out
    with recorded(tmp_path, Wait("rendezvous", "node 0", 600, "launch.join_timeout_s")):
        asyncio.run(asyncio.wait_for(until_shown(), 60))
        assert main(["status", str(tmp_path)]) == 0
        assert "min more (launch.join_timeout_s)" in capsys.readouterr().out
        assert main(["status", str(tmp_path), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["waits"][0]["what"] == "node 0"
        (path,) = tmp_path.glob("state/waits-*")
        dead = json.loads(path.read_text()) | {"start_ticks": 1}
        path.with_name(f"waits-{os.getpid()}-1.json").write_text(json.dumps(dead))
    assert not read_waits(tmp_path)


def test_a_brief_part_of_a_routine_wait_is_not_blamed_for_all_of_it():
    events = []
    subjects = ["the imports"] * 45 + ["the store"] * 2 + ["the setup"] * 6
    tracker = WaitTracker(events.append, iter(range(len(subjects))).__next__)
    for what in subjects:
        tracker.update([Wait("start", what, routine=True)])
    assert [event.data.what for event in events] == ["the imports", "the setup"]
