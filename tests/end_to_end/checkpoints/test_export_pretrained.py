"""Exports of Transformers and PEFT models, loaded by those libraries."""

import importlib.util
import subprocess

import pytest
from framework_runs import FRAMEWORKS, start_python
from locations import SCRIPTS

JOB = SCRIPTS / "frameworks/pretrained_job.py"


@pytest.mark.end_to_end
@pytest.mark.timeout(300)
@pytest.mark.skipif(importlib.util.find_spec("peft") is None, reason="peft is not installed")
def test_exports_load_as_they_are_and_compute_what_was_trained(tmp_path, warm_imports):
    (tmp_path / "train.py").write_text(JOB.read_text())
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, stdout=subprocess.PIPE) as process:
        try:
            printed = process.communicate(timeout=250)[0]
        finally:
            process.kill()
    assert process.returncode == 0
    assert printed.count(b"passed ") == 6
