"""A step without a snapshot describes nothing, and every end of a loop still saves its step."""

import json

import pytest
from forked_script import imported, python
from launch_checks import rows
from launching import run_launch

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.reporting.status import read_status, status_text
from ftrain.runtime.script.loop import LoopExits

COUNTED = """
import json, os, signal, sys, time, tracemalloc, torch, ftrain
import torch.distributed as dist
from torch.profiler import ProfilerActivity, profile

def layers(count):
    made = torch.nn.ModuleList(torch.nn.Linear(2, 1, bias=False) for _ in range(count))
    for layer in made:
        layer.register_buffer("mask", torch.ones(count))
        layer.weight.grad = torch.ones(1, 2)
    return made

def begin(*_):
    if step in (*range(12, 20), *range(38, 46)):  # a snapshot's next ten have fingerprints
        tracemalloc.start()
        sys.setprofile(lambda frame, event, argument: work.__setitem__(0, work[0] + 1))

def end(*_):
    sys.setprofile(None)
    work[1] = max(work[1], tracemalloc.get_traced_memory()[1])
    tracemalloc.stop()

dist.init_process_group("gloo")
model, step, work, found = layers(2), -1, [0, 0], {}
optimizer = torch.optim.AdamW(model.parameters())
optimizer.register_step_pre_hook(begin), optimizer.register_step_post_hook(begin)
with profile(activities=[ProfilerActivity.CPU]) as first:
    session = ftrain.Session(model=model, optimizer=optimizer, data=[torch.ones(4)] * 7,
                             total_steps=10**6)
optimizer.register_step_pre_hook(end), optimizer.register_step_post_hook(end)
second = profile(activities=[ProfilerActivity.CPU])
for step, batch in session.steps():
    end()
    found[step - 1], work = work, [0, 0]
    while step < 49 and session._lifecycle.generation.backend.capturing:
        time.sleep(0.01)  # steps beside a snapshot's background work are timed
    if step == 20:
        model.append(more := layers(250))
        optimizer.add_param_group({"params": more.parameters()})
    if step == 49:
        second.start()
    if step == 51:
        second.stop()
        names = {event.name for one in (first, second) for event in one.events()}
        labels = sorted(name for name in names if name.startswith("ftrain::"))
        open(f"found{dist.get_rank()}", "w").write(json.dumps([found, labels]))
    dist.barrier()
    if step == 55 and not dist.get_rank():
        os.kill(os.getppid(), signal.SIGUSR1)
    time.sleep(0.2 if step > 55 else 0)
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=1.0)
    open(f"step{dist.get_rank()}", "w").write(str(step))
    if step < 0:
        break  # after the update, so it saves no later boundary
    begin()
"""


@pytest.mark.end_to_end
def test_the_work_does_not_grow_with_the_state_and_a_stop_saves_its_step(tmp_path):
    (tmp_path / "train.py").write_text(COUNTED)
    # A busy machine must not have the steps timed.
    tokens = "--nproc-per-node=2", "snapshot.every_steps=25", "detection.slow_ratio=1000"
    notify = "notify.command=tee -a sent"
    launch = run_launch(tmp_path, *tokens, notify, code=75, cannot_restart=True)
    found, labels = json.loads((tmp_path / "found0").read_text())
    # Calls show loops in Python, and memory those in C.  The least leaves out periodic reviews.
    (calls, memory), (more_calls, more_memory) = (
        map(min, zip(*(found[str(step)] for step in range(first, first + 8)), strict=True))
        for first in (12, 38)
    )
    assert 100 < more_calls < calls + 100  # with 1,000 more tensors
    assert calls < 800  # the profiler's events, which are about two for a call
    assert 0 < more_memory < memory + 1000
    parts = "describe_state record_step restart_check restore snapshot step_boundary"
    assert labels == [f"ftrain::{part}" for part in (*parts.split(), "wait_for_snapshot")]
    saved = [one.step for one in DurableStore(tmp_path / "run" / "checkpoints").versions()]
    assert saved == [int((tmp_path / "step0").read_text()) + 1]
    assert "gets no snapshot" not in launch.shown
    # The script adds its layers after the Session, where no restore could follow it.
    (warning,) = launch.events("cannot_restart")
    assert "created model/2.0.weight, which an optimizer trains" in warning["text"]
    assert rows(tmp_path / "sent")[0]["kind"] == "cannot_restart"
    assert warning["text"] in status_text(read_status(launch.run_dir), single_job=True)


HEAD = """
import os, signal, torch, ftrain
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
batches = list(torch.randn(20, 3, 4))
first = not os.path.exists("started")
open("started", "w").close()
def make(data=batches, **more):
    session = ftrain.Session(model=model, optimizer=optimizer, data=data, **more)
    print(session.step)
    return session
def forward(batch):
    model(batch).square().mean().backward()
def update():
    optimizer.step(); optimizer.zero_grad()
"""
SHOW = "\nprint([one.tolist() for one in model.state_dict().values()])"
LOOP = "for step, batch in make({}).steps():\n    forward(batch); update()\n"
ENDS = {
    "stop": (
        LOOP.format("total_steps=20") + "    if step == 8 and first: signal.raise_signal(15)",
        9,
    ),
    "data": (LOOP.format(""), 20),
    "loader": (LOOP.format("torch.utils.data.DataLoader(batches, batch_size=None)"), 20),
    "generator": (LOOP.format("(one for one in batches), total_steps=99"), 20),
    "stream": (LOOP.format("(one for one in batches)"), 20),
    "no update": (
        "for step, batch in make(batches * 2, total_steps=21).steps():\n"
        "    if step < 20: forward(batch); update()",
        20,
    ),
    "no more updates": (
        "for step, batch in make(batches * 2).steps():\n    if step < 20: forward(batch); update()",
        21,
    ),
}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    (folder / "job.py").write_text(f"{HEAD}for batch in batches: forward(batch); update(){SHOW}")
    with imported():
        yield python(folder, str(folder / "job.py")).stdout


