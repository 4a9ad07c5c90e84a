"""Hosts with addresses, names and process ids of their own; one of them goes dark."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from launching import INTERVAL, Launch, rows, wait_for
from locations import SCRIPTS
from own_host import on_host
from sharded_job import SOURCE, ShardedRun, read_losses

from ftrain.comms.environment import RACK_VARIABLE, SECRET_VARIABLE
from ftrain.comms.monitoring.events import read_events

NODES, SPARES, STEPS, PAUSE_S = 3, 1, 150, 0.05
SECRET = "correct horse battery staple, and more"
SCRIPT = SCRIPTS / "fleets/replicas_job.py"


def ip(*words: str, check: bool = True) -> str:
    """Run ``ip``."""
    done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise OSError(f"ip {' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


class Host:
    """A namespace with one interface, and the launch in it."""

    def __init__(self, node: int, bridge: str, network: str = "10.77.0") -> None:
        self.node, self.name = node, f"ftrain-test-{os.getpid()}-{node}"
        self.address, self.host_name = f"{network}.{node + 1}", f"gpu{node}"
        self.launch: subprocess.Popen[bytes] | None = None
        self.launches: list[Launch] = []  # checked when the test ends
        inner, outer = "eth0", f"port{node}"
        ip("netns", "add", self.name)
        ip("-n", bridge, "link", "add", outer, "type", "veth", "peer", inner, "netns", self.name)
        ip("-n", bridge, "link", "set", outer, "master", "bridge", "up")
        ip("-n", self.name, "link", "set", "lo", "up")
        ip("-n", self.name, "addr", "add", f"{self.address}/24", "dev", inner)
        ip("-n", self.name, "link", "set", inner, "up")

    def start(self, place: Path, *options: str) -> None:
        """Launch there."""
        folder = place / f"host{self.node}"
        folder.mkdir()
        (folder / "train.py").write_text(SOURCE)
        where = [f"--nnodes={NODES}", f"--spares={SPARES}", f"--node-rank={self.node}"]
        meet = ["--rdzv-endpoint=10.77.0.1:29666", "--run-id=spaces"]
        own = [f"launch.host={self.address}", f"launch.bind={self.address}"]
        script = ["train.py", str(STEPS), "64", str(PAUSE_S)]
        self.launch_in(folder, *where, *meet, *own, *options, *script)

    def start_group(self, place: Path, *script: str) -> None:
        """Launch a replica group there; the first host has the coordinator."""
        folder = place / f"host{self.node}"
        folder.mkdir()
        own = ["--run-id=spaces", f"fleet.bind={self.address}"]
        first = ["--replica-groups=1", f"fleet.groups_min={NODES}", "fleet.port=29500"]
        others = ["--join=10.77.0.1:29500", f"fleet.group={self.node}"]
        self.launch_in(folder, *own, *(others if self.node else first), *script)

    def launch_in(self, folder: Path, *arguments: str, prefix=(), env=(), **harness) -> Launch:
        """``ftrain launch``; the script is among the arguments."""
        environment = {
            SECRET_VARIABLE: SECRET,
            RACK_VARIABLE: f"rack{self.node}",
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
            **dict(env),
        }
        prefix = "ip", "netns", "exec", self.name, *on_host(self.host_name, self.address), *prefix
        launch = Launch(folder, *arguments, script=None, prefix=prefix, env=environment, **harness)
        self.launches.append(launch)
        self.launch = launch.popen
        return launch

    @property
    def shown(self) -> str:
        """What the newest launch has printed."""
        return self.launches[-1].shown

    def pids(self) -> list[int]:
        """Every process there."""
        return [int(word) for word in ip("netns", "pids", self.name, check=False).split()]

    def outer_pid(self, pid: int) -> int:
        """This machine's number for what is ``pid`` there."""
        for outer in self.pids():
            with contextlib.suppress(OSError):
                if re.search(
                    rf"NSpid:\t{outer}\t{pid}\n", Path(f"/proc/{outer}/status").read_text()
                ):
                    return outer
        raise ProcessLookupError(pid)

    def go_dark(self) -> None:
        """No packet leaves any more, and everything is gone: nobody gets to say so."""
        ip("-n", self.name, "link", "set", "eth0", "down")
        self.kill()

    def light_up(self) -> None:
        """The host is on the network again."""
        ip("-n", self.name, "link", "set", "eth0", "up")

    def kill(self) -> None:
        """Every process."""
        while pids := self.pids():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    """Namespaces, joined by a bridge in one more."""
    bridge = f"ftrain-test-{os.getpid()}"
    try:
        ip("netns", "add", bridge)
    except OSError as error:
        pytest.skip(f"this user can't make network namespaces: {error}")
    found: list[Host] = []
    try:
        ip("-n", bridge, "link", "add", "bridge", "type", "bridge")
        ip("-n", bridge, "link", "set", "bridge", "up")
        found += [Host(node, bridge) for node in range(NODES + SPARES)]
        yield found
    finally:
        for host in found:
            host.kill()
            if host.launch is not None:
                host.launch.wait()
            ip("netns", "del", host.name, check=False)
        ip("netns", "del", bridge, check=False)
    for host in found:
        for launch in host.launches:
            launch.wait()


