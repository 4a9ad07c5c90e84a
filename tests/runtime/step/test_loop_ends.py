"""A loop that its script leaves is saved there, and a later launch goes on from there."""

from concurrent.futures import ThreadPoolExecutor
from textwrap import indent

import pytest
import torch.distributed as dist
from forked_script import imported, python

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.runtime.script.exit_conditions import still_holds
from ftrain.runtime.script.loop import LoopExits
from ftrain.runtime.session import environment_with
from ftrain.runtime.step.backends import standalone

pytestmark = pytest.mark.slow

HEAD = """
import itertools, sys, torch, ftrain
from tqdm import tqdm
limit = int(sys.argv[1])
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
batches = list(torch.randn(5, 3, 4))
def forward(batch):
    model(batch).square().mean().backward()
def train(batch):
    forward(batch); optimizer.step(); scheduler.step(); optimizer.zero_grad()
def show():
    print([one.tolist() for one in model.state_dict().values()])
"""
SESSION = """
session = ftrain.Session(model=model, optimizer=optimizer, scheduler=scheduler, data=batches,
                         total_steps=99, config=["launch.run_dir=run"])
print(session.step)
"""
# Each draws a random number after its last step, which must not reach the saved state.
LOOPS = {
    "break": """
for step, batch in session.steps():
    train(batch)
    if step + 1 >= limit: break
torch.rand(1); show()
""",
    "break before the update": """
for step, batch in session.steps():
    if step >= limit: show(); break
    train(batch)
""",
    "return": """
def main(args):
    count = session.step
    for _, batch in session.steps():
        train(batch)
        count += 1
        if count == args["limit"]: return
main({"limit": limit}); torch.rand(1); show()
""",
    "progress bar": """
bar = tqdm(session.steps(), disable=False)
for step, batch in bar:
    train(batch)
    if session.step + 1 >= limit: break
torch.rand(1); show()
""",
    "islice": """
for step, batch in itertools.islice(session.steps(), limit - session.step):
    train(batch)
torch.rand(1); show()
""",
    "zip": """
for (step, batch), _ in zip(session.steps(), range(session.step, limit)):
    train(batch)
torch.rand(1); show()
""",
    "exit": """
try:
    for epoch in session.epochs():
        for step, batch in session.steps():
            train(batch)
            if step + 1 == limit: sys.exit(0)
    print("not reached")
finally:
    torch.rand(1); show()
""",
    "exit in a function": """
def end_at(step):
    if step == limit: sys.exit()
with session:
    try:
        end_at(session.step)
        for step, batch in session.steps():
            train(batch)
            end_at(step + 1)
    finally:
        torch.rand(1); show()
""",
    "epochs with a flag": """
done = False
for epoch in session.epochs():
    for step, batch in session.steps():
        train(batch)
        if step + 1 >= limit:
            done = True
            break
    if done:
        torch.rand(1)
        break
show()
""",
    "epochs with a break in the last": """
count = session.updates
for epoch in session.epochs(-(-limit // 5)):
    for step, batch in session.steps():
        train(batch)
        count += 1
        if count >= limit: break
    score = count >= limit and torch.rand(1)
assert score; show()
""",
    "epochs with two breaks": """
for epoch in session.epochs():
    for step, batch in session.steps():
        train(batch)
        if step + 1 >= limit: break
    if step + 1 >= limit: break
show()
""",
    "epochs with an else": """
for epoch in session.epochs():
    for step, batch in session.steps():
        train(batch)
        if step + 1 >= limit: break
    else: continue
    break
show()
""",
    "a kept value": """
def main():
    seen = 0
    ftrain.keep(lambda: seen)
    for step, batch in session.steps():
        train(batch)
        seen = seen + 1
        if seen >= limit: break
main(); show()
""",
    "epochs with a return": """
def main():
    for epoch in session.epochs():
        for step, batch in session.steps():
            train(batch)
            if step + 1 >= limit: return
main(); torch.rand(1); show()
""",
    "own loop": """
with session:
    while session.step < limit and session.begin_step():
        train(session.batch)
        if session.step + 1 >= limit: break
        session.end_step()
torch.rand(1); show()
""",
}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    loop = "for batch in (batches * 9)[:limit]: train(batch)\nshow()"
    (folder / "job.py").write_text(HEAD + loop)
    with imported():
        yield {limit: python(folder, "job.py", str(limit)).stdout for limit in (12, 23)}


