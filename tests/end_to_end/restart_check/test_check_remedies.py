"""Each remedy for a repeated step that differs, and that for an epoch's object after a kill."""

import re

import pytest
from launching import launched

from ftrain.launch.reporting.report import show_report

pytestmark = pytest.mark.end_to_end
# It follows all remedies.  The flaws keep their state in ``sys``, which no inventory looks into.
SCRIPT = """
import os, pathlib, signal, sys, torch, ftrain
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.randn(400, 4), batch_size=4)
class Decay:
    def __init__(self):
        sys.decay = 1
    def state_dict(self):
        return {"decay": sys.decay}
    def load_state_dict(self, state):
        sys.decay = state["decay"]
sys.calls, count = 0, 1
ftrain.keep(lambda: count)
given = {"data": loader, "decay": Decay(), "total_steps": 12}
session = ftrain.Session(model=model, optimizer=optimizer, **given)
session.state.setdefault("seen", 1)
for step, batch in session.steps():
    if step == 8 and os.path.exists("kill"):
        os.remove("kill")
        os.kill(os.getpid(), signal.SIGKILL)
    sys.calls += 1
    if sys.calls == 1:
        torch.rand(1, generator=torch.Generator())
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
    loss = model(batch).square().mean() / (sys.decay + count + session.state["seen"])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    sys.decay += 1
    count += 1
    session.state["seen"] += 1
pathlib.Path("weights").write_text(str(model[0].weight.tolist()))
"""
FIRST_STEP = "torch.rand(1, generator=torch.Generator())"
# The remedy, the code that follows it, and the code that draws it.
FLAWS = {
    "RNG": ("give it its own generator", FIRST_STEP, "torch.rand(1)"),
    "schedule": ("compute the value from the step number", "(1 + step)", "sys.calls"),
    "object": ("load_state_dict() cover all that changes", 'sys.decay = state["decay"]', "pass"),
    "session.state": ("don't overwrite it after", FIRST_STEP, "session.state['seen'] = 1"),
    "kept value": ("don't overwrite it in the first step", FIRST_STEP, "count = 1"),
    "buffer": ("don't reset buffers", FIRST_STEP, "model[1].reset_running_stats()"),
    "batch": (
        "give a custom dataset or sampler state_dict()",
        "torch.randn(400, 4), batch_size=4",
        "torch.randn(400, 4), batch_size=4, collate_fn=lambda rows: torch.stack(rows) + sys.calls",
    ),
    "loss": ("with ftrain.keep()", "sys.decay + count", "sys.decay + sys.calls * 9"),
}


def finished(folder, source, check=None):
    """The weights and the output.  With ``check``, a rank is killed."""
    folder.mkdir()
    if check:
        (folder / "kill").touch()
    with launched(folder, source, checks=[check] if check else []) as launch:
        assert launch.wait() == 0
    return (folder / "weights").read_text(), launch.shown


@pytest.mark.parametrize("flaw", FLAWS)
def test_a_flaw_that_only_the_repeated_step_shows_draws_its_remedy(tmp_path, flaw):
    remedy, followed, flawed = FLAWS[flaw]
    assert followed in SCRIPT
    _, shown = finished(tmp_path / "job", SCRIPT.replace(followed, flawed), "differs")
    assert remedy in shown.partition("Remedy:")[2].partition("\n")[0]


def test_with_all_remedies_a_kill_changes_nothing(tmp_path):
    expected, _ = finished(tmp_path / "whole", SCRIPT)
    assert finished(tmp_path / "killed", SCRIPT, "exact")[0] == expected


def test_a_buffer_that_the_first_step_overwrites_is_named_before_the_optimizer_state(tmp_path):
    source = SCRIPT.replace(FIRST_STEP, "model[1].running_mean.fill_(9)")
    source = source.replace(
        "    loss.backward", "    (loss * model[1].running_mean.sum()).backward"
    )
    _, shown = finished(tmp_path / "job", source, "differs")
    assert "NOT EXACT: the buffer model['1.running_mean'] and optimizer/" in shown
    assert "Remedy: don't reset buffers" in shown


def test_the_report_has_the_whole_remedy_for_many_values(tmp_path, capsys):
    names = [f"moving_average_{number}" for number in range(60)]
    source = SCRIPT.replace("sys.calls, count =", f"{' = '.join(names)} = 1\nsys.calls, count =")
    source = source.replace("sys.decay + count", " + ".join(["count", *names]))
    source = source.replace("    count += 1", "".join(f"    {one} += 1\n" for one in names))
    _, shown = finished(tmp_path / "lost", source, "differs")
    (alarm,) = re.findall(r".*NOT EXACT.*", shown)
    assert len(alarm) <= 5 * 100
    (tmp_path / "kill").touch()
    with launched(tmp_path, source, "recovery.check=stop", checks="differs") as stopped:
        assert stopped.wait() == 2
    (error,) = re.findall(r"ftrain: .*recovery.check is stop.*", stopped.shown)
    assert len(error.replace(str(tmp_path), "")) <= 5 * 100
    show_report(str(tmp_path / "lost/run"))
    report = capsys.readouterr().out
    assert re.findall(r"^ +differs: (.*)", report, re.M) == names
    (line,) = re.findall(r"remedy: before the training loop, add (.*)", report)
    fixed = source.replace("for step, batch in", f"{line}\nfor step, batch in")
    expected, _ = finished(tmp_path / "whole", source)
    assert finished(tmp_path / "kept", fixed, "exact")[0] == expected


EPOCHS = """
import os, pathlib, signal, torch, ftrain
class Tally:
    def __init__(self):
        self.total = 0.0
def train_one_epoch():
    tally = Tally()
    ftrain.keep(tally, "total")
    for step, batch in session.steps():
        if step == 14 and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        (loss := model(batch).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        tally.total += loss.item()
    return tally.total
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, data=list(torch.randn(5, 3, 4)))
for epoch in session.epochs(4):
    optimizer.param_groups[0]["lr"] = 0.01 / train_one_epoch()
pathlib.Path("weights").write_text(str(model.weight.tolist()))
"""


def test_an_object_of_each_epoch_survives_a_kill(tmp_path):
    expected, _ = finished(tmp_path / "whole", EPOCHS)
    assert finished(tmp_path / "killed", EPOCHS, "exact")[0] == expected
