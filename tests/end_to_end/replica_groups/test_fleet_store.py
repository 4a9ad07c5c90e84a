"""Replica groups whose coordinator has its state in etcd: each part of that dies, nobody exits.

With ``-s`` the long ones print how long the groups stood still.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from etcd_server import EtcdCluster, EtcdNode
from launching import wait_for
from locations import SCRIPTS
from s3_server import free_port
from secured_etcd import PASSWORD, USER, secured_etcd
from test_replica_groups import COORDINATOR, Fleet, joined

from ftrain.comms.fleet.leader_file import read_leader
from ftrain.launch.reporting.status import read_status
from ftrain.recovery.injection.coordinator_hold import hold_coordinator, let_go


class GroupedFleet(Fleet):
    """Of groups with several ranks."""

    script = SCRIPTS / "fleets/grouped_job.py"


ENDLESS = ("--steps", "1000000", "--pause", "0.08")  # faster steps only cost CPU time
STEPS = ("--small", *ENDLESS)
AWAY = "none can begin, come back or leave for now"
SILENCE = ("fleet.silence_s=2",)
LEASE = "store.lease_s=2"
DOWN_S = 30.0
RETURN_S_MAX = 20.0  # a pending change must not hang once etcd or the coordinator is back


@pytest.fixture
def started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., EtcdCluster]]:
    """Starts etcd, and ends it."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of all launches, and a long one")
    clusters: list[EtcdCluster] = []

    def start(nodes: int) -> EtcdCluster:
        clusters.append(EtcdCluster(tmp_path / "etcd", nodes))
        clusters[-1].start()
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.kill()


def options(endpoints: tuple[str, ...], *more: str) -> tuple[str, ...]:
    """What every launch says."""
    return ("store=etcd", f"store.endpoints={','.join(endpoints)}", "--run-id", "some", *more)


def kill(pid: int) -> float:
    """Returns when."""
    os.kill(pid, signal.SIGKILL)
    return time.monotonic()


def step_after(
    fleet: Fleet, group: int | str, since_s: float, members: int, timeout_s: float = 60
) -> float:
    """Seconds until a group has made a step with so many members that ended after a moment."""

    def stepped():
        assert fleet.process.poll() is None, fleet.finish()
        later = (row for row in fleet.rows(group) if row["at_s"] > since_s)
        return [row for row in later if len(row["members"]) == members]

    return wait_for(stepped, timeout_s)[0]["at_s"] - since_s


def snapshots(fleet: Fleet) -> list[int]:
    """The step of each group's newest version in memory."""
    groups = (fleet.folder / "run" / f"group-{group}" for group in range(fleet.groups))
    return [read_status(group).nodes[0].ranks[0].snapshot_step for group in groups]


def wait_until_recovered(fleet: Fleet) -> None:
    """A group that is stopped during its restart may have nothing to save."""
    wait_for(lambda: "Restarted" in fleet.shown)


def pids(fleet: Fleet, *groups: int | str) -> set[int]:
    return {row["pid"] for group in groups for row in fleet.rows(group)}


