"""What Accelerate does around a Session that starts again: numbered checkpoints, and its search."""

from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, start_python

SCRIPT = """
import os
import accelerate, pytest, torch, ftrain
from accelerate.utils import ProjectConfiguration, find_executable_batch_size

class Failure(Exception):
    pass

def set_up(name, **options):
    project = ProjectConfiguration(name, automatic_checkpoint_naming=True, **options)
    accelerator = accelerate.Accelerator(cpu=True, project_config=project)
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    config = [f"launch.run_dir={name}-run", "checkpoint.every_steps=1"]
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=8, config=config)
    return accelerator, model, optimizer, session

def train(name, fail_at=None, **options):
    accelerator, model, optimizer, session = set_up(name, **options)
    try:
        for step, _ in session.steps():
            if step == fail_at:
                raise Failure
            accelerator.backward(model(torch.ones(4)).sum())
            optimizer.step()
            if step % 2:
                accelerator.save_state()
    finally:
        session.close()
    return sorted(os.listdir(f"{name}/checkpoints"))

for name, limit in (("all", None), ("two", 2)):
    with pytest.raises(Failure):
        train(name, fail_at=5, total_limit=limit)
    numbers = range(4)[-(limit or 4):]
    assert train(name, total_limit=limit) == [f"checkpoint_{number}" for number in numbers]

# Accelerate's own error keeps a run out of an earlier one's folder, also after a restart.
os.makedirs("used/checkpoints/checkpoint_0")
os.utime("used/checkpoints/checkpoint_0", (1, 1))
for _ in range(2):
    with pytest.raises(ValueError, match="already exists"):
        train("used")

@find_executable_batch_size(starting_batch_size=8)
def search(size, name, fits):
    *_, session = kept[size] = set_up(name)
    if size > fits:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    session.close()

kept = {}
search("fits", 8)
with pytest.raises(ftrain.SessionError, match="find_executable_batch_size is not supported"):
    search("too large", 4)
kept[8][-1].close()
"""


@pytest.mark.slow
def test_numbering_continues_and_a_second_batch_size_is_refused(tmp_path, warm_imports):
    (tmp_path / "train.py").write_text(SCRIPT)
    output = {"stdout": PIPE, "stderr": STDOUT, "text": True}
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, **output) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
