"""ftrain knows a step ahead when a trainer will evaluate or save."""

import shutil
from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, JOBS, start_python


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
def test_the_trainer_does_what_was_expected(tmp_path, warm_imports, trainer):
    shutil.copy(JOBS / "next_steps_job.py", tmp_path / "train.py")
    output = {"stdout": PIPE, "stderr": STDOUT, "text": True}
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, trainer, **output) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
