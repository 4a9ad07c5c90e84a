"""Spikes are reported, and with numerics=rewind a lasting one is left out of the run."""

import json
import os
import signal
from pathlib import Path

import pytest
import rewind_job as job
from launching import launched, rows, wait_for

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main


def running(folder, *tokens, **options):
    (folder / "options.json").write_text(json.dumps(options))
    source = Path(job.__file__).read_text()
    return launched(folder, source, "--nproc-per-node=2", "numerics=rewind", *tokens)


def ranges(launch):
    found = [e["data"] for e in launch.events("numerics") if e["data"]["action"] == "rewind"]
    return [range(d["skip"]["step"], d["skip"]["step"] + d["skip"]["count"]) for d in found]


def weights(folder):
    return [rows(folder / f"weights.{rank}.jsonl")[-1]["weights"] for rank in (0, 1)]


@pytest.mark.end_to_end
def test_a_spike_and_bad_batches_in_a_row_are_left_out_despite_kills(tmp_path, capsys):
    (tmp_path / "hold").touch()
    spike = "faults.schedule=[{kind:spike,at_step:60,factor:200}]"
    options = {"nan": [250, 251, 252], "hold": 200}
    with running(tmp_path, spike, **options) as launch:
        held = tmp_path / "held"
        rank = int(wait_for(lambda: held.exists() and held.read_text(), 200))
        launch.kill("ftrain.launch.coordinator")
        os.kill(rank, signal.SIGKILL)
        (tmp_path / "hold").unlink()
        assert launch.wait(300) == 0
        assert [event["data"]["step"] for event in launch.events("spike")] == [61]
        assert launch.shown.count("spike at step 61 on rank") == 1
        assert ranges(launch) == [range(51, 81), range(240, 270)]
        assert weights(tmp_path) == [job.plain({*range(51, 81), *range(240, 270)})] * 2
        summary = launch.events("summary")[-1]["data"]["rows"]
        assert (summary["spikes"], summary["samples lost"]) == ("step 61", "60")  # not batched
    assert main(["report", str(launch.run_dir)]) == 0
    report = capsys.readouterr().out
    assert "spike at step 61" in report
    assert "leave out steps 51 to 80" in report


@pytest.mark.end_to_end
def test_the_budget_ends_the_job_at_a_sound_state_and_the_next_launch_widens(tmp_path):
    often = "checkpoint.every_steps=10"
    with running(tmp_path, often, "numerics.rewinds_max=1", harmful=[200, 230]) as launch:
        assert launch.wait(300) == 1
        assert ranges(launch) == [range(190, 220)]
        assert "numerics.rewinds_max=1 is used up" in launch.events("error")[-1]["text"]
        store = DurableStore(launch.run_dir / "checkpoints")
        kept = store.survey().versions[0].step
        assert 0 < kept <= 190
        assert f"step {kept}" in launch.events("error")[-1]["text"]
        assert store.marks().marks
    with running(tmp_path, often, harmful=[200, 230]) as launch:
        assert launch.wait(300) == 0
        assert ranges(launch) == [range(170, 240)]
        assert weights(tmp_path) == [job.plain(range(170, 240))] * 2
