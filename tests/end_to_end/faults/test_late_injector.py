"""A fault comes at its step, however late the injector is."""

import os
import signal

import pytest
from launching import launched, wait_for

from ftrain.comms.monitoring.events import read_events
from ftrain.launch.reporting.status import read_status

# The first step takes until the injector is stopped; all others take no time.
SCRIPT = """
import os, time, torch, ftrain
model = torch.nn.Linear(2, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=12).steps():
    open(f"began-{step}", "w").close()
    while not os.path.exists("go-on"):
        time.sleep(0.01)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
def test_ranks_wait_for_an_injector_that_stands_still(tmp_path):
    faults = (
        "faults.schedule=[{kind:sigkill,at_step:5},{kind:exit,at_step:8},{kind:exit,at_step:11}]"
    )
    with launched(tmp_path, SCRIPT, faults) as launch:
        wait_for((tmp_path / "began-0").exists)
        os.kill(injector := launch.pid_of("ftrain.recovery.injection"), signal.SIGSTOP)
        (tmp_path / "go-on").touch()
        wait_for(
            lambda: any(r.step >= 5 for n in read_status(launch.run_dir).nodes for r in n.ranks)
        )
        os.kill(injector, signal.SIGCONT)
        assert launch.wait() == 0
    ends = [e for e in read_events(launch.run_dir / "faults.jsonl") if e["kind"] == "fault_end"]
    assert [(end["fault"], end["step"]) for end in ends] == [
        ("sigkill", 5),
        ("exit", 8),
        ("exit", 11),
    ]


UNEVEN = """
import os, time, torch, ftrain
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=4).steps():
    torch.distributed.barrier()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if (step, os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, "1", "0"):
        time.sleep(1)
"""


@pytest.mark.end_to_end
def test_nodes_are_killed_together_although_one_reaches_the_step_later(tmp_path):
    faults = "faults.schedule=[{kind:node,node:0,at_step:2},{kind:node,node:1,at_step:2}]"
    with launched(tmp_path, UNEVEN, "--local-nodes=2", "snapshot=off", faults) as launch:
        assert launch.wait() == 0
    ends = [e for e in read_events(launch.run_dir / "faults.jsonl") if e["kind"] == "fault_end"]
    assert [(end["epoch"], end["step"]) for end in ends] == [(1, 2)] * 2
