"""Runs a script on two ranks: without ftrain, or under ``ftrain launch`` with kills."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from forked_script import DEEPSPEED
from s3_server import free_port

from ftrain.launch.agent.rank_environment import server_environment

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent / "launch"))

from launching import launched, rows  # noqa: E402

# For ``warm_imports``. Accelerate and Trainer import DeepSpeed whenever it is installed.
FRAMEWORKS = (
    *("accelerate", "transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "peft"),
    *("lightning", "pytorch_lightning", *DEEPSPEED, "framework_caches"),
    *("omegaconf", "rich._emoji_codes", "torchdata.stateful_dataloader"),  # imported on first use
)
_RUN_SCRIPT = """
import torch, runpy, sys
sys.path.insert(0, ".")
runpy.run_path("train.py", run_name="__main__")
"""


def _prepare(folder, script, options):
    folder.mkdir(exist_ok=True)
    shutil.copy(HERE / "framework_job.py", folder)
    (folder / "options.json").write_text(json.dumps(options))
    (folder / "train.py").write_text((HERE / script).read_text())


def _results(folder, ranks=2):
    return [json.loads((folder / f"result{rank}.json").read_text()) for rank in range(ranks)]


def start_python(folder, *arguments, variables=(), **options):
    """Starts ``train.py`` with a fork server's options and variables, to share its warm image."""
    (folder / "run_script.py").write_text(_RUN_SCRIPT)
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


def killed(folder, script, kills, *tokens, ranks=2, **options):
    """The ranks' results under ftrain.  Every kill must have happened, and cost no more than the
    step before it and the check's, restored from memory."""
    _prepare(folder, script, {**options, "kills": kills})
    for marker in folder.glob("reached-*"):
        marker.unlink()
    before = len(rows(folder / "run" / "events.jsonl"))
    tokens = (f"--nproc-per-node={ranks}", "--max-restarts=9", "launch.threads_per_rank=1", *tokens)
    tokens += ("snapshot.finish_capture_s=10",)  # on a busy machine the survivor is late
    with launched(folder, (HERE / script).read_text(), *tokens) as launch:
        assert launch.wait(280) == 0
        events = rows(launch.run_dir / "events.jsonl")[before:]
        plans = [one["formation"]["restore"] for one in events if one["kind"] == "formation"]
        assert len(list(folder.glob("reached-*"))) == len(kills)
        assert [plan["level"] for plan in plans[1:]] == ["memory"] * len(kills)
        steps = [one["step"] for one in rows(launch.run_dir / "steps" / "rank0.jsonl")]
        assert len(steps) <= len(set(steps)) + len(kills) + sum(p["check_steps"] for p in plans)
        checks = {one["check"] for one in events if one["kind"] == "incident"}
        assert checks <= {"exact", "unchecked"}
        for complaint in ("could not reproduce", "may differ", "is not saved", "outside a step"):
            assert complaint not in launch.shown
        return _results(folder, ranks)


def with_bad_batches(folder, script, *tokens, faults=(), code=0, **options):
    """The decisions about failed steps in one launch, and what it showed."""
    _prepare(folder, script, options)
    before = len(rows(folder / "run" / "events.jsonl"))
    schedule = ",".join(f"{{kind:{kind},at_step:{step},rank:1}}" for kind, step in faults)
    tokens = ("--nproc-per-node=2", "launch.threads_per_rank=1", *tokens)
    source = (HERE / script).read_text()
    with launched(folder, source, *tokens, f"faults.schedule=[{schedule}]") as launch:
        assert launch.wait(280) == code
        events = rows(launch.run_dir / "events.jsonl")[before:]
        return [one["data"] for one in events if one["kind"] == "numerics"], launch.shown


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


def preloaded(folder, script, kills, *tokens, **options):
    """As :func:`killed`, but the fork server imports the framework itself."""
    only_torch = os.environ.get("WARM_START_LIBRARIES", "").partition(";")[0]
    with mock.patch.dict(os.environ, WARM_START_LIBRARIES=only_torch):
        results = killed(folder, script, kills, *tokens, **options)
    assert "is not preloaded" not in (folder / "run" / "events.jsonl").read_text()
    return results


def samples(folder):
    """The samples that all ranks have trained on."""
    records = [record for path in folder.glob("samples*.jsonl") for record in rows(path)]
    return [sample for record in records for sample in record["samples"]]


def most_loads(folder):
    """The most samples that rank 0 has loaded to get to a batch."""
    return max(record["loads"] for record in rows(folder / "samples0.jsonl"))
