"""A resumed script is told what it has lost, and nothing else.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import re
import runpy
import sys

import pytest
from generated_scripts import Case
from test_unsaved_values import (
    HARMLESS,
    HEAD,
    HOSTILE,
    defaults,
    in_function,
    loop,
    nothing_saved_unasked,
    quick_sessions,
    run,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_saved_unasked")]

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run"]
SAID = re.compile(r"NOT EXACT: (.*) on rank 0 differs|run may differ: (.*) on rank 0 may not be")


def named(shown):
    return {name for one in SAID.findall(shown) for name in "".join(one).split(", ")}


def resumed(run, source, then=None):
    """The output of the second of two launches."""
    run(HEAD + source, steps=9)
    return run(HEAD + (then or source))[2]


def check_generated(seed, folder, monkeypatch, capsys):
    """Returns whether the resume has changed the result."""
    case, module = Case.draw(seed), f"helpers{seed}"
    path = case.write(folder, module)

    def launch(steps, run_dir):
        monkeypatch.setenv("STEPS", str(steps))
        monkeypatch.setenv("RUN_DIR", str(folder / f"{run_dir}{seed}"))
        try:
            return runpy.run_path(str(path), run_name="__main__")["result"], capsys.readouterr().err
        finally:
            sys.modules.pop(module, None)

    (whole, _), _ = launch(14, "whole"), launch(7 + seed % 3, "parts")
    result, shown = launch(14, "parts")
    names = named(shown)
    assert all("hidden" in name for name in names), (case, shown)
    assert names or result == whole, (case, shown)
    return result != whole


@pytest.mark.parametrize(
    "seeds",
    [
        range(3),
        pytest.param(range(3, 20), marks=pytest.mark.slow),
        pytest.param(range(20, 840), marks=pytest.mark.soak),
    ],
    ids=str,
)
@pytest.mark.usefixtures("quick_sessions")
def test_hidden_state_is_named_whenever_the_result_differs(seeds, tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(tmp_path)
    differed = [check_generated(seed, tmp_path, monkeypatch, capsys) for seed in seeds]
    assert sum(differed) > 0.8 * len(seeds)


HARMLESS_TOO = {
    "a list of times": loop(
        "times = []", "times.append(time.time())\nif len(times) > 99:\n    break"
    ),
    "a prefetched batch that is kept": loop(
        "upcoming = torch.randn(3, 4)\nftrain.keep(lambda: upcoming)",
        "batch = upcoming",
        "upcoming = torch.randn(3, 4)",
    ),
    "a copy from before the Session": loop(
        "reference = copy.deepcopy(model)", "scale = reference(batch).item()"
    ),
    "a checkpoint of its own": loop(
        "checkpoint = None",
        end="if step % 4 == 3:\n    checkpoint = {'model': model.state_dict(), 'step': step}\n"
        "    torch.save(checkpoint, RUN_DIR + '.pt')",
    )
    .replace("make()", "make(data=None)")
    .replace("model(batch)", "model(data[0])"),
    "a buffer that a call fills": loop(
        "buffer = torch.zeros(3, 4)", "torch.mul(batch, 2, out=buffer)\nbatch = buffer"
    ),
    "a table by id": loop(
        "rates = {id(one): torch.ones(()) for one in model.parameters()}",
        "scale = rates[id(model.layer.bias)]",
    ),
    "a large frozen model in a closure": loop(
        "def set_up():\n    teacher = torch.nn.Linear(4, 99999).requires_grad_(False)\n"
        "    def distill(x):\n        return teacher(x).mean()\n    return distill\n"
        "distill = set_up()",
        "scale = distill(batch)",
        after="del STEPS",  # else the result is `changed`, which names no doubt
    ),
    "a model on the meta device, and large tables that the set-up fills": loop(
        "class Tables(torch.nn.Module):\n"
        "    def fill(self):\n        self.cos = torch.ones(1 << 17)\n"
        "    def forward(self, x):\n        return x * self.cos[0]\n"
        "with torch.device('meta'):\n    outline = Tables()\n    outline.fill()\n"
        "model.tables = Tables()\nmodel.tables.fill()\nshapes = [torch.ones(99, device='meta')]",
        "batch = model.tables(batch)\nif step < 0:\n    shapes.append(shapes[0])\n"
        "scale = len(shapes)",
        after="del STEPS",
    ),
    "a large registry that imports fill": loop(
        "registry = {str(n): [n] for n in range(999)}\n"
        "def register(name):\n    registry[name] = [len(registry)]",
        "scale = registry['1'][0]",
        after="del STEPS",
    ),
    "a table that the first step builds again": loop(
        "length_cached, cos_cached = 0, None",
        "if len(batch) > length_cached:\n"
        "    length_cached, cos_cached = len(batch), torch.ones(len(batch), 1)\n"
        "batch = batch * cos_cached",
    ),
    "a hook that only records": loop(
        "seen = []\nmodel.layer.register_forward_hook(lambda _, x, y: seen.append(y.sum().item()))",
        end="print(seen)",
    ),
}


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(source, id=name, marks=() if name == "only logged" else pytest.mark.slow)
        for name, source in (HARMLESS | HARMLESS_TOO).items()
    ],
)
def test_timers_handles_logs_and_temporaries_are_not_named(run, source):
    assert named(resumed(run, source)) == set()


METERS = """
class AverageMeter:
    def __init__(self):
        self.reset()
    def reset(self):
        self.val = self.avg = self.sum = self.count = 0
    def update(self, val, n=1):
        self.val = val
        self.sum += val * n
        self.count += n
        self.avg = self.sum / self.count
