"""Two experiments run at once in one folder."""

import re

import pytest
from launching import launched, run_launch, wait_for

SCRIPT = """
import pathlib, sys, time
import torch
import ftrain

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=4)
for step, _ in session.steps():
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("trained", step, flush=True)
while sys.argv[1] == "0.1" and not pathlib.Path("go-on").exists():
    time.sleep(0.05)
"""


@pytest.mark.end_to_end
def test_a_second_experiment_gets_its_own_directory_and_finds_it_again(tmp_path):
    def second(job_id):
        arguments = ["0.2", f"out/{job_id}"]
        return run_launch(tmp_path, arguments=arguments, run_dir=None, env={"SLURM_JOB_ID": job_id})

    with launched(tmp_path, SCRIPT, arguments=["0.1"], run_dir=None) as first:
        wait_for(lambda: "trained 0" in first.shown)
        beside = second("4711")
        (tmp_path / "go-on").touch()
        assert first.wait() == 0
    assert "trained 0" in beside.shown
    (own,) = re.findall(r"its own run directory, .* --run-dir (\S+)", beside.shown)
    requeued = second("4712")
    assert f"--run-dir {own}" in requeued.shown
    assert "trained 0" not in requeued.shown
    assert len(list(first.run_dir.iterdir())) == 2
