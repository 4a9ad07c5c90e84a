"""A failed step is replayed to find its cause, and then repeated, skipped, or the job's end."""

import json
import os
import re
import signal
from collections import Counter
from pathlib import Path

import pytest
import replay_job as job
from launching import launched, rows, wait_for

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.diagnosis import report_lines
from ftrain.launch.reporting.status import DiagnosisStatus
from ftrain.launch.reporting.summary import RunSummary

slow = pytest.mark.slow
ONE_NODE = ("--nproc-per-node=2",)
WITH_SPARE = ("--local-nodes=2", "--nproc-per-node=1", "--spares=1")
NO_RESTARTS = "launch.max_restarts=0"
FAR_APART = "snapshot.every_steps=1000"


def running(folder, kind, *tokens, **options):
    (folder / "options.json").write_text(json.dumps(options))
    source = Path(job.__file__).read_text().replace("*sys.argv[1:]", repr(kind))
    none_skipped = "snapshot.slots=8"  # however late the snapshot manager frees them
    return launched(
        folder, source, none_skipped, *tokens, update_steps=options.get("accumulate", 1)
    )


def schedule(*faults):
    return f"faults.schedule=[{','.join(f'{{kind:{fault}}}' for fault in faults)}]"


def decisions(launch):
    return [(e["data"]["action"], e["data"]["step"]) for e in launch.events("numerics")]


def weights(folder):
    return [rows(folder / f"weights.{rank}.jsonl")[-1]["weights"] for rank in (0, 1)]


def runs_of_steps(folder):
    """How often each step has begun on rank 0."""
    return Counter(row["step"] for row in rows(folder / "begun.0.jsonl"))


def saved_step(launch):
    return DurableStore(launch.run_dir / "checkpoints").survey().versions[0].step


@pytest.mark.end_to_end
def test_a_bad_batch_ends_the_job_saved_and_the_next_launch_can_skip_it(tmp_path):
    with running(tmp_path, "ddp", *ONE_NODE, NO_RESTARTS, nan=[7], samples=True) as launch:
        assert launch.wait() == 1
        assert decisions(launch) == [("replay", 7), ("stop", 7)]
        assert saved_step(launch) == 7  # the schedule has snapshots at 6 and 9
        (error,) = launch.events("error")
        for part in ("step 7 ", "Rank 1", "batch 7 of epoch 0", "weight", "numerics=skip"):
            assert part in error["text"]
        assert "no spare could rule out the hardware" in error["text"]
    with running(tmp_path, "ddp", *ONE_NODE, NO_RESTARTS, "numerics=skip", nan=[7]) as launch:
        assert launch.wait() == 0
        assert weights(tmp_path) == [job.plain({7})] * 2
        assert "that state is suspect" not in launch.shown
        assert "6 samples lost" in launch.events("incident")[-1]["text"]
        summary = launch.events("summary")[-1]["data"]["rows"]
        assert (summary["skipped"], summary["samples lost"]) == ("step 7", "6")
        found = RunSummary.read(launch.run_dir / "events.jsonl").latest.account.diagnosis
        assert "samples lost: 6" in DiagnosisStatus.of(found, 0.0, running=False).lines()
        assert any("skipping it on all ranks" in line for line in report_lines(found))


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["ddp", pytest.param("fsdp2", marks=pytest.mark.soak)])
def test_transient_node_and_batch_faults_are_told_apart(tmp_path, kind):
    faults = schedule("nan_once,at_step:2,rank:0", "nan_on_node,at_step:10,node:1")
    tokens = (*WITH_SPARE, NO_RESTARTS, "numerics=skip", faults)
    with running(tmp_path, kind, *tokens, nan=[job.STEPS - 1]) as launch:
        assert launch.wait() == 0
        assert decisions(launch) == [
            *[("replay", 2), ("transient", 2)],
            *[("replay", 10), ("spare", 10), ("node", 10)],
            *[("replay", 15), ("skip", 15)],
        ]
        quarantines = [e["data"] for e in launch.events("quarantine")]
        assert [(one["node"], one["released"]) for one in quarantines] == [(1, False)]
        assert weights(tmp_path) == [job.plain({15})] * 2
        assert saved_step(launch) == job.STEPS


