"""FP8 jobs restart exactly under each framework, with stand-ins for Transformer Engine."""

import json
import shutil

import pytest
import te_job
import te_stand_ins as te
from framework_runs import libraries_for, start_python
from launching import rows, run_launch

from ftrain.launch.reporting.status import read_status, status_text

pytestmark = pytest.mark.end_to_end

KILL = "faults.schedule=[{kind:sigkill,at_step:8,rank:0}]"
CONSENT = {te.CONSENT: "1"}


@pytest.fixture
def folder(tmp_path):
    shutil.copy(te_job.__file__, tmp_path / "train.py")
    shutil.copy(te.__file__, tmp_path)
    return tmp_path


def result(folder):
    found = json.loads((path := folder / "result.json").read_text())
    path.unlink()
    return found


def without_launcher(folder, *arguments):
    with start_python(folder, *arguments, variables=CONSENT) as job:
        assert job.wait(200) == 0
    return result(folder)


@pytest.mark.parametrize("loop", ["huggingface", "accelerate", "lightning"])
def test_a_killed_job_ends_as_without_ftrain(folder, warm_imports, loop):
    with warm_imports(*libraries_for(loop)):
        expected = without_launcher(folder, loop, "plain")
        launch = run_launch(folder, KILL, arguments=[loop], env=CONSENT, checks="exact")
    found = result(folder)
    assert found["weights"] == expected["weights"]
    assert "fp8_meta" not in launch.shown
    # Of two layers: the snapshots from step 9 on, and a trainer's copy of the restored state.
    assert found["pickle"] == 2 * (6 + (loop != "accelerate"))


def test_trainer_completes_its_step_instead_of_reading_extra_state_in_advance(folder, warm_imports):
    with warm_imports(*libraries_for("huggingface")):
        expected = without_launcher(folder, "stopped_trainer", "plain")
        stopped, resumed = (without_launcher(folder, "stopped_trainer") for _ in range(2))
    assert stopped["pickle"] == 2 * (3 + 1)  # a process's first steps, and the stop
    assert stopped["weights"] != resumed["weights"] == expected["weights"]


def test_missing_consent_is_notified_and_a_refused_restart_keeps_the_state(folder):
    expected = without_launcher(folder, "session", "plain")
    notify = "notify.command=tee -a sent"
    first = run_launch(folder, KILL, notify, arguments=["session"], code=2, cannot_restart=True)
    (warning,) = first.events("cannot_restart")
    assert rows(folder / "sent")[0]["kind"] == "cannot_restart"
    assert warning["text"] in first.shown
    assert warning["text"] in status_text(read_status(first.run_dir), single_job=True)
    assert len(first.events("formation")) == 2
    assert ["was refused" in one["text"] for one in first.events("error")] == [True]
    second = run_launch(folder, arguments=["session"], code=2)
    assert len(second.events("formation")) == 1
    assert ["was refused" in one["text"] for one in second.events("error")] == [True]
    assert "resumes at step 6" in run_launch(folder, arguments=["session"], env=CONSENT).shown
    assert result(folder)["weights"] == expected["weights"]
