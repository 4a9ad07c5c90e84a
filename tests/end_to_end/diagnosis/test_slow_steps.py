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


GENERATING = """
import ctypes, time
import torch, torch.distributed as dist, ftrain

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)

class Rollouts(torch.utils.data.IterableDataset):
    def __iter__(self):
        for step in range(20):
            if rank == 0 and step in (4, 7, 10, 13):  # no collective comes between these
                time.sleep(6)
            yield torch.ones(4)

data = torch.utils.data.DataLoader(Rollouts(), batch_size=None)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=20)
for step, batch in session.steps():
    # A hang of another kind. It is a loop, because the request for its stack interrupts the sleep.
    while rank == 1 and step == 17 and ftrain.attempt().number == 2:
        ctypes.PyDLL(None).sleep(600)
    model(batch).backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_wait_that_has_ended_gets_as_long_at_later_steps_and_in_a_fast_forward(tmp_path):
    """After the second restart, the fast-forward's waits add up to more than user_stall_s."""
    timeouts = "detection.hang_s=3", "detection.loader_stall_s=3", "detection.user_stall_s=10"
    with launched(tmp_path, GENERATING, "--local-nodes=2", *timeouts) as launch:
        assert launch.wait(280) == 0
    first, second = launch.events("incident")
    assert (first["step"], second["step"]) == (4, 17)
    assert first["cause"].endswith("(detection.loader_stall_s)")
    assert second["cause"].endswith("without CPU time or I/O (detection.hang_s)")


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
