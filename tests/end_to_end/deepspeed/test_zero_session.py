"""DeepSpeed under a Session, against the same script without ftrain."""

import importlib.util
import json
import shutil
from contextlib import ExitStack

import pytest
from forked_script import DEEPSPEED
from framework_runs import FRAMEWORKS, start_python
from launching import run_launch
from locations import ROOT, SCRIPTS
from s3_server import free_port

JOB, CHECKS = SCRIPTS / "frameworks/zero_session_job.py", SCRIPTS / "frameworks/zero_checks_job.py"
pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        importlib.util.find_spec("deepspeed") is None, reason="deepspeed is not installed"
    ),
]


@pytest.fixture(autouse=True)
def warm(request, warm_imports):
    with warm_imports(*FRAMEWORKS if "from_pretrained" in request.node.name else DEEPSPEED):
        yield


def without_launcher(folder, ranks, script, *arguments):
    """Run ranks with the variables of DeepSpeed's launcher."""
    (folder / "train.py").write_text(script.read_text())
    shutil.copy(JOB, folder)  # which the checks import
    shared = {"WORLD_SIZE": str(ranks), "LOCAL_SIZE": str(ranks)}
    shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    with ExitStack() as stack:
        log, processes = stack.enter_context((folder / "log").open("w")), []
        for rank in map(str, range(ranks)):
            place = shared | {"RANK": rank, "LOCAL_RANK": rank}
            process = start_python(folder, *arguments, variables=place, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        codes = [process.wait(300) for process in processes]
        assert codes == [0] * ranks, (folder / "log").read_text()[-4000:]


def launch(folder, *tokens, **expected):
    """What a launch printed, and its incidents."""
    tokens = ("launch.preload=[deepspeed]", *tokens)
    done = run_launch(folder, *tokens, script=None, timeout_s=350, **expected)
    return done.shown, done.events("incident")


def assert_same_as_without_ftrain(folder, ranks, variants):
    without_launcher(folder, ranks, JOB, "plain", *variants, "--plain")
    for rank in range(ranks):
        found, expected = (
            json.loads((folder / f"{out}.{rank}.json").read_text()) for out in ("out", "plain")
        )
        assert found == expected
    return expected


@pytest.mark.parametrize(
    "variants",
    [
        "0-fp32 0-bf16-fused 1-bf16-accum32 2-fp32-robin 2-fp16 3-bf16-offload",
        pytest.param("1-fp32 2-bf16 3-fp32", marks=pytest.mark.soak),
        pytest.param(
            "0-fp16 0-bf16 1-bf16 2-fp32 2-bf16-offload 3-fp16 3-bf16",
            marks=pytest.mark.soak,
        ),
    ],
)
@pytest.mark.end_to_end
def test_kills_in_an_epoch_in_an_accumulation_and_between_epochs_change_nothing(tmp_path, variants):
    kills = ("--kill", "step12", "epoch1", "step19")
    options = ("--nproc-per-node", "2", JOB, "out", *variants.split(), *kills)
    checks = ["exact", "restored", "exact"]  # the end of an epoch is saved
    shown, incidents = launch(tmp_path, "snapshot.every_steps=8", *options, checks=checks)
    assert [incident["restore"]["level"] for incident in incidents] == ["memory"] * 3
    assert [incident["restore"]["version"]["step"] for incident in incidents] == [8, 14, 16]
    assert "changed between the start of a step" not in shown
    for variant, found in assert_same_as_without_ftrain(tmp_path, 2, variants.split()).items():
        assert found["steps"][:2] == [10, 21]
        assert (0 < found["skipped"] < 10) == (variant in ("2-fp16", "3-fp16"))


@pytest.mark.end_to_end
def test_zero_3_is_rebuilt_from_parity_after_a_node_kill(tmp_path):
    faults = ("faults=kill_node", "faults.node=1", "faults.at_step=11")
    # The ranks wait for parity, so that there is some when the node is lost.
    bounded = ("snapshot.parity_lag_max=1", "snapshot.parity_wait_share_max=1")
    job = (JOB, "out", "3-bf16", "--pause-s", "0.1")
    _, incidents = launch(tmp_path, "--local-nodes", "3", *faults, *bounded, *job, update_steps=2)
    assert [incident["restore"]["level"] for incident in incidents] == ["parity"]
    assert incidents[0]["restore"]["version"]["step"] > 0
    assert_same_as_without_ftrain(tmp_path, 3, ["3-bf16"])


@pytest.mark.end_to_end
def test_checkpoints_are_resharded_exported_imported_and_refused(tmp_path):
    checks = (
        "save",
        "export_and_import",
        "stop_and_resume",
        "refusals",
        "warn_of_unsaved_state",
        "find_the_rank_without_a_launchers_variables",
        "load_weights_from_the_checkpoint_engine",
    )
    without_launcher(tmp_path, 2, CHECKS, *checks)
    without_launcher(tmp_path, 3, CHECKS, "load")


@pytest.mark.end_to_end
def test_lasting_overflows_are_reported(tmp_path):
    without_launcher(tmp_path, 2, CHECKS, "report_lasting_overflows")


@pytest.mark.end_to_end
def test_from_pretrained_loads_exports_of_ddp_fsdp2_and_zero_3(tmp_path):
    without_launcher(tmp_path, 2, CHECKS, "export_sharded_transformers_models")


@pytest.mark.end_to_end
def test_the_example_learns_through_a_kill(tmp_path):
    example = ROOT / "examples" / "deepspeed_zero.py"
    faults = ("faults=kill_rank", "faults.at_step=20")
    shown, (incident,) = launch(
        tmp_path, "--nproc-per-node=2", *faults, example, "--steps=60", checks="exact"
    )
    assert "are in no snapshot" not in shown
    assert incident["restore"]["level"] == "memory"
    records = map(json.loads, (tmp_path / "run/steps/rank0.jsonl").read_text().splitlines())
    losses = {record["step"]: record["loss"] for record in records if record["kind"] == "step"}
    assert losses[59] < losses[0] - 1


@pytest.mark.end_to_end
def test_the_checkpoint_engine_reports_where_a_script_without_a_session_resumes(tmp_path):
    options = ("--stage", "3", "--accumulate", "2", "--save-every", "5", "--wait-at", "5")
    job = (SCRIPTS / "frameworks/deepspeed_job.py", *options, "--folder", "tags", "--out", "out")
    faults = ("faults=kill_rank", "faults.rank=1", "faults.at_step=8", "faults.phase=optimizer")
    shown, (incident,) = launch(tmp_path, "--nproc-per-node", "2", *faults, *job)
    lost = incident["step"] - 5
    assert lost in (3, 4)  # rank 0 may have updated its partition
    assert incident["text"].endswith(f"the script resumed at step 5, {lost} steps lost.")
    assert "DeepSpeed resumes at step 5" in shown
    assert "summary: 12 optimizer steps in " in shown
