"""Spikes and overflows on a GPU are found without a synchronisation, and survive a kill."""

import pytest
from launching import rows
from locations import GPU_SCRIPTS
from resume_runs import TIMEOUT_S, launching

SCRIPT = """
import json, os, sys, torch, ftrain
sys.path.insert(0, {scripts!r})
import gpu_controls

torch.manual_seed(0)
model = torch.nn.Linear(4, 4).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.01, fused=True)
scaler = torch.amp.GradScaler(init_scale=1.0)
inputs = torch.ones(2, 4, device="cuda")
session = ftrain.Session(model=model, optimizer=optimizer, scaler=scaler, total_steps=215)
for step, _ in session.steps():
    count = gpu_controls.synchronizations_in_step()
    with open("counts.jsonl", "a") as file:
        print(json.dumps({{"step": step, "count": count}}), file=file)
    if step == 44 and not os.path.exists("killed"):  # the onset has not been read yet
        open("killed", "w").close()
        gpu_controls.wait_for_fingerprints()
        os.kill(os.getpid(), 9)
    if step == 180:
        session.state["factor"] = float("inf")
    scaler.scale(model(inputs).square().mean() * session.state.get("factor", 1.0) + 1).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_a_spike_is_dated_and_rewound_without_a_synchronisation(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(scripts=str(GPU_SCRIPTS)))
    fault = "faults.schedule=[{kind:spike,at_step:40,factor:200}]"
    with launching(tmp_path, script, fault, "numerics=rewind") as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert [event["data"]["step"] for event in launch.events("spike")] == [41]
    assert [(e["data"]["action"], e["data"]["skip"]) for e in launch.events("numerics")] == [
        ("rewind", {"step": 31, "count": 30, "runs_body": True}),
        ("learning_stopped", None),
        ("rewind", {"step": 170, "count": 30, "runs_body": True}),
    ]
    assert len({row["count"] for row in rows(tmp_path / "counts.jsonl")[5:44]}) == 1
