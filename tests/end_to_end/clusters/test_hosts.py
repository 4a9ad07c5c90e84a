"""Several hosts, each with its own ``ftrain launch``: who may join, and who is left alone."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from launching import Launch, wait_for
from own_host import on_host
from s3_server import free_port

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import JoinAnswer, JoinRequest
from ftrain.configs.schema import FtrainConfig, LaunchConfig, SnapshotConfig
from ftrain.launch.common.validation.joining import (
    HostDetails,
    arguments_warning,
    difference,
    join_request,
)
from ftrain.recovery.node_file import node_file_path, read_node_file

WAITS = """
import os, time
print("rank", os.environ["RANK"], "began", flush=True)
while not os.path.exists("../go-on"):
    time.sleep(0.02)
"""


class Hosts:
    """Launches that meet at one address; each has a folder (a host's disk) of its own."""

    def __init__(self, place: Path, stack: ExitStack) -> None:
        self.place = place
        self._stack = stack
        self.endpoint = f"127.0.0.1:{free_port()}"

    def launch(self, node: int, *tokens: str, source: str = WAITS, shared: bool = True) -> Launch:
        folder = self.place / f"host{node}"
        folder.mkdir(exist_ok=True)
        (folder / "train.py").write_text(source)
        line = ["--nnodes=2", f"--node-rank={node}", f"--rdzv-endpoint={self.endpoint}"]
        durable = [f"checkpoint.dir={self.place}/durable"] if shared else []
        line += ["--run-id=pair", *durable, *tokens]
        return self._stack.enter_context(Launch(folder, *line, prefix=on_host(f"gpu{node}")))

    def go_on(self) -> None:
        (self.place / "go-on").touch()


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setenv(SECRET_VARIABLE, "correct horse battery staple")
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def began(launch: Launch) -> int:
    return launch.shown.count(" began")


def refusal(launch: Launch) -> str:
    """What a launch said that must not have started anything."""
    assert launch.wait(30) == 2, launch.shown
    assert launch.gone_after(0)
    assert not (launch.run_dir / "nodes").exists()
    (sentence,) = [line for line in launch.shown.splitlines() if line.startswith("ftrain: node")]
    return sentence


def test_every_setting_is_compared_unless_it_is_a_hosts_own() -> None:
    config = FtrainConfig(launch=LaunchConfig(nnodes=2, nproc_per_node=2))
    job = JobSpec(
        run_id="r",
        secret="00",
        run_dir="/a",
        config=config,
        argv=("train.py",),
        module=False,
        script_digest="0" * 32,
        coordinator="h:1",
        front_pid=1,
    )
    ours = join_request(job)
    longer = join_request(replace(job, argv=(*job.argv, "--epochs=5")))
    assert "other arguments" in arguments_warning(longer, ours)
    assert arguments_warning(ours, ours) == difference(longer, ours) == ""
    own = LaunchConfig(nnodes=2, nproc_per_node=2, node_rank=1, host="h1", run_dir="/b", tee="0")
    joining = join_request(replace(job, config=replace(config, launch=own)))
    assert joining.node == 1
    assert difference(joining, ours) == ""
    other = replace(config, snapshot=SnapshotConfig(slots=4, every_steps=2))
    assert "every_steps is 2 here and None there; snapshot.slots is 4 here and 3 there: make" in (
        difference(join_request(replace(job, config=other)), ours)
    )
    older = replace(ours, facts=tuple(f for f in ours.facts if f[0] != "torch"))
    assert "torch is not known here and " in difference(older, ours)


def test_a_host_of_an_earlier_release_can_be_told_to_upgrade():
    """Messages with other fields would only close the connection."""
    assert JoinRequest.__match_args__ == ("node", "facts", "host", "returning", "arguments")
    assert JoinAnswer.__match_args__ == ("refused", "mark", "incarnation")
    ours = JoinRequest(0, (("ftrain", "0.4.0"),))
    assert "install the same version" in difference(JoinRequest(1, (("ftrain", "0.3.0"),)), ours)
    assert difference(HostDetails({1: "gpu1"}).added_to(ours), ours) == ""


@pytest.mark.end_to_end
def test_a_host_that_differs_is_refused_and_one_that_lost_its_directory_comes_back(
    hosts: Hosts,
) -> None:
    """Its new agent is not taken for the old one, though nothing on its disk knows of that."""
    first = hosts.launch(0)
    assert "the digest of the script is " in refusal(hosts.launch(1, source=f"{WAITS}\nx = 1\n"))
    wrong = refusal(hosts.launch(1, "snapshot.every_steps=4", "launch.max_restarts=7"))
    assert "launch.max_restarts is 7 here and 3 there; snapshot.every_steps is 4 here and" in wrong
    second = hosts.launch(1, "launch.tee=1", "launch.threads_per_rank=1")  # a host's own settings
    wait_for(lambda: began(first) and began(second))
    before = read_node_file(node_file_path(second.run_dir, 1))
    second.popen.kill()
    second.popen.wait()
    assert second.gone_after(10.0)
    shutil.rmtree(second.run_dir)
    third = hosts.launch(1)
    wait_for(lambda: began(first) == 2 and began(third))
    after = read_node_file(node_file_path(third.run_dir, 1))
    assert before is not None
    assert after is not None
    assert after.incarnation > before.incarnation
    hosts.go_on()
    assert (first.wait(), third.wait()) == (0, 0), third.shown
    assert "node 1 was lost" in first.events("incident")[0]["text"]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_misconfigured_hosts_are_refused_and_nobody_waits_for_ever_for_a_dead_launch(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = hosts.launch(0)
    own = refusal(hosts.launch(1, shared=False))
    folder = hosts.place / "host1" / "run" / "checkpoints"
    assert f"node 1 does not see the checkpoint directory of the other hosts in {folder}" in own
    assert "checkpoint=off" in own

    with monkeypatch.context() as patch:
        patch.setenv(SECRET_VARIABLE, "incorrect horse")
        wrong = hosts.launch(1)
    assert wrong.wait() == 2
    assert "secret differs" in wrong.shown

    wrong = hosts.launch(1, "--local-addr", "192.0.2.1")
    assert wrong.wait() == 2, wrong.shown
    assert wrong.gone_after(0)
    refusals = re.findall(r"ftrain: node 1 \(\S+\): can't listen on 192.0.2.1:0: ", wrong.shown)
    assert len(refusals) == 1, wrong.shown

    second = hosts.launch(1, "launch.rejoin_timeout_s=1")
    wait_for(lambda: began(first) and began(second))
    killed_s = time.monotonic()
    first.popen.kill()
    assert second.wait(50) == 1, second.shown
    assert time.monotonic() - killed_s >= 1
    assert f"ftrain: the coordinator at {hosts.endpoint} was unreachable for 1 s" in second.shown
    assert second.gone_after(0)


@pytest.mark.end_to_end
def test_nobody_to_join(hosts: Hosts) -> None:
    alone = hosts.launch(1, "launch.join_timeout_s=0.5")
    assert alone.wait(20) == 1
    assert "was unreachable for 0.5 s: see whether the launch on node 0 runs" in alone.shown
    assert alone.gone_after(0)


@pytest.mark.end_to_end
def test_a_spare_host_takes_the_place_of_one_that_is_lost(hosts: Hosts) -> None:
    """Without checkpoints, the hosts need no shared directory."""
    options = "--spares=1", "checkpoint=off", "detection.node_lease_s=3"
    first, lost = (hosts.launch(node, *options, shared=False) for node in (0, 1))
    wait_for(lambda: began(first) == began(lost) == 1)
    spare = hosts.launch(2, *options, shared=False)
    wait_for(lambda: read_node_file(node_file_path(spare.run_dir, 2)))
    lost.popen.kill()  # nobody is left to say so
    wait_for(lambda: "rank 1 began" in spare.shown and began(first) == 2, 40)
    hosts.go_on()
    assert (first.wait(), spare.wait()) == (0, 0)
    assert spare.gone_after(0)
    assert "node 2 takes the place of node 1" in first.shown
