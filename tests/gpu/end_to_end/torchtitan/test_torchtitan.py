"""``ftrain launch --attach -m torchtitan.train``: after a SIGKILL, the bits of torchrun's run."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
import torch
from launching import FTRAIN, Launch
from locations import TESTS
from resume_runs import DELAYS, TIMEOUT_S, until
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.format_utils import _EmptyStateDictLoadPlanner, _load_state_dict

from ftrain.launch.agent.rank_environment import server_environment

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(torch.__version__ < "2.15", reason="torchtitan needs torch 2.15"),
]

SITE = TESTS / "gpu/torchtitan_site"
# .ci/gpu-setup installs them. The variable names a folder with another version.
PACKAGES = Path(os.environ.get("TEST_TORCHTITAN") or f"{sys.prefix}/torchtitan/site-packages")
STEPS, OWN_CHECKPOINT, TOKENS = 6, 3, 16  # as in the recipes


def variables():
    """torch's FSDP imports one of the packages if it can, so no other test has them on its path."""
    assert PACKAGES.is_dir(), "torchtitan is not installed: run .ci/gpu-setup"
    paths = os.pathsep.join(filter(None, [str(SITE), os.environ.get("PYTHONPATH"), str(PACKAGES)]))
    found = {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1"}
    if "WARM_START_PATH" in os.environ:
        libraries = "torchtitan.trainer torchtitan.models.qwen3"
        libraries = f"{os.environ['WARM_START_LIBRARIES']} {libraries}"
        found |= {"WARM_START_PATH": paths, "WARM_START_LIBRARIES": libraries}
        found["TORCHTITAN_PACKAGES"] = str(PACKAGES)  # each value of TORCH* has its own images
    return found


def version():
    (installed,) = metadata.distributions(name="torchtitan", path=[str(PACKAGES)])
    return installed.version


def prepare(folder):
    """Write a tokenizer and texts."""
    (folder / "tokenizer").mkdir(parents=True)
    words = [f"w{number}" for number in range(30)]
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", *words])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer" / "tokenizer.json"))
    special = {"bos_token": "<s>", "eos_token": "</s>"}
    (folder / "tokenizer" / "tokenizer_config.json").write_text(json.dumps(special))
    draw = random.Random(0)
    texts = (" ".join(draw.choices(words, k=draw.randint(3, 30))) for _ in range(8))
    (folder / "text.jsonl").write_text("".join(json.dumps({"text": one}) + "\n" for one in texts))


def program(recipe):
    return ["-m", "torchtitan.train", "--module", "titan_recipes", "--config", recipe]


