"""The accounts of protection: its lost time, the lines about it, and the training at risk."""

from dataclasses import replace

import pytest

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import (
    Formation,
    MemoryLevel,
    Mtbf,
    NodeMemory,
    NodeReport,
    NodeState,
    ProtectionCost,
    Rebuild,
    RestorePlan,
    RoundId,
    VersionId,
)
from ftrain.configs.schema import CheckpointConfig, FleetConfig, FtrainConfig, SnapshotConfig
from ftrain.launch.agent.copy_times import CopyTimes
from ftrain.launch.common.run_files import events
from ftrain.launch.coordinator.features.protection_costs import ProtectionCosts
from ftrain.launch.reporting.schedule import ScheduleRules, schedule_of
from ftrain.launch.reporting.status import NodeStatus, RankStatus, protection_status
from ftrain.launch.reporting.summary import RunSummary

RULES = ScheduleRules(SnapshotConfig(), CheckpointConfig())
CHOSEN = schedule_of(12, 80, 0.5, 0.026, 0.001)
LINE = "snapshots every 12 steps (about 6 s), parity every 40 s; cost 2.6 %"
SHORT_STEPS = schedule_of(400, 0, 0.002, 0.051, 0.04)


@pytest.mark.parametrize(
    ("schedule", "line"),
    [
        (CHOSEN, LINE),
        (schedule_of(1, 0, 0.02, 0.004), "snapshots every step (about 20 ms); cost 0.4 %"),
        (
            schedule_of(500, 3000, 1.0, 0.034, 0.001),
            "snapshots every 500 steps (about 8.3 min), parity every 50.0 min; cost 3.4 %",
        ),
        (
            SHORT_STEPS,
            "snapshots every 400 steps (about 0.8 s); cost 5.1 %, more than "
            "the budget of 3 % because steps are so short that the bookkeeping in each "
            "takes 4.0 %",
        ),
    ],
)
def test_the_first_line_says_what_was_chosen(schedule, line):
    assert RULES.announcement(schedule, None, 0) == line
    assert not RULES.is_warning(schedule)


@pytest.mark.parametrize(
    ("checkpoint", "cost"),
    [
        (CheckpointConfig(), "a failure costs up to 5.0 min of training"),
        (CheckpointConfig(durable_every_steps=50), "a failure costs up to 50 steps of training"),
        (CheckpointConfig(enabled=False), "checkpoints are off: a failure costs all training"),
    ],
)
def test_a_budget_too_small_for_snapshots_says_what_a_failure_costs(checkpoint, cost):
    rules = ScheduleRules(SnapshotConfig(overhead_max=1e-6), checkpoint)
    none = schedule_of(0, 0, 1.0, 0.002, 0.002)
    assert cost in rules.announcement(none, None, 0)
    assert rules.is_warning(none)
    assert not rules.announcement(replace(none, overhead=0.5), events.ScheduleEvent(data=none), 999)


@pytest.mark.parametrize(
    ("now", "large"),
    [
        (schedule_of(20, 50, 0.5, 0.029), False),
        (schedule_of(12, 80, 5.0, 0.003), False),  # only the steps are slower
        (schedule_of(48, 320, 0.125, 0.026), False),  # the same intervals in seconds
        (schedule_of(24, 80, 0.5, 0.026), True),
        (schedule_of(12, 40, 0.5, 0.026), True),
        (schedule_of(12, 0, 0.5, 0.026), True),
        (schedule_of(0, 0, 0.5, 0.026), True),
        (schedule_of(12, 80, 0.5, 0.05, 0.04), True),
    ],
)
def test_only_a_large_change_gets_another_line_and_not_at_once(now, large):
    last = events.ScheduleEvent(wall_s=1000, data=CHOSEN)
    assert not RULES.announcement(now, last, 1059)
    assert bool(RULES.announcement(now, last, 1060)) == large


