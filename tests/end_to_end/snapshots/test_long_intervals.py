"""The default schedule through ``ftrain launch``, at intervals of hundreds of steps."""

import json
import re
from pathlib import Path

import long_interval_job
import pytest
import torch
from launching import PATIENT, Launch, wait_for
from prometheus_server import get
from s3_server import free_port

from ftrain.launch.cli import main
from ftrain.launch.reporting.status import read_status

JOB = Path(long_interval_job.__file__)
DAY = 86400

pytestmark = [pytest.mark.end_to_end, pytest.mark.waits]
# All that a healthy launch prints until it is stopped.  The waits appear on a slow machine.
HEALTHY = re.compile(
    r"\[node0 rank\d\] (?!.*(ftrain: |Warning: )).*"
    r"|ftrain: (run directory|metrics at|waiting for|SIGTERM: saving|stopped \(SIGTERM\)) .*"
    r"|snapshots take .* A failed rank restarts from memory, .*"
    r"|step [\d/]+( · .*)?"
    r"|step \d+ is checkpointed"
    r"|summary: \d+ steps in [^;]*; no incidents"
)


def launch_job(folder, fault, *tokens, **expected):
    tokens = "--nproc-per-node=2", "detection.slow_ratio=1000", *tokens  # a busy machine is no sign
    return Launch(folder, *tokens, script=JOB, arguments=[fault], settings=PATIENT, **expected)


def schedule_when(launch, condition):
    def found():
        schedule = launch.events("schedule") and read_status(launch.run_dir).protection.schedule
        return schedule if schedule and condition(schedule) else None

    return wait_for(found, 200)


def await_growth(launch):
    """Wait until the interval is longer than it was at less than half the assumed MTBF.

    That need not be the first interval: the budget lengthens it while the machine is busy.
    """
    seen = set()

    def has_grown(now):
        seen.add((now.snapshot_steps, now.mtbf_s))
        return any(now.snapshot_steps > steps and now.mtbf_s > 2 * mtbf_s for steps, mtbf_s in seen)

    try:
        schedule_when(launch, has_grown)
    except AssertionError as error:
        error.add_note(f"the intervals and MTBFs were {sorted(seen, key=lambda one: one[1])}")
        error.add_note(f"the launch showed:\n{launch.shown}")
        raise


def schedule_texts(launch):
    return "\n".join(event["text"] for event in launch.events("schedule"))


def stop(launch):
    launch.popen.terminate()
    assert launch.wait() == 75


def require_plain_weights(launch, skipped=-1):
    model, optimizer = long_interval_job.build()
    for step in range(launch.events("published")[-1]["version"]["step"]):
        if step != skipped:
            long_interval_job.loss_of(model, step).backward()
            optimizer.step()
            optimizer.zero_grad()
    exported = launch.folder / "weights.pt"
    assert (
        main(
            [
                "checkpoints",
                "export",
                "--to=torch",
                "--model-only",
                str(launch.run_dir),
                str(exported),
            ]
        )
        == 0
    )
    saved = torch.load(exported, weights_only=True)
    torch.testing.assert_close(saved, model.state_dict(), rtol=0, atol=0)


def test_the_interval_grows_is_kept_over_a_stop_and_shrinks_after_a_kill(tmp_path):
    with launch_job(tmp_path, "none", f"metrics.port={(port := free_port())}") as launch:
        await_growth(launch)
        wait_for(lambda: 'ftrain_assumed_mtbf_seconds{failure="any"}' in get(port, "/metrics"))
        last = schedule_when(launch, bool)
        stop(launch)
        assert "for now: the intervals grow while nothing fails" in schedule_texts(launch)
        assert [line for line in launch.shown.splitlines() if not HEALTHY.fullmatch(line)] == []
        assert launch.shown.count("snapshots take") == launch.shown.count("summary:") == 1

    path = launch.run_dir / "state" / "failure_history.json"
    history = json.loads(path.read_text())
    assert history["failures"]["count"] == 0
    assert history["trained_node_s"] >= last.mtbf_s - 0.5
    path.write_text(json.dumps(history | {"trained_node_s": history["trained_node_s"] + DAY}))

    with launch_job(tmp_path, "kill", "--continue", checks="exact") as launch:
        (incident,) = wait_for(lambda: launch.events("incident"), 200)
        assert incident["restore"]["level"] == "memory"
        assert incident["steps_recomputed"] == long_interval_job.GAP
        wait_for(lambda: len(launch.events("schedule")) > 1)
        stop(launch)
        before, after, *_ = (event["data"] for event in launch.events("schedule"))
        assert before["mtbf_s"] > DAY > 1000 > after["mtbf_s"]
        assert before["snapshot_steps"] > 2 * after["snapshot_steps"]
        assert "assuming a failure every 47.7 d" in schedule_texts(launch)
        require_plain_weights(launch)
    assert json.loads(path.read_text())["failures"]["count"] == 1


def test_costly_checkpoints_are_further_apart_except_after_a_launch_that_was_killed(
    tmp_path, capsys
):
    def interval_and_status(launch):
        """The first checkpoint is requested, because it would take five minutes to come."""
        schedule_when(launch, bool)
        before = len(launch.events("checkpoint_interval"))
        assert main(["save", str(launch.run_dir)]) == 0
        event, *_ = wait_for(lambda: launch.events("checkpoint_interval")[before:])
        capsys.readouterr()
        assert main(["status", str(launch.run_dir)]) == 0
        return event["data"], capsys.readouterr().out

    # The run has trained for two hours.
    (state := tmp_path / "run" / "state").mkdir(parents=True)
    (state / "failure_history.json").write_text(json.dumps({"trained_node_s": 7200}))
    with launch_job(tmp_path, "costly", "snapshot.lean=always") as launch:
        interval, status = interval_and_status(launch)
        assert 500 <= interval["every_s"] <= 1800
        assert "following their cost and the failure rate" in status
        assert "assuming a failure every 47.7 d" in status
        assert re.search("losing a node now costs .* back to the checkpoint of step", status)
        wait_for(
            lambda: f"checkpoints are written every {interval['every_s']:.0f} s" in launch.shown
        )
        launch.popen.kill()
        assert launch.gone_after(10.0)

    with launch_job(tmp_path, "costly", "snapshot.lean=always") as launch:
        interval, status = interval_and_status(launch)
        assert (interval["every_s"], interval["reason"]) == (300, "unsaved_launch")
        assert "every 5.0 min, because the previous launch ended without saving" in status
        stop(launch)
        require_plain_weights(launch)
    assert json.loads((state / "failure_history.json").read_text())["unsaved_launch"] == ""


def test_a_bad_batch_is_found_by_a_replay_of_hundreds_of_steps(tmp_path):
    with launch_job(tmp_path, "nan", "checkpoint.mtbf_s=1d", "numerics=skip") as launch:

        def skips():
            return [e["data"] for e in launch.events("numerics") if e["data"]["action"] == "skip"]

        (skip,) = wait_for(skips, 200)
        bad = int((tmp_path / "fault").read_text())
        assert skip["skip"] == {"step": bad, "count": 1, "runs_body": True}
        wait_for(lambda: any(r.step > bad + 1 for r in read_status(launch.run_dir).nodes[0].ranks))
        stop(launch)
        assert launch.events("numerics")[0]["data"]["step"] == bad
        replay, skipping = launch.events("incident")
        assert replay["steps_recomputed"] >= long_interval_job.GAP
        assert skipping["restore"]["version"]["step"] == bad
        require_plain_weights(launch, skipped=bad)
        assert "assuming a failure every 1.0 d" in schedule_texts(launch)
