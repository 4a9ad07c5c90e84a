"""A run moves to a Session, and the manual's feed; plain PyTorch is the reference."""

import re
from pathlib import Path

import pytest
import torch
from forked_script import imported, python
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from ftrain.comms.errors import SessionError
from ftrain.runtime.extensions.own_checkpoints.adoption import start_of
from ftrain.runtime.state.data.opening import open_data

HEAD = """
import itertools, os, signal, sys, torch, ftrain
from torch.utils.data import DataLoader, DistributedSampler
torch.manual_seed(0)
class Model(torch.nn.Linear):
    def forward(self, batch): return super().forward(batch).square().mean()
model = Model(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.95)
def train(batch):
    model(batch).backward(); optimizer.step(); optimizer.zero_grad(); scheduler.step()
def stop_once():
    if not os.path.exists("stopped"):
        open("stopped", "w").close()
        os.kill(os.getpid(), signal.SIGTERM)
rows = torch.randn(32, 4)
sampler = DistributedSampler(rows, 2, 1)
class Cursor:
    at = 0
    def state_dict(self): return {"at": self.at}
    def load_state_dict(self, state): self.at = state["at"]
    def __iter__(self):
        while self.at < 8:
            self.at += 1
            yield rows[self.at]
        self.at = 0
"""
LOADERS = {
    "list": "loader = list(rows[:8])",
    "sampler": "loader = DataLoader(rows, 2, sampler=sampler)",
    "custom sampler": "loader = DataLoader(rows, 2, sampler=list(range(20, 4, -1)))",
    "cursor": "loader = Cursor()",
    "torchdata": "from torchdata.stateful_dataloader import StatefulDataLoader\n"
    "loader = StatefulDataLoader(rows, 2, sampler=sampler)",
    "accelerate": "from accelerate import Accelerator\n"
    "loader = Accelerator(cpu=True).prepare(DataLoader(rows, 2, sampler=sampler))",
}
PLAIN = """
def batches():
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from loader
for step, batch in zip(range(1, 101), batches()):
    train(batch)
    if step == {step}:
        names = ["model", "optimizer", "scheduler"] + ["loader"] * {loads}
        torch.save({{n: globals()[n].state_dict() for n in names}} | {{"step": step}}, "out/40.pt")
print(model.weight.tolist())
"""


@pytest.fixture(scope="module", autouse=True)
def warm():
    with imported():
        yield


def run(folder, *parts, code=0):
    (folder / "job.py").write_text("\n".join((HEAD, *parts)))
    done = python(folder, str(folder / "job.py"))
    assert done.returncode == code, done.stderr
    return done


def listing(page, word):
    text = (Path(__file__).parents[3] / "docs/reference" / page).read_text()
    return next(one for one in re.findall(r"```python\n(.*?)```", text, re.S) if word in one)


@pytest.mark.slow
@pytest.mark.parametrize("step", [40, 45])
@pytest.mark.parametrize(
    ("kind", "loads"), [*((one, one == "cursor") for one in LOADERS), ("torchdata", True)]
)
def test_the_manuals_move_keeps_the_schedule_and_the_data(tmp_path, kind, loads, step):
    (tmp_path / "out").mkdir()
    plain = run(tmp_path, LOADERS[kind], PLAIN.format(step=step, loads=loads))
    load = "loader.load_state_dict(torch.load('out/40.pt')['loader'])" * loads
    loop = "for step, batch in session.steps():\n    train(batch); stop_once()"
    end = "assert session.updates == 100; print(model.weight.tolist())"
    parts = LOADERS[kind], load, listing("own_checkpoints.md", "start_step"), loop, end
    first, second = run(tmp_path, *parts, code=75), run(tmp_path, *parts)
    assert f"continues the script's training at step {step}" in first.stderr
    assert second.stdout == plain.stdout
    assert not re.search("ftrain: warning|could not|differs", first.stderr + second.stderr)


