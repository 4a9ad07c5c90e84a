"""A launch saves the values that carry over and names the others once, on all ranks."""

import pytest
from launching import launched, run_launch
from locations import ROOT

SCRIPT = """
import itertools, os, signal, torch, ftrain
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
upcoming, updates = torch.randn(8, 4), 0
load, ones = torch.zeros(4), itertools.repeat(1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps={steps})
known = []
for step, _ in session.steps():
    if (rank, step) == (1, 8) and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if not known:
        run = session._lifecycle.run
        known = [*run.found.subjects, *run.unsaved_names, *run.reset_names]
    load += next(ones)
    model(upcoming * load).square().mean().backward()
    load.zero_()
    upcoming = torch.randn(8, 4)
    optimizer.step()
    optimizer.zero_grad()
    updates += 1
    if updates == 100:
        break
open(f"known{{rank}}", "w").write(" ".join([*known, str(updates)]))
torch.distributed.destroy_process_group()
"""


@pytest.mark.end_to_end
def test_values_are_saved_or_named_once_for_each_launch(tmp_path):
    script = SCRIPT.format(steps=16)
    with launched(tmp_path, script, "--nproc-per-node=2", checks=["exact"]) as launch:
        assert launch.wait() == 0
        assert launch.shown.count("which steps change: upcoming, updates\n") == 1
        assert launch.shown.count("may change the results: ones\n") == 1
        known = [path.read_text() for path in tmp_path.glob("known?")]
        assert known == ["upcoming updates ones load 16"] * 2
    edited = SCRIPT.format(steps=24).replace("next(ones)", "1")
    with launched(tmp_path, edited, "--continue", "--nproc-per-node=2") as launch:
        assert launch.wait() == 0
        assert "are in no snapshot" not in launch.shown
    assert [path.read_text() for path in tmp_path.glob("known?")] == ["upcoming updates 24"] * 2
    assert [one.read_text() for one in launch.run_dir.glob("state/unsaved/*")] == [""]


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
    assert (seen, _calls) == (list(range(16)), 16), (seen, _calls)
main()
"""


@pytest.mark.end_to_end
def test_a_rollback_in_place_restores_kept_and_found_variables(tmp_path):
    fault = "faults.schedule=[{kind:nan_once,at_step:8}]"
    with launched(tmp_path, IN_PLACE, fault, checks=["restored"]) as launch:
        assert launch.wait() == 0
        assert "Rolled back in place" in launch.shown
        assert launch.shown.count("which steps change: _calls\n") == 1  # no name excuses a tensor


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("example", "ranks"), [("train.py", 1), pytest.param("pipeline.py", 2, marks=pytest.mark.soak)]
)
def test_the_llama_examples_draw_no_warning(tmp_path, example, ranks):
    script = ROOT / "examples" / "llama" / example
    options = ["--steps=6", "--seq=8", "--device=cpu", f"--cache={tmp_path}"]
    launch = run_launch(tmp_path, f"--nproc-per-node={ranks}", script=script, arguments=options)
    assert [one.read_text() for one in launch.run_dir.glob("state/unsaved/*")] == [""]