class Display:
    def __init__(self, meters):
        self.meters = meters
    def show(self):
        print([meter.avg for meter in self.meters])
"""
STEERED = "steering = AverageMeter()\nftrain.keep(steering, 'val', 'avg', 'sum', 'count')\n"
STEERS = "scale = 1 / (1 + steering.avg + batch.sum().abs())\nsteering.update(step)"
LOGGED = {
    "beside a meter that steers": (
        in_function(
            loop(
                STEERED + "losses, sizes = AverageMeter(), AverageMeter()\n"
                "display = Display([losses, sizes])",
                STEERS,
                "losses.update(loss.item(), 3)\nsizes.update(3)\ndisplay.show()",
            )
        ),
        "losses, sizes",
    ),
    "in the model and in a dict": (
        loop(
            STEERED + "model.losses, meters = AverageMeter(), {'size': AverageMeter()}",
            STEERS,
            "model.losses.update(loss.item())\nmeters['size'].update(3)\n"
            "print(model.losses.avg, meters['size'].sum)",
        ),
        "meters['size'], model.losses",
    ),
    "as an argument": (
        "def train(session, meter):\n    for step, batch in session.steps():\n"
        "        update(loss := model(batch).sum())\n        meter.update(loss.item())\n"
        "        print(meter.avg)\ntrain(make(), AverageMeter())",
        "meter",
    ),
    "a tensor": (
        loop("total = torch.zeros(())", end="total += loss.item()\nprint(total)"),
        "total",
    ),
}


@pytest.mark.parametrize("case", LOGGED)
def test_what_reaches_only_logs_gets_a_note_and_no_warning(run, case):
    source, names = LOGGED[case]
    shown = resumed(run, METERS + source)
    assert "warning" not in shown
    assert named(shown) == set()
    (noted,) = re.findall(r"Only logged, and started anew: (.*)", shown)
    assert sorted(noted.split(", ")) == names.split(", ")


CONTROLLER = """
class Controller:
    def __init__(self, meter=None):
        self.meter = meter or AverageMeter()
    def factor(self):
        return 1 / (1 + self.meter.avg)
