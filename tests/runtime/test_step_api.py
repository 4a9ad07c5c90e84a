"""Loops that the user owns, and epochs, under plain python; plain PyTorch is the reference."""

import pytest
from forked_script import imported, python

HEAD = """
import os, signal, sys, torch, ftrain
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)
data = list(torch.randn(4, 3, 4))
def make(**more):
    return ftrain.Session(model=model, optimizer=optimizer, scheduler=scheduler, data=data, **more)
def train(batch):
    loss = model(batch).square().mean()
    loss.backward(); optimizer.step(); optimizer.zero_grad()
    return loss.item()
def once(name, number=signal.SIGKILL):
    if not os.path.exists(name):
        open(name, "w").close()
        os.kill(os.getpid(), number)
def show(*more):
    print([p.tolist() for p in model.parameters()], scheduler.get_last_lr(), *more)
"""
PLAIN = "for step in range(10):\n    train(data[step % 4]); scheduler.step()\nshow()"


@pytest.fixture(scope="module", autouse=True)
def warm():
    with imported():
        yield


def run(folder, body):
    (folder / "job.py").write_text(HEAD + body)
    return python(folder, str(folder / "job.py"))


def test_a_stop_request_is_a_return_value(tmp_path):
    body = """
with make(total_steps=10) as session:
    while session.begin_step():
        train(session.batch); scheduler.step()
        if session.step == 5: once("stop", signal.SIGTERM)
        more = session.end_step()
        assert more == (session.step not in (6, 10))
assert signal.getsignal(signal.SIGINT) in (signal.default_int_handler, signal.SIG_IGN)
if session.stopped:
    print("stopped at", session.step)
    sys.exit(session.exit_code)
show()
"""
    stopped = run(tmp_path, body)
    assert (stopped.returncode, stopped.stdout) == (75, "stopped at 6\n"), stopped.stderr
    assert run(tmp_path, body).stdout == run(tmp_path, PLAIN).stdout != ""


@pytest.mark.slow
@pytest.mark.parametrize(("leave", "saved"), [("pass", 3), ("sys.exit()", 3), ("1 / 0", 0)])
def test_close_saves_the_last_step_unless_the_script_failed(tmp_path, leave, saved):
    body = f"""
with make() as session:
    for _ in range(3):
        session.begin_step(); train(session.batch); session.end_step()
    {leave}
session.close()
train(data[0])
"""
    assert "outside a step" not in run(tmp_path, body).stderr
    assert run(tmp_path, "print(make().step)").stdout == f"{saved}\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ("s.end_step()", "outside a step"),
        ("s.begin_step(); s.end_step(); s.end_step()", "outside a step"),
        ("s.begin_step(); s.begin_step()", "call session.end_step() first"),
        ("s.begin_step(); next(s.steps())", "call session.end_step() first"),
        ("s.close(); s.begin_step()", "after close()"),
        ("s.close(); next(s.steps())", "after close()"),
        ("s.batch", "only inside a step"),
        ("[s.end_step() for _ in s.steps()]", "inside session.steps()"),
        ("[train(b) for _ in range(2) for _, b in s.steps()]", "session.epochs(n)"),
        ("[next(s.epochs(2)) for _ in s.steps()]", "outermost loop"),
        ("next(s.epochs())", "needs a number of epochs"),
        ("next(s.epochs(1.5))", "whole number"),
        ("list(s.steps()); make()", "each run of a sweep"),
    ],
)
def test_calls_out_of_order(tmp_path, calls, message):
    body = f"s = make()\ntry: {calls}\nexcept ftrain.SessionError as error: print(error)"
    done = run(tmp_path, body)
    assert message in done.stdout, done.stderr


@pytest.mark.parametrize(
    ("body", "warning"),
    [
        ("for batch in data: train(batch)", "outside a step of the Session"),
        ("while s.begin_step(): train(s.batch); s.end_step(); scheduler.step()", "changed between"),
        ("while s.begin_step(): train(s.batch); s.end_step(); torch.rand(1)", "changed between"),
    ],
)
def test_work_outside_a_step_gets_one_warning(tmp_path, body, warning):
    done = run(tmp_path, f"s = make()\n{body}")
    assert done.returncode == 0
    assert done.stderr.count(warning) == 1


