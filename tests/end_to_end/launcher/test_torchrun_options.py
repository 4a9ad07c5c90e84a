"""torchrun's options and variables, compared with torchrun itself."""

import json
import signal
import sys

import pytest
from forked_script import imported, python
from launching import launched, run_launch, wait_for

SHOWS_ENVIRONMENT = """
import json, os, sys
with open(f"{sys.argv[1]}{os.environ['RANK']}.json", "w") as file:
    json.dump(dict(os.environ), file)
print("loss 1 of", os.environ["RANK"])
print("other of", os.environ["RANK"])
"""
RUNS_TORCHRUN = "import sys; from torch.distributed.run import main; main(sys.argv[1:])"
# Only their presence is compared: each launcher has its own store and log directory.
OWN = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE"}


@pytest.mark.end_to_end
def test_ranks_get_the_environment_and_the_logs_of_torchrun(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SHOWS_ENVIRONMENT)
    variables = {"CUDA_VISIBLE_DEVICES": "5,3", "OMP_NUM_THREADS": "1", "PET_NPROC_PER_NODE": "2"}
    (tmp_path / "torchrun.py").write_text(
        f"import os, json; os.environ.update({variables})\n"
        f"with open('before.json', 'w') as file: json.dump(dict(os.environ), file)\n{RUNS_TORCHRUN}"
    )
    line = ["--role=trainer", "--rdzv-id=job7", "--max-restarts=2", "--virtual-local-rank"]
    line += ["--master-port=0", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    line += ["--local-addr=127.0.0.1", "--tee=3", "--local-ranks-filter=1"]
    line += ["--duplicate-stdout-filters=loss", "--monitor-interval=0.05"]
    with imported():
        done = python(tmp_path, "torchrun.py", *line, "--log-dir=logs", "train.py", "theirs")
    assert done.returncode == 0, done.stderr
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    launch = run_launch(tmp_path, *line, arguments=["ours"])
    before = json.loads((tmp_path / "before.json").read_text())
    for rank in (0, 1):
        theirs, ours = (
            json.loads((tmp_path / f"{name}{rank}.json").read_text()) for name in ("theirs", "ours")
        )
        set_by_torchrun = {name for name, value in theirs.items() if before.get(name) != value}
        set_by_torchrun.discard("TORCHELASTIC_SIGNALS_TO_HANDLE")  # read by torchrun's own agent
        assert {"RANK", "ROLE_NAME", "CUDA_VISIBLE_DEVICES"} <= set_by_torchrun <= set(ours)
        handling = "TORCH_NCCL_ASYNC_ERROR_HANDLING"  # with 1, a rank trains on after an abort
        assert (theirs[handling], ours[handling]) == ("1", "3")
        compared = (set_by_torchrun - OWN - {handling}) | set(variables)
        assert {name: ours[name] for name in compared} == {name: theirs[name] for name in compared}
    for shown, logs in ((done.stdout, "logs"), (launch.shown, "run/logs")):
        assert "other of 1" in shown
        assert "other of 0" not in shown
        (attempt,) = (tmp_path / logs).glob("*/attempt_*")
        assert "other of 0" in (attempt / "0/stdout.log").read_text()
        filtered = (attempt / "filtered_stdout.log").read_text()
        assert "loss 1 of 1" in filtered
        assert "other" not in filtered


TRAINS = """
import os, time, torch, torch.distributed as dist, ftrain
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6).steps():
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
"""


@pytest.mark.end_to_end
def test_a_python_executable_with_virtual_ranks_recovers_and_stops_on_its_own_signal(tmp_path):
    program = tmp_path / "trainer"
    program.write_text(f"#!{sys.executable}\n{TRAINS}")
    program.chmod(0o755)
    line = ["--no-python", "--virtual-local-rank", "--signals-to-handle=SIGUSR2"]
    line += ["--nproc-per-node=2", "faults=kill_rank", "faults.rank=1", "faults.at_step=5"]
    with launched(tmp_path, "", *line, "./trainer", checks="exact") as launch:
        wait_for(lambda: "Restarted from memory" in launch.shown)
        launch.popen.send_signal(signal.SIGUSR2)
        assert launch.wait() == 75


@pytest.mark.end_to_end
def test_a_shell_script_is_run_and_restarted_as_by_torchrun(tmp_path):
    program = tmp_path / "train.sh"
    program.write_text(
        '#!/bin/sh\necho "$RANK/$WORLD_SIZE [$1] [$FTRAIN_CONTEXT] $TORCHELASTIC_RESTART_COUNT"\n'
        'test "$TORCHELASTIC_RESTART_COUNT" = 1\n'
    )
    program.chmod(0o755)
    with launched(tmp_path, "", "--no-python", "./train.sh", "a b") as launch:
        assert launch.wait() == 0
        assert "0/1 [a b] [] 1" in launch.shown
        assert "gets no snapshots" in launch.shown
