"""A launch names unsaved values once, whatever the number of ranks and restarts."""

import pytest
from launching import launched, run_launch
from locations import ROOT

SCRIPT = """
import os, signal, torch, ftrain
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
upcoming, updates = torch.randn(8, 4), 0
load = torch.zeros(4)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps={steps})
known = sorted(session._lifecycle.run.unsaved_names) + session._lifecycle.run.reset_names
for step, _ in session.steps():
    if (rank, step) == (1, 8) and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    load += 1
    model(upcoming * load).square().mean().backward()
    load.zero_()
    upcoming = torch.randn(8, 4)
    optimizer.step()
    optimizer.zero_grad()
    updates += 1
    if updates == 100:
        break
open(f"known{{rank}}", "w").write(" ".join(known))
torch.distributed.destroy_process_group()
"""


@pytest.mark.end_to_end
def test_one_warning_for_each_launch(tmp_path):
    with launched(
        tmp_path, SCRIPT.format(steps=16), "--nproc-per-node=2", checks=["differs"]
    ) as launch:
        assert launch.wait() == 0
        assert launch.shown.count("are in no snapshot") == 1
        assert "add: ftrain.keep(lambda: (upcoming, updates))" in launch.shown
        known = [path.read_text() for path in tmp_path.glob("known?")]
        assert known == ["upcoming updates load"] * 2
    edited = SCRIPT.format(steps=24).replace("    upcoming = torch.randn(8, 4)\n", "")
    with launched(tmp_path, edited, "--nproc-per-node=2", resume_differs=True) as launch:
        assert launch.wait() == 0
        assert launch.shown.count("may change the results: updates\n") == 1
    assert [one.read_text() for one in launch.run_dir.glob("state/unsaved/*")] == ["updates"]


IN_PLACE = """
import torch, ftrain
def main():
    model, seen = torch.nn.Linear(4, 1), []
    _calls = torch.zeros(())
    optimizer = torch.optim.AdamW(model.parameters())
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=16)
    ftrain.keep(lambda: seen)
    for step, _ in session.steps():
        seen.append(step)
        _calls += 1
        (model(torch.ones(4)).sum() / len(seen) / _calls.item()).backward()
        optimizer.step()
    assert seen == list(range(16)), seen
main()
"""


@pytest.mark.end_to_end
def test_a_rollback_in_place_restores_kept_variables_and_does_not_warn_again(tmp_path):
    fault = "faults.schedule=[{kind:nan_once,at_step:8}]"
    with launched(tmp_path, IN_PLACE, fault, checks=["differs"]) as launch:
        assert launch.wait() == 0
        assert "Rolled back in place" in launch.shown
        assert "Check: differs (_calls on rank 0)" in launch.shown  # no name excuses a tensor
        assert launch.shown.count("may change the results: _calls\n") == 1


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("example", "ranks"), [("train.py", 1), pytest.param("pipeline.py", 2, marks=pytest.mark.soak)]
)
def test_the_llama_examples_draw_no_warning(tmp_path, example, ranks):
    script = ROOT / "examples" / "llama" / example
    options = ["--steps=6", "--seq=8", "--device=cpu", f"--cache={tmp_path}"]
    launch = run_launch(tmp_path, f"--nproc-per-node={ranks}", script=script, arguments=options)
    assert [one.read_text() for one in launch.run_dir.glob("state/unsaved/*")] == [""]
