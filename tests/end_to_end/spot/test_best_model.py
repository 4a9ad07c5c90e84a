"""A trainer's best model outlives the hosts that have its files."""

import json
import os
import re
import shutil
import signal
import threading
from contextlib import ExitStack

import pytest
import torch
from framework_runs import FRAMEWORKS, JOBS, start_python
from launching import PATIENT, Launch, wait_for
from s3_server import free_port, gateway
from spot_hosts import SpotHosts

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.launch.cli import main

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]

# The ranks wait at the script's gates.
SETTINGS = ("--attach", "launch.threads_per_rank=1", "detection.hang_s=600")
SETTINGS += ("launch.stop_grace_s=300",)
RESTORED = "is missing or incomplete on a host, and is restored from"


@pytest.fixture(autouse=True)
def _frameworks(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.fixture
def spot(tmp_path, conditional_s3):
    with SpotHosts(tmp_path, conditional_s3) as hosts:
        yield hosts


class Job:
    """``best_job.py``, with the folder through which the test follows it."""

    def __init__(self, folder, **options):
        self.folder = folder
        self.options = options
        self.shared = self._prepare("shared", options)
        self.harness = {"script": JOBS / "best_job.py", "arguments": [self.shared]}

    def _prepare(self, name, options):
        folder = self.folder / name
        folder.mkdir()
        (folder / "options.json").write_text(json.dumps(options))
        return folder

    def undisturbed(self):
        """The results of two ranks on one host, without ftrain."""
        folder = self._prepare("plain", self.options | {"gates": []})
        shutil.copy(JOBS / "best_job.py", folder / "train.py")
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GROUP_RANK": "0"}
        shared |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "plain"}
        with ExitStack() as stack:
            log = stack.enter_context((folder / "log").open("w"))
            ranks = []
            for number in "01":
                variables = shared | {"RANK": number, "LOCAL_RANK": number}
                rank = start_python(folder, ".", variables=variables, stdout=log, stderr=log)
                ranks.append(stack.enter_context(rank))
                stack.callback(rank.kill)
            assert [rank.wait(300) for rank in ranks] == [0, 0], (folder / "log").read_text()
        return self.results(folder)

    def results(self, folder=None):
        paths = [(folder or self.shared) / f"result{rank}.pt" for rank in range(2)]
        return [torch.load(path, weights_only=True) for path in paths]

    def reach(self, step, host):
        def is_there():
            assert host.popen.poll() is None, host.shown
            return all((self.shared / f"at-{step}-{rank}").exists() for rank in range(2))

        wait_for(is_there, 300)

    def let_pass(self, step):
        (self.shared / f"pass-{step}").touch()

    def stop(self, hosts, at):
        hosts[0].popen.terminate()
        wait_for(lambda: "stopping" in hosts[0].shown)
        self.let_pass(at)
        assert {host.wait(240) for host in hosts} == {75}

    def require(self, expected):
        for found, wanted in zip(self.results(), expected, strict=True):
            wanted = dict(wanted)
            assert found.pop("best") == wanted.pop("best")
            torch.testing.assert_close(found, wanted, rtol=0, atol=0)

    def hosts(self, spot, *options, **harness):
        spot.job("--nnodes=2", "spot=other", "launch.rejoin_timeout_s=20", *SETTINGS, *options)
        return [spot.host(node, **self.harness, **harness) for node in range(2)]

    def on_one_host(self, name, *tokens, **harness):
        (self.folder / name).mkdir()
        tokens = ("--nproc-per-node=2", *SETTINGS, *tokens)
        return Launch(self.folder / name, *tokens, **self.harness, **harness)


def steps_in(store):
    return [version.step for version in store.versions()]


def lose(spot, *hosts):
    spot.lose(*hosts)
    for host in hosts:
        shutil.rmtree(host.folder / "out", ignore_errors=True)


def lose_each_host(spot, job):
    """Returns the new first host, which has ended the run."""
    first, second = job.hosts(spot, lapses=("final",))
    job.reach(34, first)
    wait_for(lambda: 20 in steps_in(spot.store), 120)
    lose(spot, second)
    job.let_pass(34)
    second = spot.host(1, **job.harness, lapses=("final",))
    job.reach(47, first)
    lose(spot, first)
    assert second.wait(240) == 75
    lose(spot, second)
    job.let_pass(47)
    hosts = job.hosts(spot)
    assert [host.wait(300) for host in hosts] == [0, 0]
    assert "warning: " not in hosts[0].shown
    assert RESTORED in hosts[0].shown
    return hosts[0]


