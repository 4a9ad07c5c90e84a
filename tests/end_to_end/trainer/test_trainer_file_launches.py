"""After kills, a trainer's own checkpoints are those of an undisturbed run."""

import shutil
from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, JOBS, start_python


@pytest.mark.end_to_end
@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
def test_the_files_are_those_of_an_undisturbed_run(tmp_path, warm_imports, trainer):
    shutil.copy(JOBS / "trainer_files_job.py", tmp_path / "train.py")
    output = {"stdout": PIPE, "stderr": STDOUT, "text": True}
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, trainer, **output) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
    assert "there is no copy" not in shown
    assert "is missing" not in shown
    assert "turned off" not in shown
