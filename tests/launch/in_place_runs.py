"""Runs in_place_job.py under torchrun and under ``ftrain launch``."""

import json
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from launching import launched, rows

SOURCE = Path(__file__).with_name("in_place_job.py").read_text()
PATIENT = ("detection.hang_s=120", "detection.node_lease_s=60")  # for a busy machine


def recorded(folder, what, ranks):
    """Each rank's records of one kind."""
    files = (folder / f"rank{rank}.jsonl" for rank in range(ranks))
    return [[row for row in rows(file) if row["what"] == what] for file in files]


def results(folder, ranks):
    """Of each time that a rank ran the code after its loop."""
    return [[row["result"] for row in own] for own in recorded(folder, "done", ranks)]


def plain_pytorch(folder, ranks, **options):
    folder.mkdir(exist_ok=True)
    (folder / "options.json").write_text(json.dumps(options))
    (folder / "train.py").write_text(SOURCE)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    done = subprocess.run(
        [*command, "train.py"], cwd=folder, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stderr
    return results(folder, ranks)


@contextmanager
def disturbed(folder, *tokens, **options):
    (folder / "options.json").write_text(json.dumps(options))
    with launched(folder, SOURCE, *PATIENT, *tokens) as launch:
        yield launch


def incidents(launch):
    return [row for row in rows(launch.run_dir / "events.jsonl") if row["kind"] == "incident"]
