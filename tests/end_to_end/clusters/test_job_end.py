"""A scheduler's job ends when its run ends, and only then."""

import shutil
from contextlib import ExitStack

import pytest
from cluster_run import SETTINGS, Run, undisturbed_weights, weights_in
from etcd_server import EtcdCluster
from launching import Launch, run_launch, wait_for
from s3_server import free_port


class Hosts(Run):
    """Two nodes and a spare on loopback, with the variables that an indexed Job sets."""

    def __init__(self, folder, stack, *tokens):
        super().__init__(folder)
        self._stack = stack
        self._tokens = ("--nnodes=2", "--spares=1", "launch.drain=true", *tokens)

    def start(self, index, *more, job_id="a", **options):
        variables = {"JOB_COMPLETION_INDEX": str(index), "FTRAIN_JOB_ID": job_id}
        options = {"run_dir": self.run_dir, "settings": SETTINGS, "env": variables} | options
        return self._stack.enter_context(Launch(self.folder, *self._tokens, *more, **options))

    def start_all(self, **options):
        """The spare comes last, so that it gets no ranks."""
        formed = len(self.members())
        hosts = [self.start(0, **options), self.start(1, **options)]
        self.wait_for(lambda: len(self.members()) > formed)
        spares = len(self.events("spares"))
        hosts.append(self.start(2, **options))
        self.wait_for(lambda: any(e["data"]["nodes"] for e in self.events("spares")[spares:]))
        return hosts


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def endpoint():
    return f"--rdzv-endpoint=127.0.0.1:{free_port()}"


@pytest.mark.end_to_end
def test_with_etcd_a_late_first_host_exits_with_0_and_a_new_job_runs_the_script(tmp_path, stack):
    etcd = EtcdCluster(tmp_path / "etcd", 1)
    etcd.start()
    stack.callback(etcd.kill)
    run = Hosts(
        tmp_path, stack, "--run-id=run", "store=etcd", f"store.endpoints={etcd.endpoints[0]}"
    )
    first, *others = run.start_all()
    run.trains(generations=1)
    first.popen.terminate()
    assert first.wait() == 75
    run.hurry()
    assert [host.wait() for host in others] == [0, 0]
    log = (run.run_dir / "events.jsonl").read_text()
    late = run.start(0)
    assert late.wait() == 0
    assert "has finished this run" in late.shown
    assert (run.run_dir / "events.jsonl").read_text() == log

    for weights in tmp_path.glob("weights-*"):
        weights.unlink()
    again = [run.start(index, job_id="b") for index in (0, 1)]
    assert [host.wait() for host in again] == [0, 0]
    assert weights_in(tmp_path) == undisturbed_weights()


@pytest.mark.end_to_end
def test_hosts_that_wait_for_the_coordinator_learn_of_the_end(tmp_path, stack):
    """They ask at another port, as if they were cut off.  One skips the rendezvous."""
    run = Hosts(tmp_path, stack, "--run-id=run")
    right = endpoint()
    members = [run.start(index, right) for index in (0, 1)]
    late = [run.start(2, endpoint()), run.start(2, endpoint(), "--node-rank=2")]
    for host in late:
        wait_for(lambda host=host: "waiting for the coordinator" in host.shown)
    run.hurry()
    assert [host.wait() for host in members + late] == [0, 0, 0, 0]


@pytest.mark.end_to_end
def test_a_former_spare_keeps_its_ranks_when_the_first_host_is_replaced(tmp_path, stack):
    run = Hosts(tmp_path, stack, endpoint())
    first, former_spare = run.start(0), run.start(2)
    run.trains(generations=1)
    late = run.start(1)
    run.wait_for(lambda: any(one["data"]["nodes"] == [1] for one in run.events("spares")))
    first.popen.kill()
    replacement = run.start(0)
    run.trains(generations=2)
    run.hurry()
    assert [host.wait() for host in (replacement, late, former_spare)] == [0, 0, 0]
    assert run.members() == [[0, 2], [0, 2]]
    assert "from the other nodes' memory" in replacement.shown
    assert weights_in(tmp_path) == undisturbed_weights()


@pytest.mark.end_to_end
def test_a_replaced_first_host_reports_its_loss_and_the_true_source(tmp_path, stack):
    run = Hosts(tmp_path, stack, endpoint())
    first, *others = run.start_all()
    run.trains(generations=1)
    first.popen.kill()
    replacement = run.start(0)
    run.trains(generations=2)
    run.hurry()
    assert [host.wait() for host in (replacement, *others)] == [0, 0, 0]
    assert "in the other nodes' memory" in replacement.shown
    assert "from the other nodes' memory" in replacement.shown
    assert "the checkpoint" not in replacement.shown
    (incident,) = replacement.events("incident")
    assert incident["nodes"] == [[0, "was lost with its coordinator"]]
    assert incident["step"] == incident["restore"]["version"]["step"] + incident["steps_recomputed"]
    assert incident["detection_s"] > 0
    summary = replacement.events("summary")[0]["data"]["rows"]
    assert summary["restarts"] == "1"
    assert "detection" not in summary["time lost"]  # that was before this launch
    assert weights_in(tmp_path) == undisturbed_weights()


@pytest.mark.end_to_end
def test_a_repeated_bug_ends_all_hosts_with_70(tmp_path, stack):
    run = Hosts(tmp_path, stack, endpoint())
    script = tmp_path / "train.py"
    bug = (
        "    if rank == 1 and step > 4 and not Path('slow').exists():\n        raise KeyError(0)\n"
    )
    script.write_text(
        script.read_text().replace("    optimizer.step()\n", f"{bug}    optimizer.step()\n")
    )
    hosts = run.start_all()
    run.trains(generations=1)
    run.hurry()
    assert [host.wait() for host in hosts] == [70, 70, 70]
    assert run.start(1).wait() == 70
    assert run.exit_codes() == [1]


@pytest.mark.end_to_end
def test_a_late_host_makes_up_for_the_last_upload(tmp_path):
    run = Run(tmp_path)
    run.hurry()
    remote = tmp_path / "remote"
    tokens = ("--nproc-per-node=2", f"checkpoint.remote=file://{remote}")
    run_launch(tmp_path, *tokens, env={"FTRAIN_JOB_ID": "a"})
    shutil.rmtree(remote)  # as if the uploader had been killed
    late = run_launch(tmp_path, *tokens, env={"FTRAIN_JOB_ID": "a"})
    assert "has finished this run" in late.shown
    assert "step 120 was copied to" in late.shown
    assert list(remote.rglob("120.json"))
