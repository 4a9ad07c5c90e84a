"""What ``ftrain verify`` refuses, and how it compares two runs."""

import pytest
import torch

from ftrain import UsageError
from ftrain.recovery.protocol.divergence import Component, TraceRecord, differences, kill_steps
from ftrain.runtime.extensions.checks.step_trace import digest
from ftrain.testing import verify

SCRIPT = """
import random, sys, time, torch, torch.distributed as dist, ftrain
mode = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
session = ftrain.Session(model=model, optimizer=optimizer, data=range(5), total_steps=10**6)
state = {} if mode == "local" else session.state
state.setdefault("ahead", torch.randn(4, 8))
count = 0
for step, _ in session.steps():
    count += mode == "local"
    loss = model(state["ahead"]).square().mean() * (1 + count // 100)
    state["ahead"], state["time"] = torch.randn(4, 8), time.time()
    (loss + loss * random.random() if mode == "unseeded" else loss).backward()
    optimizer.step()
    optimizer.zero_grad()
open("model.pt", "w").close()
"""


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("", "needs a script"),
        ("gone.py", "no script"),
        ("--replica-groups 2 train.py", "verify one group"),
        ("faults=kill_rank train.py", "its own faults"),
    ],
)
def test_what_cannot_be_verified_is_refused(command, message):
    with pytest.raises(UsageError, match=message):
        verify(command.split())


def test_the_config_file_is_read(tmp_path):
    (tmp_path / "config.yaml").write_text("faults: chaos")
    with pytest.raises(UsageError, match="faults=none"):
        verify(["--config-dir", ".", "train.py"])


def trace(*batches):
    return [
        TraceRecord(step, after, 0, after, step // 5, 0, ((Component.BATCH, "", batch),))
        for step, batch in enumerate(batches)
        for after in (False, True)
    ]


def test_recomputed_missing_and_extra_steps_are_compared():
    def first(other):
        return next(((d.step, d.component) for d in differences(trace(*"abc"), other)), None)

    assert first(trace(*"ab") + trace(*"abc")) is None
    assert first(trace(*"ax") + trace(*"abc")) == (1, "batch")
    assert first(trace(*"ab")) == (2, "steps")
    assert first(trace(*"abcd")) == (3, "steps")
    assert kill_steps(trace(*"a" * 12)) == (4, 5, 7, 8)


def test_digests_depend_on_contents_only():
    class Batch:
        def __init__(self, value):
            self.tokens = torch.full((2, 3), value, dtype=torch.bfloat16).T
            self.rest = {"sparse": torch.eye(2).to_sparse(), "other": object(), "me": self}
            self.small = torch.tensor(1.0), torch.empty(0, 2)

    batches = Batch(1), Batch(1), Batch(2)
    assert digest(batches[0]) == digest(batches[1]) != digest(batches[2])
