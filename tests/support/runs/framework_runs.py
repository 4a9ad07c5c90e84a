"""Runs a script on two ranks: without ftrain, or under ``ftrain launch`` with kills."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from unittest import mock

from forked_script import DEEPSPEED
from launch_checks import EXACT_IF_REPEATED
from launching import SETTINGS, Launch, launched, rows, wait_for, write_script
from locations import SCRIPTS
from s3_server import free_port

from ftrain.launch.agent.rank_environment import server_environment

JOBS = SCRIPTS / "frameworks"
# With 7 steps in an epoch, a restart goes back to step 0, 5, 7 (between epochs), 10, 14 or 15.
SNAPSHOTS = ("snapshot.every_steps=5", "checkpoint.every_steps=7")
TRAINED = ["trained", 0]  # a kill after the last step

# For ``warm_imports``. Accelerate and Trainer import DeepSpeed whenever it is installed.
_ON_FIRST_USE = ("omegaconf", "rich._emoji_codes", "torch.distributed.algorithms.ddp_comm_hooks")
FRAMEWORKS = (
    *("arrow_caches", "autotuner_caches"),
    *("accelerate", "transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "peft"),
    *("lightning", "pytorch_lightning", *DEEPSPEED, "framework_caches"),
    *(*_ON_FIRST_USE, "torchdata.stateful_dataloader"),
)
# A rank takes longer the more is loaded, so Lightning and Fabric also have an image of their own.
LIGHTNING_ONLY = (
    *("lightning", "lightning_fabric", "torch.distributed.checkpoint.state_dict"),
    *(*_ON_FIRST_USE, "torchdata.stateful_dataloader"),
)
_RUN_SCRIPT = """
import torch, runpy, sys
sys.path.insert(0, ".")
runpy.run_path("train.py", run_name="__main__")
"""


def libraries_for(name):
    """``name``: of a framework, or of a test that names one."""
    return LIGHTNING_ONLY if "lightning" in name else FRAMEWORKS


def _prepare(folder, script, options):
    folder.mkdir(exist_ok=True)
    shutil.copy(JOBS / "framework_job.py", folder)
    (folder / "options.json").write_text(json.dumps(options))
    (folder / "train.py").write_text((JOBS / script).read_text())


def _results(folder, ranks=2):
    return [json.loads((folder / f"result{rank}.json").read_text()) for rank in range(ranks)]


def start_python(folder, *arguments, variables=(), **options):
    """Starts ``train.py`` with a fork server's options and variables, to share its warm image."""
    write_script(folder / "run_script.py", _RUN_SCRIPT)
    environment = server_environment(dict(os.environ), 1) | dict(variables)
    command = [sys.executable, "-P", "run_script.py", *arguments]
    return subprocess.Popen(command, cwd=folder, env=environment, **options)


def plain(folder, script, **options):
    """The ranks' results without ftrain, in torchrun's environment."""
    _prepare(folder, script, options)
    port = str(free_port())
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TORCHELASTIC_RUN_ID": "plain"}
    shared |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0"}
    with ExitStack() as stack:
        log, ranks = stack.enter_context((folder / "log").open("w")), []
        for number in "01":
            variables = shared | {"RANK": number, "LOCAL_RANK": number}
            rank = start_python(folder, "plain", variables=variables, stdout=log, stderr=log)
            ranks.append(stack.enter_context(rank))
            stack.callback(rank.kill)
        for rank in ranks:
            assert rank.wait(200) == 0, (folder / "log").read_text()
    return _results(folder)