@pytest.mark.parametrize("end", ENDS)
def test_the_newest_step_is_saved_and_resumes_exactly(tmp_path, plain, end):
    body, step = ENDS[end]
    if end == "loader":  # its iterator draws a seed
        body = "seed = torch.get_rng_state()\n" + body.replace(
            "forward", "step or torch.set_rng_state(seed); forward"
        )
    (tmp_path / "job.py").write_text(HEAD + body + SHOW)
    ended, resumed = (python(tmp_path, str(tmp_path / "job.py")) for _ in range(2))
    assert (
        ("step 21 takes its place" in ended.stderr) == ("snapshot" in ended.stderr) == (step > 20)
    )
    assert resumed.stdout == f"{step}\n{plain}" != f"{step}\n", resumed.stderr


LATE = """
import functools
from ftrain.runtime.state.models.places import Places
class Stream:
    position = 0
    def __iter__(self):
        while self.position < (35 if first else 40):
            self.position += 1
            yield batches[self.position % 20] + torch.rand(1)
        self.position = 0
    def state_dict(self): return {"position": self.position}
    def load_state_dict(self, state): self.position = state["position"]
def accumulate(step, batch):
    forward(batch)
    if step % 4 == 3: update()
def unmoved(*arguments, original=Places.unmoved):
    open("readings", "a").write(f"{step} ")
    return original(*arguments)
Places.unmoved, step = unmoved, 0
make = functools.partial(make, config=None if first else ["launch.run_dir=run"])
"""
LATE_ENDS = {
    "break": """
for step, batch in make(Stream()).steps():
    forward(batch)
    if step == 32 and first: break
    update()
""",
    "stream in an accumulation": """
for step, batch in make(Stream()).steps():
    accumulate(step, batch)
""",
    "limit in an accumulation": """
for step, batch in make(Stream(), total_steps=34 if first else 40).steps():
    accumulate(step, batch)
""",
    "own loop": """
with make(Stream()) as session:
    while session.begin_step():
        accumulate(step := session.step, session.batch)
        session.end_step()
""",
}


@pytest.mark.end_to_end
@pytest.mark.parametrize("end", LATE_ENDS)
def test_a_late_end_saves_all_updates_without_reading_the_state_in_each_step(tmp_path, plain, end):
    train = "forward(batch); update()" if end == "break" else "accumulate(step, batch)"
    reference = f"first = False\nfor step, batch in enumerate(Stream()): {train}"
    (folder := tmp_path / "plain").mkdir()
    (folder / "job.py").write_text(HEAD + LATE + reference + SHOW)
    expected = python(folder, str(folder / "job.py")).stdout

    (tmp_path / "train.py").write_text(HEAD + LATE + LATE_ENDS[end] + SHOW)
    launch = run_launch(tmp_path, "snapshot.every_steps=1000")
    assert "gets no snapshot" not in launch.shown
    readings = set(map(int, (tmp_path / "readings").read_text().split()))
    assert readings
    assert readings.isdisjoint(range(8, 31))
    resumed = python(tmp_path, str(tmp_path / "train.py"))
    assert resumed.stdout == f"32\n{expected}", resumed.stderr


def steps(found):
    found.append(exits := LoopExits())
    yield exits.updating


def wrapped(items):
    yield from items


@pytest.mark.parametrize(
    ("body", "before_update"),
    [
        ("update()", False),
        ("update()\nif no: break", False),
        ("if update():\n    return", False),
        ("with context:\n    loss = update()\nif no: break", False),
        ("for _ in range(2): break\nlambda: None\ndef inner(): return\nupdate()", False),
        ("if no: break\nupdate()", True),
        ("while no: return\nupdate()", True),
        ("for _ in [0]: break\nelse: break\nupdate()", True),
        ("if not no:\n    update()\nelse:\n    break", True),
        ("if not no: update()\nif no: break", True),
        ("try:\n    update()\nexcept OSError:\n    break", True),
    ],
)
@pytest.mark.parametrize("items", ["steps(found)", "wrapped(\n steps(found))"])
def test_a_break_before_the_update_is_foreseen(tmp_path, body, before_update, items):
    lines = "".join(f"\n  {line}" for line in body.splitlines())
    source = f"def train(no=False):\n for update in {items}:{lines}\ntrain()"
    (path := tmp_path / "loop.py").write_text(source)
    for name, expected in ((str(path), before_update), ("<no source>", True)):
        names = {"steps": steps, "wrapped": wrapped, "found": [], "context": memoryview(b"")}
        exec(compile(source, name, "exec"), names)
        assert names["found"][0].before_update is expected


def test_a_generator_that_is_advanced_by_hand_may_end_anywhere():
    for _ in range(1):
        next(steps(found := []))()
    assert found[0].before_update
