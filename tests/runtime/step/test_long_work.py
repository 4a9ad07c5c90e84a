"""A snapshot comes before work that a stop can't wait for, and before no other."""

import pytest
import torch.distributed as dist
from forked_script import imported, python
from launching import run_launch

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.runtime.state import long_work
from ftrain.runtime.state.long_work import LongWork


def rank(generation=1):
    work = LongWork()
    work.begin_generation(generation, grace_s=40)
    return work


def test_work_is_short_only_once_that_is_known():
    work = rank()
    assert not work.is_short("evaluate")
    work.done("evaluate", 10, 9.9)
    assert work.is_short("evaluate")
    assert not work.is_short("save")
    work.done("evaluate", 20, 10.0)
    for step in range(30, 190, 10):
        assert not work.is_short("evaluate")
        work.done("evaluate", step, 1.0)
    assert work.is_short("evaluate")


def test_long_work_is_foreseen_from_its_third_time_until_it_stays_away():
    work = rank()
    work.done("evaluate", 99, 60)
    assert not work.expected
    work.done("evaluate", 199, 60)
    work.done("log", 200, 0.1)
    work.done("log", 201, 0.1)
    assert [step for step in range(999) if work.is_expected(step, 1)] == [299, 399]
    # With 8 steps in an update, the snapshot is that of the update before.
    assert [step for step in range(0, 999, 8) if work.is_expected(step, 8)] == [296, 392]
    restarted = rank(2)
    restarted.load(work.state())
    assert restarted.expected == work.expected


def test_ranks_learn_of_each_others_work(monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(long_work, "group_store", lambda: (store, 3))
    first, second, waiting = rank(), rank(), rank()
    waiting.done("evaluate", 10, 0.0)
    for step in (10, 20):
        first.done("evaluate", step, 60)
        second.done("evaluate", step, 60)
        second.done("save", 2 * step, 60)
    for one in (first, second, waiting):
        one.catch_up()
        assert sorted(one.expected) == [30, 40, 60, 80]
        assert not one.is_short("evaluate")


def test_a_name_for_each_step_takes_bounded_memory():
    work = rank()
    for step in range(1000):
        work.done(f"long {step}", step, 60)
        work.done(f"short {step}", step, 0)
    assert len(work.state()) == sum(work.is_short(f"short {step}") for step in range(1000)) == 64


HEAD = """
import os, signal, sys, time, torch, ftrain
import torch.distributed as dist
launched = "RANK" in os.environ
torch.manual_seed(0)
model = trained = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2))
if launched:
    dist.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
session = ftrain.Session(model=trained, optimizer=optimizer, data=[torch.ones(3, 4)] * 10,
                         total_steps=70, config=None if launched else ["launch.run_dir=run"])
print(session.step)
def train(batch):
    trained(batch).square().mean().backward(); optimizer.step(); optimizer.zero_grad()
def evaluate(stop):
    if launched and stop and not dist.get_rank():
        os.kill(os.getppid(), signal.SIGUSR1)
    time.sleep(launched * (600 if stop else 3))
"""
SHOW = "print([one.tolist() for one in model.parameters()])"
# The loop, the step that the stop saves, and the steps of all snapshots.
LONG_WORK = {
    "in every 20th step, on one rank": (
        """
for step, batch in session.steps():
    train(batch)
    if step % 20 == 19 and os.environ.get("RANK") == "0":
        with session.phase("evaluate"):
            evaluate(step == 59)
""",
        59,
        [0, 59],
    ),
    "after a break in the last epoch": (
        """
for epoch in session.epochs(5):
    for step, batch in session.steps():
        train(batch)
        if step == 44: break
    if epoch == 4:
        evaluate(True)
""",
        45,
        [0, 10, 45],
    ),
    "after some epochs": (
        """
for epoch in session.epochs():
    for step, batch in session.steps():
        train(batch)
    if epoch == 4:
        with session.phase("evaluate"):
            evaluate(True)
""",
        50,
        [0, 10, 50],
    ),
}
RECORD = """
backend = session._lifecycle.generation.backend
def capture(step, *arguments, original=backend.capture, **named):
    if (kept := original(step, *arguments, **named)) and launched:
        open(f"snapshots{dist.get_rank()}", "a").write(f"{step} ")
    return kept
backend.capture = capture
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("case", LONG_WORK)
def test_a_stop_in_long_work_loses_at_most_one_step(tmp_path, case):
    loop, step, snapshots = LONG_WORK[case]
    (tmp_path / "train.py").write_text(HEAD + RECORD + loop + SHOW)
    tokens = "--nproc-per-node=2", "snapshot.every_steps=1000", "launch.stop_grace_s=10"
    run_launch(tmp_path, *tokens, code=75)
    assert DurableStore(tmp_path / "run" / "checkpoints").versions()[0].step == step
    for number in range(2):
        assert list(map(int, (tmp_path / f"snapshots{number}").read_text().split())) == snapshots
    (folder := tmp_path / "whole").mkdir()
    with imported():
        whole, resumed = (python(one, str(tmp_path / "train.py")) for one in (folder, tmp_path))
    assert resumed.stdout.split("\n") == [str(step), *whole.stdout.split("\n")[1:]], resumed.stderr
