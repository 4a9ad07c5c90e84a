"""Which values the first steps find to carry over, and that they are saved or named.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import gc
import re
import runpy
import sys
import textwrap
from contextlib import ExitStack
from dataclasses import replace

import pytest

import ftrain
from ftrain.configs.parser import session_config
from ftrain.configs.parser.resolve import resolve
from ftrain.runtime import session as session_module
from ftrain.runtime.extensions.checks.restart import generators
from ftrain.runtime.extensions.checks.unsaved import check
from ftrain.runtime.extensions.checks.unsaved.saving import Saving
from ftrain.runtime.state.user.kept import KEPT

HEAD = """
import collections, copy, dataclasses, itertools, json, logging, math, random, time, types, weakref
import numpy, torch, tqdm, ftrain

class Meter:
    def __init__(self):
        self.total, self.count = 0.0, 0
        # Meter.__init__
    def update(self, value):
        self.total += value
        self.count += 1
    @property
    def mean(self):
        return self.total / max(1, self.count)

class Net(torch.nn.Module):
    def __init__(self, warms_up=False):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.penalty, self.table, self.temperature = None, None, 1.0
        self.calls, self.warms_up = 0, warms_up
        self.register_buffer("level", torch.zeros(()), persistent=False)
        # Net.__init__
    def forward(self, x):
        if self.table is None:
            self.table = torch.arange(4.0)
        self.penalty = self.layer.weight.abs().sum()
        if self.warms_up:
            self.calls += 1
            self.level.lerp_(x.mean(), 0.5)
            x = x * min(1, self.calls / 20) - self.level
        return self.layer(x + self.table).square().mean() / self.temperature

class Schedule:
    def __init__(self):
        self.saved, self.forgotten = 0, 0
        # Schedule.__init__
    def advance(self, forgets):
        self.saved += 1
        self.forgotten += forgets
        return 1 / (self.saved + self.forgotten)
    def state_dict(self):
        return {"number": self.saved}
    def load_state_dict(self, state):
        self.saved = state["number"]

