"""Under each framework the values that carry over are saved, so a restart is exact."""

import re
from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, JOBS, start_python
from launching import launched
from s3_server import free_port

JOB = (JOBS / "unsaved_job.py").read_text()
NAMED = {
    "transformers": "Cooling._temperature",
    "lightning": "Net.previous",
    "accelerate": "scheduler completed_steps",
    "deepspeed": "memory",
}
pytestmark = pytest.mark.end_to_end


@pytest.fixture(autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


def prepare(folder, framework):
    folder.mkdir()
    (folder / "framework").write_text(framework)
    (folder / "train.py").write_text(JOB)
    return folder


def alone(folder):
    """What the script shows without a launcher."""
    variables = {}
    if (folder / "framework").read_text() == "deepspeed":
        variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        variables |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    output = {"stdout": PIPE, "stderr": STDOUT, "text": True}
    with start_python(folder, variables=variables, **output) as process:
        shown, _ = process.communicate()
    assert process.returncode == 0, shown
    return shown


@pytest.mark.parametrize("framework", NAMED)
def test_a_restart_of_the_unchanged_script_is_exact(tmp_path, framework):
    shown = alone(undisturbed := prepare(tmp_path / "undisturbed", framework))
    (names,) = re.findall(r"which steps change: (.*)", shown)
    assert set(names.split(", ")) == set(NAMED[framework].split())
    (prepare(killed := tmp_path / "killed", framework) / "kill").touch()
    lapses = ("final",) if framework == "accelerate" else ()  # it breaks after an update
    with launched(
        killed, JOB, "launch.threads_per_rank=1", checks=["exact"], lapses=lapses
    ) as launch:
        assert launch.wait(280) == 0
        assert "are in no snapshot" not in launch.shown
        (incident,) = launch.events("incident")
        assert incident["restore"]["level"] == "memory"
        assert (killed / "weights.json").read_text() == (undisturbed / "weights.json").read_text()