@pytest.mark.parametrize("drawn", [0, 1, 4])
@pytest.mark.parametrize("seed", [None, 3])
@pytest.mark.parametrize(
    "options",
    [
        lambda: {"shuffle": True},
        lambda: {"sampler": DistributedSampler(range(16), 1, 0)},
        lambda: {"sampler": WeightedRandomSampler([1] * 16, 16)},
    ],
)
def test_a_restart_straight_after_the_move_draws_the_same_batches(options, seed, drawn):
    first, second = (open_data(DataLoader(range(16), 2, **options()), seed, 0) for _ in range(2))
    first.adopt(21)
    for _ in range(drawn):
        first.next()
    state, random = first.state(), torch.get_rng_state()
    expected = [first.next().tolist() for _ in range(10)]
    second.load(state)
    torch.set_rng_state(random)
    assert [second.next().tolist() for _ in range(10)] == expected
    assert 8 * second.epoch + second.index == 31 + drawn


def test_epochs_and_updates_continue(tmp_path):
    body = """
for row in rows[:5]: train(row)
session = ftrain.Session(model=model, optimizer=optimizer, data=range(4), start_step=10)
print(session.updates, [(epoch, *one) for epoch in session.epochs(3) for one in session.steps()])
"""
    assert run(tmp_path, body).stdout == "5 [(2, 10, 2), (2, 11, 3)]\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "arguments", "warning"),
    [
        ("train(rows); train(rows)", "", "already taken 2 steps"),
        (
            "optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9); train(rows)",
            "",
            "taken steps",
        ),
        ("train(rows); train(rows)", "start_step=0", ""),
        ("(0 * model(rows)).backward(); optimizer.step()", "", ""),
        ("", "start_step=2, scheduler=scheduler", "the scheduler has taken no step"),
        ("", "data=(row for row in rows)", "reads the whole stream again"),
    ],
)
def test_warnings_before_the_first_step(tmp_path, before, arguments, warning):
    session = f"ftrain.Session(model=model, optimizer=optimizer, total_steps=3, {arguments})"
    shown = run(tmp_path, before, f"for _ in {session}.steps(): break").stderr
    assert warning in shown
    assert shown.count("ftrain: warning") == bool(warning)


@pytest.mark.parametrize(
    "arguments",
    [(-1, None, None), (1.5, None, None), (None, 3, None), (2, 3, None), (2, 2, "sync")],
)
def test_wrong_arguments(arguments):
    step, updates, replicas = arguments
    with pytest.raises(SessionError, match="start_step"):
        start_of(step, updates, 1, replicas)


def test_which_data_is_read_again():
    class Stream:
        def __iter__(self):
            yield 1

    kinds = Stream(), map(str, [1]), [1], range(3), None
    assert [open_data(one, 0, 0).rereads_stream for one in kinds] == [True] * 2 + [False] * 3


@pytest.mark.slow
def test_the_manuals_feed_resumes_exactly_without_reading_again(tmp_path):
    read = """
def read(cursor):
    print("reads from", cursor, file=sys.stderr)
    for cursor in itertools.count(cursor):
        yield torch.randn(2, 4, generator=torch.Generator().manual_seed(cursor)), cursor + 1
"""
    plain = """
for batch, cursor in itertools.islice(read(0), 4000):
    (model(batch) / 4).backward()
    if cursor % 4 == 0: optimizer.step(); optimizer.zero_grad()
"""
    show = "print(model.weight.tolist())"
    parts = read, listing("data.md", "class Feed"), "    if step == 900: stop_once()", show
    first, second = run(tmp_path, *parts, code=75), run(tmp_path, *parts)
    assert second.stdout == run(tmp_path, read, plain, show).stdout
    assert re.findall(r"reads from (\d+)", second.stderr) == ["3600"]
    assert not re.search("arning|carry over", first.stderr + second.stderr)
