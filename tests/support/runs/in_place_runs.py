"""Runs in_place_job.py and survivors_job.py under torchrun and under ``ftrain launch``."""

import json
import shutil
import subprocess
import sys

from launching import launched, rows
from locations import SCRIPTS

SOURCE = (SCRIPTS / "pytorch/in_place_job.py").read_text()
SURVIVORS = (SCRIPTS / "pytorch/survivors_job.py").read_text()
MODULE = SCRIPTS / "pytorch/survivors_module.py"
IN_PLACE = ("recovery.in_place=true", "detection.node_failures_max=0", "launch.drain=true")
# What the first torch.compile imports, which takes each process two seconds.
COMPILER = (
    *("torch._inductor.compile_fx", "torch._dynamo.repro.after_dynamo"),
    *("torch._dynamo.backends.debugging", "torch._dynamo.backends.distributed", "networkx"),
    *("torch.distributed.tensor.experimental", "torch.export._trace"),
)


def recorded(folder, what, ranks):
    """Each rank's records of one kind."""
    files = (folder / f"rank{rank}.jsonl" for rank in range(ranks))
    return [[row for row in rows(file) if row["what"] == what] for file in files]


def results(folder, ranks):
    """Of each time that a rank ran the code after its loop."""
    return [[row["result"] for row in own] for own in recorded(folder, "done", ranks)]


def plain_pytorch(folder, ranks, source=SOURCE, **options):
    folder.mkdir(exist_ok=True)
    (folder / "options.json").write_text(json.dumps(options))
    shutil.copy(MODULE, folder)
    (folder / "train.py").write_text(source)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    done = subprocess.run(
        [*command, "train.py"], cwd=folder, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stderr
    return results(folder, ranks)


def disturbed(folder, *tokens, source=SOURCE, checks=None, **options):
    (folder / "options.json").write_text(json.dumps(options))
    shutil.copy(MODULE, folder)
    update_steps = options.get("accumulate", 1)
    return launched(folder, source, *tokens, checks=checks, update_steps=update_steps)


def surviving(folder, *tokens, **options):
    """A launch of survivors_job.py."""
    limits = "launch.stop_grace_s=600", "detection.stop_timeout_s=200", "snapshot.slots=8"
    return disturbed(folder, *IN_PLACE, *limits, *tokens, source=SURVIVORS, **options)


def losses(folder, ranks):
    """Each rank's ``(step, loss)``, without repetitions and discarded steps."""
    return [{(row["step"], row["loss"]) for row in own} for own in recorded(folder, "loss", ranks)]


def assert_undisturbed(launch, ranks, **options):
    """The weights, the script's log and ftrain's step records are those of plain PyTorch."""
    plain = launch.folder / "plain"
    assert results(launch.folder, ranks) == plain_pytorch(plain, ranks, SURVIVORS, **options)
    assert losses(launch.folder, ranks) == losses(plain, ranks)
    for rank, true in enumerate(losses(plain, ranks)):
        steps = rows(launch.run_dir / "steps" / f"rank{rank}.jsonl")
        assert {(row["step"], row["loss"]) for row in steps if "loss" in row} <= true


def incidents(launch):
    return launch.events("incident")


def from_warm_spares(launch, ranks):
    """For each of a rank's processes: None, or if it has warmed up, the graphs that it traced."""
    logs = launch.run_dir.glob("logs/*/*/*/warm-up-*/stdout.log")
    warm = {int(word) for log in logs for word in log.read_text().split() if word.isdigit()}
    traced = recorded(launch.folder, "traced", ranks)
    by_process = ({row["pid"]: row["graphs"] for row in own} for own in traced)
    return [[n if pid in warm else None for pid, n in own.items()] for own in by_process]
