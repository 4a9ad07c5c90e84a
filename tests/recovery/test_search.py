"""The analysis of ftrain explore, against model jobs whose causal rules it is not told."""

import random
from dataclasses import replace

import pytest

from ftrain.recovery.injection.fault_log import replay_text
from ftrain.recovery.injection.faults import check_fault
from ftrain.recovery.injection.injector import replay_schedule
from ftrain.recovery.protocol.exploration.graph import Trial, causal_edges, cycles
from ftrain.recovery.protocol.exploration.probes import (
    CHECKPOINTING,
    INJECTABLE,
    JobShape,
    Probe,
    first_probe,
    schedule,
    site,
    variations,
)
from ftrain.recovery.protocol.exploration.search import Search
from ftrain.recovery.protocol.exploration.trace import Occurrence, Trace

MANAGER, SLOW_MANAGER = site("snapshot_manager_restart"), site("slow_snapshot_manager")
RESTART = site("rank_restart")
HEALTHY = {
    "rank_crash": [RESTART],
    "rank_hang": [RESTART],
    "node_loss": [RESTART],
    "slow_agent": [site("node_loss")],
    "slow_snapshot_manager": [MANAGER, site("snapshot_stall")],
    "full_disk": [site("checkpoint_failure")],
}


def model_run(rules, plan, number, noise=None):
    """Each fault causes its rule's faults a second later, for up to 30 s."""
    wave, seen, at_s = [probe.site for probe in plan.probes], [], 5.0
    wave += [probe.trigger.site for probe in plan.probes if probe.trigger]
    while wave and at_s < 35:
        seen += [Occurrence(at_s, where) for where in wave]
        caused = (
            rules(wave) if callable(rules) else [e for w in wave for e in rules.get(w.fault, ())]
        )
        wave, at_s = list(dict.fromkeys(caused)), at_s + 1
    if noise is not None and noise.random() < 0.3:
        fault = noise.choice(["slow_rank", "training_stall", "slow_snapshot_manager", "slow_disk"])
        seen += [Occurrence(noise.uniform(1, 12), site(fault)) for _ in range(noise.randint(1, 3))]
    return Trial(
        number=number,
        stage=plan.stage,
        probes=plan.probes,
        config=plan.config,
        outcome="unsettled" if wave else "recovered",
        occurrences=tuple(seen),
        injected_s=5.0 if plan.probes else 0.0,
        ended_s=5.0 if plan.probes else 0.0,
        length_s=at_s + 7,
    )


def explored(rules, budget_s=600.0, noise=None, faults=tuple(INJECTABLE)):
    search = Search(faults, budget_s, spares=True)
    while plan := search.next_plan(budget_s - sum(trial.length_s for trial in search.trials)):
        search.record(model_run(rules, plan, len(search.trials) + 1, noise))
    return search


def statuses(search, status):
    return [{w.fault for w in one.cycle} for one in search.findings if one.status == status]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_noise_is_not_confirmed_and_does_not_hide_a_cascade(seed):
    healthy = explored(HEALTHY, noise=random.Random(seed))
    assert not statuses(healthy, "confirmed")
    assert not healthy.untried
    planted = explored(HEALTHY | {MANAGER.fault: [SLOW_MANAGER]}, 1500, random.Random(seed))
    (cycle,) = statuses(planted, "confirmed")
    assert cycle >= {MANAGER.fault, SLOW_MANAGER.fault}


def test_a_cycle_through_recovery_is_stitched_from_trials_in_two_phases():
    hang = site("rank_hang", phase="recovery")
    search = explored(HEALTHY | {"rank_restart": [hang]}, 1500)
    (finding,) = [one for one in search.findings if one.status == "confirmed"]
    assert set(finding.cycle) == {hang, RESTART}
    assert len(finding.probes) == 1
    stages = [trial.stage for trial in search.trials]
    assert stages[:17] == [1] * 17
    assert 2 in stages[: stages.index(3)]


def test_a_cycle_that_no_single_fault_sets_off_is_confirmed_with_all_its_faults():
    def play(plan, number):
        both = {MANAGER.fault: [SLOW_MANAGER], SLOW_MANAGER.fault: [MANAGER]}
        trial = model_run(both, plan, number)
        if len(plan.probes) == 2:
            return trial
        first = tuple(one for one in trial.occurrences if one.at_s <= 6)
        return replace(trial, outcome="recovered", occurrences=first)

    search = Search([MANAGER.fault, SLOW_MANAGER.fault], 1e6, spares=False)
    while plan := search.next_plan(1e6):
        search.record(play(plan, len(search.trials) + 1))
    (finding,) = [one for one in search.findings if one.status == "confirmed"]
    assert {probe.site for probe in finding.probes} == {MANAGER, SLOW_MANAGER}


def trial(number, probe, *effects, **fields):
    seen = [Occurrence(5.1, probe.site)] if probe else []
    seen += [Occurrence(8.0 + index, where) for index, where in enumerate(effects)]
    times = {"injected_s": 5.0, "ended_s": 5.0} if probe else {}
    probes, config = ((probe,), probe.config) if probe else ((), "given")
    return Trial(
        number=number,
        probes=probes,
        config=config,
        occurrences=tuple(seen),
        length_s=20.0,
        **times | {"stage": 1} | fields,
    )


