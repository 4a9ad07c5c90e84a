"""A trainer loses no more than a step, although its scheduled snapshots are hundreds apart."""

import pytest
from framework_runs import _prepare, _results, libraries_for, plain
from launching import PATIENT, Launch, wait_for

from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = pytest.mark.end_to_end
SCRIPT = "long_intervals_job.py"
TOKENS = ("--nproc-per-node=2", "launch.threads_per_rank=1", "checkpoint.mtbf_s=604800")


def launch_with(folder, options, event, *tokens, **expected):
    _prepare(folder, SCRIPT, {**options, "event": event})
    return Launch(folder, *TOKENS, *tokens, settings=PATIENT, **expected)


def saved_step(folder):
    return DurableStore(folder / "run/checkpoints").versions()[0].version.step


@pytest.mark.parametrize(
    ("framework", "by", "step"),
    [
        ("huggingface", "steps", 170),
        ("huggingface", "epochs", 150),
        ("lightning", "steps", 170),
        ("lightning", "epochs", 150),
        ("lightning", "stream", 150),
    ],
)
def test_a_stop_in_an_evaluation_and_a_kill_after_a_save(
    tmp_path, warm_imports, framework, by, step
):
    options, folder = {"framework": framework, "by": by}, tmp_path / "job"
    with warm_imports(*libraries_for(framework)):
        expected = plain(tmp_path / "plain", SCRIPT, **options)
        event = ["evaluation", step, "wait"]
        with launch_with(folder, options, event, "launch.stop_grace_s=10") as launch:
            wait_for(lambda: (folder / "waits").exists() or launch.popen.poll() is not None, 280)
            launch.popen.terminate()
            assert launch.wait() == 75
        assert saved_step(folder) == step - 1

        with launch_with(folder, options, ["saved", 220, "kill"]) as launch:
            assert launch.wait(280) == 0
            (incident,) = launch.events("incident")
            assert incident["restore"]["version"]["step"] == 219
            (moved,) = (folder / "run/checkpoints/trainer_files").glob("*220*.undone")
            assert f"was moved to {moved}" in launch.shown
            assert 220 <= launch.events("published")[0]["version"]["step"] < 440
    assert _results(folder) == expected


@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_a_callback_ends_the_run_where_it_is_saved(tmp_path, warm_imports, framework):
    options, folder = {"framework": framework, "by": "steps"}, tmp_path / "job"
    events = [
        ["step end", 90, "exit"],
        ["evaluation", 170, "exit"],
        ["before update", 215, "exit"],
        ["epoch end", 300, "exit"],
        ["flag", 410, "stop"],
    ]
    with warm_imports(*libraries_for(framework)):
        expected = plain(tmp_path / "plain", SCRIPT, **options)
        for event in [*events, ["nowhere", 450, ""]]:
            with launch_with(folder, options, event) as launch:
                assert launch.wait(280) == 0
                assert saved_step(folder) == event[1]
    assert _results(folder) == expected
