"""What counts as a non-finite update in a plain ``python train.py``, and who is blamed for it."""

import pytest
from forked_script import imported, python

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.recovery.injection.faults import FaultKind
from ftrain.recovery.injection.numerical import PostedFault

pytestmark = pytest.mark.slow

SCRIPT = """
import math, torch, ftrain
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
model.mask = torch.nn.Parameter(torch.tensor([0, 0, 0, -math.inf]))
model.register_buffer("lowest", torch.zeros(()))
optimizer = torch.optim.AdamW(model.parameters())
scaler = torch.amp.GradScaler("cpu", enabled={scaled})
session = ftrain.Session(
    model=model, optimizer=optimizer, scaler=scaler, data=range(105), config={config}
)
for step, _ in session.steps():
    loss = (model(torch.randn(8, 4)) + model.mask).softmax(1).square().mean()
    {line}
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    model.lowest.fill_(-math.inf)
    session.log(loss=math.nan)
print("after the loop")
"""
NAN_BATCH = "if step == 4: loss = model(torch.full((8, 4), math.nan)).sum()"


@pytest.fixture(scope="module", autouse=True)
def warm():
    with imported():
        yield


def run(folder, line, scaled=False, config=("checkpoint.every_steps=1",)):
    script = SCRIPT.format(line=line, scaled=scaled, config=list(config))
    (folder / "job.py").write_text(script)
    done = python(folder, str(folder / "job.py"))
    versions = DurableStore(folder / "ftrain-runs/job/checkpoints").survey().versions
    return done, [version.step for version in versions]


def test_masks_skipped_steps_and_trackers_are_normal_and_nan_buffers_get_one_warning(tmp_path):
    done, saved = run(tmp_path, NAN_BATCH, scaled=True, config=["checkpoint.every_steps=50"])
    assert (done.returncode, saved) == (0, [105, 100]), done.stderr
    assert done.stderr.count("turned NaN") == 1
    assert "the buffer model/1.running_mean and 1 more turned NaN before step 100" in done.stderr


def test_a_nan_that_arises_in_backward_is_this_ranks_own(tmp_path):
    done, saved = run(tmp_path, "if step == 4: loss = (0 * loss).sqrt()")
    assert (done.returncode, saved, done.stdout) == (1, [4, 3], "")
    assert "NumericsError: step 4 made the training state non-finite on rank 0" in done.stderr
    assert "own loss and gradients were not finite (batch 4 of epoch 0)" in done.stderr


def test_an_unchecked_step_is_not_blamed_and_the_scripts_later_code_does_not_run(tmp_path):
    done, saved = run(tmp_path, NAN_BATCH, config=[])
    assert (done.returncode, saved, done.stdout) == (1, [], "")
    assert "step 104 or an earlier one made the training state non-finite" in done.stderr


def test_a_compiled_backward_pass_is_seen_too(tmp_path):
    line = "if step == 4: torch.compile(lambda x: (x * math.nan).backward(), backend='eager')(loss)"
    done, saved = run(tmp_path, f"{line}; loss = model.mask[0]")
    assert (done.returncode, saved) == (1, [4, 3])
    assert "own loss and gradients were not finite (batch 4" in done.stderr
    assert "Warning" not in done.stderr


def test_the_checks_can_be_switched_off(tmp_path):
    done, saved = run(tmp_path, NAN_BATCH, config=["numerics.enabled=false"])
    assert (done.returncode, saved[0]) == (0, 105), done.stderr


def test_a_node_fault_stays_on_its_node_and_a_batch_fault_follows_its_rank():
    def hit(kind, rank, node):
        fault = PostedFault(
            id="", kind=kind, step=5, rank=rank, node=node, factor=2, pid=0, start=0
        )
        return [(step, on) for step in (4, 5, 6) for on in (1, 2) if fault.hits(step, 1, on)]

    assert hit(FaultKind.NAN_ON_NODE, -1, 1) == [(5, 1), (6, 1)]
    assert hit(FaultKind.NAN_BATCH, 1, -1) == [(5, 1), (5, 2)]
    assert hit(FaultKind.NAN_BATCH, 0, -1) == []
