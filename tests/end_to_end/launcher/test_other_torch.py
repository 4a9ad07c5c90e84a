"""Launches and ``ftrain doctor`` under a torch that lacks private interfaces."""

import pytest
import torch
from forked_script import DEEPSPEED
from launching import launched

from ftrain.launch.cli import doctor, main

pytestmark = pytest.mark.slow

TRAINS = """
import os, signal, torch, torch.distributed as dist, ftrain
REMOVE
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 8, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=5).steps():
    model(torch.tensor([1.0 + 2 * dist.get_rank()])).sum().backward()
    if step == 2 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    optimizer.zero_grad()
print("weight", model.module.weight.mean().item())
"""
OPTIONAL = """
del dist.Reducer._push_all_rebuilt_params, dist.ProcessGroup._get_sequence_number_for_group
del torch._C._dispatch_keyset_full_after, torch.autograd.graph._engine_run_backward
"""
REQUIRED = "import torch.distributed.algorithms.join as j; del j.Join._get_num_nonjoined_procs"


@pytest.mark.end_to_end
def test_a_job_warns_and_recovers_without_the_optional_interfaces(tmp_path):
    with launched(
        tmp_path, TRAINS.replace("REMOVE", OPTIONAL), "--nproc-per-node=2", checks="exact"
    ) as launch:
        assert launch.wait() == 0
    assert launch.shown.count("weight -10.0") == 2
    for feature in ("DDP's buckets", "counting collectives", "diagnosis", "a wait in backward"):
        assert f"{feature} is off" in launch.shown


@pytest.mark.end_to_end
def test_a_job_without_a_required_interface_is_not_restarted(tmp_path):
    with launched(tmp_path, TRAINS.replace("REMOVE", REQUIRED), "--nproc-per-node=2") as launch:
        assert launch.wait() == 2
    assert f"torch {torch.__version__} has no torch.distributed.algorithms.join" in launch.shown
    assert "failures in a row" not in launch.shown


def test_the_doctor_lists_what_is_missing(tmp_path, monkeypatch, capsys, warm_imports):
    (script := tmp_path / "train.py").write_text("import deepspeed\n")
    removals = f"""
import deepspeed, torch, torch.distributed as dist
del deepspeed.DeepSpeedEngine._copy_recovery_script
{OPTIONAL}"""
    # In a file, because `python -c` starts cold. test_doctor.py asks in that way.
    (questions := tmp_path / "questions.py").write_text(removals + doctor._TORCH_QUESTIONS)
    command = f"[sys.executable, {str(questions)!r}, *sys.argv[1:]]"
    asks = f"import os, sys; os.execv(sys.executable, {command})"
    monkeypatch.setattr(doctor, "_TORCH_QUESTIONS", asks)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # as in the other tests of that warm image
    with warm_imports(*DEEPSPEED):
        assert main(["doctor", str(script)]) == 1
    shown = capsys.readouterr().out
    assert shown.endswith("missing: DeepSpeed's checkpoint engine\n")
    assert "so diagnosis is off" in shown
