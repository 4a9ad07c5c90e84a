"""DiLoCo through ``ftrain launch``, with real snapshots and checkpoints."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path

import diloco_job as job
import pytest
import torch
from diloco_fleet import Reference, check_history, final_weights, log, settings
from launching import launched, wait_for
from locations import ROOT

SOURCE = Path(job.__file__).read_text()
EXAMPLE = ROOT / "examples" / "llama" / "train.py"
FLEET = ("--replica-groups", "2", "fleet.gather_s=120", "fleet.silence_s=10")
OUTER = ("diloco.inner_steps=4", "diloco.outer_lr=0.7", "diloco.outer_momentum=0.6")


def write_options(folder, steps):
    options = {"folder": str(folder), "steps": steps, "pace_s": 0.1}
    (folder / "options.json").write_text(json.dumps(options))


@pytest.mark.end_to_end
def test_a_killed_group_returns_and_all_end_with_the_same_weights(tmp_path):
    write_options(tmp_path, 100)
    streaming = "diloco=streaming", "diloco.fragments=2", "diloco.overlap_steps=2"
    with launched(tmp_path, SOURCE, *FLEET, *streaming, *OUTER) as launch:
        victim = wait_for(lambda: log(tmp_path, 1)[6:])[0]["pid"]
        os.kill(victim, signal.SIGKILL)
        wait_for(lambda: log(tmp_path, 1)[-1]["pid"] != victim)
        (tmp_path / "go").touch()
        assert launch.wait() == 0
        assert len(re.findall(r"fleet traffic\W+[\d.]+ kB sent", launch.shown)) == 2
    assert [row["step"] for row in log(tmp_path, 0)[:-1]] == list(range(100))
    final_weights(tmp_path, (0, 1))
    check_history(tmp_path)


@pytest.mark.end_to_end
def test_sigterm_and_a_second_launch_give_the_uninterrupted_result(tmp_path):
    write_options(tmp_path, 50)
    with launched(tmp_path, SOURCE, *FLEET, "diloco=async", *OUTER) as launch:
        wait_for(lambda: log(tmp_path, 1)[10:])
        launch.popen.terminate()
        assert launch.wait() == 75
    (tmp_path / "go").touch()
    with launched(tmp_path, SOURCE, *FLEET, "diloco=async", *OUTER) as launch:
        assert launch.wait() == 0
    expected = Reference(settings("async"), (4, 4)).train(50)
    torch.testing.assert_close(final_weights(tmp_path, (0, 1)), expected, rtol=0, atol=2e-5)


@pytest.mark.end_to_end
def test_the_example_trains_with_fsdp2_and_streaming(tmp_path):
    arguments = f"--replicas diloco --fsdp --steps 14 --seq 8 --batch-size 64 --cache {tmp_path}"
    source = (
        f"import runpy, sys; sys.argv[1:] = {arguments.split()}\n"
        f"runpy.run_path({str(EXAMPLE)!r}, run_name='__main__')"
    )
    tokens = "--nproc-per-node", "2", "diloco=streaming", "diloco.inner_steps=15"
    with launched(tmp_path, source, *FLEET, *tokens) as launch:
        assert launch.wait() == 0
        first, second = re.findall(r"step 14: validation loss ([\d.]+)", launch.shown)
        assert float(first) == float(second) < 5  # 5.55 at the start
