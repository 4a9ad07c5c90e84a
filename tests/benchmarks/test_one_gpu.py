"""The arithmetic of the benchmark on one GPU. tests/gpu has a whole run at a small size."""

import importlib
import json
import shlex
from pathlib import Path

import pytest

SECOND = 10**9


@pytest.fixture(autouse=True)
def benchmarks_on_path(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "benchmarks")


def ends(*times_s):
    return [{"step": step, "t_ns": t * SECOND} for step, t in enumerate(times_s)]


def test_a_rare_slow_step_is_in_the_mean_and_not_in_the_median():
    found = importlib.import_module("one_gpu").step_times(ends(0, 1, 2, 3, 8))
    assert found == {"mean_s": 2, "median_s": 1, "error_s": 1}


def test_a_save_costs_its_wait_and_the_slower_steps_during_its_write():
    saved = {"step": 2, "t_ns": 7 * SECOND, "writer": "process"}
    found = importlib.import_module("one_gpu").save_cost(ends(0, 1, 5, 6.5, 8, 20), saved, 1)
    assert found == {"lost_s": 4, "write_s": 6, "writer": "process"}


def test_the_parts_of_a_restart_are_those_of_the_new_process():
    one_gpu = importlib.import_module("one_gpu")
    marks = [
        {"mark": name, "pid": pid, "t_ns": (10 * pid + 2**number) * SECOND}
        for pid in (2, 1)
        for number, name in enumerate(one_gpu.PARTS[:-1])
    ]
    found = one_gpu.restart_parts(18 * SECOND, marks, {"pid": 2, "t_ns": 41 * SECOND})
    assert list(found.values()) == [3, 1, 2, 4, 8, 5]


def results(every_step_s=0.43):
    def record(arm, median_s, mean_s, total_s, restore_s):
        return {
            "mode": "eager",
            "arm": arm,
            "state_gb": 10,
            "steps": {"median_s": median_s, "mean_s": mean_s},
            "save": {"lost_s": 0.5},
            "restart": {"total_s": total_s, "parts_s": {"restore": restore_s}},
        }

    records = [record("torchrun", 0.4, 0.4, 30, 8), record("ftrain", 0.401, 0.41, 5, 1)]
    records.append(record("every-step", 0.42, every_step_s, 0, 0))
    records.append(record("ftrain", 9, 9, 9, 9) | {"mode": "compiled"})
    return {"machine": {"cuda": "Test GPU"}, "records": records}


def calculate(tmp_path, capsys, content, arguments=""):
    """The cells of when_it_pays.py's rows, by their first."""
    path = tmp_path / "results.json"
    path.write_text(json.dumps(content))
    words = ["--measured", str(path), "--gpus=8", "--state-gb=160", *shlex.split(arguments)]
    importlib.import_module("when_it_pays").main(words)
    rows = [line.strip("|").split("|") for line in capsys.readouterr().out.splitlines()]
    return {row[0].strip(): [cell.strip() for cell in row[1:]] for row in rows}


def test_when_it_pays_scales_the_measured_costs_to_the_state_of_a_gpu(tmp_path, capsys):
    found = calculate(tmp_path, capsys, results())
    assert {name: row[0] for name, row in found.items() if "measured on one Test GPU" in row} == {
        "--setup-s": "79",  # 97 s, less the 18 s by which ftrain's set-up was shorter
        "--restore-s": "2",
        "--save-s": "1",
        "--snapshot-s": "0.058",
        "--step-cost-s": "0.001",
    }


def test_a_flag_overrides_a_measured_cost_and_noise_is_no_negative_cost(tmp_path, capsys):
    found = calculate(tmp_path, capsys, results(every_step_s=0.39), "--save-s 3")
    assert found["--save-s"] == ["3", "yours"]
    assert found["--snapshot-s"][0] == "0.001"


@pytest.mark.parametrize("content", [[], {"records": []}, results() | {"records": [{}]}])
def test_when_it_pays_refuses_incomplete_results(tmp_path, capsys, content):
    with pytest.raises(SystemExit):
        calculate(tmp_path, capsys, content)
    assert "results.json has no eager run of each arm" in capsys.readouterr().err
