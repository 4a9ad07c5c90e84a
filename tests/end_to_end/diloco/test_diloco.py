"""DiLoCo in forked processes, against single-process references and under real faults."""

from __future__ import annotations

import os
import random
import signal
import time
from dataclasses import replace

import diloco_job as job
import pytest
import torch
from diloco_fleet import MODES, PATIENT, Reference, check_history, fleet_in, log, settings
from launching import wait_for

from ftrain.comms.fleet.protocol.peers import Limits

soak = pytest.mark.soak


def train(folder, config, batches=(4, 4), **options):
    with fleet_in(folder, len(batches), diloco=config, **options) as fleet:
        for group, batch in enumerate(batches):
            fleet.start(group, batch=batch)
        return fleet.finish()


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=5e-6)


@pytest.mark.end_to_end
@pytest.mark.parametrize("mode", ["default", "streaming", "async", "async_mix", "feedback"])
@pytest.mark.parametrize("steps", [15, 16])
def test_each_mode_matches_the_reference_with_unequal_batches(tmp_path, mode, steps):
    config, batches = settings(mode), (2, 6, 3)
    found = train(tmp_path, config, batches, steps=steps)
    assert_close(found, Reference(config, batches).train(steps))
    check_history(tmp_path)


@pytest.mark.end_to_end
def test_one_inner_step_without_momentum_is_parameter_averaging(tmp_path):
    config = settings("default", inner_steps=1, outer_lr=1.0, outer_momentum=0.0)
    found = train(tmp_path, config, steps=8)
    models = [job.build(), job.build()]
    inner = [job.optimize(model) for model in models]
    for step in range(8):
        for group, (optimizer, scheduler) in enumerate(inner):
            job.loss_of(models[group], log(tmp_path, group)[step]["batch"]).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        for first, second in zip(*(model.parameters() for model in models), strict=True):
            first.data = (first.data + second.data) / 2
            second.data = first.data.clone()
    assert_close(found, torch.tensor(job.weights_of(models[0])))
    trained = sum(p.numel() for p in models[0].parameters() if p.requires_grad)
    (sent, received), theirs = (log(tmp_path, group)[-1]["traffic"] for group in (1, 0))
    assert sent == 8 * 4 * trained + (8 + 2) * 257  # headers of exchanges and two roll calls
    assert theirs == [received, sent]
    assert received == sent + 4 * len(found)  # the initial weights


@pytest.mark.end_to_end
@pytest.mark.parametrize(("bits", "error"), [(4, 0.15), (8, 0.01)])
def test_a_quantised_run_stays_near_the_exact_one(tmp_path, bits, error):
    config = settings("4-bit", bits=bits)
    found, exact = train(tmp_path, config, steps=15), Reference(config, (4, 4)).train(15)
    moved = exact - torch.tensor(job.weights_of(job.build()))
    assert error / 30 < (found - exact).norm() / moved.norm() < error


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("parallel", "mode"),
    [
        ("ddp", "streaming"),
        ("fsdp", "async"),
        pytest.param("fsdp", "streaming", marks=soak),
    ],
)
def test_groups_of_two_ranks_match_the_reference(tmp_path, parallel, mode):
    found = train(tmp_path, settings(mode), (4, 8), ranks=2, parallel=parallel, steps=11)
    assert_close(found, Reference(settings(mode), (4, 8)).train(11))


@pytest.mark.end_to_end
def test_inner_steps_count_optimizer_steps(tmp_path):
    found = train(tmp_path, settings("streaming"), steps=27, accumulate=3)
    assert_close(found, Reference(settings("streaming"), (4, 4)).train(9, accumulate=3))


@pytest.mark.end_to_end
def test_epochs_without_total_steps_cover_the_data_and_end_in_sync(tmp_path):
    train(tmp_path, settings("async"), (2, 6), steps=None, epochs=2, samples=56, dtype="bfloat16")
    drawn = [s for group in (0, 1) for row in log(tmp_path, group) for s in row.get("batch", ())]
    assert sorted(drawn) == sorted([*range(56)] * 2)