def torchrun(folder, recipe, ranks):
    """What it printed. The ranks get a fork server's options and variables, to share its image."""
    prepare(folder)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    own = server_environment(variables(), 1)
    command += ["--no-python", "env", *(f"{name}={value}" for name, value in own.items())]
    command += [sys.executable, "-P", *program(recipe)]
    with (
        (folder / "torchrun.log").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            assert process.wait(TIMEOUT_S) == 0, (folder / "torchrun.log").read_text()
        finally:
            process.terminate()
    printed = (folder / "torchrun.log").read_text()
    assert f"torchtitan version: {version()}" in printed
    return printed


def attached(folder, recipe, ranks, *tokens, **harness):
    options = ("--attach", f"--nproc-per-node={ranks}", "launch.threads_per_rank=1", *tokens)
    return Launch(
        folder, *options, *program(recipe), script=None, env=DELAYS | variables(), **harness
    )


def kill_at(step, rank=1):
    return f"faults.schedule=[{{kind:sigkill,at_step:{step},rank:{rank}}}]"


def finish(launch, check="exact"):
    """The launch must end well, after one restart that restored ftrain's state."""
    assert launch.wait(TIMEOUT_S) == 0
    (incident,) = launch.events("incident")
    assert (incident["restore"]["level"], incident["check"]) == ("memory", check)
    for complaint in (
        "carry over",
        "may differ",
        "is not saved",
        "not registered",
        "may keep different state",
    ):
        assert complaint not in launch.shown


def own_checkpoint(folder, step):
    return folder / "outputs" / "checkpoint" / f"step-{step}"


def saved(folder, step=STEPS):
    """torchtitan's checkpoint: weights, optimizers, EMA, schedule, loader, step and token count."""
    state = {}
    reader = FileSystemReader(own_checkpoint(folder, step))
    _load_state_dict(state, reader, planner=_EmptyStateDictLoadPlanner(), no_dist=True)
    assert {"optimizer", "ema", "dataloader", "train_state", "lm_head.weight"} <= state.keys()
    return plain(state)


def plain(value):
    if isinstance(value, dict):
        return {key: plain(one) for key, one in value.items()}
    return value.tolist() if isinstance(value, torch.Tensor) else value


def metrics(text):
    """The losses and gradient norms in a log, also of validation."""
    return set(re.findall(r"(?:validate )?step: +\d+ +loss: +\S+(?: +grad_norm: +\S+)?", text))


def step_of(line):
    return int(re.search(r"\d+", line)[0])


def rank_logs(launch):
    return "".join(path.read_text() for path in sorted(launch.run_dir.glob("logs/*/*/*/*.log")))


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_fsdp_with_tensor_and_expert_parallelism_ends_as_under_torchrun(tmp_path):
    printed = torchrun(tmp_path / "plain", "fsdp_tp_ep", 4)
    prepare(tmp_path)
    with attached(tmp_path, "fsdp_tp_ep", 4, kill_at(5)) as launch:
        finish(launch)
    assert saved(tmp_path) == saved(tmp_path / "plain")
    assert saved(tmp_path, OWN_CHECKPOINT) == saved(tmp_path / "plain", OWN_CHECKPOINT)
    assert metrics(rank_logs(launch)) == metrics(printed)
    assert len(metrics(printed)) == STEPS + 3  # validation follows steps 1, 3 and 6
    assert "Loading the checkpoint" not in rank_logs(launch)  # ftrain's state wins


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_a_pipeline_starts_from_torchtitans_checkpoint_and_ends_as_under_torchrun(tmp_path):
    """The kill follows torchtitan's checkpoint, which falls between two scheduled snapshots."""
    printed = torchrun(tmp_path / "plain", "pipeline", 2)
    prepare(tmp_path)
    start = own_checkpoint(tmp_path / "plain", OWN_CHECKPOINT)
    shutil.copytree(start, own_checkpoint(tmp_path, OWN_CHECKPOINT))
    with attached(tmp_path, "pipeline", 2, "snapshot.every_steps=4", kill_at(6)) as launch:
        assert launch.wait(TIMEOUT_S) == 0
        # No step is repeated if the restart takes the snapshot of that checkpoint's step.
        finish(launch, "exact" if launch.events("incident")[0]["steps_recomputed"] else "restored")
    assert saved(tmp_path, STEPS + 1) == saved(tmp_path / "plain", STEPS + 1)
    later = {one for one in metrics(printed) if step_of(one) > OWN_CHECKPOINT}
    assert metrics(rank_logs(launch)) == later
    assert rank_logs(launch).count("Loading the checkpoint") == 2  # once on each rank


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_preset_core_ends_as_under_torchrun(tmp_path):
    printed = torchrun(tmp_path / "plain", "pipeline", 2)
    prepare(tmp_path)
    with attached(tmp_path, "pipeline", 2, "preset=core", kill_at(5)) as launch:
        finish(launch, check="unchecked")
    assert saved(tmp_path, STEPS + 1) == saved(tmp_path / "plain", STEPS + 1)
    assert metrics(rank_logs(launch)) == metrics(printed)
    assert "Loading the checkpoint" not in rank_logs(launch)  # ftrain's state wins


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_a_new_resume_step_is_not_ignored(tmp_path):
    prepare(tmp_path)
    with attached(tmp_path, "fsdp_tp_ep", 4) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    expected = saved(tmp_path)
    shutil.rmtree(own_checkpoint(tmp_path, STEPS))
    arguments = [f"--resume-step={OWN_CHECKPOINT}"]
    with attached(tmp_path, "fsdp_tp_ep", 4, arguments=arguments) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert f"checkpoint to load is {OWN_CHECKPOINT}, and was None" in launch.shown
    assert "starts a new run from the trainer's own checkpoint" in launch.shown
    assert saved(tmp_path) == expected


@pytest.mark.end_to_end
def test_a_planned_exit_is_kept_and_changes_to_the_load_are_followed(tmp_path, monkeypatch):
    def launched():
        with attached(tmp_path, "until_asked", 1) as launch:
            assert launch.wait(TIMEOUT_S) == 0
        return launch

    prepare(tmp_path)
    (tmp_path / "leave").touch()
    launch = launched()
    assert len(launch.events("incident")) == 1
    assert max(map(step_of, metrics(rank_logs(launch)))) == 4
    assert "the trainer has only paused" in launch.shown

    shutil.rmtree(own_checkpoint(tmp_path, 4))
    (tmp_path / "leave").touch()
    shown = launched().shown
    assert "starts a new run from the trainer's own checkpoint" in shown
    assert "has gone back to step 2" in shown

    monkeypatch.setenv("EXCLUDED", "dataloader")
    shutil.copytree(own_checkpoint(tmp_path, 4), own_checkpoint(tmp_path / "plain", 4))
    torchrun(tmp_path / "plain", "until_asked", 1)
    assert "the load option exclude_from_loading" in launched().shown
    assert saved(tmp_path) == saved(tmp_path / "plain")


@pytest.mark.end_to_end
def test_cuda_graphs_resume_exactly_and_a_longer_run_skips_a_step(tmp_path, monkeypatch):
    """The first launch starts cold and is stopped. The second has the default settings."""
    printed = torchrun(tmp_path / "plain", "cuda_graphs_longer", 1)
    prepare(tmp_path)
    with monkeypatch.context() as cold:
        cold.delenv("WARM_START_PATH", raising=False)
        with attached(tmp_path, "cuda_graphs_until_stopped", 1) as launch:
            until(launch, (tmp_path / "waiting").exists)
            launch.popen.terminate()
            assert launch.wait(TIMEOUT_S) == 75
    (stopped,) = (event["version"]["step"] for event in launch.events("published"))
    assert stopped == 2
    assert metrics(rank_logs(launch)) == {one for one in metrics(printed) if step_of(one) <= 2}

    rollback = ["checkpoints", "rollback", "run", "--step=2", f"--skip={STEPS}:{STEPS + 1}"]
    subprocess.run([*FTRAIN, *rollback], cwd=tmp_path, check=True)
    options = "--continue", kill_at(5, rank=0)
    with attached(tmp_path, "cuda_graphs_longer", 1, *options, settings=()) as launch:
        finish(launch)
    assert "resumes at step 2" in launch.shown
    assert saved(tmp_path) == saved(tmp_path / "plain")
    found, unskipped = saved(tmp_path, STEPS + 2), saved(tmp_path / "plain", STEPS + 2)
    for key in ("dataloader", "lr_scheduler"):
        assert found[key] == unskipped[key]
    assert found["train_state"] == {"step": STEPS + 2, "ntokens_seen": TOKENS * (STEPS + 1)}
    updates = {count for key, count in found["optimizer"].items() if key.endswith(".step")}
    assert updates == {STEPS + 1}


@pytest.mark.end_to_end
def test_adam_moments_in_host_memory_are_refused(tmp_path):
    if version().startswith("0.4."):
        pytest.skip("needs torchtitan 0.5")
    prepare(tmp_path)
    with attached(tmp_path, "offloaded_moments", 1) as launch:
        assert launch.wait(TIMEOUT_S) == 2
    assert "moment_cpu_offload_fraction is not supported" in launch.shown
    assert "1 failed start" in launch.shown
    assert not metrics(rank_logs(launch))
