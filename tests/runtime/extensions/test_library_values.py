"""A library's lost value raises the alarm if training uses it, and gets a note if not.

Scripts run in this process, with an installed package of two modules.
"""

import re
import sys

import pytest
import torch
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

from ftrain.runtime.extensions.checks.restart.reads import ReadWatch

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_saved_unasked")]

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run"]
PACKAGE = """
import dataclasses, torch
from . import helpers

@dataclasses.dataclass
class Card:
    rows: list = dataclasses.field(default_factory=list)
    def table(self):
        return str(self.rows)

class Encoder(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.card = torch.nn.Linear(4, 1), Card()
        self._metric, self._best = None, None
    def forward(self, x):
        return self.layer(x).square().mean()
    @property
    def metric(self):
        if self._metric is None:
            self.metric = "mean"
        return self._metric
    @metric.setter
    def metric(self, name):
        self._metric, self._function, self._factor = name, helpers.halved, 0.5
    def describe(self):
        return self.card.table(), self._function(self._factor)

class Sometimes(Encoder):
    def forward(self, x, step=0):
        return super().forward(x) * (helpers.weight(self) if step == 12 else 1)
    def length(self):
        return len(self.card.rows)

class ByName(Encoder):
    def forward(self, x):
        return super().forward(x) / (1 + len(getattr(self.card, "ROWS".lower())))

class Scaled(Encoder):
    def forward(self, x):
        return super().forward(x) * getattr(self, "_factor", 1)

class Applied(Encoder):
    def forward(self, x):
        return getattr(self, "_function", abs)(super().forward(x))

class Best(Encoder):
    def remember(self):
        self._best = {name: one.clone() for name, one in self.state_dict().items()}
    def use_best(self):
        self.load_state_dict(self._best or self.state_dict())

def evaluate(model):
    model.card.rows.append(model.metric)
    getattr(model, "remember", int)()
"""
HELPERS = """
def weight(model):
    return 1 / (1 + model.length())
def halved(x):
    return x / 2
"""


@pytest.fixture
def script(tmp_path, monkeypatch):
    """A script with the package's model.  A framework evaluates that after step 3."""
    (folder := tmp_path / "site-packages" / "encoders").mkdir(parents=True)
    (folder / "__init__.py").write_text(PACKAGE)
    (folder / "helpers.py").write_text(HELPERS)
    monkeypatch.syspath_prepend(folder.parent)

    def script(model, inside="", after=""):
        before = (
            f"import encoders\nmodel = encoders.{model}()\n"
            "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)\n"
            # Like a trainer's, this call is in no code that the check reads.
            "evaluations = map(encoders.evaluate, itertools.repeat(model))\n"
            "framework = {3: evaluations.__next__}\ndel evaluations"
        )
        return HEAD + loop(before, inside, "framework.get(step, int)()") + after

    yield script
    for name in ("encoders", "encoders.helpers"):
        sys.modules.pop(name, None)


def resumed(run, source):
    """Whether the resumed run ends with the undisturbed weights, and its output."""
    expected = weights(run(source, run_dir="whole")[0])
    run(source, steps=9, run_dir="parts")
    found, _, shown = run(source, run_dir="parts")
    return weights(found) == expected, shown


def test_bookkeeping_gets_a_note(run, script):
    is_exact, shown = resumed(run, script("Encoder", after="print(model.describe)"))
    assert is_exact
    assert "warning" not in shown
    assert named(shown) == set()
    (noted,) = re.findall(r"Read by no step, and started anew: (.*)", shown)
    first, *private = noted.split(", ")
    assert first == "model.card.rows"
    assert sorted(private) == ["model._factor", "model._function", "model._metric"]
    assert "rows" not in vars(sys.modules["encoders"].Card)  # the watch has ended


USED = {
    "by a later step, through another module": (
        ("Sometimes", "scale = model(batch, step).item()"),
        "model.card.rows",
    ),
    "under a name that the step computes": (("ByName",), "model.card.rows"),
    "by the script": (
        ("Encoder", "scale /= 1 + len(model.card.rows) * (step == 12)"),
        "model.card.rows",
    ),
    "through a method, by the script": (
        ("Encoder", "scale /= len(model.card.table()) if step == 12 else 1"),
        "model.card.rows",
    ),
    "for the final weights": (("Best", "", "model.use_best()"), "model._best"),
    "after a property has added it": (("Scaled",), "model._factor"),
}


@pytest.mark.parametrize("case", USED)
def test_a_value_that_training_uses_raises_the_alarm_and_its_remedy_works(run, script, case):
    arguments, name = USED[case]
    is_exact, shown = resumed(run, source := script(*arguments))
    assert not is_exact
    assert "NOT EXACT" in shown
    assert named(shown) == {name}
    fixed = follow_advice(source, shown.partition("Remedy")[2].partition("\n")[0])
    run(fixed, steps=9, run_dir="fixed")
    found, _, shown = run(fixed, run_dir="fixed")
    assert weights(found) == weights(run(source, run_dir="again")[0])
    assert "warning" not in shown


