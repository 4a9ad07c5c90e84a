"""Faults in real processes on several nodes get the right verdict and the right action.

A generation's first ten steps are timed, so the faults come later, in steps that are not.
"""

import json
import re
import shutil
import subprocess
from contextlib import contextmanager

import pytest
import torch
from diagnosed_job import SOURCE, events, undisturbed_weight
from launching import FTRAIN, INTERVAL, launched, wait_for
from test_node_namespaces import hosts as hosts

from ftrain.comms.monitoring.events import read_events
from ftrain.launch.cli import commands

HANG = "detection.hang_s=2"


def job(folder, steps, *tokens, bugs=(), checks=None, lapses=(), **settings):
    settings |= {"steps": steps, "bugs": dict(bugs)}
    (folder / "settings.json").write_text(json.dumps(settings))
    return launched(folder, SOURCE, *tokens, checks=checks, lapses=lapses)


def schedule(*faults):
    return f"faults.schedule=[{','.join(f'{{{fault}}}' for fault in faults)}]"


def ends_undisturbed(launch, steps, world=2):
    assert launch.wait(240) == 0
    for rank in range(world):
        weight = torch.load(launch.folder / f"weight-{rank}.pt", weights_only=True)
        assert torch.equal(weight, undisturbed_weight(steps, world))


def hangs(run_dir):
    """A busy test machine may add a true verdict of slowness."""
    return [one for one in events(run_dir, "verdict") if not one["syndrome"].endswith("slow")]


def verdict(run_dir, syndrome, **wanted):
    """Waits for such a verdict."""

    def found():
        wanted["syndrome"] = syndrome
        return [one for one in events(run_dir, "verdict") if wanted.items() <= one.items()]

    return wait_for(found, 120)[0]


def probes(run_dir):
    """What the agents have measured, and how they lagged, for a failure's message."""
    lines = read_events(run_dir / "telemetry.jsonl")
    return "\n".join(str(line["message"]) for line in lines if line["kind"] == "probe")


def require_same_verdicts_offline(launch, capsys):
    assert commands.main(["diagnose", str(launch.run_dir), "--json"]) == 0
    replayed = [one["text"] for one in json.loads(capsys.readouterr().out)]
    logged = [one["text"] for one in launch.events("verdict")]
    assert replayed == list(dict.fromkeys(logged))  # a swap logs its verdict again


@pytest.mark.end_to_end
def test_a_deadlock_across_nodes_is_restarted(tmp_path, capsys):
    with job(tmp_path, 18, "--local-nodes=2", HANG, bugs={14: "deadlock"}) as launch:
        ends_undisturbed(launch, 18)
        assert re.search(r"^step \d+: deadlock, the ranks wait", launch.shown, re.MULTILINE)
    [deadlock] = hangs(launch.run_dir)
    assert (deadlock["syndrome"], deadlock["action"]) == ("mismatched_collectives", "restart")
    assert (deadlock["ranks"], deadlock["step"]) == ([0, 1], 14)
    line = SOURCE.splitlines().index("def deadlock():") + 2
    for rank, stack in deadlock["stacks"].items():  # a rank without a core may send none in time
        assert "in deadlock" in stack
        assert f"rank {rank} is at train.py line {line}" in launch.shown
    require_same_verdicts_offline(launch, capsys)
    assert commands.main(["diagnose", str(launch.run_dir), "detection.slow_ratio=1000"]) == 0
    assert capsys.readouterr().out == f"step 14: mismatched_collectives: {deadlock['text']}\n"
    assert commands.main(["diagnose", str(launch.run_dir), "slow_ratio=2"]) == 2
    assert commands.main(["diagnose", str(tmp_path / "missing")]) == 2


