"""The exit codes of ``ftrain launch`` in every release, which job schedulers act on."""

import signal

import pytest
from launching import launched, wait_for

TRAINS = """
import time, torch, ftrain
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6).steps():
    optimizer.step()
    if step == 2:
        print("READY", flush=True)
    time.sleep(0.01)
"""
HANGS = "import time; print('READY', flush=True); time.sleep(600)"
TWO_INTERRUPTS = [("READY", signal.SIGINT), ("stopping", signal.SIGINT)]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("code", "option", "script", "signals"),
    [
        pytest.param(0, "--nnodes=1", "", [], id="finished"),
        pytest.param(1, "--max-restarts=0", "raise SystemExit(3)", [], id="failed"),
        pytest.param(2, "--no-such-option", "", [], id="usage"),
        pytest.param(75, "--nnodes=1", TRAINS, [("READY", signal.SIGTERM)], id="stopped"),
        pytest.param(130, "--nnodes=1", HANGS, TWO_INTERRUPTS, id="forced"),
    ],
)
def test_exit_code(code, option, script, signals, tmp_path):
    with launched(tmp_path, script, option, settings=()) as launch:
        for awaited, number in signals:
            wait_for(lambda awaited=awaited: awaited in launch.shown)
            launch.popen.send_signal(number)
        assert launch.wait() == code
