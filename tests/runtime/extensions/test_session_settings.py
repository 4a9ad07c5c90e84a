"""A complete Session refuses a launch that would have trained otherwise, and no other launch."""

import linecache
import os
import sys
from pathlib import Path

import pytest

import ftrain
from ftrain.runtime.extensions.experiment import comparison
from ftrain.runtime.session import forget_session
from ftrain.runtime.state.loading.resume_notes import NOTES, Severity

pytestmark = pytest.mark.slow

SCRIPT = """
import argparse, os, socket, time
import torch, ftrain
from omegaconf import OmegaConf
from torch import nn

parser = argparse.ArgumentParser()
for name, default in dict(
    lr=0.1, eps=1e-8, dropout=0.0, clip=1.0, smoothing=0.0, batch=4, steps=6, decay=0.9, noise=0.0,
    seed=0, weight=1.0, every=2, flops=1.0, title="a", samples=1, scale=1.0, skip=0, loss="mse",
    save_every=3,
).items():
    parser.add_argument(f"--{name}", type=type(default), default=default)
args = parser.parse_args()
config = OmegaConf.create({"loss": {"weight": args.weight}, "samples": args.samples})
GAIN = 1.0

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.drop, self.out, self.scale = nn.Dropout(args.dropout), nn.Linear(4, 3), args.scale
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return self.out(self.drop(x)) * self.scale

def load_batch(x):
    return x * GAIN + args.noise

torch.manual_seed(0)
model = Net()
optimizer = torch.optim.AdamW(model.parameters(), args.lr, eps=args.eps)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: args.decay**step)
criterion = nn.CrossEntropyLoss(label_smoothing=args.smoothing)
penalty = getattr(nn.functional, f"{args.loss}_loss")
loader = torch.utils.data.DataLoader(torch.arange(96.0).view(24, 4).sin(), args.batch, True)
session = ftrain.Session(
    model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=args.steps,
    seed=args.seed, config=["launch.run_dir=" + os.environ["RUN"]],
)
began, host, first, trained = time.time(), socket.gethostname() + str(os.getpid()), session.step, []
for step, x in () if args.skip else session.steps():
    out = model(load_batch(x))
    loss = criterion(out, (x[:, 0] > 0).long()) * config.loss.weight + penalty(out, 0 * out)
    (loss * float(os.environ.get("BOOST", 1)) * 1.5).backward()
    nn.utils.clip_grad_norm_(model.parameters(), args.clip)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    trained.append(step)
    if step % args.every == 0 or step == first:
        speed = args.flops / (time.time() - began)
        print(args.title, host, speed)
    if step % args.save_every == 0:
        checkpoint = {"model": model.state_dict(), "args": args}
        torch.save(checkpoint, "own.pt")
session.close()
result = model.out.weight.sum().item(), config.samples
"""


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def run(*arguments, edit=("", ""), **variables):
        forget_session()
        path = tmp_path / "train.py"
        path.write_text(SCRIPT.replace(*edit))
        linecache.clearcache()
        found = {"__name__": "__main__", "__file__": str(path)}
        with monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["train.py", *arguments])
            for name, value in {"RUN": tmp_path / "run", **variables}.items():
                patch.setenv(name, str(value))
            exec(compile(path.read_text(), path, "exec"), found)
        return found["trained"], found["result"][0]

    monkeypatch.chdir(tmp_path)
    yield run
    forget_session()


EDITS = {
    "optimizer.lr is 0.2, and was 0.1": {"arguments": ["--lr=0.2"]},
    "optimizer.eps is 0.1, and was 1e-08": {"arguments": ["--eps=0.1"]},
    "Dropout.p is 0.5, and was 0": {"arguments": ["--dropout=0.5"]},
    "Net.scale is 2, and was 1": {"arguments": ["--scale=2"]},
    "args.clip is 0.1, and was 1": {"arguments": ["--clip=0.1"]},
    "criterion.label_smoothing is 0.1": {"arguments": ["--smoothing=0.1"]},
    "data.batch_size is 2, and was 4": {"arguments": ["--batch=2"]},
    "args.decay is 0.5, and was 0.9": {"arguments": ["--decay=0.5"]},
    "args.noise is 1, and was 0": {"arguments": ["--noise=1"]},
    "Session.seed is 1, and was 0": {"arguments": ["--seed=1"]},
    "config.loss.weight is 3, and was 1": {"arguments": ["--weight=3"]},
    "penalty is l1_loss, and was mse_loss": {"arguments": ["--loss=l1"]},
    "total_steps is 3, and was 6": {"arguments": ["--steps=3"]},
    "os.environ.BOOST has changed": {"BOOST": 1e-9},
    "GAIN is 2, and was 1": {"edit": ("GAIN = 1.0", "GAIN = 2.0")},
    "the loop in the script has changed": {"edit": ("* 1.5", "* 1e-9")},
    "the code of load_batch has changed": {"edit": ("x * GAIN", "-x * GAIN")},
    "the code of Net.forward has changed": {"edit": ("* self.scale", "* -self.scale")},
}


