"""A resumed script is told what it has lost, and nothing else.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import re
import runpy
import sys

import pytest
from generated_scripts import Case
from test_unsaved_values import HARMLESS, HEAD, HOSTILE, defaults, loop, quick_sessions, run

__all__ = ["defaults", "quick_sessions", "run"]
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


LIBRARY = """
import sys
library = sys.modules["library"] = types.ModuleType("library")
exec("""
LIBRARY += repr("""
import torch
class CudaRNGStatesTracker:
    def __init__(self):
        self.states = {"dropout": torch.Generator().get_state()}
    def draw(self):
        generator = torch.Generator().set_state(self.states["dropout"])
        number, self.states["dropout"] = torch.rand((), generator=generator), generator.get_state()
        return number
_TRACKER = CudaRNGStatesTracker()
def draw():
    return _TRACKER.draw()
class Noise:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(5)
    def draw(self):
        return torch.rand((), generator=self.generator)
""")
LIBRARY += ", vars(library))\n"
LOST = {
    "a change under an option": (
        loop(
            "every, best = 8, math.inf",
            end="if every > 0 and step % every == 7 and loss < best:\n    best = loss.item()\n"
            "    torch.save(model.state_dict(), RUN_DIR + '.pt')",
        ),
        "best",
        "ftrain.keep(lambda: best)",
    ),
    "a copy of the restored model": (
        loop(after="reference = copy.deepcopy(model)", inside="scale = reference(batch).item()"),
        "reference",
        "before the Session restores; or register it",
    ),
    "what is used after the loop": (
        loop("best = None", end="if step == 3:\n    best = copy.deepcopy(model.state_dict())")
        + "model.load_state_dict(best or model.state_dict())",
        "best",
        "ftrain.keep(lambda: best)",
    ),
    "an attribute that training adds": (
        loop(
            "meter = Meter()",
            "scale = getattr(meter, 'rate', 1.0)",
            "if step == 3:\n    meter.rate = 0.5",
        ),
        "meter.rate",
        'ftrain.keep(meter, "rate")',
    ),
    "a setting of a library's module": (
        loop("model.drop = torch.nn.Dropout()", end="if step == 3:\n    model.drop.p = 0.0"),
        "Dropout.p",
        "set it from session.step",
    ),
    "weights that the set-up overwrites": (
        loop(after="torch.nn.init.zeros_(model.layer.bias)"),
        "model/layer.bias as the set-up leaves it",
        "before the Session is made",
    ),
    "session.state that it overwrites": (
        loop(after="session.state['n'] = 0", end="session.state['n'] += 1"),
        "session.state['n']",
        "setdefault",
    ),
    "the loop's own counter": (
        loop(inside="scale = 1 / (1 + i)")
        .replace("step, batch in", "i, (step, batch) in")
        .replace("session.steps()", "enumerate(session.steps())"),
        "i",
        "use session.step",
    ),
    "a generator in a library": (
        LIBRARY + loop("noise = library.Noise()", "scale = noise.draw()"),
        "the random generator in noise",
        "state_dict()",
    ),
    "a library's tracker of generator states": (
        LIBRARY + loop(inside="scale = library.draw()"),
        "the random generator in library._TRACKER",
        "state_dict()",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", LOST)
def test_what_is_lost_is_named_with_a_remedy(run, case, monkeypatch):
    monkeypatch.setitem(sys.modules, "library", None)
    source, name, remedy = LOST[case]
    shown = resumed(run, source)
    assert named(shown) == {name}
    assert remedy in shown.partition("Remedy:")[2].partition("\n")[0]


def test_a_checkpoint_holds_no_text_of_the_script(run, tmp_path):
    source = loop("hidden_name = {'secret key': 'secret value'}", "scale = len(hidden_name)")
    run(HEAD + source, steps=2)
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("run/**/*.seg"))
    assert b"inventory" in stored
    assert [word for word in (b"secret", b"hidden_name") if word in stored] == []


def test_an_inventory_is_bounded_and_runs_no_code_of_the_script(run, tmp_path):
    many = "many = [[[Meter() for _ in range(30)] for _ in range(30)] for _ in range(30)]\n"
    found, _, shown = run(HEAD + many + HOSTILE, steps=2)
    assert "has failed" not in shown
    assert found["touched"] == []
    (file,) = tmp_path.glob("run/**/*.seg")
    assert 16 * 8192 < file.stat().st_size < 16 * 2 * 8192
