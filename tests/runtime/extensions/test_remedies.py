"""The restart check names what is lost, and with its remedy the run ends as an undisturbed one.

Scripts run in this process.  A remedy that is a line of code or a setting is taken from the output.
"""

import sys

import pytest
from test_inventory import named
from test_unsaved_values import (
    HEAD,
    defaults,
    follow_advice,
    loop,
    nothing_saved_unasked,
    quick_sessions,
    run,
    weights,
)

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_saved_unasked")]
LIBRARY = """
import dataclasses, time, torch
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
def _sampler():
    generator = torch.Generator().manual_seed(6)
    return lambda: torch.rand((), generator=generator)
sample = _sampler()

@dataclasses.dataclass
class Settings:
    limit: float = 9.0
class Scores:
    def __init__(self):
        self.mean, self.settings, self.elapsed, self.lock = {}, Settings(), 0.0, time
    def weigh(self, x):
        self.mean["x"] = 0.5 * self.mean.get("x", 0) + x.mean()
        self.elapsed += time.time()
        return self.mean["x"].clamp(max=self.settings.limit)
    def tighten(self):
        self.settings.limit = -1.0
class Sealed:
    __slots__ = ("_seen",)
    def __init__(self):
        self._seen = 0
    def count(self):
        self._seen += 1
        return self._seen
"""
NO_DATA = "session = make(data=None)"
STREAM = (
    "def numbered():\n    for n in itertools.count():\n        yield data[n % 6]\n"
    "stream = numbered()\nahead = next(stream)"
)
STATEFUL = """
class Counted:
    def __init__(self):
        self.n = 1
    def state_dict(self):
        return {"n": self.n}
    def load_state_dict(self, state):
        self.n = state["n"]
"""
PER_EPOCH = """
def train_one_epoch(session):
    meter = Meter()
    for step, batch in session.steps():
        update(loss := model(batch))
        meter.update(loss.item())
    return meter.mean
session = make()
for epoch in session.epochs():
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + train_one_epoch(session))
"""
ENUMERATED = (
    loop(inside="scale = 1 / (1 + i)")
    .replace("step, batch in", "i, (step, batch) in")
    .replace("session.steps()", "enumerate(session.steps())")
)
# The script and what is named.  For a remedy in words: some of those, and the edits that follow it.
LOST = {
    "a change under an option": (
        loop(
            "every, best = 8, math.inf",
            "scale = 1 / (1 + min(best, 9))",
            "if every > 0 and step % every == 7 and loss < best:\n    best = loss.item()",
        ),
        "best",
    ),
    "a tensor that is called a cache": (
        loop("kv_cache = None", "batch = batch + (0 if kv_cache is None else kv_cache)")
        + "    kv_cache = batch.mean(0)\n",
        "kv_cache",
    ),
    "an array in a dict that is called a cache": (
        loop("cache = {'mean': numpy.zeros(1)}", "scale += cache['mean'][0]", "cache['mean'] += 1"),
        "cache['mean']",
    ),
    "a tensor whose name begins with an underscore": (
        loop("_last = None", "scale = 1 if _last is None else _last", "_last = loss.detach() / 99"),
        "_last",
    ),
    "a counter that is called a time": (
        loop("warm_time = 0", "warm_time += 1\nscale = 1 / warm_time"),
        "warm_time",
    ),
    "more values than a line names": (
        loop("a = b = c = d = e = f = 1", "scale /= a + b + c + d + e + f")
        + "    a, b, c, d, e, f = a + 1, b + 1, c + 1, d + 1, e + 1, f + 1\n",
        "a, b, c, d, e and 1 more",
    ),
    "a copy of the restored model": (
        loop(after="reference = copy.deepcopy(model)", inside="scale = reference(batch).item()"),
        "reference",
        "before the Session restores",
        ("reference = copy.deepcopy(model)", ""),
        ("session = make(", "reference = copy.deepcopy(model)\nsession = make("),
    ),
    "a second optimizer": (
        loop(
            "other = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)",
            "model(batch).backward()\nother.step()",
        ),
        "other",
    ),
    "what is used after the loop": (
        loop("best = None", end="if step == 3:\n    best = copy.deepcopy(model.state_dict())")
        + "model.load_state_dict(best or model.state_dict())",
        "best",
    ),
    "an attribute that training adds": (
        loop("meter = Meter()", "scale = getattr(meter, 'rate', 1.0)")
        + "    if step == 3:\n        meter.rate = 0.5\n",
        "meter.rate",
    ),
    "an object of each epoch": (PER_EPOCH, "meter.total, meter.count"),
    "a class attribute": (
        loop("Meter.calls = 0", "Meter.calls += 1\nscale /= Meter.calls"),
        "Meter.calls",
    ),
    "a default argument": (
        loop(
            "def count(calls=[]):\n    calls.append(1)\n    return len(calls)", "scale /= count()"
        ),
        "count.calls",
        "move it into a variable, and keep that",
        ("def count(calls=[])", "calls = []\nftrain.keep(lambda: calls)\ndef count()"),
    ),
    "a container with a handle": (
        loop("mixed = {'n': 1, 'log': logging.root}", "mixed['n'] += 1\nscale /= mixed['n']"),
        "mixed['n']",
        "register that: ftrain.Session(…, name=that)",
        ("mixed = {", f"{STATEFUL}that = objects['name'] = Counted()\nmixed = {{"),
        ("mixed['n']", "that.n"),
    ),
    "a generator that feeds the loop": (
        loop(STREAM, "batch = ahead", "ahead = next(stream)").replace("session = make()", NO_DATA),
        "stream, ahead",
        "ftrain.Session(…, data=stream), and replace next(stream) in the loop by the step's batch",
        ("data=None", "data=stream"),
        ("step, batch in", "step, drawn in"),
        ("    ahead = next(stream)", "    ahead = drawn"),
    ),
    "a generator with a counter, beside the Session's data": (
        loop(
            "def rates():\n    n = 0\n    while True:\n        n += 1\n        yield 1 / n\n"
            "rate = rates()\nnext(rate)",
            "scale = next(rate)",
        ),
        "rate",
        "compute next(rate) from the step number",
        ("scale = next(rate)", "scale = 1 / (step + 2)"),
    ),
    "a setting of a library's module": (
        loop("model.drop = torch.nn.Dropout()", "batch = model.drop(batch)")
        + "    if step == 3:\n        model.drop.p = 0.0\n",
        "Dropout.p",
    ),
    "weights that the set-up overwrites": (
        loop(after="torch.nn.init.zeros_(model.layer.bias)"),
        "model/layer.bias as the set-up leaves it",
        "only `if session.step == 0:`",
        ("torch.nn.init", "if session.step == 0: torch.nn.init"),
    ),
    "session.state that it overwrites": (
        loop(after="session.state['n'] = 1", inside="scale /= session.state['n']")
        + "    session.state['n'] += 1\n",
        "session.state['n']",
        "use session.state.setdefault()",
        ("session.state['n'] = 1", "session.state.setdefault('n', 1)"),
    ),
    "a registered object whose class training changes": (
        loop(
            "class Slow(Schedule):\n    def advance(self, _):\n        return 0.1",
            "scale = objects['schedule'].advance(0)",
            "if step == 3:\n    objects['schedule'].__class__ = Slow",
        ),
        "the class of schedule",
        "set it up in the same way in every process, or from session.step",
        ("# loop", "if session.step > 3: objects['schedule'].__class__ = Slow"),
    ),
    "the loop's own counter": (ENUMERATED, "i", "use session.step", ("+ i)", "+ session.step)")),
    "a generator in a library's object": (
        loop("noise = library.Noise()", "scale = noise.draw()"),
        "the random generator in noise",
    ),
    "a library's tracker of generator states": (
        loop(inside="scale = library.draw()"),
        "the random generator in library._TRACKER",
    ),
    "a generator in a library's closure": (
        loop("sample = library.sample", "scale = sample()"),
        "the random generator in sample",
        "register an object whose state_dict() and load_state_dict() save and set that generator",
        (
            "session = make()",
            "generator = sample.__closure__[0].cell_contents\nclass State:\n"
            "    def state_dict(self): return {'state': generator.get_state()}\n"
            "    def load_state_dict(self, state): generator.set_state(state['state'])\n"
            "session = make(generator=State())",
        ),
    ),
    "a library's object in a library's layer": (
        loop("model.layer.scores = library.Scores()", "scale = model.layer.scores.weigh(batch)")
        + "    if step == 6:\n        model.layer.scores.tighten()\n",
        "Linear.scores.mean, Linear.scores.settings.limit",
    ),
    "a library's objects in a list of the model": (
        loop("model.parts = [library.Sealed()]", "scale /= model.parts[0].count()"),
        "Net.parts[0]._seen",
    ),
}


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Completes a script, which gets a new copy of an installed library in each run."""
    (folder := tmp_path / "site-packages").mkdir()
    (folder / "library.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(folder)
    head = "import importlib, library\nimportlib.reload(library)\n"
    yield lambda body: head + HEAD + body
    sys.modules.pop("library", None)


@pytest.mark.parametrize("case", LOST)
def test_what_is_lost_is_named_and_the_remedy_makes_the_resume_exact(run, script, case):
    body, names, *in_words = LOST[case]
    source = script(body)
    expected = weights(run(source, run_dir="whole")[0])
    run(source, steps=9, run_dir="lost")
    found, _, shown = run(source, run_dir="lost")
    assert weights(found) != expected
    assert named(shown) == set(names.split(", "))
    remedy = shown.partition("NOT EXACT")[2].partition("Remedy")[2].partition("\n")[0]
    fixed = source if "; or " in remedy and in_words else follow_advice(source, remedy)
    if in_words:
        assert in_words[0] in remedy
    for old, new in in_words[1:]:
        assert old in fixed
        fixed = fixed.replace(old, new)
    shown = run(fixed, steps=9, run_dir="fixed")[2]
    found, _, more = run(fixed, run_dir="fixed")
    assert weights(found) == expected
    slow_restarts = (shown + more).count("restart reads the whole stream again")
    assert (shown + more).count("warning") == slow_restarts == 2 * ("data=stream" in fixed)
    assert "may differ" not in more


def test_a_training_mode_is_in_doubt_until_every_step_sets_it(run, script):
    body = loop("model.drop = torch.nn.Dropout()", "batch = model.drop(batch)", after="del STEPS")
    source = script(body + "    if step == 3:\n        model.eval()\n")
    run(source, steps=9, run_dir="lost")
    assert "Remedy: call train() or eval() in every step" in run(source, run_dir="lost")[2]
    fixed = source.replace("batch = model.drop", "model.train(step <= 3); batch = model.drop")
    run(fixed, steps=9)
    assert weights(run(fixed)[0]) == weights(run(source, run_dir="whole")[0])


def test_the_remedy_for_a_prefetched_batch_names_an_iterator_without_a_readable_position(run):
    before = "stream = itertools.cycle(data)\nahead = next(stream)"
    source = HEAD + loop(before, "batch = ahead", "ahead = next(stream)")
    run(source.replace("session = make()", NO_DATA), steps=9)
    shown = run(source.replace("session = make()", NO_DATA))[2]
    assert "data=stream" in shown.partition("Remedy:")[2].partition("\n")[0]


def test_the_early_warning_names_a_librarys_object_and_adds_to_the_kept_names(run, script):
    body = loop("model.layer.scores = library.Scores()", "scale = model.layer.scores.weigh(batch)")
    _, names, shown = run(script(body).replace('"keep": []', '"keep": ["Net.calls"]'))
    assert names == {"Linear.scores.mean"}
    assert "launch with 'recovery.keep=[Net.calls,Linear.scores]'" in shown


def test_a_librarys_meter_that_the_model_only_logs_raises_no_alarm(run, script):
    body = loop(
        "class Logged(Net):\n    def __init__(self):\n        super().__init__()\n"
        "        self.seen = library.Sealed()\n    def forward(self, x):\n"
        "        print(self.seen.count())\n        return super().forward(x)\nmodel = Logged()"
    )
    run(script(body), steps=9)
    assert "warning" not in run(script(body))[2]


def test_what_a_kept_object_cannot_save_is_still_named(run, script):
    body = loop(
        "meter = Meter()\nmeter.rates = iter(range(1, 99))\nftrain.keep(lambda: meter)",
        "scale /= next(meter.rates) + meter.mean",
        "meter.update(loss.item())",
    )
    run(script(body), steps=9)
    assert named(run(script(body))[2]) == {"meter.rates"}