EPOCHS = """
history = state.setdefault("history", [])
for epoch in epochs:
    noise = torch.randn(4)
    state["sum"] = 0.0
    optimizer.param_groups[0]["lr"] *= 0.9
    kill(f"start{epoch}")
    for index, batch in batches():
        if EARLY: break
        kill(f"step{epoch}-{index}")
        state["sum"] += train(batch + noise)
        if LATE: break
    history.append((epoch, state["sum"], model(noise).item()))
    scheduler.step()
    kill(f"end{epoch}")
show(state)
"""
WITHOUT = "state, epochs, kill, batches = {}, range(2), len, lambda: enumerate(data)\n"
WITH = """
session = make()
state, epochs, kill = session.state, session.epochs(2), once
def batches():
    for _, batch in session.steps():
        session.save()
        yield session.batch_index, batch
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("early", "late"),
    [
        ("0", "0"),
        ("index == 2", "0"),
        ("0", "index == 2"),
    ],
)
def test_epochs_resume_exactly_from_a_kill_at_every_point(tmp_path, early, late):
    loop = EPOCHS.replace("EARLY", early).replace("LATE", late)
    kills = 0
    while (done := run(tmp_path, WITH + loop)).returncode == -9:
        kills += 1
    assert done.returncode == 0, done.stderr
    assert kills >= 8
    assert done.stdout == run(tmp_path, WITHOUT + loop).stdout
    assert run(tmp_path, WITH + loop).stdout == done.stdout  # a finished run trains no further


def test_total_steps_end_the_epochs(tmp_path):
    body = """
with make(total_steps=10) as session:
    for epoch in session.epochs():
        while session.begin_step():
            assert (session.epoch, session.batch_index) == divmod(session.step, 4)
            train(session.batch); scheduler.step(); session.end_step()
assert epoch == 2
show()
"""
    assert run(tmp_path, body).stdout == run(tmp_path, PLAIN).stdout != ""


@pytest.mark.slow
def test_updates_are_counted_as_the_script_counts_them(tmp_path):
    """Two optimizers, overflows, updates that span epochs, a stop inside one, a raised limit."""
    setup = """
optimizers = [torch.optim.SGD(model[0].parameters()), torch.optim.Adam(model[2].parameters())]
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, backoff_factor=2.0**-50)
def accumulate(step, batch):
    scaler.scale(model(batch).square().mean() * 20).backward()
    if step % 3 != 2:
        return 0
    for one in optimizers:
        scaler.step(one); one.zero_grad()
    scaler.update()
    return 1
"""
    plain = """
for step in range(21):
    accumulate(step, data[step % 4])
assert 0 < optimizers[1].state[model[2].bias]["step"] < 7
show(21, 7)
"""
    loop = """
session = ftrain.Session(
    model=model, optimizer=optimizers, scaler=scaler, data=data, total_updates=TOTAL)
counted = session.updates
for step, batch in session.steps():
    counted += accumulate(step, batch)
    assert session.updates == counted == (step + 1) // 3
    if step == 9: once("stop", signal.SIGTERM)
show(session.step, session.updates)
"""
    assert run(tmp_path, setup + loop.replace("TOTAL", "5")).returncode == 75
    assert run(tmp_path, setup + loop.replace("TOTAL", "5")).stdout.endswith(" 15 5\n")
    longer = run(tmp_path, setup + loop.replace("TOTAL", "7, config=['launch.run=continue']"))
    assert longer.stdout == run(tmp_path, setup + plain).stdout != ""
    assert "in no snapshot" not in longer.stderr


def test_a_run_that_began_without_the_update_count_says_so(tmp_path):
    """Version 0.1.0 saved none.  The run resumes, and no later checkpoint has a count either."""
    body = """
import pytest
from ftrain.runtime.state import run_state
def steps(total, **more):
    with make(total_steps=total, **more) as session:
        for step, batch in session.steps():
            train(batch)
    return session
encode = run_state.LateTree.encode
run_state.LateTree.encode = lambda small: encode({k: v for k, v in small.items() if k != "updates"})
steps(2)
run_state.LateTree.encode = encode
for total in (3, 4):
    with pytest.raises(ftrain.StateError, match="did not count optimizer updates"):
        steps(total).updates
for more in ({"total_updates": 2.5}, {"total_updates": 2, "replicas": "sync"}):
    with pytest.raises(ftrain.SessionError, match="total_updates"):
        make(**more)
with pytest.raises(ftrain.StateError, match="did not count optimizer updates"):
    make(total_updates=9)
"""
    done = run(tmp_path, body)
    assert done.returncode == 0, done.stderr