def test_keeping_is_not_advised_for_a_function_that_the_new_process_lacks(run, script):
    is_exact, shown = resumed(run, script("Applied"))
    assert not is_exact
    assert "model._function: ftrain can't store all of it" in shown
    assert "keep" not in shown.partition("Remedy")[2]


def test_an_attribute_that_the_script_adds_to_a_model_gets_a_setting_that_works(run):
    source = HEAD + loop(
        inside="scale = getattr(model, 'rate', 1.0)", end="if step == 3:\n    model.rate = 0.5"
    )
    is_exact, shown = resumed(run, source)
    assert not is_exact
    assert shown.partition("Remedy: ")[2].startswith("launch with 'recovery.keep=[Net.rate]'")
    fixed = follow_advice(source, shown)
    run(fixed, steps=9, run_dir="fixed")
    assert weights(run(fixed, run_dir="fixed")[0]) == weights(run(source, run_dir="again")[0])


def test_without_a_launcher_a_file_has_what_the_alarm_leaves_out(run, tmp_path):
    names = [f"moving_average_{number}" for number in range(40)]
    source = HEAD + loop(
        f"{' = '.join(names)} = 1",
        f"scale /= {' + '.join(names)}",
        "\n".join(f"{name} += 1" for name in names),
    )
    (alarm,) = re.findall(r".*NOT EXACT.*", resumed(run, source)[1])
    assert len(alarm) <= 5 * 100
    listed = (tmp_path / "parts" / alarm.rpartition(" ")[2]).read_text()
    assert re.findall(r"differs: (.*)", listed) == names
    fixed = follow_advice(source, listed)
    run(fixed, steps=9, run_dir="fixed")
    assert weights(run(fixed, run_dir="fixed")[0]) == weights(run(source, run_dir="again")[0])


# ---- non-persistent buffers of a framework's layer

NORM = """
model.norm = norm = torch.nn.BatchNorm1d(4, affine=False).eval()
norm.register_buffer("running_var", torch.ones(4), persistent=False)
norm.register_buffer("spare", torch.ones(4), persistent=False)
del norm
"""


def with_buffer(name):
    """Without ``STEPS``, which would make the result `changed`."""
    fill = f"del STEPS\nif session.step == 0:\n    model.norm._buffers['{name}'].fill_(4)"
    return HEAD + loop(NORM, "batch = model.norm(batch)", after=fill)


def test_a_buffer_that_only_the_first_process_fills_is_named(run):
    is_exact, shown = resumed(run, with_buffer("running_var"))
    assert not is_exact
    assert "NOT EXACT: the buffer model.norm.running_var on rank 0 differs" in shown
    assert "fill it alike in every process" in shown


def test_a_differing_buffer_that_the_update_does_not_read_is_in_doubt(run):
    is_exact, shown = resumed(run, with_buffer("spare"))
    assert is_exact
    assert "NOT EXACT" not in shown
    assert named(shown) == {"the buffer model.norm.spare"}


def test_a_buffer_that_each_process_fills_or_its_first_step_converts_is_not_named(run):
    source = HEAD + loop(
        NORM + "model.norm.running_var.fill_(4)",
        "batch = model.norm.double()(batch.double()).float()",
        after="del STEPS",
    )
    is_exact, shown = resumed(run, source)
    assert is_exact
    assert named(shown) == set()


def test_a_buffer_that_training_changes_gets_a_setting_that_works(run):
    source = HEAD + loop(NORM, "model.norm.train()(batch)\nbatch = model.norm.eval()(batch)")
    is_exact, shown = resumed(run, source)
    assert not is_exact
    assert "launch with 'recovery.keep=[BatchNorm1d.running_var]'" in shown
    fixed = follow_advice(source, shown)
    run(fixed, steps=9, run_dir="fixed")
    found, _, shown = run(fixed, run_dir="fixed")
    assert weights(found) == weights(run(source, run_dir="again")[0])
    assert named(shown) == set()


# ---- the watch


class Slotted:
    __slots__ = ("value",)


class WithDefault:
    value = 1


@pytest.mark.parametrize("kind", [Slotted, WithDefault, torch.nn.Identity])
def test_a_watched_attribute_behaves_as_before(kind):
    members, one = dict(vars(kind)), kind()
    watch = ReadWatch([(kind, "value")])
    one.value = 2
    assert not watch.was_read((kind, "value"))
    assert one.value == 2
    assert watch.was_read((kind, "value"))
    del one.value
    assert getattr(one, "value", None) == (1 if kind is WithDefault else None)
    one.value = 3
    watch.close()
    assert (dict(vars(kind)), one.value) == (members, 3)


def test_what_cannot_be_watched_counts_as_read():
    assert ReadWatch([(dict, "value")]).was_read((dict, "value"))


def test_a_compiled_step_runs_under_the_watch_and_its_read_counts():
    norm, batch = torch.nn.BatchNorm1d(4).eval(), torch.ones(2, 4)
    expected = norm(batch)
    watch = ReadWatch([attribute := (type(norm), "running_var")])
    compiled = torch.compile(lambda x: norm(x), backend="eager", fullgraph=True)
    try:
        assert torch.equal(compiled(batch), expected)
    finally:
        watch.close()
    assert watch.was_read(attribute)
    assert torch.equal(compiled(batch), expected)