def stop(folder, config, stops, **options):
    with fleet_in(folder, 2, diloco=config, steps=19, save_every=1000, **options) as fleet:
        for group, step in enumerate(stops):
            fleet.start(group, stop_at=step, hang_at=step - 1)
        wait_for(lambda: [len(fleet.steps(group)) for group in (0, 1)] == list(stops))
        (folder / "go").touch()
        assert fleet.wait() == {0}


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("mode", "stops"),
    [
        ("async", (6, 10)),  # one group has merged an exchange that the other has not
        ("default", (8, 5)),  # one group waits in an exchange that the other has not reached
        ("async_mix", (10, 6)),
        pytest.param("async", (12, 7), marks=soak),
        pytest.param("streaming", (7, 7), marks=soak),
        ("4-bit", (7, 9)),
        ("feedback", (9, 7)),
    ],
)
def test_a_stopped_and_resumed_fleet_equals_an_uninterrupted_one(tmp_path, mode, stops):
    stop(tmp_path, settings(mode), stops)
    resumed = train(tmp_path, settings(mode), steps=19, save_every=1000)
    assert torch.equal(resumed, train(tmp_path / "straight", settings(mode), steps=19))
    for group in (0, 1):
        assert [row["step"] for row in log(tmp_path, group)[:-1]] == list(range(19))


@pytest.mark.end_to_end
def test_the_outer_state_is_resharded_and_a_finished_run_can_be_extended(tmp_path):
    config = settings("default")
    stop(tmp_path, config, (6, 7), ranks=2, parallel="ddp")
    for steps in (20, 20, 26):
        found = train(tmp_path, config, steps=steps, save_every=1000)
        assert_close(found, Reference(config, (4, 4)).train(steps))
    assert len([row for row in log(tmp_path, 1) if "step" in row]) == 26
    with fleet_in(tmp_path, 1, diloco=settings("async"), steps=30, save_every=1000) as fleet:
        fleet.start(0)
        assert fleet.wait() == {1}
        assert "diloco.eager is True here and False in the saved run" in fleet.output(0)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("mode", "ranks"), [("streaming", 1), pytest.param("async", 2, marks=soak)]
)
def test_the_others_train_while_a_newcomer_fetches_its_state(tmp_path, mode, ranks):
    options = {"steps": 120, "pace_s": 0.04, "parallel": "ddp" if ranks > 1 else None}
    with fleet_in(tmp_path, 1, ranks, diloco=settings(mode), **options) as fleet:
        fleet.start(0)
        wait_for(lambda: len(fleet.steps(0)) > 8)
        fleet.start(1, piece_s=0.15 * ranks)
        first = wait_for(lambda: fleet.steps(1))[0]
        fleet.finish()
    entered = int((tmp_path / "fetching").read_text().split()[0])
    assert first["step"] > entered + 4
    assert first["groups"] == [0, 1]
    check_history(tmp_path)


@pytest.mark.end_to_end
def test_a_hung_group_is_removed_at_the_deadline(tmp_path):
    limits = replace(PATIENT, silence_ticks=50)  # a late group is removed so long after a deadline
    with fleet_in(tmp_path, 2, limits=limits, diloco=settings("default"), steps=16) as fleet:
        fleet.start(0, diloco=settings("default", deadline_s=0.5))
        fleet.start(1, hang_at=5)
        assert fleet.wait(0) == {0}
        assert fleet.steps(0)[-1]["groups"] == [0]
        assert any("beyond their deadline" in one.text for one in fleet.coordinator.notices)
        (tmp_path / "go").touch()
        assert fleet.wait(1) == {1}
        assert "FleetLeftError" in fleet.output(1)


@pytest.mark.end_to_end
def test_a_group_that_missed_no_exchange_loses_nothing_by_a_kill(tmp_path):
    config = settings("async")
    with fleet_in(tmp_path, 2, diloco=config, steps=19, save_every=1) as fleet:
        for group in (0, 1):  # the exchange of step 8 completes in the background
            fleet.start(group, hang_at=10, exchanged=f"exchanged-{group}")
        wait_for(lambda: len([*tmp_path.glob("exchanged-*")]) == 2)
        fleet.kill(1)
        fleet.start(1)
        assert wait_for(lambda: fleet.steps(1))[0]["step"] == 10
        assert_close(fleet.finish(), Reference(config, (4, 4)).train(19))


