"""Trackers show one run over the restarts of real jobs, with each step once."""

import pytest
import test_trackers
from framework_runs import FRAMEWORKS, JOBS
from launching import launched
from tracker_readers import mlflow_rows, mlflow_values, tensorboard_values, wandb_runs
from tracker_servers import MlflowServer, WandbServer

OPTIONS = ("launch.threads_per_rank=1", "snapshot.finish_capture_s=10")


_local = test_trackers._local


@pytest.mark.end_to_end
def test_a_script_has_one_run_over_two_kills_and_a_second_launch(tmp_path):
    source = (JOBS / "trackers_job.py").read_text()
    tokens = ("--continue", "--nproc-per-node=2", *OPTIONS)
    with WandbServer() as server:
        for steps in (10, 12):
            options = {"arguments": [f"steps={steps}"], "env": server.variables}
            with launched(tmp_path, source, *tokens, **options) as launch:
                assert launch.wait(280) == 0
    assert "MLflow keeps '10' as parameter 'steps', which is now '12'" in launch.shown
    assert "'timers'" not in launch.shown  # only its address differs
    assert len(list(tmp_path.glob("killed*"))) == 2
    by_step, by_epoch = ([(step // every, step) for step in range(12)] for every in (1, 5))
    own = wandb_runs(tmp_path)["mine"]
    assert [row.get("value", "page") for row in own] == ["page", *range(12)]
    (run,) = server.rows.values()
    assert [(row["_step"], row["value"]) for row in run] == by_step
    assert mlflow_rows(tmp_path, "SELECT status FROM runs") == [("FINISHED",)]
    assert mlflow_values(tmp_path, "value") == by_step
    assert mlflow_values(tmp_path, "by_epoch") == by_epoch
    (events,) = tmp_path.glob("runs/*")
    assert tensorboard_values(events, "value") == by_step
    assert tensorboard_values(tmp_path / "mine", "value") == by_epoch
    (output,) = tmp_path.glob("outputs/*/*")
    assert (output / "starts").read_text().count("0") >= 4
    assert "`import wandb` is not preloaded" not in launch.shown


@pytest.mark.end_to_end
def test_trainer_and_lightning_have_one_run_over_a_kill(tmp_path, warm_imports):
    source = (JOBS / "tracked_trainer_job.py").read_text()
    for name, first, events, tag, counter in (
        ("trainer", 1, "output/runs/*", "train/loss", "train/global_step"),
        ("lightning", 0, "lightning_logs/*", "loss", "trainer/global_step"),
    ):
        (folder := tmp_path / name).mkdir()
        with MlflowServer() as server, warm_imports(*FRAMEWORKS):
            server.fault = lambda _, body: (
                any(m["step"] == 8 for m in body.get("metrics", ())) and 503
            )
            uri = server.url if name == "trainer" else "sqlite:///mlflow.db"
            options = {"arguments": [name, uri], "env": server.variables}
            with launched(folder, source, *OPTIONS, **options) as job:
                assert job.wait(280) == 0
        assert (folder / "killed").exists()
        steps = list(range(first, first + 8))
        (run,) = wandb_runs(folder).values()
        assert [row[counter] for row in run if tag in row] == steps
        (written,) = folder.glob(events)
        assert [step for step, _ in tensorboard_values(written, tag)] == steps
        if name == "trainer":  # it logs asynchronously, so the server's failure is only printed
            assert "Failed to log run data" in job.shown
            assert server.steps("loss") == [steps[:-1]]
        else:
            assert len(mlflow_rows(folder, "SELECT * FROM runs")) == 1
            assert [step for step, _ in mlflow_values(folder, "loss")] == steps
