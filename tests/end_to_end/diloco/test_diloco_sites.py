"""DiLoCo among groups of different size, sharding and speed."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter

import diloco_job as job
import pytest
import torch
from diloco_fleet import Reference, check_history, final_weights, fleet_in, log, settings
from diloco_replay import exchanges, replay
from launching import PATIENT, rows, wait_for
from test_node_namespaces import hosts  # noqa: F401

from ftrain.launch.reporting.report import show_report
from ftrain.launch.reporting.status import show_status

soak = pytest.mark.soak
SITES = {0: {"ranks": 1}, 1: {"ranks": 2, "parallel": "fsdp"}, 2: {"ranks": 3, "parallel": "ddp"}}


def assert_close(found, expected, atol=5e-6):
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)


def after(run_dir, condition):
    """Wait for an exchange from now on that meets ``condition``, and return its line."""
    seen = len(rows(run_dir / "rounds.jsonl"))
    try:
        return wait_for(lambda: [*filter(condition, rows(run_dir / "rounds.jsonl")[seen:])], 120)[0]
    except AssertionError as error:
        error.add_note(f"the newest exchanges: {rows(run_dir / 'rounds.jsonl')[-2:]}")
        raise


def effort(row, group):
    return next((one for one in row["groups"] if one["group"] == group), {})


def trained(row, *groups):
    return all(effort(row, group).get("weight") for group in groups)


def stall(folder, group, run_dir, misses):
    """Hold a group inside a step until it has missed so many exchanges; await its return."""

    def missed(row):
        return next(one["missed"] for one in row["totals"] if one["group"] == group)

    before = missed(rows(run_dir / "rounds.jsonl")[-1])
    (folder / f"stall-{group}").touch()
    after(run_dir, lambda row: missed(row) >= before + misses)
    (folder / f"stall-{group}").unlink()
    after(run_dir, lambda row: trained(row, group))


@pytest.mark.parametrize("mode", ["streaming", pytest.param("async", marks=soak)])
@pytest.mark.end_to_end
def test_one_process_fsdp2_and_ddp_match_the_reference(tmp_path, mode):
    config, batches = settings(mode, mixed_sizes=True), (2, 4, 9)
    with fleet_in(tmp_path, 3, diloco=config, steps=11) as fleet:
        for group, site in SITES.items():
            fleet.start(group, batch=batches[group], **site)
        assert_close(fleet.finish(), Reference(config, batches).train(11))
    check_history(tmp_path)


@pytest.mark.end_to_end
def test_a_stored_run_continues_with_mixed_sizes_and_back(tmp_path):
    with fleet_in(tmp_path, 2, 2, diloco=settings("default"), parallel="ddp") as fleet:
        for group in (0, 1):
            fleet.start(group, steps=8, save_every=1000)
        fleet.finish()
    with fleet_in(tmp_path, 2, diloco=settings("default", mixed_sizes=True)) as fleet:
        fleet.start(0, steps=16, save_every=1000)
        fleet.start(1, steps=16, save_every=1000, ranks=2, parallel="ddp")
        fleet.finish()
    with fleet_in(tmp_path, 2, diloco=settings("default"), steps=20, save_every=1000) as fleet:
        for group in (0, 1):
            fleet.start(group)
        assert_close(fleet.finish(), Reference(settings("default"), (4, 4)).train(20))


@pytest.mark.end_to_end
@pytest.mark.parametrize(("mode", "accumulate"), [("default", 1), ("streaming", 2)])
def test_a_slow_group_skips_steps_and_keeps_the_fleets_schedule(tmp_path, mode, accumulate):
    """Its sampler is another kind, it prefetches, and the run ends with the fleet's epochs."""
    config = settings(mode, inner_steps=8, own_pace=True)
    options = {"steps": None, "epochs": 2, "samples": 200 * accumulate, "accumulate": accumulate}
    with fleet_in(tmp_path, 2, diloco=config, replay=True, **options) as fleet:
        fleet.start(0, step_s=0.08 / accumulate, batch=2, shuffle=True)
        fleet.start(1, step_s=0.01 / accumulate, batch=4, hang_at=0)
        wait_for(lambda: fleet.steps(0))  # its worker has started
        found = fleet.finish()
    check_history(tmp_path, late=(0, 1))
    recorded = exchanges(tmp_path.glob("group-*"))
    slow_steps, fast_steps = (one["steps"] for one in recorded[-1]["totals"])
    assert 0 < slow_steps < fast_steps
    logged = [[row for row in log(tmp_path, group) if "batch" in row] for group in (0, 1)]
    for own, one in zip(logged, recorded[-1]["totals"], strict=True):
        assert (
            len(own) // accumulate == one["steps"] or effort(recorded[-1], one["group"])["missed"]
        )
    for row in (row for own in logged for row in own):
        assert row["lr"] == pytest.approx(0.01 * 0.99 ** (row["step"] // accumulate))
    if accumulate == 1:
        assert_close(found, replay(tmp_path, {0: 1, 1: 1}, recorded, config))


@pytest.mark.end_to_end
@pytest.mark.parametrize("mode", ["streaming", pytest.param("default", marks=soak)])
def test_a_late_group_misses_exchanges_and_even_the_end_without_a_restart(tmp_path, mode):
    config = settings(mode, inner_steps=6, own_pace=True)
    options = {"steps": 10**6, "step_s": 0.02, "replay": True, "decay": 0.999}
    with fleet_in(tmp_path, 2, diloco=config, **options) as fleet:
        fleet.start(0)
        fleet.start(1)
        after(tmp_path / "group-0", lambda row: trained(row, 0, 1))
        stall(tmp_path, 1, tmp_path / "group-0", misses=3)
        (tmp_path / "stall-1").touch()
        after(tmp_path / "group-0", lambda row: effort(row, 1)["missed"])
        (tmp_path / "end").touch()
        assert fleet.wait(0) == {0}
        (tmp_path / "stall-1").unlink()
        found = fleet.finish()
        assert "this group was late for the exchange of step" in fleet.output(1)
    check_history(tmp_path, late=(0, 1))
    recorded = exchanges(tmp_path.glob("group-*"))
    assert_close(found, replay(tmp_path, {0: 1, 1: 1}, recorded, config, 0.999), 1e-4)


@pytest.mark.end_to_end
@pytest.mark.parametrize("mode", ["streaming", pytest.param("default", marks=soak)])
def test_groups_at_their_own_pace_are_stopped_and_resumed(tmp_path, mode):
    config = settings(mode, inner_steps=8, own_pace=True)
    options = {"steps": 10**6, "replay": True, "decay": 0.999, "save_every": 1000}
    for ending in ("stop", "end"):
        with fleet_in(tmp_path, 2, diloco=config, **options) as fleet:
            fleet.start(0, step_s=0.02)
            fleet.start(1, step_s=0.08)
            after(tmp_path / "group-0", lambda r: trained(r, 0, 1) and effort(r, 1)["skipped"])
            (tmp_path / ending).touch()
            assert fleet.wait() == {0}
            (tmp_path / ending).unlink()
    check_history(tmp_path, late=(0, 1))
    expected = replay(tmp_path, {0: 1, 1: 1}, exchanges(tmp_path.glob("group-*")), config, 0.999)
    assert_close(final_weights(tmp_path, (0, 1)), expected, 1e-4)


@pytest.mark.end_to_end
def test_what_does_not_fit_is_refused_by_name(tmp_path):
    paced = settings("default", own_pace=True)
    with fleet_in(tmp_path, 1, diloco=paced, steps=8, hang_at=2) as fleet:
        fleet.start(0)
        wait_for(lambda: fleet.steps(0))
        fleet.start(1, diloco=settings("default", mixed_sizes=True), ranks=2, parallel="ddp")
        fleet.start(2, ranks=2)
        assert fleet.wait(1, 2) == {1}
        assert fleet.output(1).count("diloco.own_pace is False in replica group 1") == 2
        assert "shuffle" not in fleet.output(1)
        assert "neither in a DDP module nor a DTensor" in fleet.output(2)
        assert_close(fleet.finish(0), Reference(paced, (4,)).train(8))


@pytest.mark.end_to_end
@pytest.mark.waits
def test_three_sites_train_through_a_late_join_a_slowdown_and_a_kill(hosts, tmp_path, capsys):  # noqa: F811
    """1, 2 and 3 ranks at speeds of 1 : 2 : 4, with the default schedule of snapshots.

    The steps are long, so that a busy host's delays do not change the order of the speeds.
    """
    config, sizes = settings("default", inner_steps=8, own_pace=True), {0: 1, 1: 2, 2: 3}
    keys = "inner_steps", "outer_lr", "outer_momentum", "own_pace"
    common = [*(f"diloco.{key}={getattr(config, key)}" for key in keys), "--run-id=sites"]
    run_dirs = [tmp_path / "0/run/group-0", tmp_path / "1/run", tmp_path / "2/run"]

    def start(group, *tokens):
        folder, host = tmp_path / str(group), hosts[group]
        folder.mkdir()
        options = {"folder": str(tmp_path), "steps": 10**6, "replay": True, "decay": 0.999}
        options |= {"step_s": 1.0 / 2**group, "batch": 2 * sizes[group], **SITES[group]}
        (folder / "options.json").write_text(json.dumps(options))
        own = f"--nproc-per-node={sizes[group]}", f"fleet.bind={host.address}"
        return host.launch_in(folder, *common, *own, *tokens, job.__file__, settings=PATIENT)

    join = "--join=10.77.0.1:29500"
    launches = [start(0, "--replica-groups=1", "fleet.port=29500", "fleet.silence_s=10")]
    launches.append(start(2, join, "fleet.group=2"))
    first = run_dirs[0]
    after(first, lambda row: trained(row, 0, 2))
    launches.append(start(1, join, "fleet.group=1"))
    after(first, lambda row: 0 < row["plan"]["0"] < row["plan"].get("1", 0) < row["plan"]["2"])
    (tmp_path / "speed-1").write_text("3.0")
    after(first, lambda row: row["plan"]["1"] == 1)
    stall(tmp_path, 1, first, misses=2)
    (tmp_path / "speed-1").unlink()
    os.kill(hosts[2].outer_pid(victim := log(tmp_path, 2, 1)[-1]["pid"]), signal.SIGKILL)
    wait_for(lambda: log(tmp_path, 2, 1)[-1]["pid"] != victim)
    after(first, lambda row: trained(row, 0, 1, 2))
    (tmp_path / "end").touch()
    assert [launch.wait() for launch in launches] == [0, 0, 0]

    starts = [sum("start" in row for row in log(tmp_path, group)) for group in sizes]
    assert starts == [1, 1, 2]
    check_history(tmp_path, late=sizes)
    recorded = exchanges(run_dirs)
    expected = replay(tmp_path, sizes, recorded, config, 0.999)
    assert_close(final_weights(tmp_path, sizes, sizes), expected, 1e-4)

    steps = Counter()
    for row in recorded:
        steps.update(
            {one["group"]: one["steps"] * 2 * sizes[one["group"]] for one in row["groups"]}
        )
    show_status(str(run_dirs[1]), as_json=True)
    shown = json.loads(capsys.readouterr().out)["diloco"]["groups"]
    assert [one["sample_share"] for one in shown] == [steps[g] / steps.total() for g in sizes]
    assert shown[1]["missed"] >= 2
    show_report(str(first.parent))
    show_status(str(first.parent), as_json=False)
    assert capsys.readouterr().out.count("steps per round") == 2