@pytest.mark.end_to_end
@pytest.mark.parametrize("how", ["killed", pytest.param("stopped", marks=pytest.mark.soak)])
@pytest.mark.waits
def test_a_group_is_lost_for_good_while_the_coordinator_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    """No next life of it tells the new coordinator that the last one is over."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches, and a long one")
    fleet, directory = Fleet(tmp_path, 2, *STEPS, options=SILENCE), tmp_path / "run" / "fleet"
    fleet.wait_for_step(1, 10)
    guest = joined(fleet, 7, *STEPS)
    rank = fleet.wait_for_step(7, 10)["pid"]

    hold_coordinator(directory, 600)
    fleet.kill(COORDINATOR)
    wait_for(lambda: "coordinator does not answer" in guest.shown)
    step_after(fleet, 7, time.monotonic(), members=3)
    let_go(directory)
    wait_for(lambda: "coordinator answers again" in guest.shown)

    before = read_leader(directory / "coordinator.json")
    hold_coordinator(directory, 600)
    fleet.kill(COORDINATOR)
    step_after(fleet, 7, time.monotonic(), members=3)
    if how == "killed":
        guest.popen.kill()
    else:  # with the agent, which would start it again
        agent = read_status(guest.run_dir).nodes[0].agent_pid
        for pid in (guest.popen.pid, agent, rank):
            os.kill(pid, signal.SIGSTOP)
    time.sleep(DOWN_S if how == "stopped" else 0.5)
    let_go(directory)
    wait_for(lambda: read_leader(directory / "coordinator.json") != before)
    onward_s = step_after(fleet, 0, time.monotonic(), members=2)
    print(f"{how}: the others went on {onward_s:.2f} s after a coordinator led again")
    with guest:
        guest.popen.kill()
    fleet.process.send_signal(signal.SIGINT)
    fleet.finish()
    assert len(pids(fleet, 0, 1)) == 2
    assert onward_s < RETURN_S_MAX


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_launch_takes_the_place_of_one_whose_host_is_gone(
    tmp_path: Path, started: Callable[..., EtcdCluster]
) -> None:
    etcd = started(1)
    first = Fleet(tmp_path / "a", 2, *STEPS, options=options(etcd.endpoints, LEASE, *SILENCE))
    first.wait_for_step(1, 10)
    second = Fleet(
        tmp_path / "b", 1, *STEPS, options=options(etcd.endpoints, LEASE, *SILENCE, "fleet.group=2")
    )
    second.wait_for_step(2, 20)
    killed_s = kill(first.process.pid)  # all below it dies with it
    first.finish()
    print(f"alone after {step_after(second, 2, killed_s, members=1):.2f} s")
    again = Fleet(tmp_path / "a", 2, *STEPS, options=options(etcd.endpoints, LEASE, *SILENCE))
    began_s = time.monotonic()
    print(f"together {step_after(second, 2, began_s, members=3):.2f} s after they were started")
    second.process.send_signal(signal.SIGINT)  # it leads, and goes in order
    print(second.finish())
    victim = again.rows(0)[-1]["pid"]
    kill(victim)
    # Only a new leader can let it return, perhaps before the other has made a step alone.
    wait_for(lambda: again.rows(0)[-1]["pid"] != victim)
    wait_until_recovered(again)
    again.process.send_signal(signal.SIGINT)
    print(again.finish())
    assert len(pids(second, 2)) == 1


@pytest.mark.soak
def test_the_leading_node_of_etcd_dies(tmp_path: Path, started: Callable[..., EtcdCluster]) -> None:
    etcd = started(3)
    fleet = Fleet(tmp_path, 3, *STEPS, options=options(etcd.endpoints))
    fleet.wait_for_step(2, 10)
    for fail, repair in ((EtcdNode.kill, etcd.start), (EtcdNode.pause, EtcdNode.resume)):
        victim = etcd.leader()
        fail(victim)
        killed_s = kill(fleet.rows(0)[-1]["pid"])
        onward_s = step_after(fleet, 1, killed_s, members=2)
        back_s = step_after(fleet, 0, killed_s, members=3)
        print(f"{fail.__name__}: others' next step {onward_s:.2f} s, all {back_s:.2f} s")
        repair(victim)
        time.sleep(5)  # for etcd to be whole again
    fleet.process.send_signal(signal.SIGINT)
    print(fleet.finish())
    assert len(pids(fleet, 1, 2)) == 2


@pytest.mark.soak
@pytest.mark.parametrize("how", ["kill", "pause", "kill, and the coordinator"])
def test_all_of_etcd_is_gone_for_long(
    tmp_path: Path, started: Callable[..., EtcdCluster], how: str
) -> None:
    """Steps and snapshots go on; what changes in that time is done soon after."""
    etcd = started(3)
    fleet = Fleet(tmp_path, 3, *STEPS, options=options(etcd.endpoints))
    fleet.wait_for_step(2, 10)
    for node in etcd.nodes:
        node.pause() if how == "pause" else node.kill()
    down_s = time.monotonic()
    if "coordinator" in how:
        fleet.kill(COORDINATOR)
    for _ in range(5):  # far beyond the end of the coordinator's lease
        step = fleet.rows(0)[-1]["step"]
        time.sleep(DOWN_S / 6)
        last = fleet.rows(0)[-1]
        assert last["at_s"] > time.monotonic() - 1, "training stood still without etcd"
        assert min(snapshots(fleet)) > step, "no snapshot was taken without etcd"
    killed_s = kill(last["pid"])
    time.sleep(DOWN_S + down_s - time.monotonic())
    for node in etcd.nodes:
        if how == "pause":
            node.resume()
    if how != "pause":
        etcd.start()
    back_s = time.monotonic()
    onward_s = step_after(fleet, 1, killed_s + 1, members=3) - (back_s - killed_s - 1)
    print(f"{how}: all were together {onward_s:.2f} s after etcd answered again")
    step_after(fleet, 0, killed_s + 1, members=3)  # the one that came back has made one, too
    fleet.process.send_signal(signal.SIGINT)
    assert AWAY in fleet.finish()
    assert len(pids(fleet, 1, 2)) == 2
    came_with = next(row for row in fleet.rows(0) if row["pid"] != last["pid"])["step"]
    assert came_with >= last["step"]
    assert onward_s < RETURN_S_MAX


@pytest.mark.end_to_end
@pytest.mark.waits
def test_etcd_is_waited_for_at_the_start_and_training_continues_without_it(
    tmp_path: Path, started: Callable[..., EtcdCluster]
) -> None:
    etcd = started(1)
    etcd.kill()
    fleet = Fleet(tmp_path, 2, *STEPS, options=options(etcd.endpoints, LEASE))
    wait_for(lambda: AWAY in fleet.shown)
    etcd.start()
    fleet.wait_for_step(0, 5)
    wait_for(lambda: "etcd answers again" in fleet.shown)

    outages = fleet.shown.count(AWAY)
    etcd.kill()
    wait_for(lambda: fleet.shown.count(AWAY) > outages)
    step_after(fleet, 0, time.monotonic() + 2, members=2)  # the lease is over
    last = fleet.rows(0)[-1]
    wait_for(lambda: min(snapshots(fleet)) > last["step"])
    kill(last["pid"])
    etcd.start()
    step_after(fleet, 0, time.monotonic(), members=2)
    wait_until_recovered(fleet)
    fleet.process.send_signal(signal.SIGINT)
    shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    assert (len(pids(fleet, 0)), len(pids(fleet, 1))) == (2, 1)
    assert next(row for row in fleet.rows(0) if row["pid"] != last["pid"])["step"] >= last["step"]


@pytest.mark.end_to_end
def test_a_coordinator_with_certificates_and_a_password_is_replaced_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rank dies with it, and nobody waits for the end of the coordinator's lease."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of all launches, and a long one")
    with secured_etcd(tmp_path) as etcd:
        said = options(
            (etcd.node.endpoint,),
            "store.lease_s=120",
            *("fleet.run_id=job", f"store.user={USER}", f"store.ca={tmp_path}/ca.pem"),
            *(f"store.certificate={tmp_path}/client.pem", f"store.key={tmp_path}/client.key"),
        )
        monkeypatch.setenv("FTRAIN_ETCD_PASSWORD", "not the one")
        refused = Fleet(tmp_path / "a", 2, *STEPS, options=said)
        assert f"does not take the password of user '{USER}'" in refused.finish()
        assert refused.process.returncode == 2
        monkeypatch.setenv("FTRAIN_ETCD_PASSWORD", PASSWORD)
        fleet = Fleet(tmp_path / "b", 2, *STEPS, options=said)
        fleet.wait_for_step(1, 10)
        fleet.kill(COORDINATOR)
        step_after(fleet, 0, kill(fleet.rows(0)[-1]["pid"]), members=2)
        wait_until_recovered(fleet)
        fleet.process.send_signal(signal.SIGINT)
        shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    assert (len(pids(fleet, 0)), len(pids(fleet, 1))) == (2, 1)
    assert PASSWORD not in shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_group_that_spans_hosts_finds_who_leads(
    tmp_path: Path, started: Callable[..., EtcdCluster]
) -> None:
    """Both its launches have a coordinator; the host of the one that leads is lost."""
    etcd = started(1)
    spans = ["--nnodes", "2", "--rdzv-endpoint", f"127.0.0.1:{free_port()}", "checkpoint=off"]
    script = (*ENDLESS, "--width", "32")
    whole = GroupedFleet(
        tmp_path / "a",
        1,
        *script,
        options=options(etcd.endpoints, LEASE, *SILENCE, "--nproc-per-node", "2", "checkpoint=off"),
    )
    whole.wait_for_step("0-0", 5)
    parts = [
        GroupedFleet(
            tmp_path / f"b{node}",
            1,
            *script,
            options=options(
                etcd.endpoints, LEASE, *SILENCE, *spans, "--node-rank", str(node), "fleet.group=1"
            ),
        )
        for node in range(2)
    ]
    parts[1].wait_for_step("1-1", 20)
    killed_s = kill(whole.process.pid)
    whole.finish()
    print(f"alone after {step_after(parts[0], '1-0', killed_s, members=1):.2f} s")
    for part in parts:
        part.process.send_signal(signal.SIGINT)
    shown = [part.finish() for part in parts]
    print(*shown)
    assert len(pids(parts[0], "1-0")) == len(pids(parts[1], "1-1")) == 1
