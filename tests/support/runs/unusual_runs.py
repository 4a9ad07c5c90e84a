"""Runs unusual_job.py under torchrun and under ftrain, and compares what the script saw."""

import subprocess
import sys

from launching import PATIENT, Launch, rows
from locations import SCRIPTS

JOB = SCRIPTS / "pytorch/unusual_job.py"
RANKS = 2
TIMEOUT_S = 280
# For ftrain's own checksums and scalars. A weight matrix or a behaviour's tensor takes 256 KiB.
OWN_GPU_BYTES = 128 * 1024


def records(folder):
    """By rank and behaviour, in the order in which they ran."""
    files = enumerate(folder / f"rank-{rank}.jsonl" for rank in range(RANKS))
    return {f"{row['name']}, rank {rank}": row for rank, file in files for row in rows(file)}


def under_torchrun(folder, arguments):
    folder.mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={RANKS}"]
    command += ["--standalone", "--local-addr=127.0.0.1", JOB, "plain", *arguments]
    with (
        (folder / "output").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            code = process.wait(TIMEOUT_S)
        finally:
            process.terminate()
            found = records(folder)
            errors = [f"{name}: {row['error']}" for name, row in found.items() if "error" in row]
            assert not errors, "\n".join(["these fail without ftrain:", *errors])
    assert code == 0, (folder / "output").read_text()
    return found


def differences(plain, found):
    """One line for each. What a behaviour inherits from an earlier one is left out."""
    lines, inherited, diverged = [], 0, False
    for name, expected in plain.items():
        if (row := found.get(name)) is None:
            continue
        if "error" in row:
            lines.append(f"{name}: {row['error']}")
        elif not diverged:
            keys = [key for key in ("result", "weights", "random") if row[key] != expected[key]]
            lines += [f"{name}: {k} {row[k]}, but {expected[k]} under torchrun" for k in keys]
        diverged = any(row.get(key) != expected[key] for key in ("weights", "random"))
        extra = {key: used - expected["memory"][key] for key, used in row.get("memory", {}).items()}
        for key, more in extra.items():
            if more > inherited + OWN_GPU_BYTES:
                lines.append(f"{name}: {key}: {more // 1024} KiB more than under torchrun")
        kept = extra.get("resident afterwards", 0)
        inherited = kept if kept > OWN_GPU_BYTES else 0
    return lines


def compare(folder, device, *tokens, names=()):
    """Fails with the names of the behaviours that differ."""
    plain = under_torchrun(folder / "torchrun", (device, *names))
    tokens = (f"--nproc-per-node={RANKS}", "--max-restarts=0", *tokens)
    options = {"script": JOB, "arguments": ("ftrain", device, *names), "settings": PATIENT}
    with Launch(folder, *tokens, **options) as launch:
        try:
            code = launch.wait(TIMEOUT_S)
        finally:
            lines = differences(plain, records(folder))
            assert not lines, "\n".join(["ftrain changes what these do:", *lines])
        assert code == 0
        assert list(records(folder)) == list(plain)
