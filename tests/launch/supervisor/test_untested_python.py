"""A Python that is newer than the tested ones gets a warning, and fewer features."""

import sys

import pytest

from ftrain.comms.host import interpreter
from ftrain.configs.parser.resolve import for_untested_python, resolve
from ftrain.configs.schema import OPTIONAL_FEATURES
from ftrain.launch.cli import doctor
from ftrain.launch.supervisor import start


@pytest.fixture
def untested(monkeypatch):
    monkeypatch.setattr(interpreter, "NEWEST_TESTED", (3, sys.version_info.minor - 1))


def launched(monkeypatch, folder, *tokens):
    """The notes and the configuration with which a job would start."""
    (script := folder / "train.py").write_text("")
    monkeypatch.setattr(start, "_launch_job", lambda request, config, *_: (request.notes, config))
    return start.launch(["--run-dir", str(folder / "run"), *tokens, str(script)])


def test_the_python_of_the_tests_is_a_tested_one(monkeypatch, tmp_path):
    notes, config = launched(monkeypatch, tmp_path)
    assert not any("Python" in note for note in notes)
    assert (config.launch.disabled_features, config.launch.preload_imports) == ((), True)
    assert next(doctor._versions()).state == "ok"


def test_a_launch_and_the_doctor_warn(untested, monkeypatch, tmp_path):
    notes, config = launched(monkeypatch, tmp_path, "launch.disabled_features=[spikes]")
    minor = sys.version_info.minor
    (warning,) = (note for note in notes if "Python" in note)
    assert warning.startswith(f"Python 3.{minor} is newer than 3.{minor - 1}, ")
    assert next(doctor._versions()) == doctor.Finding("note", "python", warning)
    off = set(config.launch.disabled_features)
    assert off == {"spikes", *interpreter.INTERPRETER_FEATURES} < set(OPTIONAL_FEATURES)
    assert (config.recovery.check, config.recovery.skip_init) == ("off", False)
    assert not config.launch.preload_imports


def test_a_printed_configuration_does_not_depend_on_the_python(untested, capsys):
    start.launch(["--cfg", "job"])
    assert "disabled_features: []" in capsys.readouterr().out


def test_checks_that_a_setting_needs_stay_on():
    config = for_untested_python(resolve(["recovery.check=stop", "recovery.in_place=true"]))
    assert config.recovery.check == "stop"
    assert {"restart_check", "unsaved_values"}.isdisjoint(config.launch.disabled_features)