@pytest.mark.end_to_end
def test_kills_during_the_replays_change_no_decision(tmp_path):
    def held(generation):
        path = tmp_path / f"held-{generation}"
        return int(wait_for(lambda: path.exists() and path.read_text()))

    (tmp_path / "hold").touch()
    tokens = (*WITH_SPARE, "numerics=skip")
    with running(tmp_path, "fsdp2", *tokens, nan=[4]) as launch:
        os.kill(held(2), signal.SIGKILL)
        held(3)
        launch.kill("ftrain.launch.coordinator")
        (tmp_path / "hold").unlink()
        assert launch.wait() == 0
        assert decisions(launch) == [("replay", 4), ("spare", 4), ("skip", 4)]
        assert launch.events("numerics")[-1]["data"]["confirmed"]
        quarantines = [e["data"] for e in launch.events("quarantine")]
        assert [(one["node"], one["released"]) for one in quarantines] == [(1, False), (1, True)]
        assert weights(tmp_path) == [job.plain({4})] * 2


@pytest.mark.end_to_end
def test_a_batch_that_raises_or_cannot_be_loaded_is_skipped_with_its_whole_update(tmp_path):
    tokens = (*ONE_NODE, NO_RESTARTS, "numerics=skip")
    bad = {"raises": [2], "unloadable": [8], "nan": [12]}
    with running(tmp_path, "ddp", *tokens, accumulate=2, **bad) as launch:
        assert launch.wait() == 0
        assert weights(tmp_path) == [job.plain({2, 3, 8, 9, 12, 13}, accumulate=2)] * 2
        assert "ValueError: label out of range" in launch.shown
        damaged = re.search(r"OSError: sample (\d+) is damaged", launch.shown)[1]
        assert f"rank 1 can't load the sample at index {damaged} of " in launch.shown
        records = rows(launch.run_dir / "steps" / "rank0.jsonl")
        skipped = {r["step"] for r in records if r.get("batch", {}).get("skipped")}
        assert skipped == {2, 3, 8, 9, 12, 13}


@pytest.mark.end_to_end
def test_a_bug_that_fails_every_batch_ends_the_job_and_leaves_no_skip(tmp_path):
    tokens = (*ONE_NODE, "numerics=skip")
    with running(tmp_path, "ddp", *tokens, raises=list(range(3, job.STEPS))) as launch:
        assert launch.wait() == 1
        assert decisions(launch)[-1] == ("stop", 5)
        assert 'raise ValueError("label out of range")' in launch.shown
        assert saved_step(launch) == 3
        assert not StateStore(launch.run_dir / "state").recovery.skips


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("kind", "tokens", "accumulate"),
    [
        ("ddp", ONE_NODE, 2),
        ("ddp", (*ONE_NODE, "recovery.in_place=true"), 1),
        ("fsdp2", (*WITH_SPARE, "snapshot.slots=3"), 1),
        ("fsdp2", ("--local-nodes=2", "--nproc-per-node=1", "snapshot.lean=always"), 2),
    ],
    ids=["accumulation", "in_place", "spare", "lean"],
)
def test_verified_steps_are_not_computed_a_third_time(tmp_path, kind, tokens, accumulate):
    tokens = (*tokens, FAR_APART, NO_RESTARTS, "numerics=skip")
    with running(tmp_path, kind, *tokens, accumulate=accumulate, nan=[5], raises=[13]) as launch:
        assert launch.wait() == 0
        skipped = {4, 5, 12, 13} if accumulate == 2 else {5, 13}
        assert weights(tmp_path) == [job.plain(skipped, accumulate=accumulate)] * 2
        runs = runs_of_steps(tmp_path)
        # Rank 0 may begin one more step before it learns of a failure.
        assert max(runs[step] for step in runs.keys() - skipped - {6, 14}) == 2, runs


@pytest.mark.end_to_end
@pytest.mark.parametrize("snapshots", [FAR_APART, "snapshot=off"])
def test_a_job_that_stops_has_saved_all_updates_before_the_bad_one(tmp_path, snapshots):
    with running(tmp_path, "fsdp2", *ONE_NODE, snapshots, accumulate=2, nan=[11]) as launch:
        assert launch.wait() == 1
        assert (decisions(launch)[-1], saved_step(launch)) == (("stop", 11), 10)
    with running(tmp_path, "fsdp2", *ONE_NODE, snapshots, accumulate=2) as launch:
        assert launch.wait() == 0
        assert weights(tmp_path) == [job.plain(set(), accumulate=2)] * 2


@pytest.mark.end_to_end
def test_a_clean_replay_is_kept_without_waiting_for_the_schedule(tmp_path):
    faults = schedule("nan_once,at_step:9,rank:0", "sigkill,at_step:14,rank:1")
    with running(tmp_path, "ddp", *ONE_NODE, FAR_APART, faults) as launch:
        assert launch.wait() == 0
        assert decisions(launch) == [("replay", 9), ("transient", 9)]
        assert launch.events("incident")[-1]["restore"]["version"]["step"] == 11
        assert weights(tmp_path) == [job.plain(set())] * 2
