"""docs/guide/tutorial.md, followed as a reader would: its script, its edits and its commands."""

import re
import subprocess
import sys

import pytest
from launch_checks import Expected, check_launch
from launching import SETTINGS
from locations import ROOT

PAGE = ROOT / "docs/guide/tutorial.md"
# The installed commands would start cold.
COMMANDS = f"""
ftrain() {{ "{sys.executable}" -m ftrain.launch.cli "$@"; }}
torchrun() {{ "{sys.executable}" -m torch.distributed.run "$@"; }}
"""


def patched(script, diff):
    def side(mark):
        return "".join(line[1:] for line in diff.splitlines(True) if line[0] in (" ", mark))

    assert script.count(side("-")) == 1, diff
    return script.replace(side("-"), side("+"))


def run(commands, folder):
    commands = commands.replace("ftrain launch", " ".join(["ftrain launch", *SETTINGS]))
    done = subprocess.run(
        ["bash", "-ec", COMMANDS + commands],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, f"{commands}\n{done.stdout}"
    return done.stdout


def comparable(output):
    """Without spacing, and without what depends on timing."""
    varying = r"[\d.]+ s\b|\d steps? recomputed|step \d+:|rank \d|restarts at \d+(, \d+)*"
    return " ".join(re.sub(varying, "_", output).split())


@pytest.mark.end_to_end
def test_the_tutorial_works_as_written(tmp_path):
    script, output = tmp_path / "train.py", ""
    for language, text in re.findall(r"^```(\w*)\n(.*?)^```", PAGE.read_text(), re.M | re.S):
        if language == "python":
            script.write_text(text)
        elif language == "diff":
            script.write_text(patched(script.read_text(), text))
        elif language == "sh":
            output = run(text, tmp_path)
            check_launch(tmp_path / "ftrain-runs/train", output, Expected(checks="exact"))
        else:
            assert language == "text"
            for line in text.splitlines():
                assert comparable(line) in comparable(output), output
    assert (tmp_path / "model.pt").read_bytes() == (tmp_path / "reference.pt").read_bytes()
    assert "SIGKILL" in (tmp_path / "report.html").read_text()