def test_each_edit_that_changes_the_weights_is_refused_and_named(launch, tmp_path):
    first = launch()[1]
    for number, (text, edit) in enumerate(EDITS.items()):
        edit = dict(edit)
        arguments = edit.pop("arguments", ())
        assert launch(*arguments, **edit, RUN=tmp_path / str(number))[1] != first, text
        with pytest.raises(ftrain.StateError, match="training is complete") as refusal:
            launch(*arguments, **edit)
        assert text in str(refusal.value)
        assert launch() == ([], first), text


def test_what_reaches_only_logs_or_follows_the_loop_changes_nothing(launch, capsys, monkeypatch):
    first = launch()[1]
    harmless = "--every=3", "--flops=9", "--title=b", "--samples=5", "--save_every=1"
    assert launch(*harmless) == ([], first)
    assert launch(edit=("        print(", "        print('more')\n        print(1, ")) == (
        [],
        first,
    )
    assert launch(edit=("session.close()", "session.close()\ntorch.save(1, 'out')")) == ([], first)
    monkeypatch.setattr("socket.gethostname", lambda: "another-host")
    Path("elsewhere").mkdir()
    os.chdir("elsewhere")
    assert launch() == ([], first)
    assert "differs" not in capsys.readouterr().err


def test_a_launch_without_its_loop_gets_the_state_and_does_not_change_the_record(launch, capsys):
    first = launch()[1]
    assert launch("--skip=1", "--dropout=0.5", "--lr=1") == ([], first)
    shown = capsys.readouterr().err
    assert "differs from the saved run: optimizer.lr is 1, and was 0.1; Dropout.p is 0.5" in shown
    assert "override_hyperparameters" not in shown
    with pytest.raises(ftrain.StateError, match=r"Dropout\.p"):
        launch("--dropout=0.5")


def test_a_higher_limit_continues_and_names_the_other_differences(launch, capsys, tmp_path):
    launch()
    assert launch("--steps=8") == ([6, 7], launch("--steps=8", RUN=tmp_path / "whole")[1])
    assert "differs" not in capsys.readouterr().err
    trained, result = launch("--steps=10", "--weight=2", "--dropout=0.5")
    assert trained == [8, 9]
    named = "Dropout.p is 0.5, and was 0; config.loss.weight is 2, and was 1; total_steps is 10"
    assert f"although {named}" in capsys.readouterr().err
    changed = {one.subject for one in NOTES if one.severity is Severity.CHANGED}
    assert changed == {"Dropout.p", "config.loss.weight"}
    assert launch("--steps=10", "--weight=2", "--dropout=0.5") == ([], result)
    history = (
        "This launch gets that result; the first 6 steps had another limit (total_steps: 6 -> 8); "
        "the first 8 steps had other settings and another limit (Dropout.p: 0 -> 0.5; "
    )
    assert history in capsys.readouterr().err


def with_config(*keys):
    return 'config=["', 'config=["' + "".join(f'{key}", "' for key in keys)


def test_a_new_rate_is_refused_until_the_user_says_what_is_meant(launch, tmp_path):
    first = launch()[1]
    lines = r"would ignore.*\n.*lr is 0\.2.*\n.*run=continue.*\n.*run=new"
    with pytest.raises(ftrain.StateError, match=lines):
        launch("--steps=8", "--lr=0.2")
    assert launch() == ([], first)
    trained, result = launch("--steps=8", "--lr=0.2", edit=with_config("launch.run=continue"))
    assert trained == [6, 7]
    assert launch("--steps=8", "--lr=0.2") == ([], result)
    plain = launch("--steps=8", "--lr=0.2", RUN=tmp_path / "plain")
    assert launch("--steps=8", "--lr=0.2", edit=with_config("launch.run=new")) == plain != result


