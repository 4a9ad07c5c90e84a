"""Real launches in copied and moved run directories."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import test_copied_runs
from launching import run_launch
from locations import ROOT
from test_copied_runs import contents, sh

GUIDE = ROOT / "docs/reference/checkpoints.md"


shown = test_copied_runs.shown


in_project = test_copied_runs.in_project


def weights(output):
    return re.search(r"weights (\w+)", output)[1]


@pytest.mark.end_to_end
def test_the_guides_branch_equals_plain_pytorch_and_leaves_the_original(shown, tmp_path):
    saving = "checkpoint.every_steps=200", "checkpoint.keep_every=200", "snapshot.every_steps=50"
    original = run_launch(tmp_path, *saving, run_dir="ftrain-runs/train")
    before = contents(original.run_dir)

    sh("cp -r ftrain-runs/train copy")
    shared = "checkpoint.dir=ftrain-runs/train/checkpoints"
    assert "copy is a copy" in run_launch(tmp_path, shared, run_dir="copy", code=2).shown

    recipe = GUIDE.read_text().split("## Branch a run")[1].split("```")[1].splitlines()[1:]
    for line in recipe[:-1]:
        if line.startswith("ftrain checkpoints"):
            assert shown(*shlex.split(line)[2:])[0] == 0
        else:
            sh(line)
    files = list(Path("ftrain-runs/anneal").rglob("*.seg"))
    assert [(file.parent.name, file.stat().st_nlink) for file in files] == [("400", 2)]
    _, _, flag, _, run_dir, _, *arguments = shlex.split(recipe[-1])
    branch = run_launch(tmp_path, flag, *saving, run_dir=run_dir, arguments=arguments)

    command = [sys.executable, "train.py", "--plain", *arguments]
    plain = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert "starts at step 400" in branch.shown
    assert weights(branch.shown) == weights(plain) != weights(original.shown)
    assert contents(original.run_dir) == before
