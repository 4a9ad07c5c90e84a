"""The real clients of W&B and MLflow against servers that resume a run, stall and fail.

An attempt is a process with the wrappers and a history, but without a launch.
"""

import re
import shutil
from functools import partial

import pytest
from forked_script import imported, python
from tracker_servers import STALL, MlflowServer, WandbServer

pytestmark = pytest.mark.slow

ATTEMPT = """
import os
from pathlib import Path
import mlflow, wandb
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan, VersionId
from ftrain.runtime.extensions.trackers import mlflow_runs, wandb_runs
from ftrain.runtime.extensions.trackers.history import History

os.environ.update({variables})
history = History(Path("trackers"), 0, RestorePlan(RestoreLevel.MEMORY, VersionId(1, 0)))
wandb_runs.wrap(history, wandb)
mlflow_runs.wrap(history, mlflow.tracking.client)

def steps(count):
    for step in range(count):
        history.step_began(step)
        yield step
"""
WANDB = """
run = wandb.init(project="p", entity="e")
for step in steps({count}):
    run.log({{"value": step}})
"""
MLFLOW = """
client = mlflow.MlflowClient()
run = client.create_run("0").info
assert run.status == "RUNNING"
"""


@pytest.fixture(scope="module", autouse=True)
def _clients():
    clients = "wandb", "wandb.apis.public", "mlflow.tracking.client"
    with imported(*clients, "ftrain.runtime.extensions.trackers.history"):
        yield


def attempt(folder, server, source, code=0, **variables):
    """What the attempt has printed to stderr."""
    variables |= {f"WANDB_{name}_DIR": str(folder) for name in ("CACHE", "CONFIG", "DATA")}
    variables |= server.variables | {"MLFLOW_TRACKING_URI": server.url}
    (folder / "job.py").write_text(ATTEMPT.format(variables=variables) + source)
    done = python(folder, "job.py")
    assert done.returncode == code, done.stderr
    return done.stderr


def values(server):
    return [[row["value"] for row in rows] for rows in server.rows.values()]


CONFIG = """
assert not run.resumed and run.config.keys() == []
run.config.update({"pid": os.getpid(), "labels": {0: "no"}})
run.config.setdefaults({"default": os.getpid()})
assert run.config.default == os.getpid() and run.config.labels == {0: "no"}
run.config[f"only {os.getpid()}"] = 1
try:
    run.config.update({"pid": 0})
except wandb.sdk.lib.config_util.ConfigError:
    run.finish()
else:
    raise AssertionError("the script has changed its own value")
"""
OWN_RESUME = """
run = wandb.init(project="p", entity="e", id=run.id, resume="must")
assert run.resumed and run.config.pid == os.getpid()
"""


@pytest.mark.end_to_end
def test_a_wandb_run_survives_an_outage_and_looks_new_unless_the_script_resumes_it(tmp_path):
    with WandbServer() as server:
        attempt(tmp_path, server, WANDB.format(count=2) + CONFIG)
        server.fault = lambda kind, _: kind in ("RunResumeStatus", "UpsertBucket") and 400
        shown = attempt(tmp_path, server, WANDB.format(count=2), code=1)
        error = shown.partition("Traceback")[2]  # of the script's own call, as without ftrain
        assert "CommError" in error
        assert "resume status" not in error
        server.fault = lambda *_: None
        attempt(tmp_path, server, WANDB.format(count=4) + CONFIG + OWN_RESUME)
    assert values(server) == [[0, 1, 2, 3]]
    (config,) = server.runs.values()
    assert len([key for key in config if key.startswith("only")]) == 2


THREE_RUNS = """
for own_id in (None, None, "mine"):
    with wandb.init(project="p", entity="e", id=own_id, settings={settings}) as run:
        run.log({{"value": 0}})
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_wandb_starts_as_the_script_asked_if_the_resume_fails(tmp_path):
    with WandbServer() as server:
        attempt(tmp_path, server, THREE_RUNS.format(settings=None))
        deleted, stalled, own = server.runs
        faults = {
            ("UpsertBucket", deleted): 409,
            ("RunResumeStatus", stalled): STALL,
            ("RunResumeStatus", own): 400,
        }
        server.fault = lambda kind, body: faults.get((kind, body.get("name")))
        source = THREE_RUNS.format(settings="wandb.Settings(init_timeout=9)")
        shown = attempt(tmp_path, server, source)
    assert re.findall(r"W&B can't resume run (\w+)", shown) == [deleted, stalled, own]
    assert values(server) == [[0]] * 5


QUEUED = """
for step in steps(5):
    client.log_metric(run.run_id, "value", 1.0, step=step, synchronous=False)
    if step == 1 or (step == 4 and {flush}):
        mlflow.flush_async_logging()