def test_a_fixed_schedule_gets_one_event_if_it_exceeds_the_budget():
    rules = ScheduleRules(SnapshotConfig(every_steps=12), CheckpointConfig())
    assert not rules.announcement(replace(CHOSEN, overhead=0.0304), None, 0)
    costly = replace(CHOSEN, overhead=0.12)
    assert rules.announcement(costly, None, 0) == (
        "snapshots and parity cost 12.0 % of the time, more than the budget of 3 %: "
        "remove snapshot.every_steps=12 to let ftrain choose the schedule, or raise "
        "snapshot.overhead_max to accept the cost"
    )
    assert not rules.is_warning(costly)  # not before it has lost enough time
    assert "remove snapshot.every_steps=12 to let" in rules.cost_warning(costly, 60, 500)
    assert not rules.announcement(SHORT_STEPS, events.ScheduleEvent(data=costly), 9999)
    assert "remove" not in rules.announcement(SHORT_STEPS, None, 0)  # that would not help


class Job:
    """A launch that began at time 100 and trained from 102, with coordinators that come and go."""

    def __init__(self, **sections):
        self.config = FtrainConfig(**sections)
        self.events = [
            events.LaunchEvent(launch="a", wall_s=100),
            events.RunningEvent(wall_s=102, first_step=0),
        ]
        self.shown, self.now_s = [], 102
        self.new_coordinator()

    def new_coordinator(self):
        self.summary = RunSummary.of(self.events).latest
        show = self.shown.append
        self.costs = ProtectionCosts(self.config, self.summary, self.log, lambda n: show(n.text))

    def log(self, event):
        fields = events.event_fields(event) | {"wall_s": self.now_s}
        self.events.append(events.parse_event(fields))
        self.summary.add(self.events[-1])

    def train(self, now_s, *costs, epoch=1, **fields):
        self.now_s, fields = now_s, {"step_s": 0.5, **fields}
        reports = [
            NodeReport(node, 1, 1, epoch, NodeState.RUNNING, 1, "", "", protection=cost, **fields)
            for node, cost in enumerate(costs)
        ]
        for report in reports:
            self.costs.on_report(report)
        self.costs.training(reports, now_s)
        return reports

    def memory(self, *mib, plan="4 slots per rank"):
        for node, size in enumerate(mib):
            data = events.MemoryData(node, size << 20, 4, 1, plan=plan)
            self.log(events.MemoryEvent(data=data))


def test_each_generation_counts_its_slowest_rank_once_across_coordinators():
    job = Job()
    job.train(110, ProtectionCost(1.0), ProtectionCost(2.0))
    job.train(111, ProtectionCost(2.5), ProtectionCost(2.25))  # too soon to be logged
    job.new_coordinator()
    assert job.summary.time_split(111).lost_s["protection"] == 2
    job.train(112, ProtectionCost(3.0), ProtectionCost(2.5))
    job.train(130, ProtectionCost(0.5), ProtectionCost(0.25), epoch=2)
    job.train(131, ProtectionCost(0.5), ProtectionCost(1.0), epoch=2)
    job.costs.flush()
    rows = RunSummary.of(job.events).latest.account.rows(140, 1)
    assert (
        rows["time lost"] == "6.00 s: start 2.00, restarts 0.00, recomputing 0.00, protection 4.00"
    )
    assert rows["goodput"] == "85.0 %"


def test_a_day_of_training_adds_an_event_a_minute():
    job = Job()
    for now_s in range(110, 86400, 10):
        job.train(now_s, ProtectionCost(0.03 * now_s))
    assert 1400 < len(job.events) < 1500


@pytest.mark.parametrize(
    ("cost", "recompute_s"),
    [
        (ProtectionCost(10.0, 0.2, 0.01, snapshot_steps=1), 4.0),
        (ProtectionCost(10.0, snapshot_steps=1), 4.0),  # the share has not been measured yet
        (ProtectionCost(10.0, 0.2, 0.01, snapshot_steps=20), 4.95),  # the median has no snapshot
    ],
)
def test_repeated_steps_do_not_count_their_protection_again(cost, recompute_s):
    job = Job()
    job.train(152, cost, step_max=100)
    job.log(events.IncidentEvent(restart_s=3, steps_recomputed=11, step_s=0.5))
    split = job.summary.time_split(160)
    assert (split.lost_s["recompute"], split.lost_s["protection"]) == (recompute_s, 10)
    assert split.goodput_s + sum(split.lost_s.values()) == pytest.approx(60)


