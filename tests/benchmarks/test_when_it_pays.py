"""The calculation of lost GPU time, against closed forms and simulations, and its page."""

import math
import random
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import msgspec
import pytest
from test_checkpoint_rate import lean_steps

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/reference/when_it_pays.md").read_text()
HOUR = 3600.0


@pytest.fixture
def model(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    import loss_model

    return loss_model


@pytest.fixture
def script(model):
    import when_it_pays

    return when_it_pays


def rows(text):
    """The cells of each table row, without emphasis."""
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    return [[cell.strip(" *") for cell in line.strip("|").split("|")] for line in lines]


def results(text):
    return [row for row in rows(text) if row[0] in ("Saves", "Cheap", "Costly")]


@pytest.fixture
def printed(script, capsys):
    def run(arguments=""):
        script.main(shlex.split(arguments))
        return capsys.readouterr().out

    return run


@pytest.mark.slow
def test_the_page_has_the_printed_results_and_inputs(printed):
    output = printed()
    assert len(results(output)) == 13
    assert results(PAGE)[:13] == results(output)
    inputs = {row[0]: row[1:6] for row in rows(output)}
    on_page = [row for row in rows(PAGE) if "`--" in row[0]]
    assert len(on_page) == 19
    for name, *values, _origin in on_page:
        assert values * (5 // len(values)) == inputs[name.split("`")[1]], name


@pytest.mark.slow
def test_the_pages_statements_follow_from_the_model(script, printed):
    def gain(gpus, *, costly, run_s=30 * 24 * HOUR, **given):
        job = script.Figures(gpus, **given)
        save_s = job.slow_save_s if costly else job.save_s
        return script.tuned_share(job, save_s) - script.ftrain_share(
            job, costly=costly, run_s=run_s
        )

    for costly in (False, True):
        for run_s in script.RUNS_S.values():
            assert -0.00125 < gain(8, costly=costly, run_s=run_s) < 0
            assert gain(64, costly=costly, run_s=run_s) == pytest.approx(0, abs=0.0008)
            assert gain(256, costly=costly, run_s=run_s) > 0
    assert gain(1024, costly=False, step_s=0.25) < 0
    short_steps = results(printed("--gpus 1024 --step-s 0.25"))[3][2]
    assert f"`--step-s 0.25`, ftrain loses {short_steps} %" in PAGE
    assert gain(1024, costly=False) == pytest.approx(gain(1024, costly=False, spares=0), abs=0.001)


@pytest.mark.slow
def test_the_break_even_and_the_headlines_are_the_calculated_ones(script, printed):
    found = results(printed("--break-even"))
    assert results(PAGE)[13:] == found
    sizes = [(row[1], int(cell.replace(",", ""))) for row in found[1:] for cell in row[2:]]
    published = sorted(gpus for rate, gpus in sizes if rate == "As published")
    every = sorted(gpus for _, gpus in sizes)
    job = script.Figures(16384)
    cheap, costly = (
        100 - 100 * script.ftrain_share(job, costly=costly) / script.tuned_share(job, save_s)
        for costly, save_s in ((False, job.save_s), (True, job.slow_save_s))
    )
    for text in (PAGE, (ROOT / "README.md").read_text()):
        assert f"between {published[0]} and {published[-1]} GPUs" in text
        assert f"is {every[0]} to about {round(every[-1], -2):,} GPUs" in text
        assert f"cuts the lost time by {cheap:.0f} to {costly:.0f} %" in text


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, 6])
def test_ftrain_pays_from_the_break_even_on(script, factor):
    first = script.break_even_gpus({}, factor, costly=False)
    for gpus in (first - 8, first, *script.COLUMNS):
        job = script.Figures(gpus, mtbf_h=factor * script.Figures(gpus).mtbf_h)
        assert script.ftrain_costs(job, costly=False).published_mtbf_s == pytest.approx(
            job.mtbf_s / factor
        )
        assert script.pays(job, costly=False) == (gpus >= first), gpus


