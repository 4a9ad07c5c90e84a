"""Finding a trainer's loops and its output folder calls no method or property of the script."""

from types import SimpleNamespace

import pytest

from ftrain.runtime.extensions.experiment.place import add_outputs, loop_variables, output_of
from ftrain.runtime.extensions.experiment.program import TrainerCall


def fail(*arguments):
    pytest.fail("the script's code was run")


@pytest.fixture
def config():
    omega = pytest.importorskip("omegaconf").OmegaConf
    omega.register_resolver("own", lambda lr: f"/b/{lr}")
    yield omega.create(
        {"lr": 1, "twin": "${lr}", "out_dir": "${own:${lr}}", "out_file": "/a/${lr}"}
    )
    omega.clear_resolver("own")


def text_in_loop(value):
    for item in [value]:  # noqa: B007
        texts = loop_variables()
    return texts.get("item")


@pytest.mark.parametrize(
    ("base", "method", "value", "expected"),
    [
        (int, "__repr__", 3, "3"),
        (float, "__str__", 0.5, "0.5"),
        (str, "__str__", "a", "a"),
        (list, "__iter__", [1, 2], "(1, 2)"),
        (dict, "items", {"lr": 1}, "{lr: 1}"),
    ],
)
def test_a_loop_variable_of_the_scripts_class_counts_as_its_base(base, method, value, expected):
    assert text_in_loop(type("Own", (base,), {method: fail})(value)) == expected


def test_a_configuration_has_the_values_that_the_script_reads(config):
    assert text_in_loop(config) == "{lr: 1, twin: 1, out_dir: /b/1, out_file: /a/1}"
    call = TrainerCall()
    add_outputs(call)
    assert call.output == "/b/1"


def test_a_trainers_folder_does_not_come_from_the_scripts_property():
    class Trainer:
        args = property(fail)
        __getattr__ = fail
        output_dir = "/b"

    assert output_of(Trainer()) == "/b"
    assert output_of(SimpleNamespace(output_dir=type("Own", (), {"__fspath__": fail})())) == ""