def test_the_schedule_is_logged_once_all_nodes_have_it_and_not_again_after_a_restart():
    job, cost = Job(), ProtectionCost(0.0, 0.026, 0.001, 12, 80)
    job.train(110, cost, replace(cost, overhead=0.0))
    job.train(111, cost, replace(cost, snapshot_steps=1))
    assert job.summary.schedule is None
    job.train(112, replace(cost, overhead=0.02), cost)
    job.new_coordinator()
    job.train(500, *[replace(cost, snapshot_steps=16)] * 2, epoch=2)
    assert [one.text for one in job.events if isinstance(one, events.ScheduleEvent)] == [LINE]
    assert (job.summary.schedule.data, job.summary.schedule.budget) == (CHOSEN, 0.03)
    assert job.shown == []


def train_at_cost(job, seconds, share, step_share=0.001):
    """Train on while protection takes ``share`` of the time."""
    lost_s = sum(job.summary.account.protection_s.values())
    for _ in range(seconds // 5):
        lost_s += 5 * share
        job.train(job.now_s + 5, ProtectionCost(lost_s, share, step_share, 12, 80))
        job.costs.flush()


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "share"), [(100, 0.5), (86400, 0.04), (86400, 0.02)])
def test_a_cost_that_is_brief_or_near_the_budget_gets_no_warning(seconds, share):
    job = Job()
    train_at_cost(job, seconds, share)
    assert job.shown == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_share", "advice"), [(0.001, "snapshot.every_steps above 12"), (0.2, "a larger batch")]
)
def test_a_cost_that_loses_a_minute_gets_one_warning_even_after_a_good_day(step_share, advice):
    job = Job()
    train_at_cost(job, 86400, 0.01)
    train_at_cost(job, 300, 0.25, step_share)
    job.new_coordinator()
    train_at_cost(job, 3600, 0.25, step_share)
    (warning,) = job.shown
    assert warning.startswith("protection has taken 1.0 min of the last 4.")
    assert "(25.0 %), more than the budget of 3 %" in warning
    assert advice in warning
    assert [problem.text for problem in job.summary.problems] == [warning]


def test_memory_is_announced_once_all_nodes_have_a_plan_and_after_a_large_change_has_settled():
    job, costs = Job(), [ProtectionCost(parity_steps=80)] * 2
    job.memory(90, 100, plan="")  # no snapshot has shown yet whether parity is needed
    for now_s in (103, 140):
        job.train(now_s, *costs)
    job.memory(190)
    job.train(141, *costs)
    assert job.shown == []
    job.memory(190, 200)
    job.train(142, *costs)
    assert job.shown.pop().startswith("snapshots take up to 200 MiB of memory on each of 2 nodes")
    for now_s, mib in ((150, 600), (152, 800)):
        job.memory(mib - 10, mib)
        job.train(now_s, *costs)
        job.train(now_s + 1, *costs)
    assert job.shown == []
    reports = job.train(160, *costs)
    assert job.shown == [
        "snapshots take up to 800 MiB of memory on each of 2 nodes: 4 slots per rank"
    ]
    job.new_coordinator()
    job.memory(900, 900)
    job.costs.finish(reports)
    assert len(job.shown) == 1
    job.memory(2000)
    job.costs.finish([replace(reports[0], memory=NodeMemory(1, MemoryLevel.CHECKPOINTS))])
    assert len(job.shown) == 1  # that memory is being given back
    job.costs.finish(reports[:1])
    assert job.shown[1:] == ["snapshots take 1.95 GiB of memory: 4 slots per rank"]


def test_a_replica_group_says_that_it_can_take_the_other_groups_state():
    job = Job(fleet=FleetConfig(coordinator="127.0.0.1:1", group=0))
    job.memory(200)
    job.train(103, ProtectionCost())
    assert job.shown == [
        "snapshots take 200 MiB of memory: 4 slots per rank. "
        "If other replica groups have trained further, this one takes their state"
    ]


RANK = RankStatus(0, 7, "step", 0.0, 127, 0, None, 0.5, 120, committed_step=120)
FRESH = events.FormationEvent(formation=Formation(1, (), "", 0, RestorePlan("fresh"), 0))
SAVED = events.PublishedEvent(fence=1, version=VersionId(1, 60))
SNAPSHOT = "7 steps (3.5 s), back to the snapshot of step 120"
CHECKPOINT = "67 steps (34 s), back to the checkpoint of step 60"