torch.manual_seed(0)
model, objects = Net(), {"schedule": Schedule()}
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = list(torch.randn(6, 3, 4))
def update(loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
def make(**more):
    config = {"launch": {"run_dir": RUN_DIR, "run": RUN}, "recovery": {"keep": []}}
    given = {"model": model, "optimizer": optimizer, "data": data, **objects, **more}
    sessions.append(CLOSE(ftrain.Session(**given, total_steps=STEPS, config=config)))
    return sessions[-1]
sessions = []
"""
LOOP = """
{before}
session = make()
{after}
# loop
for step, batch in session.steps():
    scale = 1.0
{inside}
    loss = model(batch) * scale
    update(loss)
{end}
"""


def loop(before="", inside="", end="", after=""):
    inside, end = (textwrap.indent(one, "    ") for one in (inside, end))
    return LOOP.format(before=before, after=after, inside=inside, end=end)


def in_function(body):
    return f"def main():{textwrap.indent(body, '    ')}\nmain()\n"


@pytest.fixture(scope="module")
def defaults():
    return resolve([])


@pytest.fixture
def quick_sessions(monkeypatch, defaults):
    """Half of a script's time would go into Hydra, and into searching other tests' libraries."""

    def with_run_dir(config):
        groups = {name: replace(getattr(defaults, name), **keys) for name, keys in config.items()}
        return replace(defaults, **groups)

    others = {name.partition(".")[0] for name in list(sys.modules)} - {"__main__", "tqdm"}
    monkeypatch.setattr(generators, "_NOT_SEARCHED", generators._NOT_SEARCHED | others)
    monkeypatch.setattr(session_config, "_resolve", with_run_dir)
    monkeypatch.setattr(session_module, "_current", None)


@pytest.fixture
def run(tmp_path, capsys, failed_features, quick_sessions):
    """Runs a script; returns its globals, the names in its warning, and the warning."""
    scripts = []

    def run(source, steps=14, run_dir="run", failures=0, continues=False):
        scripts.append(path := tmp_path / f"job{len(scripts)}.py")
        path.write_text(source)
        with ExitStack() as stack:
            stack.callback(KEPT.clear)
            is_edited = continues or any(one.read_text() != source for one in scripts)
            given = {"STEPS": steps, "RUN_DIR": str(tmp_path / run_dir)}
            given["RUN"] = "continue" if is_edited and (tmp_path / run_dir).exists() else "auto"
            found = runpy.run_path(str(path), given | {"CLOSE": stack.enter_context}, "__main__")
        shown = capsys.readouterr().err
        assert shown.count("unsaved_values has failed") == failures
        failed_features.discard("unsaved_values")
        warnings = re.findall(r"may change the results: (.*)", shown)
        names = [name for one in warnings for name in one.split(", ")]
        assert len(names) == len(set(names))
        return found, set(names), shown

    return run


@pytest.fixture
def nothing_saved_unasked(monkeypatch):
    """For tests of lost values: ftrain only names what it finds, as if it could not save it."""
    monkeypatch.setattr(Saving, "values", lambda *_: [])


def follow_advice(source, shown):
    """Apply the lines of the warning or of the restart check."""
    for where, line in re.findall(
        r"(?:^ |:|;|; or) ([^:;\n]*), add:? (ftrain.keep.*?\))(?=$|;)", shown, re.M
    ):
        if variable := re.match(r"after the assignment to (\w+)", where):
            source, count = re.subn(rf"(\b{variable[1]} = .*)", rf"\1; {line}", source)
            assert count
            continue
        method = re.fullmatch(r"at the end of (.*)\(\)", where)
        mark = f"# {method[1] if method else 'loop'}\n"
        assert mark in source
        source = source.replace(mark, f"{line}; {mark}")
    for argument in set(re.findall(r"register it: ftrain.Session\(…, (.*?)\)", shown)):
        argument = argument.replace("…", "optimizer")
        source = source.replace("session = make()", f"session = make({argument})")
    for entries in re.findall(r"launch with 'recovery.keep=\[(.*?)\]'", shown)[:1]:
        source = source.replace('"keep": []', f'"keep": {entries.split(",")}')
    return source


def saved_unasked(found):
    return set(found["sessions"][-1]._lifecycle.run.found.subjects)


def weights(found):
    return [parameter.tolist() for parameter in found["model"].parameters()]


PREFETCH = loop(
    "upcoming, updates = torch.randn(3, 4), 0",
    "batch, scale = upcoming, 1 / (1 + updates)",
    "upcoming = torch.randn(3, 4)\nupdates += 1",
)
EPOCHS = """
session = make()
best, total = math.inf, 0.0
# loop
for epoch in session.epochs():
    total, factor = 0.0, 1 / (1 + epoch)
    for step, batch in session.steps():
        loss = model(batch) * factor
        update(loss)
        total += loss.item()
    if session.batch_index == len(data):
        best = min(best, total) / 2
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + best)
"""
OWN_LOOP = """
session, seen = make(), 0
def rate():
    nonlocal seen
    seen += 1
    return 0.01 / seen
# loop
while session.begin_step():
    for group in optimizer.param_groups:
        group["lr"] = rate()
    update(model(session.batch))
    session.end_step()