def run(folder, loop, limit, session=SESSION):
    if (last := folder / "limit").exists() and last.read_text() != str(limit):
        session = session.replace(
            '"launch.run_dir=run"', '"launch.run_dir=run", "launch.run=continue"'
        )
    last.write_text(str(limit))
    (folder / "job.py").write_text(HEAD + session + loop)
    return python(folder, str(folder / "job.py"), str(limit))


def saved(folder):
    return DurableStore(folder / "run" / "checkpoints").versions()[0].step


@pytest.mark.parametrize("loop", LOOPS)
def test_the_same_limit_trains_no_more_and_a_higher_one_continues_exactly(tmp_path, plain, loop):
    for start, limit in ((0, 12), (12, 12), (12, 23)):
        ran = run(tmp_path, LOOPS[loop], limit)
        assert (ran.returncode, ran.stdout) == (0, f"{start}\n{plain[limit]}"), ran.stderr
        assert saved(tmp_path) == limit
        assert "had stepped" not in ran.stderr


UNTESTED = "\nftrain.comms.host.interpreter.NEWEST_TESTED = (3, 0)"
WITHOUT_OPCODES = "ftrain.runtime.script.bytecode._running_operation = None"


@pytest.mark.parametrize("loop", ["break", "return", "islice", "exit", "epochs with a flag"])
def test_an_untested_python_saves_the_same_step_without_reading_bytecode(tmp_path, plain, loop):
    session = f"import ftrain.runtime.script.loop{UNTESTED}\n{WITHOUT_OPCODES}{SESSION}"
    closed = f"with session:{indent(LOOPS[loop], '    ')}"
    for start, limit in ((0, 12), (12, 12), (12, 23)):
        ran = run(tmp_path, closed, limit, session)
        assert (ran.returncode, ran.stdout) == (0, f"{start}\n{plain[limit]}"), ran.stderr
        assert saved(tmp_path) == limit
        assert ran.stderr.count("the newest that ftrain is tested with") == 1


def test_an_untested_python_saves_no_step_that_an_error_has_cut_short(tmp_path):
    loop = """
with session:
    for step, batch in session.steps():
        forward(batch); optimizer.step()
        assert step < limit
        scheduler.step()
"""
    ran = run(tmp_path, loop, 3, f"import ftrain.runtime.session{UNTESTED}{SESSION}")
    assert (ran.returncode, ran.stderr.splitlines()[-1]) == (1, "AssertionError")
    assert DurableStore(tmp_path / "run" / "checkpoints").versions() == ()


@pytest.mark.parametrize(
    "leave",
    [
        "if session.batch_index == 2: break",
        "if next(seen) == 2: break",
        "if next(seen) == 2: x = 1; break",
    ],
)
@pytest.mark.parametrize("epochs", ["limit", ""])
def test_a_break_that_ends_each_epoch_ends_the_last_one_too(tmp_path, plain, leave, epochs):
    loop = f"""
for epoch in session.epochs({epochs}):
    seen = itertools.count()
    for step, batch in session.steps():
        train(batch)
        {leave}
    scheduler.step(); torch.rand(1)
    if not {bool(epochs)} and scheduler.last_epoch >= 4 * limit: break
show()
"""
    session = SESSION.replace("=batches", "=torch.utils.data.DataLoader(batches, None, True)")
    (whole := tmp_path / "whole").mkdir()
    expected = run(whole, loop, 5, session).stdout.partition("\n")[2]
    run(tmp_path, loop, 3, session)
    assert run(tmp_path, loop, 5, session).stdout == f"9\n{expected}"


def test_a_scheduler_that_has_not_stepped_is_named(tmp_path, plain):
    loop = """
for step, batch in session.steps():
    forward(batch)
    if step % 2:
        optimizer.step()
        if step == limit: break
        scheduler.step()
"""
    assert "before `scheduler` had stepped" in run(tmp_path, loop, 9).stderr
    assert saved(tmp_path) == 10


UNSAVED = {
    "an error": ("raise OSError", "except OSError: pass", ""),
    "an error in a loader": (
        "\n                for _ in map(open, ['']): pass",
        "finally: pass",
        "",
    ),
    "an exit with an error": ("sys.exit(1)", "finally: pass", ""),
    "an exit after an error": ("raise OSError", "except OSError: sys.exit(0)", ""),
    "a write": (
        "getattr(sys, 'exit')()",
        "finally: model[0].bias.data += 1",
        "has changed the weights",
    ),
}