@pytest.mark.parametrize(
    ("fields", "log", "rank_loss", "node_loss"),
    [
        ({}, [FRESH], SNAPSHOT, "127 steps (1.1 min), back to the beginning"),
        ({}, [FRESH, SAVED], SNAPSHOT, CHECKPOINT),
        ({}, [], SNAPSHOT, None),  # on another host than the coordinator's
        ({"replicated": True}, [SAVED], SNAPSHOT, SNAPSHOT),
        ({"parity_step": 96}, [SAVED], SNAPSHOT, "31 steps (16 s), back to the parity of step 96"),
        ({"parity_step": 48}, [SAVED], SNAPSHOT, CHECKPOINT),
        ({"committed_step": -1}, [SAVED], CHECKPOINT, CHECKPOINT),
        ({"committed_step": 200, "parity_step": 200}, [SAVED], CHECKPOINT, CHECKPOINT),  # rewound
        ({"step": 0, "step_s": 0.0}, [SAVED], None, None),  # restarting
    ],
)
def test_a_failure_costs_the_steps_since_the_newest_copy_that_survives_it(
    fields, log, rank_loss, node_loss
):
    node = NodeStatus(0, 1, 1, 5, 6, 0, (replace(RANK, **fields),))
    status = protection_status([node], RunSummary.of(log))
    # The loss of all nodes has a line of its own only if it costs more than that of one.
    job_loss = CHECKPOINT if SAVED in log and node_loss not in (CHECKPOINT, None) else None
    assert status.lines() == [
        f"losing {what} now costs {cost}"
        for what, cost in (("a rank", rank_loss), ("a node", node_loss), ("all nodes", job_loss))
        if cost
    ]


def test_parity_does_not_count_from_a_rebuild_until_the_next_round():
    copies, page = CopyTimes(), {}

    def shown(epoch, protected_in, *rebuilds):
        report = NodeReport(0, 1, 0, 0, NodeState.IDLE, 1, "", "")
        copies.follow(Formation(epoch, (), "", 1, RestorePlan("parity", rebuilds=rebuilds), 1))
        copies.publish(
            replace(report, protected=VersionId(1, 6), protected_in=protected_in), [page]
        )
        return page[Word.PARITY_STEP] - 1

    lost = Rebuild(RoundId(1, 1), 1, 2)
    found = shown(1, 1), shown(2, 1), shown(3, 1, lost), shown(4, 1), shown(4, 4)
    assert found == (6, 6, -1, -1, 6)


def test_a_generation_without_snapshots_shows_none_of_the_earlier_ones():
    copies = CopyTimes()
    report = NodeReport(0, 1, 0, 0, NodeState.IDLE, 1, "", "")
    copies.publish(replace(report, committed=VersionId(1, 6)), [before := {}])
    copies.follow(Formation(2, (), "", 1, RestorePlan("durable"), 1, snapshots=False))
    copies.publish(report, [after := {}])
    assert (before[Word.COMMITTED_STEP], after.get(Word.COMMITTED_STEP)) == (7, None)


def test_the_line_gives_the_assumed_failure_rate_and_follows_a_failure_at_once():
    healthy = schedule_of(120, 1200, 0.5, 0.003, 0.002, Mtbf(28800, 604800))
    line = (
        "snapshots every 120 steps (about 1.0 min), parity every 10.0 min; cost 0.3 %; "
        "assuming a failure every 8.0 h and a node loss every 7.0 d"
    )
    stated = ScheduleRules(SnapshotConfig(), CheckpointConfig(mtbf_s=28800))
    assert stated.announcement(healthy, None, 0) == line
    assert RULES.announcement(healthy, None, 0).startswith(f"{line} for now: the intervals grow")
    troubled = schedule_of(3, 0, 0.5, 0.026, 0.002, Mtbf(4, 604800))
    assert RULES.announcement(troubled, events.ScheduleEvent(wall_s=1, data=healthy), 2) == (
        "snapshots every 3 steps (about 1.5 s); cost 2.6 %; assuming a failure every 4 s"
    )
    assert not RULES.announcement(healthy, events.ScheduleEvent(wall_s=1, data=troubled), 2)
    assert RULES.announcement(healthy, events.ScheduleEvent(wall_s=1, data=troubled), 61) == line