@pytest.mark.slow
def test_a_step_cost_that_never_pays_has_no_break_even(script):
    assert script.break_even_gpus({"step_cost_s": 1}, 1, costly=False) is None


def test_a_larger_job_never_restarts_faster(script):
    for smaller, larger in pairwise(script.Figures(2**power) for power in range(18)):
        assert smaller.restart_s <= larger.restart_s
        assert smaller.queue_s <= larger.queue_s


@pytest.mark.slow
def test_the_pages_command_uses_the_given_figures(printed):
    (arguments,) = re.findall(r"when_it_pays\.py (--gpus.*)", PAGE)
    output = printed(arguments)
    assert ["--mtbf-h", "12", "yours"] in rows(output)
    assert ["--setup-s", "260", "assumed"] in rows(output)  # follows --restart-s
    assert results(output)[1:] != results(printed("--gpus 256"))[1:]


@pytest.mark.slow
def test_the_script_needs_only_msgspec(tmp_path):
    (tmp_path / "msgspec").symlink_to(Path(msgspec.__file__).parent)
    command = [sys.executable, "-S", ROOT / "benchmarks/when_it_pays.py", "--gpus=1024"]
    output = subprocess.check_output(command, env={"PYTHONPATH": str(tmp_path)}, text=True)
    assert len(results(output)) == 13


def test_both_systems_follow_young_if_only_saves_cost_time(script):
    """ftrain has to estimate the failure rate, which costs it up to a fifth more."""
    free = dict.fromkeys(("hang_share", "node_share", "restart_s", "write_s", "step_cost_s"), 0)
    job = script.Figures(
        8, mtbf_h=8, state_gb=0.001, snapshot_s=0.3, checkpoint_every_s=1e6, **free
    )
    young = math.sqrt(2 * 0.3 / (8 * HOUR))
    assert script.tuned_share(job, 0.3) == pytest.approx(young, rel=0.01)
    assert young < script.ftrain_share(job, costly=False) < 1.2 * young


def test_hourly_checkpoints_agree_with_a_simulation(script):
    job, chance = script.Figures(16384), random.Random(1)
    wall_s = kept_s = 0.0
    for _ in range(50_000):
        life_s, now_s = chance.expovariate(1 / job.mtbf_s), 0.0
        while (now_s := now_s + HOUR + 16.5) + 67 <= life_s:
            kept_s += HOUR
        wall_s += life_s + 600 * (chance.random() < 0.5) + 768
    assert script.hourly_share(job, 16.5) == pytest.approx(1 - kept_s / wall_s, rel=0.01)


@pytest.mark.parametrize("parity_every_s", [40, 200, 2000])
@pytest.mark.parametrize("mode", ["all slots", "no parity"])
def test_a_lost_nodes_recomputation_agrees_with_a_simulation(model, mode, parity_every_s):
    job = model.Job(1, 1, 1, checkpoint_every_s=300, parity_lag_s=11, checkpoint_lag_s=67)
    job = replace(job, node_loss_needs_checkpoint=mode == "no parity")
    copies = [(300, 67)]  # the interval of each kind, and its lag
    if mode != "no parity":
        copies.append((parity_every_s, 11))
    chance = random.Random(2)
    ages_s = [min(lag + every * chance.random() for every, lag in copies) for _ in range(20_000)]
    assert job.failure_s(True, 10, parity_every_s) == pytest.approx(fmean(ages_s), rel=0.015)


@pytest.mark.slow
@pytest.mark.parametrize("every_s", [14, 37, 60, 70, 83, 100, 130, 450])
def test_lean_modes_shared_snapshots_agree_with_the_products_rules(model, tmp_path, every_s):
    snapshots, checkpoints = lean_steps(tmp_path, every_s, 100)
    job = model.Job(1, 0, lean=True, checkpoint_every_s=100)
    rounds = replace(job, parity_s=1).saving_share(every_s, every_s)
    assert rounds == pytest.approx((len(snapshots) - 1) / snapshots[-1], rel=0.06)
    writes = replace(job, checkpoint_s=1).saving_share(every_s, every_s)
    assert writes == pytest.approx((len(checkpoints) - 1) / checkpoints[-1], rel=0.16)
    age_s = (
        sum((later - earlier) ** 2 / 2 for earlier, later in pairwise(snapshots)) / snapshots[-1]
    )
    assert job.failure_s(True, every_s, every_s) == pytest.approx(age_s, rel=0.07)


