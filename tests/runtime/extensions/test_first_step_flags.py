"""A flag that each process's first step sets again must not hide what that step does to training.

Scripts run in this process.  A second one resumes as a new launch does, without a repeated step.
"""

import re
import sys

import pytest
from test_inventory import named
from test_library_values import resumed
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

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_saved_unasked")]

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run"]
CLASSES = """
import torch

class Flagged:
    {default}
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        {initial}

class Optimizer(Flagged, torch.optim.SGD):
    def step(self):
        if {test}:
            self.set_up()
            self.ready = True
        super().step()
    def set_up(self):
        for state in self.state.values():
            state["momentum_buffer"] = state["momentum_buffer"].to("cpu") * {factor}

class Layer(Flagged, torch.nn.Linear):
    def forward(self, x):
        if {test}:
            self.bias.data.mul_({factor})
            self.ready = True
        return super().forward(x).square().mean()

class Average(Flagged):
    def update(self):
        if {test}:
            self.layer.bias.data.mul_({factor})
            self.ready = True

class Holder(torch.nn.Linear):
    def forward(self, x):
        self.average.update()
        return super().forward(x).square().mean()

class Callback(Average):
    def state_dict(self):
        return dict()
    def load_state_dict(self, state):
        pass
"""
FORMS = {
    "False": {"initial": "self.ready = False"},
    "None": {"initial": "self.ready = None"},
    "absent": {"test": "not getattr(self, 'ready', False)"},
    "of the class": {"default": "ready = False"},
}
SGD = "\noptimizer = torch.optim.SGD(model.parameters(), lr=0.01)"
# The set-up, a line of the step, and the flag's name in the message.
OWNERS = {
    "optimizer": (
        "optimizer = Optimizer(model.parameters(), lr=0.01, momentum=0.9)",
        "",
        "optimizer.ready",
    ),
    "model": ("model = Layer(4, 1)" + SGD, "", "model.ready"),
    "callback": (
        "objects['callback'] = callback = Callback()\ncallback.layer = model.layer",
        "callback.update()",
        "callback.ready",
    ),
    "held object": (
        "model = Holder(4, 1)\nmodel.average = Average()\nmodel.average.layer = model" + SGD,
        "",
        "Holder.average.ready",
    ),
}


@pytest.fixture
def script(tmp_path, monkeypatch):
    """A script with these classes, or one that imports them from an installed package."""
    (folder := tmp_path / "site-packages" / "flagged").mkdir(parents=True)
    monkeypatch.syspath_prepend(folder.parent)

    def script(classes, before, inside="", home="library"):
        (folder / "__init__.py").write_text(classes)
        head = "from flagged import *\n" if home == "library" else classes
        return HEAD + loop(head + before, inside, after="del STEPS")

    yield script
    sys.modules.pop("flagged", None)


def classes(form="False", factor=0):
    parts = {"default": "", "initial": "", "test": "not self.ready"} | FORMS[form]
    return CLASSES.format(**parts, factor=factor)


# The check does not look for an attribute that a held object of a library has yet to get.
CASES = [
    (owner, form)
    for owner in OWNERS
    for form in FORMS
    if owner != "held object" or "initial" in FORMS[form]
]


@pytest.mark.parametrize("home", ["library", "script"])
@pytest.mark.parametrize(("owner", "form"), CASES)
def test_a_flag_whose_code_changes_the_training_is_named(run, script, owner, form, home):
    before, inside, name = OWNERS[owner]
    is_exact, shown = resumed(run, script(classes(form), before, inside, home))
    assert not is_exact
    assert [one.rpartition(".")[2] for one in named(shown)] == ["ready"]
    assert home == "script" or named(shown) == {name}


LOADS_ITSELF = """
    def load_state_dict(self, state):
        super().load_state_dict(state)
    def set_up("""


@pytest.mark.parametrize("form", FORMS)
def test_the_flag_of_a_librarys_optimizer_that_restores_itself_is_not_named(run, script, form):
    source = classes(form, factor=1).replace("\n    def set_up(", LOADS_ITSELF)
    is_exact, shown = resumed(run, script(source, *OWNERS["optimizer"][:2]))
    assert (is_exact, named(shown)) == (True, set())


@pytest.mark.parametrize("doubt", ["the script's class", "the script's subclass", "a counter"])
def test_other_values_of_such_an_optimizer_are_named(run, script, doubt):
    source = classes().replace("\n    def set_up(", LOADS_ITSELF)
    before = OWNERS["optimizer"][0]
    if doubt == "the script's subclass":
        before = f"class Optimizer(Optimizer):\n    pass\n{before}"
    if doubt == "a counter":
        source = source.replace("if not self.ready:", "if self.ready < 3:")
        source = source.replace("self.ready = True", "self.ready += 1")
    home = "script" if doubt == "the script's class" else "library"
    is_exact, shown = resumed(run, script(source, before, "", home))
    assert not is_exact
    assert [one.rpartition(".")[2] for one in named(shown)] == ["ready"]


def test_the_remedy_says_when_to_keep_a_flag_and_then_it_works(run, script):
    source = script(classes(), *OWNERS["optimizer"][:2])
    shown = resumed(run, source)[1]
    assert "ignore this if the flag only guards a process's set-up" in shown
    fixed = follow_advice(source, shown)
    run(fixed, steps=9, run_dir="fixed")
    found, _, shown = run(fixed, run_dir="fixed")
    assert weights(found) == weights(run(source, run_dir="again")[0])
    assert named(shown) == set()


@pytest.mark.parametrize("owner", OWNERS)
def test_the_early_warning_names_no_flag_that_only_the_first_step_sets(run, script, owner):
    assert run(script(classes(factor=1), *OWNERS[owner][:2]))[1] == set()


@pytest.mark.parametrize("form", FORMS)
def test_a_flag_that_only_guards_a_message_is_not_named(run, script, form):
    source = classes(form).replace("self.set_up()", "print('the first step')")
    source = re.sub(r"self\S*bias.*", "pass", source)
    is_exact, shown = resumed(run, script(source, *OWNERS["optimizer"][:2]))
    assert is_exact
    assert named(shown) == set()