@pytest.mark.parametrize("case", UNSAVED)
def test_a_doubtful_end_is_not_saved(tmp_path, plain, case):
    leave, handler, message = UNSAVED[case]
    loop = f"""
with session:
    try:
        for step, batch in session.steps():
            train(batch)
            if step == 2: session.save()
            if step == limit: {leave}
    {handler}
"""
    assert message in run(tmp_path, loop, 7).stderr
    assert saved(tmp_path) == 3


@pytest.mark.parametrize(
    ("leave", "restart_trains"),
    [
        ("if step == abs(3): break", False),
        ("try: 1 / (step - 3)\n    except ArithmeticError as error:\n        break", True),
    ],
)
def test_a_restart_passes_the_loop_unless_an_error_has_ended_it(
    tmp_path, plain, leave, restart_trains
):
    loop = f"for step, batch in session.steps():\n    train(batch)\n    {leave}"
    for restarts in range(2):
        torchrun = f"TORCHELASTIC_RUN_ID='job', TORCHELASTIC_RESTART_COUNT='{restarts}'"
        source = f"{HEAD}import os; os.environ.update({torchrun}){SESSION}{loop}"
        (tmp_path / "job.py").write_text(source)
        python(tmp_path, str(tmp_path / "job.py"), "0")
        assert saved(tmp_path) == (99 if restarts and restart_trains else 4)


def test_an_exit_after_a_skipped_update_is_saved(tmp_path, plain):
    session = SESSION.replace("data=", "scaler=(scaler := torch.amp.GradScaler('cpu')), data=")
    loop = """
def end_at(step):
    if step == limit: sys.exit()
with session:
    for step, batch in session.steps():
        factor = torch.inf if step + 1 == limit else 1
        scaler.scale(model(batch).square().mean() * factor).backward()
        scaler.step(optimizer); scaler.update(); optimizer.zero_grad()
        end_at(step + 1)
"""
    assert run(tmp_path, loop, 31, session).returncode == 0
    assert saved(tmp_path) == 31


def test_steps_that_a_loop_has_left_can_be_continued(tmp_path, plain):
    loop = """
steps = session.steps()
train(next(steps)[1])
for end in (5, limit):
    for step, batch in steps:
        train(batch)
        if step + 1 == end: break
show()
"""
    assert run(tmp_path, loop, 12).stdout == f"0\n{plain[12]}"


def steps(found, condition):
    found.append(still_holds(LoopExits(), condition, {"step": 9}))
    yield from ()


@pytest.mark.parametrize(
    ("body", "condition", "holds"),
    [
        ("if step + 1 >= limit: break", "step + 1 >= limit", True),
        ("if step >= limit: break", "step >= limit", False),
        ("if step >= 5: break", "step >= 4", False),
        ("if limit:\n if step < 9: pass\n else: return", "limit and (not step < 9)", True),
        ("count += 1\nif count == limit: raise SystemExit", "count == limit", True),
        ("count = 3\nif count == limit: break", "count == limit", None),
        ("if batch: break", "batch", None),
        ("if missing: break", "missing", None),
        ("if found.append(0) is None: break", "found.append(0) is None", False),
        ("if step < 20: continue\nif limit: break", "limit", False),
        ("pass", "found.append(0)", False),
    ],
)
def test_only_a_plain_condition_of_the_script_is_evaluated(tmp_path, body, condition, holds):
    lines = "".join(f"\n  {line}" for line in body.splitlines())
    loop = f" for step, batch in steps(found, {condition!r}):{lines}"
    (path := tmp_path / "loop.py").write_text(f"def train(count, batch):\n{loop}\ntrain(10, 1)")
    names = {"steps": steps, "found": [], "limit": 10}
    exec(compile(path.read_text(), str(path), "exec"), names)
    assert names["found"] == [holds]


@pytest.mark.parametrize(("steps", "agreed"), [([7, 7, 7], True), ([7, 8, 7], False), ([7], False)])
def test_without_snapshots_all_ranks_save_or_none(tmp_path, monkeypatch, steps, agreed):
    store = dist.HashStore()
    monkeypatch.setattr(standalone, "group_store", lambda: (store, 3))
    grace_s = 0.1 if len(steps) < 3 else 600  # only a rank that stays away is waited for
    environment = environment_with([f"launch.run_dir={tmp_path}", f"launch.stop_grace_s={grace_s}"])

    def leave(step):
        return standalone.StandaloneBackend(environment, print).all_ranks_are_at(step)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(leave, steps)) == [agreed] * len(steps)