class Logger:
    def track(self, value):
        self.last = value
    def log_and_steer(self, value):
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + self.last)
"""
UPDATED = "meter.update(loss.item())\nprint(meter.avg)"
REACHES_TRAINING = {
    "through an object that it is given to": loop(
        "meter = AverageMeter()\ncontroller = Controller(meter)",
        "scale = controller.factor()",
        UPDATED,
    ),
    "through the object that it is taken from": loop(
        "meter = None\ncontroller = Controller()\nmeter = controller.meter",
        "scale = controller.factor()",
        UPDATED,
    ),
    "through a container": loop(
        "meter = None\nmeters = [AverageMeter()]\nmeter = meters[0]",
        "scale /= 1 + meters[0].avg",
        UPDATED,
    ),
    "through a library's callback": loop(
        "meter = AverageMeter()\nobjects['decay'] = torch.optim.lr_scheduler.LambdaLR(\n"
        "    optimizer, lambda _: 1 / (1 + meter.avg))",
        end=UPDATED + "\nobjects['decay'].step()",
    ),
    "through its own method": loop(
        "class Steering(AverageMeter):\n    def apply(self):\n"
        "        optimizer.param_groups[0]['lr'] = 0.01 / (1 + self.avg)\nmeter = Steering()",
        "meter.apply()",
        UPDATED,
    ),
    "through a method with a logger's name": loop(
        "logger, meter = Logger(), AverageMeter()",
        "logger.track(meter.avg)\nscale /= 1 + logger.last",
        UPDATED,
    ),
    "through a tensor with a logger's name": loop(
        "meter = AverageMeter()",
        "log_scale = torch.zeros(())\nlog_scale.add_(meter.avg)\nscale /= 1 + log_scale",
        UPDATED,
    ),
}


@pytest.mark.parametrize("case", REACHES_TRAINING)
def test_a_meter_that_reaches_training_raises_the_alarm(run, case):
    source = METERS + CONTROLLER + REACHES_TRAINING[case]
    whole = run(HEAD + source, run_dir="whole")[0]["model"].layer.weight.tolist()
    run(HEAD + source, steps=9)
    found, _, shown = run(HEAD + source)
    assert found["model"].layer.weight.tolist() != whole
    assert re.search(r"NOT EXACT: .*meter.*\.sum.* on rank 0", shown)


TRAINER = """
class Trainer:
    def __init__(self):
        self.global_step, self.tokens = 0, 0.0
    def state_dict(self):
        return {"step": self.global_step, "tokens": self.tokens}
    def load_state_dict(self, state):
        self.global_step, self.tokens = state["step"], state["tokens"]
    def fit(self):
        session = make(trainer=self, data=None)
        # fit
        for batch in (data * 9)[session.step : STEPS]:
            self.global_step += 1
            self.tokens += 1.5
            for callback in [session]:
                callback.begin_step()
            update(model(batch) / (self.global_step + self.tokens))
            session.end_step()
Trainer().fit()
"""


@pytest.mark.parametrize(("line", "lost"), [("", ""), ("self.tokens = 0.0", "Trainer.tokens")])
def test_restored_counters_that_advance_before_begin_step_are_not_named(run, line, lost):
    assert named(resumed(run, TRAINER.replace("# fit", line))) == set(lost.split())


def test_a_checkpoint_holds_no_text_of_the_script(run, tmp_path):
    source = loop("hidden_name = {'secret key': 'secret value'}", "scale = len(hidden_name)")
    run(HEAD + source, steps=2)
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("run/**/*.seg"))
    assert b"inventory" in stored
    assert [
        word for word in (b"secret key", b"secret value", b"hidden_name") if word in stored
    ] == []


def test_an_inventory_is_bounded_and_runs_no_code_of_the_script(run, tmp_path):
    many = "many = [[[Meter() for _ in range(30)] for _ in range(30)] for _ in range(30)]\n"
    found, _, shown = run(HEAD + many + HOSTILE, steps=2)
    assert "has failed" not in shown
    assert found["touched"] == []
    (file,) = tmp_path.glob("run/**/*.seg")
    assert 16 * 8192 < file.stat().st_size < 16 * 2 * 8192