@pytest.mark.soak
def test_a_host_goes_dark_and_its_state_is_rebuilt_on_another(
    hosts: list[Host], tmp_path: Path
) -> None:
    options = [f"checkpoint.dir={tmp_path}/durable", "detection.node_lease_s=1.5"]
    for host in hosts[:NODES]:  # else the spare may be there first, and have a place
        host.start(tmp_path, *options)
    events = tmp_path / "host0" / "run" / "events.jsonl"
    wait_for(lambda: reached(tmp_path) >= 5, 60)
    hosts[NODES].start(tmp_path, *options)
    wait_for(lambda: reached(tmp_path) >= 60, 60)
    hosts[2].go_dark()
    codes = [h.launch.wait(120) for h in hosts if h.node != 2 and h.launch is not None]
    assert codes == [0, 0, 0], hosts[0].shown
    (incident,) = [event for event in read_events(events) if event["kind"] == "incident"]
    assert incident["restore"]["level"] == "parity"
    assert incident["steps_recomputed"] <= 2 * INTERVAL
    coverage = next(event for event in read_events(events) if event["kind"] == "worth")
    assert "as may any one of the racks rack0, rack1, rack2" in coverage["text"]
    plain = ShardedRun(tmp_path / "plain", nodes=NODES, steps=STEPS, pause_s=0)
    files = [tmp_path / f"host{host.node}" for host in hosts]
    assert read_losses(files, NODES, STEPS) == plain.losses()


def reached(place: Path) -> int:
    """Steps that rank 2 has done."""
    losses = place / "host2" / "losses-2"
    return len(losses.read_text().splitlines()) if losses.exists() else 0


@pytest.mark.soak
def test_a_donor_goes_dark_while_the_coordinator_stands_still(
    hosts: list[Host], tmp_path: Path
) -> None:
    """A newcomer gets the state from three hosts at once.  The others wait for it, but for none of
    those that it waits for in vain."""
    script = [str(SCRIPT), "--steps=90", "--pause=0.02", f"--out={tmp_path}/out", "--dark=1"]
    for host in hosts[:NODES]:
        host.start_group(tmp_path, *script)
    wait_for(lambda: len(rows(tmp_path / "out-0.jsonl")) > 5, 60)
    hosts[NODES].start_group(tmp_path, *script)
    wait_for(lambda: "state DOWN" in ip("-n", hosts[1].name, "link", "show", "eth0"), 60)
    (coordinator,) = (pid for pid in hosts[0].pids() if "fleet_coordinator" in command_of(pid))
    os.kill(coordinator, signal.SIGSTOP)
    time.sleep(1.5)
    os.kill(coordinator, signal.SIGCONT)
    codes = [h.launch.wait(120) for h in hosts if h.node != 1 and h.launch is not None]
    shown = "".join(host.shown for host in hosts)
    assert codes == [0, 0, 0], shown
    found = rows(tmp_path / "out-0.jsonl")
    assert sorted(found[-1]["members"]) == [0, 2, 3]
    times = [row["at_s"] for row in found]
    assert max(b - a for a, b in itertools.pairwise(times)) < 6, shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_training_goes_on_around_a_dead_link_and_the_link_comes_back(
    hosts: list[Host], tmp_path: Path
) -> None:
    def events(kind):
        log = tmp_path / "host0/run/fleet/events.jsonl"
        return [event for event in read_events(log) if event["kind"] == kind]

    def isolate(groups, state):
        for group in groups:
            port = ["link", "set", f"port{group}", "type", "bridge_slave", "isolated", state]
            ip("-n", f"ftrain-test-{os.getpid()}", *port)

    script = [str(SCRIPT), "--small", "--steps=100000", "--pause=0.1", f"--out={tmp_path}/out"]
    for host in hosts:
        host.start_group(
            tmp_path,
            "fleet.silence_s=2",
            "fleet.measure_links=false",
            *script,
        )
    wait_for(lambda: all(len(rows(tmp_path / f"out-{h.node}.jsonl")) > 3 for h in hosts), 120)
    ring = rows(tmp_path / "out-0.jsonl")[-1]["members"]
    link = next(pair for pair in itertools.pairwise([*ring, ring[0]]) if 0 not in pair)
    isolate(link, "on")  # both still reach the coordinator, on host 0
    (verdict,) = wait_for(lambda: events("verdict"))
    isolate(link, "off")
    wait_for(lambda: "works again" in hosts[0].shown)
    step = rows(tmp_path / "out-0.jsonl")[-1]["step"] + 2
    wait_for(lambda: all(rows(tmp_path / f"out-{h.node}.jsonl")[-1]["step"] >= step for h in hosts))
    shown = hosts[0].shown
    assert (verdict["syndrome"], verdict["action"]) == ("communication_hang", "reroute")
    assert verdict["links"] == [list(link)]
    assert f"ftrain: {verdict['text']}" in shown
    assert not any(event.get("lost") for event in events("fleet"))
    logs = [rows(tmp_path / f"out-{host.node}.jsonl") for host in hosts]
    assert len({row["weights"] for log in logs for row in log if row["step"] == step}) == 1
    assert [len({row["pid"] for row in log}) for log in logs] == [1] * 4
    assert len({tuple(row["members"]) for row in logs[3] if len(row["members"]) == 4}) == 2
    for host in hosts:
        host.launch.terminate()
    assert [host.launch.wait(120) for host in hosts] == [75] * 4


def command_of(pid: int) -> str:
    """How a process was started."""
    return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace")
