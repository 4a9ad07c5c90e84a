"""Today's code reads and resumes what each release stored (see store_run.py)."""

import gzip
import importlib.util
import json
import re
import shutil
from pathlib import Path

import pytest
import stored_job
import torch
from forked_script import DEEPSPEED, imported, python
from framework_runs import FRAMEWORKS
from launching import run_launch
from s3_server import endpoint_of
from store_run import (
    HOST,
    JOB,
    LAUNCH_OPTIONS,
    ONE_CPU_RANK,
    RELEASES,
    STOP_STEP,
    STORED_IN,
    WORKING_DIRECTORY,
    replace_in_files,
)

from ftrain.launch.cli import main
from ftrain.runtime.deepspeed import complete_tags, export, verify

CHECKPOINTS = {
    "kept": "run",
    "attach": "run",
    "unsaved": "run",
    "session": "run",
    "frozen": "run",
    "diloco": "run/group-0",
    "dcp": "checkpoints",
}


def each_stored(*kinds):
    """Run a test with each release's folder of these kinds."""
    found = [folder for kind in kinds for folder in sorted(RELEASES.glob(f"*/{kind}"))]
    assert {folder.name for folder in found} == set(kinds)
    cases = [pytest.param(f, id=f"{f.parent.name}-{f.name}") for f in found]
    return pytest.mark.parametrize("stored", cases)


def content(path):
    return gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()


def unpack(stored, folder):
    ignored = shutil.ignore_patterns("final-*")
    shutil.copytree(stored, folder, ignore=ignored, dirs_exist_ok=True)
    for path in list(folder.rglob("*.gz")):
        path.with_suffix("").write_bytes(content(path))
        path.unlink()
    replace_in_files(folder, {WORKING_DIRECTORY: str(folder)})
    shutil.copy(JOB, folder)
    (folder / stored_job.TO_THE_END).touch()


def resume(stored, folder, **expected):
    unpack(stored, folder)
    return launch_again(stored, folder, **expected)


def launch_again(stored, folder, **expected):
    options = *LAUNCH_OPTIONS[stored.name].split(), "launch.threads_per_rank=1"
    arguments = stored.name, STOP_STEP
    return run_launch(folder, *options, script=JOB.name, arguments=arguments, **expected)


def cli(capsys, *arguments, code=0):
    assert main([str(argument) for argument in arguments]) == code
    return capsys.readouterr().out


def load(path):
    return json.loads(path.read_text())


def plain_pytorch_run(skipped=()):
    parts = stored_job.build()
    for step, batch in enumerate(stored_job.global_batches()):
        if step not in skipped:
            stored_job.train_step(*parts, batch)
    return stored_job.describe(*parts)


def assert_resumed(stored, folder, rank=0, expected=None):
    """The restored state is exact. The first half of the run was computed on another CPU, so the
    final weights match an uninterrupted run only up to rounding."""
    assert load(folder / f"restored-{rank}.json") == load(stored / f"final-{rank}.json")
    found, expected = load(folder / f"final-{rank}.json"), expected or plain_pytorch_run()
    assert (found["step"], found["lr"]) == (expected["step"], expected["lr"])
    torch.testing.assert_close(found["weights"], expected["weights"], rtol=0, atol=1e-5)


@pytest.mark.end_to_end
@each_stored("session", "frozen")
def test_a_session_run_resumes_mid_epoch(stored, tmp_path, capsys):
    resume(stored, tmp_path)
    for rank in range(stored_job.RANKS):
        assert_resumed(stored, tmp_path, rank)
    report = cli(capsys, "report", tmp_path / "run")
    assert re.findall(r"launch \d.*exit code (\d+)", report) == ["75", "0"]


@pytest.mark.end_to_end
@each_stored("kept")
def test_a_run_resumes_with_its_kept_values_seed_and_skips(stored, tmp_path):
    resume(stored, tmp_path)
    steps = [step for step in range(stored_job.STEPS) if step not in stored_job.SKIPPED]
    for rank in range(stored_job.RANKS):
        assert_resumed(stored, tmp_path, rank, plain_pytorch_run(stored_job.SKIPPED))
        _, *others = load(tmp_path / f"final-{rank}.json")["others"]
        assert others == [38 * stored_job.BATCH_SIZE, steps, [38 * (1 + rank)] * 2, 38]


