"""Finding a non-finite update on a GPU costs no synchronisation in an ordinary step."""

import pytest
from launching import rows
from live_samples import assert_equal_samples
from locations import GPU_SCRIPTS
from resume_runs import TIMEOUT_S, launching

SCRIPT = """
import json, math, sys, torch, ftrain
sys.path.insert(0, {scripts!r})
import gpu_controls

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)).to("cuda", torch.bfloat16)
model.register_buffer("forwards", torch.zeros((), device="cuda"))
model.mask = torch.nn.Parameter(torch.tensor([0, -math.inf], device="cuda"))
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
inputs = torch.ones(2, 4, device="cuda", dtype=torch.bfloat16)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=108)
for step, _ in session.steps():
    count = gpu_controls.synchronizations_in_step()
    with open("counts.jsonl", "a") as file:
        print(json.dumps({{"step": step, "count": count}}), file=file)
    if step == 103:
        gpu_controls.busy(0.5)  # else its NaN loss may arrive before step 104 starts
    model(inputs).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("finite:", bool(model[0].weight.isfinite().all()))
"""


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_detection_adds_no_synchronisation_and_finds_the_step(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(scripts=str(GPU_SCRIPTS)))
    fault = "faults.kind=nan_batch", "faults.at_step=103", "numerics=skip"
    with launching(tmp_path, script, *fault) as launch:
        assert launch.wait(TIMEOUT_S) == 0
        assert "finite: True" in launch.shown
    failures = [one for incident in launch.events("incident") for one in incident["failures"]]
    # The snapshot after step 104 shows it. One replay finds the step, and one confirms it.
    found = [(one["kind"], one["step"], one["origin"]) for one in failures]
    assert found == [("non_finite", 104, False), *[("non_finite", 103, True)] * 2]
    counts = [row["count"] for row in rows(tmp_path / "counts.jsonl")]
    assert len(set(counts[5:104])) == 1  # across the check of the buffers at step 100


def test_a_sample_of_live_tensors_equals_that_of_their_snapshot():
    for rank in (0, 1):
        assert_equal_samples("cuda", rank)