@pytest.mark.parametrize(
    ("second", "count"),
    [
        (Probe(SLOW_MANAGER), 1),
        (Probe(replace(SLOW_MANAGER, role="spare")), 0),
        (Probe(replace(SLOW_MANAGER, phase="recovery")), 0),
        (Probe(SLOW_MANAGER, CHECKPOINTING), 0),
    ],
)
def test_edges_join_only_under_the_same_role_phase_and_configuration(second, count):
    edges = causal_edges([trial(1, Probe(MANAGER), SLOW_MANAGER), trial(2, second, MANAGER)])
    assert len(edges) == 2
    assert len(cycles(edges)) == count


def test_faults_of_the_profile_run_count_only_when_they_become_much_more_frequent():
    profile = trial(1, None, SLOW_MANAGER)
    assert not causal_edges([profile, trial(2, Probe(MANAGER), *[SLOW_MANAGER] * 2)])
    assert causal_edges([profile, trial(2, Probe(MANAGER), *[SLOW_MANAGER] * 6)])


def test_a_fault_in_recovery_is_not_blamed_for_what_the_crash_before_it_causes():
    crash, slow = first_probe("rank_crash"), first_probe("slow_fork_server")
    runs = [trial(1, crash, RESTART), trial(2, slow, crash.site, RESTART, site("rollback"))]
    assert [e.effect.fault for e in causal_edges(runs) if e.probe == slow] == ["rollback"]


@pytest.mark.parametrize(
    ("outcomes", "status"),
    [(["hung", "hung"], "confirmed"), (["hung", "recovered", "recovered"], "refuted")],
)
def test_a_trial_that_hangs_is_a_finding_if_it_hangs_again(outcomes, status):
    search, probe = Search(["node_loss"], 600, spares=False), first_probe("node_loss")
    for number, outcome in enumerate(outcomes, 1):
        search.record(trial(number, probe, outcome=outcome, stage=1 if number == 1 else 3))
    search.record(trial(9, None))
    assert [(str(one), one.status) for one in search.findings] == [
        ("no recovery from node_loss", status)
    ]


def test_the_second_phase_begins_with_the_fault_whose_effects_are_rare():
    rules = {name: [site("training_stall")] for name in ("rank_hang", "node_loss", "slow_agent")}
    rules["coordinator_restart"] = [site("quarantine")]
    search = explored(rules, faults=list(rules))
    second = [trial for trial in search.trials if trial.stage == 2 and trial.probes]
    faults = [trial.probes[0].site.fault for trial in second]
    assert next(fault for fault in faults if fault != "rank_crash") == "coordinator_restart"


@pytest.mark.parametrize("fault", INJECTABLE)
def test_every_schedule_is_valid_and_survives_its_replay_file(fault, tmp_path):
    shape = JobShape(nodes=2, ranks_per_node=2, step=7, delay_s=7.5, duration_s=8.0)
    for probe in (first_probe(fault), *variations(first_probe(fault), spares=True)):
        faults = schedule([probe], shape)
        for one in faults:
            check_fault(one, nodes=3, world_size=4)
        (tmp_path / "replay").write_text(replay_text(faults, "two\nlines"))
        assert replay_schedule(tmp_path / "replay") == faults


def phase(name, text=""):
    return {"kind": "phase", "text": text, "data": {"phase": name}}


def formation(epoch):
    places = [{"node": 0}, {"node": 1}]
    fields = {"epoch": epoch, "places": places, "restore": {"level": "memory"}}
    return {"kind": "formation", "formation": fields}


def test_a_trace_names_each_fault_with_its_role_and_phase():
    trace = Trace()
    for at_s, event in enumerate(
        [
            formation(1),
            phase("running"),
            {"kind": "warning", "text": "node 2: the snapshot manager ended (SIGKILL)"},
            phase("stopping", "rank 0 (node 0) raised RuntimeError: Connection closed by peer"),
            formation(2),
            phase("starting"),
            phase("stopping", "rank 1 (node 1) failed: no progress in phase restoring"),
            {"kind": "failed_start", "text": "the restart failed: node 1 was lost: SIGKILL"},
            {"kind": "warning", "text": "node 0: 3 new things in /some/where"},
        ]
    ):
        trace.event(at_s, event)
    assert [str(one.site) for one in trace.occurrences] == [
        "snapshot_manager_restart on a spare",
        "rank_restart",
        "rank_hang in recovery",
        "node_loss in recovery",
        "warning: N new things in in recovery",
    ]


def test_the_interval_that_the_budget_has_chosen_is_no_stall():
    trace = Trace(usual_step_s=0.1)
    trace.event(0, phase("running"))
    trace.event(0, {"kind": "schedule", "data": {"snapshot_steps": 50}})
    for step in range(400):
        trace.step(step / 10, step, 1)
        trace.snapshot(step / 10, step, min(100, step // 50 * 50))
        assert bool(trace.occurrences) == (step > 305)


def test_before_the_budget_announces_its_interval_only_a_lapse_is_a_stall():
    trace = Trace(usual_step_s=0.1, snapshot_steps=None)
    trace.event(0, phase("running"))
    for step in range(100):
        trace.snapshot(step / 10, step, step // 32 * 32)
    assert not trace.occurrences
    for ended in (False, True):
        trace.event(10, {"kind": "lapse", "data": {"tier": "snapshot", "ended": ended}})
    assert [one.site.fault for one in trace.occurrences] == ["snapshot_stall"]


def test_a_job_has_not_settled_while_its_snapshots_stand_still():
    trace = Trace(usual_step_s=0.1)
    trace.event(0, phase("running"))
    for step in range(200):
        trace.step(step / 10, step, 1)
        trace.snapshot(step / 10, step, step if step < 50 or step > 120 else 50)
        assert trace.settled(step / 10, 5, 6, ()) == (step >= 170)
    assert {one.site.fault for one in trace.occurrences} == {"snapshot_stall"}