@each_stored("session", "frozen", "kept")
def test_a_copy_of_a_stored_run_does_not_change_its_checkpoints(stored, tmp_path, capsys):
    unpack(stored, tmp_path)
    run = tmp_path / "run"
    (run / "checkpoints").rename(tmp_path / "store")
    (run / "checkpoints").symlink_to(tmp_path / "store")
    copy = shutil.copytree(run, tmp_path / "copy", symlinks=True)
    assert main(["checkpoints", "prune", str(copy), "--keep-last=1"]) == 2
    assert f"belong to the run in {run}" in capsys.readouterr().err
    assert str(tmp_path / "store") in cli(capsys, "checkpoints", "prune", run, "--keep-last=1")


@pytest.mark.end_to_end
@each_stored("unsaved")
def test_a_stored_inventory_names_the_lost_value_and_no_other(stored, tmp_path):
    launch = resume(stored, tmp_path, resume_differs=True)
    (check,) = launch.events("resume")
    assert load(tmp_path / "restored-0.json") == load(stored / "final-0.json")
    named = set(re.findall(r"\b(decay|growth|offsets)\b", check["text"]))
    assert named == {"decay"}, check["text"]


@pytest.mark.end_to_end
@each_stored("attach")
def test_a_trainer_resumes_under_attach(stored, tmp_path, warm_imports):
    with warm_imports(*FRAMEWORKS):
        launch = resume(stored, tmp_path)
    assert_resumed(stored, tmp_path)
    (check,) = launch.events("resume")
    assert "the class of model" not in check["text"]  # the release had wrapped it in DDP
    # Its strings, which the release has stored in clear, are unchanged and now withheld.
    assert "lr_scheduler_type" not in launch.shown
    assert "'linear'" not in (tmp_path / "run/checkpoints/trainers.json").read_text()
    assert load(tmp_path / "final-0.json")["others"] == [stored_job.STEPS] * 2


@pytest.mark.end_to_end
@each_stored("diloco")
def test_a_diloco_run_resumes_with_a_pending_exchange(stored, tmp_path):
    resume(stored, tmp_path)
    for group in (0, 1):
        assert_resumed(stored, tmp_path, group, expected=load(stored / "undisturbed.json"))
    assert load(tmp_path / "final-0.json")["weights"] == load(tmp_path / "final-1.json")["weights"]


@pytest.mark.end_to_end
@each_stored("bucket")
def test_direct_uploads_resume_on_a_new_machine(stored, tmp_path, s3):
    unpack(stored, tmp_path)  # into the folder that the server shows
    machine = tmp_path / "machine"
    machine.mkdir()
    shutil.copy(JOB, machine)
    launch_again(stored, machine, env={"AWS_ENDPOINT_URL": endpoint_of(s3.uri("bucket"))})
    for rank in range(stored_job.RANKS):
        assert_resumed(stored, machine, rank)
    first, last = (
        load(*s3.folder.glob(f"bucket/checkpoints/*/{step}.json"))
        for step in (21, stored_job.STEPS)
    )
    assert first["extra"]["direct"]
    assert last["extra"]["direct"]
    assert last["run_id"] == first["run_id"]


def assert_whole_state_resumed(stored, folder):
    """As ``assert_resumed``, for the jobs that record whole tensors by name."""
    assert load(folder / "restored-0.json") == load(stored / "final-0.json")
    found, expected = load(folder / "final-0.json"), load(stored / "undisturbed.json")
    assert (found["step"], found["lr"]) == (stored_job.STEPS, expected["lr"])
    for part in ("weights", "optimizer"):
        torch.testing.assert_close(found[part], expected[part], rtol=0, atol=1e-5)


@pytest.mark.end_to_end
@each_stored("packed", "stages")
def test_a_sharded_run_resumes_on_its_layout(stored, tmp_path):
    resume(stored, tmp_path)
    assert_whole_state_resumed(stored, tmp_path)


@pytest.mark.end_to_end
@pytest.mark.skipif(not importlib.util.find_spec("torchao"), reason="torchao is not installed")
@each_stored("float8")
def test_a_float8_run_with_precomputed_scales_resumes(stored, tmp_path):
    resume(stored, tmp_path)
    assert_whole_state_resumed(stored, tmp_path)
    # Only the loss depends on the scales. In later steps, another CPU may round a weight to
    # another float8 value.
    first = load(stored / "final-0.json")["step"]
    found, expected = load(tmp_path / "final-0.json"), load(stored / "undisturbed.json")
    assert found["losses"][first] == pytest.approx(expected["losses"][first], abs=1e-6)


@each_stored("dcp")
def test_a_dcp_checkpoint_resumes(stored, tmp_path):
    unpack(stored, tmp_path)
    with imported():
        done = python(tmp_path, JOB.name, "dcp")
    assert done.returncode == 0, done.stderr
    assert_resumed(stored, tmp_path)


