"""The benchmark of the time to finish: its arithmetic, and a whole run at a small size."""

from pathlib import Path

import pytest


@pytest.fixture
def benchmark_module(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "benchmarks")
    import time_to_finish

    return time_to_finish


def ends(pids, first_step, first_s, count):
    return [{"step": first_step + n, "t_s": first_s + n, "pids": pids} for n in range(count)]


def test_cost_of_a_fault_that_repeats_three_steps(benchmark_module):
    run = [*ends([1, 2], 0, 30, 10), *ends([1, 3], 7, 50, 20)]
    for end in run[14:]:  # a slow step after the interrupted one
        end["t_s"] += 2
    assert benchmark_module.usual_step_s(run, [{"pid": 2}]) == 1
    assert benchmark_module.fault_cost(run, 2, 1.0) == {
        "step": 10,
        "cost_s": 15,
        "pause_s": 10,
        "recomputed_s": 3,
        "recomputed": 3,
    }
    with pytest.raises(benchmark_module.LaunchError, match="before the fault had an effect"):
        benchmark_module.fault_cost(run, 3, 1.0)


def test_a_step_ends_when_both_ranks_have_completed_it(benchmark_module):
    rows = [(0, 4, 1, 0), (1, 4, 2, 3), (0, 5, 1, 0), (1, 4, 3, 0), (0, 4, 1, 0)]
    records = [dict(zip(("rank", "step", "pid", "held_s"), row, strict=True)) for row in rows]
    found = [(e["step"], e["pids"], e["held_s"]) for e in benchmark_module.step_ends(records)]
    assert found == [(4, [1, 2], 3), (4, [1, 3], 0)]


def test_interval_follows_the_cost_of_a_save_while_the_speed_drifts(benchmark_module):
    run, now_s = [], 0.0
    for step in range(48):
        now_s += (1 if step < 24 else 2) + {0: 1.5, 1: 0.5}.get(step % 8, 0)
        run.append({"t_s": now_s, "save_s": 0 if step % 8 else 0.25})
    assert benchmark_module.save_cost(run, 8) == (2, 2)
    assert benchmark_module.best_interval(save_s=2, step_s=0.5, steps_between_faults=200) == 40


def test_each_fault_leaves_time_to_recover(benchmark_module):
    for seed in range(50):
        faults = benchmark_module.plan_faults(3, benchmark_module.SPACING_MIN, seed)
        assert [fault.kind for fault in faults] == ["node", "rank", "node"]
        gaps = [faults[1].step - faults[0].step, faults[2].step - faults[1].step]
        assert min(gaps) >= 2 * benchmark_module.RECOVERY_STEPS


def test_different_stored_weights_fail_the_report(benchmark_module, monkeypatch):
    run = {"mode": "eager", "case": "clean", "faults": [], "restarts": 0}
    run |= dict.fromkeys(("finish_s", "spare_wait_s", "first_step_s", "step_s"), 1.0)
    records = [run | {"arm": "plain", "weights": "a"}, run | {"arm": "ftrain", "weights": "b"}]
    monkeypatch.setattr(benchmark_module, "stored_results", lambda name: {"records": records})
    with pytest.raises(SystemExit, match="eager runs ended with different weights"):
        benchmark_module.main(["--report"])


@pytest.mark.soak
def test_every_arm_recovers_to_the_weights_of_plain_torchrun(benchmark_module):
    size = ["--modes=eager", "--faults=2", "--spacing=18", "--spare-timeout-s=0"]
    records = benchmark_module.main([*size, "--no-results"])
    assert {record["arm"] for record in records} >= {"plain", "torchrun", "ftrain", "in-place"}
    assert len({record["weights"] for record in records}) == 1
    for record in records:
        assert len(record["faults"]) == 2 * (record["case"] == "faults")
        assert record["recomputed"] >= sum(fault["recomputed"] for fault in record["faults"])