@pytest.mark.end_to_end
def test_hangs_are_told_apart_while_the_waiting_host_spins(tmp_path):
    faults = schedule(
        "kind:hung_loader,rank:1,at_step:32",
        "kind:sigstop,rank:0,at_step:47",
        "kind:gil_hang,rank:1,at_step:63",
    )
    tokens = "--local-nodes=2", "detection.loader_stall_s=2", "detection.node_failures_max=0"
    bugs = {14: "mismatch_while_spinning", 27: "evaluation"}
    with job(tmp_path, 66, *tokens, HANG, faults, bugs=bugs, spin=True) as launch:
        ends_undisturbed(launch, 66)
    restarts = [one for one in hangs(launch.run_dir) if one["action"] == "restart"]
    assert [(one["syndrome"], one["ranks"]) for one in restarts] == [
        ("mismatched_collectives", [0, 1]),
        ("noncommunication_hang", [1]),
        ("noncommunication_hang", [0]),
        ("noncommunication_hang", [1]),
    ]
    assert "broadcast of 16 bytes" in restarts[0]["text"]
    assert "in data loading" in restarts[1]["text"]
    stacks = [stack for one in restarts for stack in one["stacks"].values()]
    assert len(stacks) >= 2  # a rank that gets no core within 0.2 s writes none
    assert all("train.py" in stack for stack in stacks)


@contextmanager
def injected(launch, *words):
    """Runs ``ftrain inject`` for the length of a ``with`` block."""
    with subprocess.Popen([*FTRAIN, "inject", launch.run_dir, *words]) as process:
        try:
            yield
        finally:
            process.terminate()


def train_on(run_dir, steps):
    def done():
        return sum(1 for _ in read_events(run_dir / "steps" / "rank0.jsonl"))

    goal = done() + steps
    wait_for(lambda: done() >= goal, 120)


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_flipped_bit_a_slow_loader_and_a_flapping_link_are_located(tmp_path):
    flip = schedule("kind:bit_flip,rank:2,at_step:12")
    tokens = "--local-nodes=3", "detection.digest_every_steps=10", "numerics=off"
    with job(tmp_path, 10**6, *tokens, flip) as launch:
        run_dir = launch.run_dir
        assert verdict(run_dir, "silent_corruption")["ranks"] == [2]
        with injected(launch, "kind=slow_loader", "rank=1", "factor=5"):
            found = verdict(run_dir, "noncommunication_slow", ranks=[1], action="report")
        assert found["evidence"]["section"] == "data loading"
        train_on(run_dir, 10)
        with injected(launch, "kind=flapping_link", "node=1", "peer=0"):
            verdict(run_dir, "communication_slow", nodes=[0, 1])
        assert not events(run_dir, "incident")


@pytest.mark.end_to_end
@pytest.mark.waits
def test_mismatches_and_a_cut_link_are_shown_as_they_are_logged(tmp_path, capsys):
    bugs = {14: "mismatch_in_an_evaluation", 29: "skip"}
    tokens = "--local-nodes=2", HANG, "detection.digest_every_steps=1"
    # Ranks that hang in a step can't save the steps since their snapshot.
    tokens += ("launch.replace_timeout_s=1",)
    with job(tmp_path, 10**6, *tokens, bugs=bugs, lapses=("final",)) as launch:
        wait_for(lambda: len(events(launch.run_dir, "incident")) == 2, 120)
        train_on(launch.run_dir, 14)
        with injected(launch, "kind=cut_link", "node=1", "peer=0", "direction=both"):
            wait_for(lambda: "Training needs the link to return" in launch.shown, 120)
            assert launch.wait(120) == 75
    assert "stopped (node 1 can't reach node 0, and no spare came" in launch.shown
    different, skipped, cut = found = hangs(launch.run_dir)[:3]
    assert events(launch.run_dir, "published")[-1]["version"]["step"] >= cut["step"] - INTERVAL
    assert "called barrier where rank 1 called broadcast of 16 bytes" in different["text"]
    assert skipped["syndrome"] == "mismatched_collectives"
    assert (skipped["ranks"], skipped["step"]) == ([1], 29)
    assert (cut["location"], cut["nodes"], cut["action"]) == ("link", [0, 1], "restart")
    causes = [one["cause"] for one in events(launch.run_dir, "incident")]
    assert causes[:2] == [different["text"], skipped["text"]]
    assert "from the beginning" not in launch.shown
    assert "state_is_replicated" not in launch.shown
    assert commands.main(["diagnose", str(launch.run_dir)]) == 0
    replayed = capsys.readouterr().out
    for one in found:
        assert f"restarting the ranks: {one['text']}" in launch.shown
        assert one["text"] in replayed