@pytest.mark.parametrize("on_each_node", [False, True], ids=["rank0", "each_node"])
def test_a_trainer_ends_with_its_best_model_on_new_hosts(spot, capsys, on_each_node):
    import transformers

    job = Job(spot.folder, gates=[34, 47], arguments={"save_on_each_node": on_each_node})
    expected = job.undisturbed()
    assert expected[0]["best"] == "out/checkpoint-20"
    last = lose_each_host(spot, job)
    job.require(expected)
    assert os.listdir(last.folder / "out") == ["checkpoint-20"]
    assert steps_in(spot.store)[0] == 60
    assert 10 not in steps_in(spot.store)

    capsys.readouterr()
    for name, options in (("last", []), ("best", ["--best"])):
        command = ["checkpoints", "export", "--to=huggingface", *options]
        assert main([*command, spot.uri, str(spot.folder / name)]) == 0
    shown = capsys.readouterr().out
    assert "the trainer's best model is step 20 of run 1" in shown
    assert shown.splitlines()[-1].startswith("step 20 of run 1")
    exported = transformers.AutoModelForCausalLM.from_pretrained(spot.folder / "best")
    torch.testing.assert_close(dict(exported.state_dict()), expected[0]["model"], rtol=0, atol=0)


def test_lightnings_best_checkpoint_is_written_again_on_new_hosts(spot):
    """Its file has the averaged weights, which a callback swaps in."""
    job = Job(spot.folder, gates=[34, 47], lightning=True)
    expected = job.undisturbed()
    assert expected[0]["best"] == "epoch=1-step=20.ckpt"
    lose_each_host(spot, job)
    job.require(expected)
    out = spot.folder / "best.pt"
    assert main(["checkpoints", "export", "--to=torch", "--best", spot.uri, str(out)]) == 0


@pytest.mark.parametrize("stage", [2, 3])
def test_a_sharded_best_model_comes_from_the_bucket(spot, stage):
    """On private disks, DeepSpeed can't load its own checkpoint even if no host was lost."""
    job = Job(spot.folder, gates=[34], zero=stage)
    expected = job.undisturbed()
    first, second = job.hosts(spot)
    job.reach(34, first)
    if stage == 3:
        lose(spot, second)
        second = spot.host(1, **job.harness)
    job.let_pass(34)
    assert [first.wait(300), second.wait()] == [0, 0]
    assert RESTORED in first.shown
    job.require(expected)


def test_a_best_checkpoint_that_has_vanished_comes_back_from_the_bucket(spot):
    job = Job(spot.folder, gates=[34])
    expected = job.undisturbed()
    with job.on_one_host("host", "spot=other", f"checkpoint.remote={spot.uri}") as launch:
        job.reach(34, launch)
        shutil.rmtree(launch.folder / "out")
        job.let_pass(34)
        assert launch.wait(240) == 0
        assert RESTORED in launch.shown
    job.require(expected)
    assert spot.store.survey().best_of(spot.store.find()).step == 20


def test_an_elastic_job_with_rare_snapshots_restores_it_on_fewer_ranks(spot):
    job = Job(spot.folder, gates=[34])
    expected = job.undisturbed()
    spot.job("--nnodes=1:2", "spot=other", "checkpoint.mtbf_s=604800", *SETTINGS)
    first, second = (spot.host(node, **job.harness, settings=PATIENT) for node in range(2))
    job.reach(34, first)
    wait_for(lambda: 20 in steps_in(spot.store), 120)
    lose(spot, second)
    shutil.rmtree(first.folder / "out")
    job.let_pass(34)
    assert first.wait(300) == 0
    assert len(spot.formation(first)["places"]) == 1
    assert RESTORED in first.shown
    found = torch.load(job.shared / "result0.pt", weights_only=True)
    torch.testing.assert_close(found["model"], expected[0]["model"], rtol=0, atol=0)


def test_ranks_without_the_files_get_the_best_model_from_rank_0(spot):
    job = Job(spot.folder, gates=[34], lora=True, arguments={"save_on_each_node": True})
    expected = job.undisturbed()
    first, second = job.hosts(spot)
    job.reach(34, first)
    lose(spot, second)
    job.let_pass(34)
    second = spot.host(1, **job.harness)
    assert [first.wait(300), second.wait()] == [0, 0]
    assert RESTORED not in first.shown
    job.require(expected)
    assert (second.folder / "out/checkpoint-20/adapter_model.safetensors").exists()


