"""What the user is told about a job on several hosts, also on a host that is not in the job."""

import json
import re
import signal
import subprocess
import time

import pytest
from launching import FTRAIN, rows, wait_for
from namespace_job import SOURCE
from own_host import on_host
from test_node_namespaces import hosts, ip  # noqa: F401

pytestmark = [pytest.mark.end_to_end, pytest.mark.waits]


class SharedRun:
    """Two nodes and a spare with one run directory."""

    def __init__(self, place, *options):
        self.place = place
        self.options = "--nnodes=2", "--spares=1", "--rdzv-endpoint=10.77.0.1:29666", *options
        (place / "train.py").write_text(SOURCE)
        (place / "slow").write_text("0.3")

    def start(self, host, node=None, **harness):
        own = f"--node-rank={host.node if node is None else node}", "detection.node_lease_s=6"
        notify = "notify.command=sh -c 'cat >> notified'"
        script = "train.py", self.place, "ddp", 10**6
        return host.launch_in(self.place, *self.options, *own, notify, *script, **harness)

    def train(self, steps=5):
        before = len(rows(self.place / "rank1.jsonl"))
        wait_for(lambda: len(rows(self.place / "rank1.jsonl")) >= before + steps, 180)

    def ask(self, command, *words):
        line = [*on_host("login"), *FTRAIN, command, "run", *words]
        done = subprocess.run(line, cwd=self.place, capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout + done.stderr

    def status(self, *patterns, code=0):
        """The first status that has all patterns. None before it may call the job killed."""
        seen = []

        def matches():
            time.sleep(bool(seen))  # each question starts an interpreter
            seen.append(self.ask("status"))
            assert "killed before" not in seen[-1][1]
            return all(re.search(pattern, seen[-1][1]) for pattern in patterns)

        try:
            wait_for(matches, 120)
        except AssertionError as error:
            error.add_note(seen[-1][1])
            raise
        assert seen[-1][0] == code
        return seen[-1][1]

    def notified(self, *kinds):
        return [one["text"] for one in rows(self.place / "notified") if one["kind"] in kinds]


def training(node, rank=None, host=None):
    return rf"{node} \({host or f'gpu{node}'}\) +{node if rank is None else rank} +\d+ .* [1-9]\d*/"


def test_status_while_training_in_an_outage_after_a_stop_and_after_all_were_killed(hosts, tmp_path):  # noqa: F811
    run = SharedRun(tmp_path)
    first, _ = run.start(hosts[0], lapses=("final",)), run.start(hosts[1], lapses=("final",))
    run.train()
    run.start(hosts[2], lapses=("final",))
    shown = run.status(training(0), training(1), r"2 \(gpu2\) +waits as a spare", "losing a node")
    assert ": running, 2 ranks" in shown
    assert re.search(r"launch 1, .*: running\n", run.ask("report")[1])
    assert "node 1 runs on gpu1: inject" in run.ask("inject", "kind=kill_node", "node=1")[1]

    hosts[2].go_dark()
    (spare,) = wait_for(lambda: run.notified("spares"))
    spare = spare.partition(": ")[2]
    assert re.fullmatch(r"spare node 2 \(gpu2\) was lost: .*; no spare is left, .*", spare)
    run.status(training(1), r"2 \(gpu2\) +lost", "no spare is available")

    hosts[1].go_dark()
    run.status(": waiting, ", r"1 \(gpu1\) +lost", r"waiting for .*node 1 \(gpu1\)")
    first.popen.send_signal(signal.SIGTERM)
    assert first.wait() == 75
    code, shown = run.ask("status")
    assert (code, ": not running" in shown, "(exit code 75)" in shown) == (1, True, True), shown
    (end,) = re.findall("last message: (.*)", shown)
    assert f"stopped with exit code 75: {end}" in run.notified("stopped")[0]
    for told in (first.shown, run.ask("report")[1]):
        assert all(text in told for text in (spare, end, "node 1 (gpu1) was lost")), told

    run.start(hosts[0]), run.start(hosts[3], node=1)
    assert "gpu2" not in run.status(training(0), training(1, host="gpu3"))
    for host in (hosts[0], hosts[3]):
        host.go_dark()
    shown = run.status("state unknown", "the last report came from gpu[03]", code=1)
    assert "newest checkpoint at step" in shown
    assert "the same command" not in shown
    assert json.loads(run.ask("status", "--json")[1])["state"] == "unknown"


def test_all_tell_the_survivors_end_when_node_0_goes_silent(hosts, tmp_path):  # noqa: F811
    run = SharedRun(tmp_path, "launch.rejoin_timeout_s=1")
    first, survivor = run.start(hosts[0]), run.start(hosts[1])
    run.train()
    spare = run.start(hosts[2])
    wait_for(lambda: any(event["data"]["nodes"] for event in first.events("spares")))
    hosts[0].go_dark()
    assert (survivor.wait(), spare.wait()) == (75, 75)
    (end,) = run.notified("stopped", "failed", "finished")
    assert "stopped with exit code 75: node 1 (gpu1): " in end
    (left,) = run.notified("host_failed")
    assert "this host was a spare" in left
    status, report = run.status("not running", r"\(exit code 75\)", code=1), run.ask("report")[1]
    assert ": exit code 75" in report
    for told in (end, survivor.shown, status, report):
        assert "node 0 (gpu0)" in told
        assert "the surviving nodes saved step" in told


@pytest.mark.parametrize("timeout_s", [1, 14])
def test_a_host_that_is_cut_off_does_not_silence_the_jobs_end(hosts, tmp_path, timeout_s):  # noqa: F811
    """One second is too short for the host to see that the coordinator still writes."""
    run = SharedRun(tmp_path, f"launch.rejoin_timeout_s={timeout_s}")
    first, cut = run.start(hosts[0]), run.start(hosts[1], lapses=("final",))
    run.train()
    survivor = run.start(hosts[2])
    wait_for(lambda: any(event["data"]["nodes"] for event in first.events("spares")))
    ip("-n", hosts[1].name, "link", "set", "eth0", "down")
    cut.wait()
    wait_for(lambda: run.notified("incident"), 180)
    run.train()
    if timeout_s > 1:
        (left,) = run.notified("host_failed", "stopped", "failed")
        assert "the coordinator still runs on gpu0" in left
        assert run.notified("host_failed") == [left]
    hosts[0].go_dark()
    assert survivor.wait() == 75
    assert "node 2 (gpu2): " in run.notified("stopped")[-1]
    assert "the surviving nodes saved step" in run.notified("stopped")[-1]


def test_an_incident_names_the_lost_host_and_not_its_replacement(hosts, tmp_path):  # noqa: F811
    run = SharedRun(tmp_path)
    first, _ = run.start(hosts[0]), run.start(hosts[1])
    run.train()
    hosts[1].go_dark()
    wait_for(lambda: "node 1 (gpu1) was lost" in first.shown)
    run.start(hosts[3], node=1)
    (incident,) = wait_for(lambda: run.notified("incident"), 180)
    assert "node 1 (gpu1) was lost" in incident
    assert "node 1 now runs on gpu3, in place of gpu1" in first.shown
    assert "(gpu3) was lost" not in first.shown + run.ask("report")[1]
    run.status(training(1, host="gpu3"))