@pytest.mark.end_to_end
def test_a_node_behind_a_cut_link_is_swapped(tmp_path):
    cut = schedule("kind:cut_link,node:1,direction:both,at_step:14,peer:0")
    with job(tmp_path, 24, "--local-nodes=2", "--spares=1", HANG, cut, checks="exact") as launch:
        ends_undisturbed(launch, 24)
    [found, *_] = verdicts = hangs(launch.run_dir)
    actions = [(one["syndrome"], one["action"]) for one in verdicts]
    assert actions == [("communication_hang", "swap")], probes(launch.run_dir)
    assert (found["nodes"], found["location"]) == ([0, 1], "link")


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_straggler_is_named_and_swapped_on_request(tmp_path, capsys):
    """The swap comes ten seconds after the verdict, and only if the job still trains then."""
    tokens = "--local-nodes=2", "--spares=1", "detection.stragglers=swap"
    slow = schedule("kind:slow_rank,rank:0,at_step:15,factor:5")
    with job(tmp_path, 10**6, *tokens, slow, steps_after_restart=4) as launch:
        straggler = verdict(launch.run_dir, "noncommunication_slow", nodes=[0], action="swap")
        assert launch.wait(240) == 0
        ends_undisturbed(launch, events(launch.run_dir, "published")[-1]["version"]["step"])
    places = events(launch.run_dir, "formation")[-1]["formation"]["places"]
    assert [place["node"] for place in places] == [2, 1]
    assert straggler["evidence"]["section"] == "compute"
    assert "rank 0 (node 0) has been" in launch.shown
    assert sum(event["lost_s"] for event in launch.events("slowdown")) > 1
    require_same_verdicts_offline(launch, capsys)
    assert commands.main(["diagnose", str(launch.run_dir), "detection.slow_ratio=1000"]) == 0
    assert "noncommunication_slow" not in capsys.readouterr().out


@pytest.mark.end_to_end
@pytest.mark.skipif(not shutil.which("tc"), reason="needs iproute2")
@pytest.mark.waits
def test_a_link_that_the_kernel_throttles_is_located(hosts, tmp_path):
    (tmp_path / "train.py").write_text(SOURCE)
    (tmp_path / "settings.json").write_text(json.dumps({"steps": 10**6, "bugs": {}}))
    for host in hosts[:3]:
        (folder := tmp_path / f"host{host.node}").mkdir()
        where = ["--nnodes=3", f"--node-rank={host.node}", "--rdzv-endpoint=10.77.0.1:29666"]
        own = [f"launch.host={host.address}", f"launch.bind={host.address}", "--run-dir=run"]
        script = ["--run-id=links", "snapshot=off", "checkpoint=off", "../train.py"]
        host.launch_in(folder, *where, *own, *script)
    train_on(run_dir := tmp_path / "host0" / "run", 30)
    for command in (
        "qdisc add dev eth0 root handle 1: htb",
        "class add dev eth0 parent 1: classid 1:1 htb rate 8mbit",
        f"filter add dev eth0 parent 1: u32 match ip dst {hosts[1].address} flowid 1:1",
    ):
        subprocess.run(["tc", "-n", hosts[2].name, *command.split()], check=True)
    found = verdict(run_dir, "communication_slow")
    assert [2, 1] in found["links"], probes(run_dir)
    assert found["nodes"] == [1, 2], probes(run_dir)