@pytest.mark.parametrize("lightning", [False, True], ids=["trainer", "lightning"])
def test_all_ranks_agree_on_a_lost_best_model_and_the_last_launch_says_so(spot, lightning):
    job = Job(spot.folder, gates=[34], lightning=lightning)
    hosts = job.hosts(spot)
    job.reach(34, hosts[0])
    job.stop(hosts, at=34)
    lose(spot, *hosts)
    spot.store.place.put(f"{spot.store.find(20).fence}/20/rank1.seg", b"damaged")
    hosts = job.hosts(spot)
    assert [host.wait(300) for host in hosts] == [0, 0]
    assert re.search("warning: the best checkpoint.* is lost", hosts[0].shown)
    first, second = job.results()
    for found in (first, second):
        assert found["best"].endswith("-step=60.ckpt") if lightning else found["best"] is None
    torch.testing.assert_close(first["model"], second["model"], rtol=0, atol=0)
    assert main(["checkpoints", "export", "--to=torch", "--best", spot.uri, "none.pt"]) == 2


def test_a_stop_and_a_kill_during_the_best_steps_upload_keep_that_step(spot, conditional_s3):
    """The ranks train on meanwhile, and a stop saves their newest step too."""
    job = Job(spot.folder, gates=[18, 26, 27])
    held = []
    released = threading.Event()

    def hold(method, path, headers):
        if method == "PUT" and "/20/rank1.seg" in path:
            held.append(path)
            released.wait()

    with ExitStack() as stack:
        uri = stack.enter_context(gateway(conditional_s3, "bucket/run", hold))
        tokens = "spot=other", f"checkpoint.remote={uri}"
        launch = stack.enter_context(job.on_one_host("first", *tokens))
        stack.callback(released.set)
        job.reach(18, launch)
        wait_for(lambda: 10 in steps_in(spot.store), 120)
        job.let_pass(18)
        job.reach(26, launch)
        wait_for(lambda: held)
        pid = int(wait_for((job.shared / "at-26-1").read_text))
        for path in job.shared.glob("at-26-*"):
            path.unlink()
        os.kill(pid, signal.SIGKILL)
        job.reach(26, launch)
        assert launch.events("formation")[-1]["formation"]["restore"]["version"]["step"] == 20
        job.let_pass(26)
        job.reach(27, launch)
        launch.popen.terminate()
        wait_for(lambda: "stopping" in launch.shown)
        job.let_pass(27)
        released.set()
        assert launch.wait(240) == 75
    assert spot.store.find().step >= 27
    assert spot.store.survey().best_of(spot.store.find()).step == 20


def test_training_goes_on_in_an_outage_and_the_end_says_that_the_best_step_is_missing(
    spot, conditional_s3, capsys
):
    """The store stops answering before the trainer's first save."""
    job = Job(spot.folder, gates=[4, 47])
    is_up = threading.Event()
    is_up.set()

    def hold(method, path, headers):
        is_up.wait()
        return (503, {}) if method == "PUT" and "/20/" in path else None

    with ExitStack() as stack:
        uri = stack.enter_context(gateway(conditional_s3, "bucket/run", hold))
        tokens = "spot=other", f"checkpoint.remote={uri}", "checkpoint.stall_timeout_s=5"
        launch = stack.enter_context(job.on_one_host("host", *tokens, lapses=("checkpoint",)))
        stack.callback(is_up.set)
        job.reach(4, launch)
        is_up.clear()
        job.let_pass(4)
        job.reach(47, launch)
        is_up.set()
        job.let_pass(47)
        assert launch.wait(400) == 0
        assert "best model, of step 20, is not in s3://bucket/run" in launch.shown
    main(["status", spot.uri])
    assert "best model: step 20, not in the bucket" in capsys.readouterr().out


@pytest.mark.parametrize(
    "settings",
    [(), ("snapshot=off",), ("checkpoint.every_steps=7", "snapshot.slots=2")],
    ids=["default", "no_snapshots", "chosen_steps"],
)
def test_copies_keep_the_best_step_for_a_new_machine(tmp_path, settings):
    job = Job(tmp_path, gates=[47])
    expected = job.undisturbed()
    uri = f"file://{tmp_path}/bucket"
    tokens = f"checkpoint.remote={uri}", *settings
    with job.on_one_host("first", *tokens) as launch:
        job.reach(47, launch)
        job.stop([launch], at=47)
    assert 20 in steps_in(RemoteStore(Place(uri)))
    shutil.rmtree(tmp_path / "first")
    with job.on_one_host("second", *tokens) as launch:
        assert launch.wait(240) == 0
        assert RESTORED in launch.shown
    job.require(expected)
