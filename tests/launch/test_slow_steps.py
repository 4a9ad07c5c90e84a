"""Steps that work for longer than the hang timeouts, while a peer waits in a collective."""

import pytest
from launching import launched

SOURCE = """
import ctypes, time
import torch, torch.distributed as dist, ftrain

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10)
native = ctypes.PyDLL(None)  # its calls hold the GIL
for step, _ in session.steps():
    loss = model(torch.ones(4))
    if dist.get_rank() == 1 and step == 0:  # as torch.compile
        end_s = time.monotonic() + 7
        while time.monotonic() < end_s:
            sum(range(100_000))
            time.sleep(0.004)
    if dist.get_rank() == 1 and step == 4:  # as a kernel library waits for nvcc
        native.system(b"timeout --foreground 6 sh -c 'while :; do sleep 0.002; done'")
    if dist.get_rank() == 1 and step == 8:  # only waiting tells this from a hang
        native.system(b"sleep 3.5" if ftrain.attempt().number > 1 else b"sleep 600")
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_work_is_no_hang_and_a_step_that_timed_out_gets_longer(tmp_path):
    timeouts = "detection.hang_s=3.6", "detection.hang_steps=0.001", "detection.user_stall_s=5"
    with launched(
        tmp_path, SOURCE, "--local-nodes=2", *timeouts, "detection.user_warn_s=4"
    ) as launch:
        assert launch.wait(240) == 0
    [incident] = launch.events("incident")
    assert incident["step"] == 8
    assert incident["cause"].endswith("without CPU time or I/O (detection.hang_s)")
    assert "it is working, which delays the restart (detection.user_stall_s)" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_the_warning_does_not_interrupt_a_system_call(tmp_path):
    source = """
import ctypes, torch, ftrain
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=2).steps():
    assert ctypes.CDLL(None).poll(None, 0, 4000 * step) == 0
    optimizer.step()
"""
    with launched(tmp_path, source, "detection.user_warn_s=1", "--max-restarts=0") as launch:
        assert launch.wait() == 0
    assert 'train.py", line 6' in launch.shown  # the stack
