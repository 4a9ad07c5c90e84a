"""Without a fault, an ordinary script does under ftrain what it does under torchrun."""

import hashlib
import os
import signal
import subprocess
import sys

import pytest
import torch
from launching import Launch, rows, wait_for
from locations import SCRIPTS
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

RANKS = 2
TIMEOUT_S = 280
# For each script, which generators of the ranks' loader workers it has made alike.
ALIKE = {
    "like_dcp_recipe": {"torch": False, "numpy": True, "python": True},
    "like_timm": {"torch": False, "numpy": False, "python": True},
    "like_torchtitan": {"torch": True, "numpy": True, "python": True},
    "like_lingua": {},
}


def finish(process, folder):
    """The exit code.  Ranks that wait for a signal get it, as from Slurm."""
    waiting = folder / "awaits-signal"
    wait_for(lambda: process.poll() is not None or len(list(waiting.glob("*"))) == RANKS, TIMEOUT_S)
    for rank in waiting.glob("*"):
        os.kill(int(rank.name), signal.SIGUSR2)
    return process.wait(TIMEOUT_S)


def under_torchrun(folder, script):
    folder.mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={RANKS}"]
    command += ["--standalone", "--local-addr=127.0.0.1", script, "plain"]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            return finish(process, folder)
        finally:
            process.terminate()


def plain_values(value):
    if isinstance(value, dict):
        return {key: plain_values(one) for key, one in value.items()}
    return value.tolist() if isinstance(value, torch.Tensor) else value


def files(folder):
    """What the script has written.  DCP's metadata has a random id, so its saves are loaded."""
    out, found = folder / "out", {}
    for path in sorted(out.rglob("*")):
        name = str(path.relative_to(out))
        if path.name == ".metadata":
            dcp_to_torch_save(path.parent, folder / "whole.pt")
            found[name] = plain_values(torch.load(folder / "whole.pt", weights_only=True))
        elif path.is_file():
            content = path.read_bytes()
            found[name] = content if content.isascii() else hashlib.sha256(content).hexdigest()
    return found


def alike(folder):
    """By generator: whether the ranks drew the same in every step.  It is never so in only some."""
    first, second = (rows(folder / f"out/draws/{rank}.jsonl") for rank in range(RANKS))
    found = {}
    for name in first[0] if first else ():
        (found[name],) = {a[name] == b[name] for a, b in zip(first, second, strict=True)}
        assert len({tuple(step[name]) for step in first}) > 1
    return found


@pytest.mark.end_to_end
@pytest.mark.parametrize("name", ALIKE)
def test_weights_files_draws_and_exit_codes_are_those_under_torchrun(tmp_path, name):
    script, plain = SCRIPTS / f"pytorch/ordinary/{name}.py", tmp_path / "torchrun"
    code = under_torchrun(plain, script)
    expected = files(plain)
    assert (code, alike(plain)) == (0, ALIKE[name])
    assert all(expected.values())
    assert "weights-1.json" in expected

    options = {"script": script, "arguments": ["ftrain"], "settings": ()}
    with Launch(tmp_path, f"--nproc-per-node={RANKS}", **options) as launch:
        assert finish(launch.popen, tmp_path) == code
        assert alike(tmp_path) == ALIKE[name]
        assert files(tmp_path) == expected
        assert not launch.events("incident")
        assert "collectives" not in launch.shown