@pytest.mark.end_to_end
@pytest.mark.parametrize("mode", ["default", "async", "4-bit", "feedback"])
def test_a_non_finite_pseudo_gradient_is_left_out_and_reported(tmp_path, mode):
    with fleet_in(tmp_path, 2, diloco=settings(mode), steps=19) as fleet:
        fleet.start(0)
        fleet.start(1, nan_at=5)
        assert fleet.finish().isfinite().all()
        for group in (0, 1):
            assert fleet.output(group).count("of replica group 1 is not finite") == 1
            assert "of replica group 0" not in fleet.output(group)
    check_history(tmp_path)


@pytest.mark.end_to_end
def test_a_group_with_corrupt_outer_weights_is_outvoted(tmp_path):
    with fleet_in(tmp_path, 3, diloco=settings("default", deadline_s=1), steps=12) as fleet:
        for group in range(3):
            fleet.start(group, flip_at=5 if group == 0 else None)
        fleet.finish(1, 2)
        assert fleet.wait(0) == {1}
        assert "at step 8 this replica group's outer weights differ" in fleet.output(0)


@pytest.mark.end_to_end
def test_other_settings_and_another_model_are_refused_by_name(tmp_path):
    with fleet_in(tmp_path, 1, diloco=settings("default"), steps=8, hang_at=2) as fleet:
        fleet.start(0)
        wait_for(lambda: fleet.steps(0))
        fleet.start(1, diloco=settings("default", inner_steps=5))
        fleet.start(2, layers=3)
        assert fleet.wait(1, 2) == {1}
        assert "inner_steps is 5 in replica group 1, but diloco.inner_steps is 4" in fleet.output(1)
        assert "the model (a hash of parameter names" in fleet.output(2)
        assert_close(fleet.finish(0), Reference(settings("default"), (4,)).train(8))


@pytest.mark.end_to_end
@pytest.mark.parametrize("seed", [pytest.param(n, marks=() if n == 1 else soak) for n in range(30)])
def test_kills_stops_and_joins_keep_the_outer_state_equal(tmp_path, seed):
    rng, config = random.Random(seed), settings([*MODES][seed % len(MODES)], deadline_s=5)
    options = {"steps": 200, "pace_s": 0.05, "save_every": 7, "piece_s": 0.01}
    if seed % 7 == 6:
        options |= {"ranks": 2, "parallel": "ddp"}
    limits = Limits(silence_ticks=50, patient_ticks=50, link_ticks=50)  # 2.5 s
    with fleet_in(tmp_path, 2, limits=limits, diloco=config, **options) as fleet:

        def training():
            """Restart the groups that were removed; the others, once they have made progress."""
            for group, processes in fleet.processes.items():
                if any(process.exitcode for process in processes):
                    fleet.kill(group)
                    fleet.start(group)
            time.sleep(0.03)  # reading the logs takes CPU time
            return [g for g in fleet.processes if len(fleet.steps(g)) > marks.get(pid(g), 0)]

        def pid(group):
            return fleet.processes[group][0].pid

        marks = {}
        fleet.start(0)
        fleet.start(1)
        for fault in rng.sample(["kill", "kill", "kill", "stop", "join"], 5):
            safe = rng.choice(wait_for(training))  # one group keeps the newest state
            time.sleep(rng.uniform(0, 0.4))  # so that faults hit exchanges and transfers
            victim = rng.choice([group for group in fleet.processes if group != safe])
            process = rng.choice(fleet.processes[victim])
            if fault == "join":
                fleet.start(2)
            elif fault == "kill":
                fleet.kill(victim)
                fleet.start(victim)
            elif process.is_alive():
                os.kill(process.pid, signal.SIGSTOP)
                time.sleep(rng.choice([0.2, 3.5]))  # shorter or longer than the fleet's timeout
                marks[pid(victim)] = len(fleet.steps(victim)) + 9
                os.kill(process.pid, signal.SIGCONT)
        wait_for(lambda: len(training()) == 3)
        fleet.finish()
    check_history(tmp_path)
