"""What ``ftrain verify`` refuses, and how it compares two runs."""

import os

import pytest
import torch

from ftrain import UsageError
from ftrain.comms.environment import VerifyPlan
from ftrain.recovery.protocol.divergence import (
    BEGAN_FILE,
    READS_FILE,
    Component,
    TraceRecord,
    differences,
    kill_steps,
)
from ftrain.runtime.extensions.checks.earlier_output import stop_watching_reads, watch_reads
from ftrain.runtime.extensions.checks.step_trace import digest
from ftrain.testing import verify

SCRIPT = """
import random, sys, time, torch, torch.distributed as dist, ftrain
mode = sys.argv[1]
for name in {"local": ["log", "cache"], "unseeded": ["cache"]}.get(mode, []):
    open(name, "a").close()
    open(name).read()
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
    if mode == "local":
        with open("log", "a") as log:
            print(step, file=log)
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


def test_only_reads_of_what_the_first_runs_steps_wrote_are_noted(tmp_path):
    times = {"cache": 1, "last.pt": 3, "log": 3, "replaced": 3, "a.pyc": 3, "own": 5, "kernel": 3}
    for name, time_s in times.items():
        torch.save(torch.ones(1), name)
        os.utime(name, (time_s, time_s))
    watch_reads(VerifyPlan(str(tmp_path), 9, (), first_run_ns=(2 * 10**9, 4 * 10**9)))
    try:
        for name in ("cache", "last.pt", "a.pyc", "own"):
            torch.load(name, weights_only=True)
        for name, mode in (("log", "a"), ("replaced", "w+")):
            (tmp_path / name).open(mode).close()
        os.fdopen(os.dup(0)).close()
        with pytest.raises(FileNotFoundError):
            (tmp_path / "missing").read_text()
    finally:
        stop_watching_reads()
    torch.load("kernel", weights_only=True)
    assert (tmp_path / READS_FILE).read_text() == f"{tmp_path / 'last.pt'}\0"


@pytest.mark.parametrize(
    ("second", "reads", "verdict", "words"),
    [
        (trace(*"xyz"), "", "nondeterministic", "between two undisturbed runs the batch"),
        (trace(*"xyz"), "/a\0/a\0", "inconclusive", "read /a, which the first had written, and"),
        (trace(*"abc")[2:], "", "inconclusive", "the second run left out steps"),
        ([], "/a\0/b\0/c\0/d\0", "inconclusive", "read /a, /b, /c and 1 more, which"),
    ],
)
def test_a_second_run_that_differs_names_what_it_read(monkeypatch, second, reads, verdict, words):
    def launch(runs, number, **_):
        (folder := runs.scratch / f"run{number}").mkdir()
        (folder / BEGAN_FILE).touch()
        if reads and number == 2:
            (folder / READS_FILE).write_text(reads)
        return trace(*"abc") if number == 1 else second

    monkeypatch.setattr("ftrain.launch.cli.verify._Runs.launch", launch)
    result = verify(["train.py"])
    assert (result.verdict, "Seed" in result.remedy) == (verdict, verdict == "nondeterministic")
    assert words in result.message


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