@pytest.mark.slow
@pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="deepspeed is not installed")
@pytest.mark.parametrize("kind", ["deepspeed", "zero_session"])
def test_a_deepspeed_tag_and_a_session_on_the_inner_optimizer_resume(kind, tmp_path, warm_imports):
    with warm_imports(*DEEPSPEED), imported(*DEEPSPEED, **ONE_CPU_RANK):
        for release in sorted(one.parent for one in RELEASES.glob(f"*/{kind}")):
            folder = tmp_path / release.name
            unpack(release / kind, folder)
            done = python(folder, JOB.name, kind, STOP_STEP)
            assert done.returncode == 0, done.stderr
            assert_resumed(release / kind, folder)


@pytest.mark.slow
@each_stored("deepspeed")
def test_a_deepspeed_tag_is_listed_verified_and_exported(stored, tmp_path):
    unpack(stored, tmp_path)
    assert list(complete_tags(tmp_path / "checkpoints")) == ["global_step20"]
    verify(tmp_path / "checkpoints", "global_step20")
    export(tmp_path / "checkpoints", "global_step20", tmp_path / "exported")
    (path,) = (tmp_path / "exported").rglob("mp_rank_00_model_states.pt")
    weights = torch.load(path, weights_only=True)["module"].values()
    assert [tensor.tolist() for tensor in weights] == load(stored / "final-0.json")["weights"]


@each_stored("diloco")
def test_status_and_report_read_the_fleet(stored, tmp_path, capsys):
    unpack(stored, tmp_path)
    assert cli(capsys, "status", tmp_path / "run", code=1).count("21 steps completed") == 2
    report = cli(capsys, "report", tmp_path / "run")
    assert re.findall(r"^(\d) +stopped and saved +21 ", report, re.M) == ["0", "1"]


@each_stored("session", "frozen", "kept")
def test_status_and_report_read_the_run(stored, tmp_path, capsys):
    unpack(stored, tmp_path)
    status = cli(capsys, "status", tmp_path / "run", code=1)  # 1: the job is not running
    assert "exit code 75" in status
    assert "21 steps" in status
    report = cli(capsys, "report", tmp_path / "run")
    assert "1 injected fault" in report
    assert re.search(r"incidents +1\n", report)
    node = 1 if stored.name == "frozen" else 0
    assert f"step 5: rank 1 (node {node}) died: SIGKILL" in report


@each_stored(*CHECKPOINTS)
def test_the_checkpoint_commands_read_it(stored, tmp_path, capsys):
    unpack(stored, tmp_path)
    source, final = tmp_path / CHECKPOINTS[stored.name], load(stored / "final-0.json")
    assert re.search(rf"^{final['step']} ", cli(capsys, "checkpoints", "list", source), re.M)
    assert "1 of 1" in cli(capsys, "checkpoints", "verify", source)
    assert "model" in cli(capsys, "checkpoints", "show", source)
    cli(capsys, "checkpoints", "export", "--to", "torch", source, tmp_path / "model.pt")
    exported = torch.load(tmp_path / "model.pt", weights_only=True)
    prefix = "model." if stored.name == "dcp" else ""
    model, *_ = stored_job.build()
    assert [exported[prefix + key].tolist() for key in model.state_dict()] == final["weights"]
    if stored.name == "frozen":
        assert torch.equal(exported["table"], stored_job.frozen_table())


def test_the_fixtures_hold_no_secret_host_name_or_absolute_path():
    assert set("".join(load(path)["secret"] for path in RELEASES.rglob("job.json"))) == {"0"}
    for path in filter(Path.is_file, RELEASES.glob("*/*/**/*")):
        text = content(path).decode("ascii", errors="replace")
        if "checkpoints" in path.parts:  # these are not edited, and name the folder of the job
            for inside in ("/trainer_output", "/run/checkpoints", ""):
                text = text.replace(f"{STORED_IN}{inside}", "")
        assert not re.findall(r"(?<![\w.])(?<!s3:/)/[a-z]{3,}/[\w.-]+", text), path
        assert set(re.findall(r"\b[0-9a-f]{64}\b", text)) <= {"0" * 64}, path
        hosts = re.findall(r'"\w*(?:host|hostname|address|bind)": ?"(?!0{36}-)([^":]+)', text)
        hosts += re.findall(r'"([^"]+) pid:\[', text)
        hosts += re.findall(r" on (\S+), pid \d", text)
        assert set(hosts) <= {"127.0.0.1", HOST}, path


def test_no_stored_run_hides_itself_from_git():
    assert not list(RELEASES.rglob(".gitignore"))