"""
CARRIED = {
    "globals": (PREFETCH, "upcoming updates"),
    "locals": (in_function(PREFETCH), "upcoming updates"),
    "epochs": (in_function(EPOCHS), "best total"),
    "own loop": (in_function(OWN_LOOP), "seen"),
    "containers": (
        loop(
            "window, counts = collections.deque([1.0], 3), {'n': 0, 'last': 0}",
            "counts['last'] = step\ncounts['n'] += 1\nscale = 1 / sum(window) / counts['n']",
            "window.append(1 + loss.item())",
        ),
        "window counts",
    ),
    "generators": (
        loop(
            "a, b, c = random.Random(0), numpy.random.default_rng(0), torch.Generator()",
            "scale = a.random() * b.random() * torch.rand((), generator=c)",
        ),
        "a b c",
    ),
    "tensors in place": (
        loop(
            "mean, hidden = torch.zeros(()), [torch.zeros(4)]",
            "batch = batch - mean - hidden[0]",
            "mean.lerp_(batch.mean(), 0.5)\nhidden[0].data.add_(0.1)",
        ),
        "mean hidden",
    ),
    "objects": (
        loop(
            "meter, args = Meter(), types.SimpleNamespace(seen=0, size=3)",
            "args.seen += args.size\nscale = 1 / (args.seen + meter.mean)",
            "meter.update(loss.item())",
        ),
        "meter.total meter.count args.seen",
    ),
    "registered objects": (
        loop("model.warms_up = True", "scale = objects['schedule'].advance(1)"),
        "model.calls model.level Schedule.forgotten",
    ),
    "unregistered objects": (
        loop(
            "decay, teacher = torch.optim.lr_scheduler.StepLR(optimizer, 3), torch.nn.Linear(4, 4)",
            "batch = teacher(batch).detach()",
            "decay.step()\nteacher.weight.data.mul_(0.9)",
        ),
        "decay teacher",
    ),
    "reset now and then": (
        loop(
            "hidden = None",
            "if hidden is None or step % 100 == 0:\n    hidden = torch.zeros(4)\n"
            "batch = batch + hidden",
            "hidden = batch.mean(0)",
        ),
        "hidden",
    ),
    "best loss on the main rank": (
        loop(
            "best, master_process = 1e9, True",
            "scale = 1 / (1 + min(best, 5))",
            "if step % 6 == 0 and master_process:\n    if loss < best:\n        best = loss.item()",
        ),
        "best",
    ),
    "a tensor that is called a cache": (
        loop("cache = torch.zeros(4)", "batch = batch + cache", "cache = batch.mean(0)"),
        "cache",
    ),
    "an object that steps replace": (
        loop(
            "window = Meter()",
            "if step % 4 == 0:\n    window = Meter()\nscale = 1 / (1 + window.mean)",
            "window.update(loss.item())",
        ),
        "window",
    ),
    "changes late": (
        loop("phase = 1", "scale = 1 / phase", "if step % 7 == 6:\n    phase += 1"),
        "phase",
    ),
}
QUICK = ("locals", "epochs", "registered objects")


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(one, marks=() if one in QUICK else pytest.mark.slow) for one in CARRIED]
)
def test_carried_values_are_saved_and_a_resume_is_exact(run, case):
    body, expected = CARRIED[case]
    undisturbed, names, _ = run(HEAD + body, run_dir="whole")
    assert (saved_unasked(undisturbed), names) == (set(expected.split()), set())
    run(HEAD + body, steps=9)
    resumed, _, shown = run(HEAD + body)
    assert weights(resumed) == weights(undisturbed)
    assert "warning" not in shown


@pytest.mark.parametrize(
    ("body", "name", "advice"),
    [
        (loop("it = itertools.cycle(data)", "batch = next(it)"), "it", "from the step number"),
        (
            loop("", "scale = 1 / (1 + i)")
            .replace("step, batch in", "i, (step, batch) in")
            .replace("session.steps()", "enumerate(session.steps())"),
            "i",
            "use session.step",
        ),
        (
            loop("mixed = {'n': 1, 'log': logging.root}", "mixed['n'] += 1\nscale /= mixed['n']"),
            "mixed",
            "holds a RootLogger",
        ),
    ],
)
def test_values_that_need_more_than_a_line(run, body, name, advice):
    _, names, shown = run(HEAD + body)
    assert names == {name}
    assert advice in shown


HARMLESS = {
    "timers": loop(
        "began, busy = time.time(), 0.0",
        "now = time.time()\nbusy += now - began\nbegan = now\nif busy > 1e9:\n    break",
    ),
    "progress bar": loop(
        "class Bar(tqdm.tqdm): monitor_interval = 0\nt = Bar()",
        "",
        "t.update(1)\nt.set_description('a')",
    ),
    "set first": loop(
        "loss = norm = None\nbuffer, inputs, noise = torch.zeros(3, 4), {}, random.Random()",
        "buffer.copy_(batch)\ninputs['x'] = buffer * step\nbatch = inputs['x']\n"
        "noise.seed(step)\nmodel.temperature = 1 + step + noise.random()\n"
        "if STEPS:\n    norm = step + 1\nif STEPS:\n    scale /= norm",
        "update(model(batch) + model.penalty)",
    ),
    "only logged": loop(
        "running, tokens, history, meter, shown = 0.0, 0, [], Meter(), 0\n"
        "def describe(value):\n    return f'{value:.2f}'",
        "",
        "running = 0.9 * running + loss.item()\ntokens += batch.numel()\nshown += 1\n"
        "history.append(loss.item())\nmeter.update(loss.item())\nsession.log(tokens=tokens)\n"
        "if shown % 2 == 0:\n    text = describe(running / meter.mean)\n"
        "    print(text, numpy.mean(history))\n    logging.getLogger().debug(tokens)",
    ),
    "written to a file": loop(
        "tokens, file = 0, CLOSE(open(RUN_DIR + '.jsonl', 'w'))",
        end="tokens += batch.numel()\nrow = {'step': step}\nrow.update({'tokens': tokens})\n"
        "json.dump(row, file)\nfile.write(str(tokens))",
    ),
    "added to a library's logs": loop(
        "tokens = 0\ndef add_count(logs, count):\n    logs['tokens'] = count",
        end="tokens += batch.numel()\nadd_count({}, tokens)",
    ),
    "written by a thread": loop(
        "from concurrent.futures import ThreadPoolExecutor\n"
        "tokens, pool = 0, CLOSE(ThreadPoolExecutor(1))\n"
        "def write_row(row):\n    print(row)",
        end="tokens += batch.numel()\npool.submit(write_row, {'tokens': tokens})",
    ),
    "restored by the script": loop(
        inside="count += 1\nseen += 1\nlosses.append(1)\nscale /= count + seen + len(losses)",
        end="session.state['seen'] = seen",
        after="start = session.step\ncount = start + 1\nseen = session.state.get('seen', 0)\n"
        "losses = session.state.setdefault('losses', [])",
    ),
    "saved under another name": loop(
        "views = [p.detach() for p in model.parameters()]\ngroup = optimizer.param_groups[0]",
        "group['lr'] *= 0.9\nscale = objects['schedule'].advance(0) / (1 + views[0].norm())",
    ),
    "turned off, or set once": loop(
        "extra, enabled, mask = 1, False, None",
        "if enabled and step % 5 == 0:\n    extra += 1\n"
        "if mask is None:\n    mask = torch.ones(4)\nbatch = batch * mask * extra",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", HARMLESS)
def test_harmless_values_draw_no_warning(run, case):
    found, names, _ = run(HEAD + HARMLESS[case], steps=6)
    assert names == saved_unasked(found) == set()


ROUTER = """
class Router(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.gate = torch.nn.Linear(4, {experts})
        self.register_buffer("bias", torch.zeros({experts}))
        {declaration}
    def forward(self, x):
        scores = self.gate(x) + self.bias
        self.load += torch.bincount(scores.argmax(-1), minlength={experts})
        return scores.square().mean()
model = Router()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
def balance(*_):
    model.bias += 0.01 * (model.load.mean() - model.load)
    {in_hook}
optimizer.register_step_pre_hook(balance)
"""
BUFFER = 'self.register_buffer("load", torch.zeros(len(self.bias)), persistent=False)'
ATTRIBUTE = "self.load = torch.zeros(len(self.bias))"
ZERO = "model.load.zero_()"
EVALUATION = "if step % 3 == 0:\n    with torch.no_grad():\n        model(data[0])\n"


def router(declaration=BUFFER, in_hook="", end="", experts=8):
    """A script whose layer counts tokens, from which each update moves a saved bias."""
    layer = ROUTER.format(declaration=declaration, in_hook=in_hook, experts=experts)
    return HEAD + layer + loop(end=end)


RESET = {
    "a buffer in a hook": router(in_hook=ZERO),
    "an attribute in a hook": router(ATTRIBUTE, in_hook=ZERO),
    "a buffer after the update": router(end=ZERO),
    "a new buffer": router(end="model.load = torch.zeros(8)"),
    "a new attribute": router(ATTRIBUTE, in_hook="model.load = torch.zeros_like(model.load)"),
    "after an evaluation": router(end=EVALUATION + ZERO),
    "larger than a sample": router(in_hook=ZERO, experts=2000),
}
NOT_RESET = {
    "never": router(),
    "every second step": router(in_hook=f"if session.step % 2:\n        {ZERO}"),
    "to another value": router(in_hook="model.load.fill_(1)"),
    "to another type": router(in_hook="model.load = torch.zeros(8, dtype=torch.float64)"),
    "before an evaluation": router(in_hook=ZERO, end=EVALUATION),
    "only in the first steps": router(end=f"if step < 6:\n    {ZERO}"),
    "except for one element": router(
        in_hook="model.load[2:] = 0; model.load[1] += 1", experts=2000
    ),
    "too large to read": router(in_hook="model.load[2:] = 0; model.load[1] += 1", experts=70_000),
}


@pytest.mark.parametrize(
    "case",
    [pytest.param(one, marks=pytest.mark.slow if n else ()) for n, one in enumerate(RESET)],
)
def test_a_value_that_each_step_resets_draws_no_warning_and_resumes_exactly(run, case):
    undisturbed, names, _ = run(RESET[case], steps=9, run_dir="whole")
    assert names == saved_unasked(undisturbed) == set()
    assert undisturbed["session"]._lifecycle.run.reset_names == ["model.load"]
    run(RESET[case], steps=7)
    resumed, _, shown = run(RESET[case], steps=9)
    assert "warning" not in shown
    assert weights(resumed) == weights(undisturbed)


@pytest.mark.slow
def test_a_value_that_each_update_resets_may_grow_while_gradients_accumulate(run):
    accumulation = (
        "    if step % 2 == 0:\n        loss.backward()\n        continue\n    update(loss)"
    )
    found, names, _ = run(router(in_hook=ZERO).replace("    update(loss)", accumulation))
    assert (names, found["session"]._lifecycle.run.reset_names) == (set(), ["model.load"])


@pytest.mark.slow
@pytest.mark.parametrize("case", NOT_RESET)
def test_a_value_that_is_not_as_the_set_up_left_it_is_saved(run, case):
    assert saved_unasked(run(NOT_RESET[case], steps=6)[0]) == {"model.load"}


@pytest.mark.slow
def test_a_reset_value_that_a_later_evaluation_changes_is_named_by_the_resume(run):
    source = router(in_hook=ZERO, end="if step == 6:\n    model(data[0])")
    run(source, steps=7)
    assert re.search(r"warning: .*model\.load", run(source, steps=9)[2])


HOSTILE = """
touched = []
def trap(*_):
    touched.append(1)
    raise RuntimeError("touched")
TRAPS = dict.fromkeys("__eq__ __len__ __iter__ __bool__ __repr__ __getattribute__".split(), trap)
Meta = type("Meta", (type,), {"__getattr__": trap, "__eq__": trap, "__hash__": type.__hash__})
class Slots:
    __slots__ = ("empty",)
    values = property(trap)
class Watched(torch.Tensor):
    __torch_function__ = classmethod(trap)
bases = (object, dict, list, tuple, int, float, str, set, collections.deque)
traps = [Meta("Trap", (base,), TRAPS | {"__module__": "__main__"})() for base in bases]
first, second = traps[:2]
slots, tensor = Slots(), torch.ones(2).as_subclass(Watched)
stream, huge, giant = (n for n in range(9)), [[0] * 1000] * 1_000_000, 10**5000
cycle = []
cycle += [cycle] * 100
odd = [torch.ones(2, device="meta"), torch.eye(2).to_sparse(), torch.ones(1).expand(1 << 40)]
freed = []
def main():
    session, count = make(), 0
    for step, batch in session.steps():
        if step:
            reference = weakref.ref(logits)
            del logits
            freed.append(reference() is None)
        count += 1
        logits = torch.ones(3)
        update(model(batch) / count)
main()
"""


def test_looking_runs_no_code_of_the_script_and_keeps_nothing_alive(run):
    gc.disable()
    try:
        found, names, _ = run(HEAD + HOSTILE, steps=6)
    finally:
        gc.enable()
    assert (saved_unasked(found), names) == ({"count"}, set())
    assert (found["touched"], next(found["stream"]), found["freed"]) == ([], 0, [True] * 5)


def test_it_looks_at_the_first_updates_only(run, monkeypatch):
    steps, look_at = [], check.look_at
    monkeypatch.setattr(check, "look_at", lambda run: steps.append(run.step) or look_at(run))
    body = loop("n = 1", "if step % 2 == 0:\n    continue\nn += 1\nscale /= n")
    found, _, _ = run(HEAD + body)
    assert steps == [0, 2, 4, 6, 8]
    assert saved_unasked(found) == {"n"}


def test_a_failed_check_is_reported_and_training_goes_on(run, monkeypatch):
    monkeypatch.setattr(check, "look_at", lambda _: 1 / 0)
    found, _, shown = run(HEAD + loop(), steps=3, failures=1)
    assert found["session"].step == 3
    assert "ZeroDivisionError" in shown


def test_keep_may_precede_the_session_and_the_first_assignment(run):
    body = """
def main():
    ftrain.keep(lambda: (count, history))
    session, count, history = make(), 0, []
    alias = history
    for step, batch in session.steps():
        update(model(batch))
        count += 1
        alias.append(step)
    return count, history
result = main()
"""
    run(HEAD + body, steps=2)
    assert run(HEAD + body, steps=4)[0]["result"] == (4, [0, 1, 2, 3])


def test_a_value_that_the_resumed_run_did_not_keep_is_named(run):
    run(HEAD + loop("n = 1", "n += 1"), steps=2)
    kept = HEAD + loop("n = 1\nftrain.keep(lambda: n)", "n += 1")
    assert "the resumed run did not save n," in run(kept, steps=3)[2]
    assert "did not save" not in run(kept, steps=4)[2]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("count",), "needs variables in a lambda"),
        ((lambda: KEPT.count,), "there is no variable 'count'"),
        ((KEPT, "count"), "this Kept has no attribute 'count'"),
    ],
)
def test_keep_refuses_what_it_cannot_find(arguments, message):
    with pytest.raises(ftrain.SessionError, match=message):
        ftrain.keep(*arguments)
