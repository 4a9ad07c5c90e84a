"""A loop that stops below its limit continues at the next launch."""

import shutil
from subprocess import PIPE, STDOUT

import pytest
from framework_runs import JOBS, libraries_for, start_python
from launching import launched

pytestmark = pytest.mark.end_to_end

OWN_HANDLER = """
import os, signal, time, torch, ftrain

def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.Adam(model.parameters())

def update(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(4)).square().sum().backward()
    optimizer.step()

signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
model, optimizer = build()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=12)
first = session.step
for step, _ in session.steps():
    if (first, step) == (0, 4):
        signal.raise_signal(signal.SIGTERM)
    if (first, step) == (4, 8):  # the signal reaches only the launcher's side
        os.kill(os.getppid(), signal.SIGTERM)
        while not session._lifecycle.stopping:
            time.sleep(0.01)
        break
    if signals:
        break
    update(model, optimizer)
else:
    signal.raise_signal(signal.SIGTERM)  # nothing is left to requeue
    plain = build()
    for _ in range(12):
        update(*plain)
    assert first == 8 and torch.equal(model.weight, plain[0].weight)
"""


@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
def test_only_limits_and_early_stopping_end_a_run(tmp_path, warm_imports, trainer):
    shutil.copy(JOBS / "pauses_job.py", tmp_path / "train.py")
    output = {"stdout": PIPE, "stderr": STDOUT, "text": True}
    with warm_imports(*libraries_for(trainer)), start_python(tmp_path, trainer, **output) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
    assert "stopped at step 5, below its limit" in shown
    assert "stopped at step 16" not in shown


def test_a_session_loop_that_breaks_after_a_stop_signal_is_requeued(tmp_path):
    for code in (75, 75, 0):
        with launched(tmp_path, OWN_HANDLER, checks=[]) as launch:
            assert launch.wait() == code