history.close()
os.kill(os.getpid(), 9)
"""
AGAIN = """
for step in steps(5):
    metric = mlflow.entities.Metric("value", 1.0, 0, step)
    client.log_batch(run.run_id, [metric]).wait()
client.set_terminated(run.run_id)
"""


@pytest.mark.parametrize("fault", [STALL, 503])
def test_mlflow_gets_the_queued_values_that_it_had_not_taken_before_a_kill(tmp_path, fault):
    with MlflowServer() as server:
        server.fault = lambda _, body: any(m["step"] >= 2 for m in body["metrics"]) and fault
        attempt(tmp_path, server, MLFLOW + QUEUED.format(flush=fault != STALL), code=-9)
        assert server.steps("value") == [[0, 1]]
        server.fault = lambda *_: None
        attempt(tmp_path, server, MLFLOW + AGAIN, MLFLOW_ENABLE_ASYNC_LOGGING="true")
    assert server.steps("value") == [[0, 1, 2, 3, 4]]


def test_mlflow_reopens_a_run_with_one_request_or_else_creates_one(tmp_path):
    with MlflowServer() as server:
        attempt(tmp_path, server, MLFLOW)
        attempt(tmp_path, server, MLFLOW)
        assert server.requests == ["create", "get"]
        (first,) = server.runs.values()
        first["info"]["lifecycle_stage"] = "deleted"
        assert "it was deleted" in attempt(tmp_path, server, MLFLOW)
        for fault, reason in ((503, "INTERNAL_ERROR"), (STALL, "no response")):
            server.fault = lambda kind, _, fault=fault: kind == "get" and fault
            limit = "mlflow_runs._REOPEN_S = 0.1" if fault == STALL else ""
            shown = attempt(tmp_path, server, limit + MLFLOW)
            assert reason in shown.partition("can't be reopened")[2]
    assert len(server.runs) == 4


TRAVELLING = """
import shutil
history.travels = True
{opens}
history.restored({first}, history._plan)
for step in range({first}, {last}):
    history.step_began(step)
    {logs}
    if step == 4 and not os.path.exists("uploaded"):
        history._files.flush(60)
        shutil.copytree("trackers", "uploaded")
"""


def lose_the_newest_record(folder):
    shutil.copytree(folder / "uploaded", folder / "trackers", dirs_exist_ok=True)


@pytest.mark.end_to_end
@pytest.mark.parametrize("step", ["None", "step"])
def test_wandb_has_each_row_once_whether_the_record_or_the_server_is_behind(tmp_path, step):
    opens = 'run = wandb.init(project="p", entity="e")'
    script = partial(TRAVELLING.format, opens=opens, logs=f"run.log(dict(value=step), {step})")
    with WandbServer() as server:
        attempt(tmp_path, server, script(first=0, last=8) + "run.finish()")
        lose_the_newest_record(tmp_path)
        attempt(tmp_path, server, script(first=3, last=12) + "run.finish()")
        assert values(server) == [list(range(12))]
        (rows,) = server.rows.values()
        del rows[9:]  # they were still in the lost machine's buffer
        attempt(tmp_path, server, script(first=6, last=14) + "run.finish()")
        assert values(server) == [list(range(14))]
        lose_the_newest_record(tmp_path)  # and a snapshot is newer than the record
        attempt(tmp_path, server, script(first=14, last=16) + "run.finish()")
    assert values(server) == [list(range(16))]


@pytest.mark.end_to_end
def test_mlflow_has_each_value_once_although_the_record_is_behind(tmp_path):
    logs = 'mlflow.log_metric("a", os.getpid(), step); mlflow.log_metrics({"b": step}, step // 5)'
    script = partial(TRAVELLING.format, opens='mlflow.start_run(experiment_id="0")', logs=logs)
    with MlflowServer() as server:
        attempt(tmp_path, server, script(first=0, last=8))
        lose_the_newest_record(tmp_path)
        attempt(tmp_path, server, script(first=3, last=12))
    assert server.steps("a") == [list(range(12))]
    assert server.steps("b") == [[step // 5 for step in range(12)]]
