"""A resumed script is told what it has lost, and nothing else.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import os
import re
import runpy
import sys

import pytest
from generated_scripts import Case
from test_unsaved_values import CARRIED, HARMLESS, HEAD, HOSTILE, in_function, loop, run, weights

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.runtime import session as session_module
from ftrain.runtime.check import inventory, resume

__all__ = ["run"]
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
        range(6),
        pytest.param(range(6, 42), marks=pytest.mark.slow),
        pytest.param(range(42, 840), marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_hidden_state_is_named_whenever_the_result_differs(seeds, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.syspath_prepend(tmp_path)
    differed = [check_generated(seed, tmp_path, monkeypatch, capsys) for seed in seeds]
    assert sum(differed) > 0.8 * len(seeds)


@pytest.mark.parametrize("case", HARMLESS)
def test_timers_handles_logs_and_temporaries_are_not_named(run, case):
    assert named(resumed(run, HARMLESS[case])) == set()