def test_a_loop_that_reads_a_new_rate_goes_on_only_if_it_sets_it(launch, tmp_path):
    sets = "    optimizer.step()", "    optimizer.param_groups[0]['lr'] = args.lr; optimizer.step()"
    launch(edit=sets)
    trained, result = launch("--steps=8", "--lr=0.2", edit=sets)
    assert trained == [6, 7]
    assert launch("--steps=8", "--lr=0.2", edit=sets) == ([], result)
    reads = {"edit": ("* 1.5", "* (1 + args.lr)"), "RUN": tmp_path / "other"}
    first = launch(**reads)[1]
    with pytest.raises(ftrain.StateError, match="would ignore a new value"):
        launch("--steps=8", "--lr=0.2", **reads)
    assert launch(**reads) == ([], first)


def test_a_value_in_a_call_that_is_named_like_logging_counts(launch):
    edit = "    trained.append(step)", "    tracker.track(model, args.samples)"
    script = (
        "GAIN = 1.0",
        "GAIN = 1.0\nclass Clamp:\n"
        "    def track(self, model, most): model.out.weight.data.clamp_(max=most / 10)\n"
        "tracker = Clamp()",
    )
    both = SCRIPT, SCRIPT.replace(*edit).replace(*script)
    launch(edit=both)
    with pytest.raises(ftrain.StateError, match=r"args\.samples is 2, and was 1"):
        launch("--samples=2", edit=both)


def with_statements(*lines):
    """An edit that adds these lines to the loop.  A library clamps the weights for them."""
    library = (
        "import functools, types\n"
        "clamp = functools.partial(torch.Tensor.clamp_, model.out.weight.data, None)\n"
        "progress = types.SimpleNamespace(report=clamp)\n"
        "def track_weights(most):\n"
        "    clamp(most)\n"
        "def show(number):\n"
        "    text = f'{number:.1f}'.strip()\n"
        "    print(text)\n"
        "    return text\n"
        "class Meter:\n"
        "    def update(self, value):\n"
        "        self.newest = value\n"
        "meter, history, started = Meter(), [], time.perf_counter()\n"
    )
    added = "".join(f"    {line}\n" for line in lines)
    script = SCRIPT.replace("    trained.append", added + "    trained.append")
    return SCRIPT, script.replace("began, host, first", library + "began, host, first")


@pytest.mark.parametrize(
    "lines",
    [
        ("most = args.flops / 10", "progress.report(most)"),
        ("most = args.flops / 10", "track_weights(most)"),
        ("if step % args.flops == 0:", "    progress.report(0.1)"),
        ("clamped = clamp(args.flops / 10)", "print(clamped)"),
        ("norm = nn.utils.clip_grad_norm_(model.parameters(), args.flops)", "print(norm)"),
        ("path = f'{args.flops}.pt'", "torch.save(model.state_dict(), path)"),
    ],
    ids=["object", "function", "condition", "logged result", "logged norm", "saver"],
)
def test_a_value_counts_unless_its_calls_are_known_to_be_harmless(launch, lines):
    edit = with_statements(*lines)
    first = launch(edit=edit)[1]
    assert launch(edit=edit) == ([], first)
    with pytest.raises(ftrain.StateError, match=r"args\.flops is 2, and was 1"):
        launch("--flops=2", edit=edit)


@pytest.mark.parametrize(
    "lines",
    [
        ("text = show(args.flops * (time.perf_counter() - started))",),
        ("rate = round(loss.float().mean().item() * args.flops, 2)", "history.append(rate)"),
        ("mean = torch.stack([loss]).mean() / args.flops", "meter.update(mean)", "show(mean)"),
        ("if step % args.flops == 0:", "    torch.cpu.synchronize()", "    time.sleep(0)"),
    ],
    ids=["function", "list", "meter", "waiting"],
)
def test_a_value_that_reaches_only_known_loggers_does_not_count(launch, lines):
    edit = with_statements(*lines)
    first = launch(edit=edit)[1]
    assert launch("--flops=2", edit=edit) == ([], first)


def test_a_run_without_a_description_is_compared_by_its_hyperparameters(launch, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(comparison, "describe_set_up", lambda *_, **__: {})
        earlier_release.setattr(comparison.LoopValues, "stored", lambda _: {})
        first = launch()[1]
    assert launch() == ([], first)
    with pytest.raises(ftrain.StateError, match=r"lr is 0\.2, and was 0\.1"):
        launch("--lr=0.2")


def test_the_printed_setting_takes_the_state_in_spite_of_an_edit(launch):
    first = launch()[1]
    unchecked = with_config("launch.disabled_features=[fingerprints]")
    assert launch("--clip=0.1", "--lr=1", edit=unchecked) == ([], first)
