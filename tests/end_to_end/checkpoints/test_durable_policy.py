"""Which versions become durable, which stay, and how a run goes on from them under a launch."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from launching import FTRAIN, Launch, launched, rows, run_launch, wait_for
from test_last_versions import TWO, saved, script

from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = pytest.mark.end_to_end


def published(launch: Launch) -> list[int]:
    """The steps of all versions that became durable, in order."""
    return [event["version"]["step"] for event in launch.events("published")]


def waiting_for_checkpoints(total: str, due: str) -> str:
    """A script that waits in the steps that are ``due`` until they are checkpointed.

    Otherwise a coordinator or a disk that is busy for a moment passes some of them over.  No
    checkpoint before them may go without that wait: its retry could aim beyond the waiting step.
    """
    early = f"""while {due} and not glob.glob(f"run/checkpoints/*/{{step}}.json"):
        time.sleep(0.01)"""
    return script(total, early)


def test_versions_of_every_so_many_steps_are_multiples_and_some_stay_for_good(
    tmp_path: Path,
) -> None:
    options = (
        "checkpoint.every_steps=4",
        "checkpoint.keep_last=1",
        "checkpoint.keep_every=12",
    )
    source = waiting_for_checkpoints("28", "step in range(4, 28, 4)")
    with launched(tmp_path, source, *TWO, *options) as launch:
        assert launch.wait() == 0, launch.shown
        assert published(launch) == list(range(4, 29, 4))
        assert saved(launch) == [4, 12, 24, 28]


def test_a_cap_on_writing_slows_saving_and_not_training(tmp_path: Path) -> None:
    """A checkpoint of 1 MB would take minutes."""
    source = script("100000").replace("Linear(4, 1)", "Linear(4, 25_000)")
    options = ("checkpoint.every_steps=1", "checkpoint.bytes_per_s_max=4000")
    with launched(tmp_path, source, *options, lapses=("checkpoint",)) as launch:
        wait_for(lambda: list(launch.run_dir.glob("checkpoints/*/*/rank0*")))
        records = launch.run_dir / "steps/rank0.jsonl"
        taken = len(rows(records))
        wait_for(lambda: len(rows(records)) > taken + 20)
        assert not published(launch)


def test_a_deleted_directory_is_made_again_and_a_bad_manifest_is_no_silent_beginning(
    tmp_path: Path,
) -> None:
    every = ("checkpoint.every_steps=10",)
    hold = 'while step == 10 and not os.path.exists("deleted"): time.sleep(0.01)'
    with launched(tmp_path, script("20", hold), *TWO, *every) as launch:
        wait_for(lambda: published(launch))
        shutil.rmtree(launch.run_dir / "checkpoints")
        (tmp_path / "deleted").touch()
        assert launch.wait() == 0, launch.shown
        assert saved(launch) == [20]
    survey = DurableStore(launch.run_dir / "checkpoints").survey()
    assert (survey.hidden, survey.problems) == ((), ())
    assert not list(launch.run_dir.glob("state/*.sock"))  # copying would trip over it
    folder = tmp_path / "run" / "checkpoints"
    (manifest,) = folder.glob("*/20.json")
    content = manifest.read_bytes()
    other = json.loads(content) | {"format": 1}
    del other["xxh3"]  # another format need not have the digest where this one has it
    manifest.write_text(json.dumps(other))
    again = run_launch(tmp_path, *TWO, code=2)
    assert "20.json is in format 1" in again.shown
    assert "use the ftrain that wrote it" in again.shown
    assert "Traceback" not in again.shown

    manifest.unlink()
    files = sorted(manifest.with_suffix("").iterdir())
    assert len(files) == 2
    again = run_launch(tmp_path, *TWO, code=1)
    assert f"can be used ({manifest} is gone, whose files are still there): restore " in again.shown
    assert sorted(manifest.with_suffix("").iterdir()) == files
    manifest.write_bytes(content)
    again = run_launch(tmp_path, *TWO)
    assert "already complete at step 20" in again.shown
    shutil.rmtree(folder)
    anew = run_launch(tmp_path, *TWO)
    assert "starts at step 0: step 20 was saved once, but no checkpoint is left" in anew.shown


def test_versions_of_which_none_can_be_used_are_no_silent_beginning(tmp_path: Path) -> None:
    every = ("checkpoint.every_steps=1", "checkpoint.keep_last=3")
    with launched(tmp_path, waiting_for_checkpoints("5", "step > 0"), *TWO, *every) as launch:
        assert launch.wait() == 0, launch.shown
        steps = saved(launch)
        assert (published(launch), steps) == ([1, 2, 3, 4, 5], [3, 4, 5])
    folder = tmp_path / "run" / "checkpoints"
    newest = next(folder.glob(f"*/{steps[-1]}/rank1.seg"))
    whole = newest.read_bytes()
    newest.unlink()

    def begins(*options: str) -> str:
        """What a launch says first, and what of that is about the versions."""
        with launched(tmp_path, script("100000"), *TWO, *options) as launch:
            wait_for(lambda: launch.steps or launch.popen.poll() is not None)
            launch.popen.kill()
            launch.popen.wait()
            (line,) = (line for line in launch.shown.splitlines() if "can be used" in line)
            assert "Traceback" not in launch.shown
            return line

    never = ("checkpoint.every_s=1000",)
    line = begins(*never)
    assert line.startswith(f"not every checkpoint in {folder} can be used ({newest} is missing)")
    assert f"continues from step {steps[-2]}; `ftrain checkpoints verify {folder}` names" in line

    for manifest in folder.glob("*/[0-9]*.json"):
        if manifest.stem != str(steps[-1]):
            manifest.write_text("{")
    for mode in ((), ("snapshot=off",)):
        with launched(tmp_path, script("40"), *TWO, *never, *mode) as launch:
            assert launch.wait() == 1, launch.shown
            (line,) = (line for line in launch.shown.splitlines() if "can be used" in line)
            assert line.startswith(
                f"ftrain: no checkpoint in {folder} can be used ({newest} is missi"
            )
            assert f": restore what `ftrain checkpoints verify {folder}` names, or move " in line
            assert "Traceback" not in launch.shown
    status = [*FTRAIN, "status", "run"]
    said = subprocess.run(status, cwd=tmp_path, capture_output=True, text=True).stdout
    assert f"no checkpoint can be used ({newest.relative_to(tmp_path)} is missing)" in said

    newest.write_bytes(whole)
    assert DurableStore(folder).find().step == steps[-1]


SAMPLES = """
import os, torch, ftrain
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
numbers = torch.arange(50.0)[:, None]
data = DataLoader(numbers, batch_size=2, sampler=DistributedSampler(numbers))
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=TOTAL)
with open(f"samples-{dist.get_world_size()}-{dist.get_rank()}", "a") as seen:
    for step, batch in session.steps():
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print(*(int(x) for x in batch), file=seen)
dist.destroy_process_group()
"""


def test_no_sample_is_repeated_or_left_out_when_the_number_of_ranks_changes(tmp_path: Path) -> None:
    """50 samples: 5 steps of two ranks take 20, 3 steps of three 18, and 6 steps of one 12."""
    for ranks, first, total in ((2, 0, 5), (3, 5, 8), (1, 8, 14)):
        source = SAMPLES.replace("TOTAL", str(total))
        with launched(tmp_path, source, "--continue", "--nproc-per-node", str(ranks)) as launch:
            assert launch.wait() == 0, launch.shown
        assert f"at step {first}" in launch.shown
        assert (f"resharding to {ranks}" in launch.shown) == (first > 0)
    seen = [int(n) for path in tmp_path.glob("samples-*") for n in path.read_text().split()]
    assert sorted(seen) == list(range(50))
    assert saved(launch) == [8, 14]


def test_an_interval_is_proposed_once_the_cost_is_known_and_at_the_next_start(
    tmp_path: Path,
) -> None:
    options = ("checkpoint.every_s=0.5", "checkpoint.mtbf_s=1e7")
    with launched(tmp_path, script("100000"), *options) as launch:
        wait_for(lambda: len(published(launch)) >= 2)
        launch.popen.terminate()
        assert launch.wait() == 75
        assert launch.shown.count("a checkpoint costs") == 1
    total = saved(launch)[-1] + 2
    with launched(tmp_path, script(str(total)), *options) as again:
        assert again.wait() == 0
        start, _, _ = again.shown.partition(f"trained to step {total}")
        assert start.count("checkpoint.every_s=") == 1