def killed(
    folder, script, kills, *tokens, ranks=2, code=0, checks=None, snapshots=SNAPSHOTS, **options
):
    """The ranks' results under ftrain.  Every kill must have happened, and be recovered exactly
    from memory.  ``snapshots=()``: default settings.  At the place in the option ``preempted``,
    every process gets SIGTERM."""
    _prepare(folder, script, {**options, "kills": kills})
    for stale in (*folder.glob("reached-*"), *folder.glob("result?.json")):
        stale.unlink()
    tokens = (f"--nproc-per-node={ranks}", "--max-restarts=9", "launch.threads_per_rank=1", *tokens)
    settings = (*SETTINGS, "snapshot.finish_capture_s=10") if snapshots else ()
    checks = checks or [EXACT_IF_REPEATED if kill == TRAINED else "exact" for kill in kills]
    with Launch(folder, *tokens, *snapshots, settings=settings, checks=checks) as launch:
        if "preempted" in options:
            wait_for(lambda: (folder / "waits").exists() or launch.popen.poll() is not None, 280)
            launch.popen.terminate()
            for pid in launch.processes():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        assert launch.wait(280) == code
        assert len(list(folder.glob("reached-*"))) == len(kills)
        start = launch.events("formation")[0]["formation"]["restore"]["version"]
        for incident in launch.events("incident"):
            plan = incident["restore"]
            assert plan["level"] == "memory" or (start and plan["version"] == start)
            assert not snapshots or incident["steps_recomputed"] <= int(snapshots[0].split("=")[1])
        complaints = "could not reproduce", "may differ", "not saved", "gets no snapshot"
        for complaint in (*complaints, "outside a step", "is not preloaded"):
            assert complaint not in launch.shown
        assert "in no snapshot" not in launch.shown or not options.get("saves_all")
        return None if code else _results(folder, ranks)


def preempted(folder, script, kills, place, *tokens, **options):
    """As :func:`killed`, until a scheduler stops the launch with rank 1 at ``place``."""
    killed(folder, script, kills, *tokens, code=75, preempted=place, **options)
    assert not list(folder.glob("result?.json"))  # the code after the loop has not run


def cold_frameworks():
    """Undoes ``warm_imports``. Only what each fork server imports before a script's stays warm."""
    preloaded = os.environ.get("WARM_START_LIBRARIES", "").partition(";")[0]
    return mock.patch.dict(os.environ, WARM_START_LIBRARIES=preloaded)


def as_a_user(*arguments, **options):
    """As :func:`killed`, with default settings and a cold start of the framework."""
    with cold_frameworks():
        return killed(*arguments, snapshots=(), **options)


def with_bad_batches(folder, script, *tokens, faults=(), code=0, checks=None, **options):
    """The decisions about failed steps in one launch, and what it showed.

    The restart check compares neither a replay nor steps that are skipped.
    """
    _prepare(folder, script, options)
    schedule = ",".join(f"{{kind:{kind},at_step:{step},rank:1}}" for kind, step in faults)
    tokens = ("--nproc-per-node=2", "launch.threads_per_rank=1", *tokens)
    source = (JOBS / script).read_text()
    with launched(
        folder, source, *tokens, f"faults.schedule=[{schedule}]", checks=checks
    ) as launch:
        assert launch.wait(280) == code
        return [one["data"] for one in launch.events("numerics")], launch.shown


def actions(decisions):
    return [(one["action"], one["step"]) for one in decisions]


def roll_back(folder, step, skip):
    arguments = ["checkpoints", "rollback", str(folder / "run"), f"--step={step}", f"--skip={skip}"]
    subprocess.run([sys.executable, "-m", "ftrain.launch.cli", *arguments], check=True)


def assert_same_but(folder, expected, *keys):
    """The results of the run in ``folder`` are the expected ones, apart from these keys."""
    for found, wanted in zip(_results(folder), expected, strict=True):
        assert found | dict.fromkeys(keys) == wanted | dict.fromkeys(keys), (found, wanted)
    return found


def samples(folder):
    """The samples that all ranks have trained on."""
    records = [record for path in folder.glob("samples*.jsonl") for record in rows(path)]
    return [sample for record in records for sample in record["samples"]]


def most_loads(folder):
    """The most samples that rank 0 has loaded to get to a batch."""
    return max(record["loads"] for record in rows(folder / "samples0.jsonl"))