@pytest.mark.slow
@pytest.mark.parametrize(("gpus", "days", "runs"), [(8, 30, 400), (1024, 1, 200), (1024, 30, 8)])
def test_a_few_typical_runs_stand_for_many_random_ones(model, script, gpus, days, runs):
    job, run_s = script.Figures(gpus), days * 24 * HOUR
    costs = script.ftrain_costs(job, costly=True)
    each = (model.random_failures(job.mtbf_s, run_s, job.node_share, n) for n in range(runs))
    share = fmean(model.adaptive_loss_s(costs, failures, run_s) for failures in each) / run_s
    assert model.expected_share(costs, job.mtbf_s, job.node_share, run_s) == pytest.approx(
        share, rel=0.06
    )


def test_a_spare_beside_one_node_doubles_the_bill(script):
    assert 0.5 < script.ftrain_share(script.Figures(8, spares=1), costly=False) < 0.505
    assert script.tuned_share(script.Figures(8, spares=1), 1) < 0.005  # it does without


def test_without_a_spare_a_lost_node_waits_for_the_scheduler(script):
    job = script.Figures(64, node_share=1, hang_share=0, restart_s=80)
    assert script.ftrain_pause_s(job) == pytest.approx(67 + 120 + 80)
    rebuild_s = 100 * 8 / (0.9 * 100)
    assert script.ftrain_pause_s(replace(job, spares=1)) == pytest.approx(52 + rebuild_s, abs=2)


@pytest.mark.slow
def test_the_output_says_if_parity_does_not_fit(printed):
    assert "Parity does not fit" in printed("--gpus 16 --state-gb 420")
    assert "Parity does not fit" not in printed("--gpus 16")


@pytest.mark.parametrize(
    "arguments",
    [
        "--gpus 1 --mtbf-h 0.01 --step-s 600",
        "--gpus 1000000 --network-gbit 0.001 --write-s 1e6",
        "--gpus 64 --mtbf-h 0.01 --save-s 1e6 --snapshot-s 1e6",
        "--gpus 9 --mtbf-h 1 --step-s 0.001 --state-gb 0.001 --restart-s 0 --write-s 0",
    ],
)
def test_extreme_figures_give_percentages(printed, arguments):
    shares = [float(row[2]) for row in results(printed(arguments))[1:]]
    assert len(shares) == 12
    assert all(0 <= share <= 100 for share in shares)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--gpus 0", "--gpus: '0' is not a whole number from 1"),
        ("--spares 1.5", "--spares: '1.5' is not a whole number from 0"),
        ("--mtbf-h 8h", "--mtbf-h: '8h' is not a number"),
        ("--step-s nan", "--step-s: 'nan' is not a number"),
        ("--restart-s inf", "--restart-s: 'inf' is not a number"),
        ("--node-share 78", "--node-share: '78' is not a number from 0 to 1"),
        ("--restart-s 60 --load-s 90", "--load-s is a part of --restart-s, which is 60"),
        ("--slow-save-s 0.1", "--slow-save-s must be at least --save-s"),
        ("--checkpoint-every-s 10", "--checkpoint-every-s must be at least --write-s"),
        ("--break-even --mtbf-h 5", "--mtbf-h holds for one size"),
        ("--break-even --gpus 8", "not allowed with"),
        ("--break-even --load-s 200", "--load-s is a part of --restart-s"),
        ("--state-gb 900", "two snapshots of --state-gb 900 don't fit"),
    ],
)
def test_a_bad_figure_is_refused_by_name(script, capsys, arguments, message):
    with pytest.raises(SystemExit, match="2"):
        script.main(arguments.split())
    assert message in capsys.readouterr().err
