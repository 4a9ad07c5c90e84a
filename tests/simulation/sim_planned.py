"""Jobs whose snapshots are hundreds of steps apart, and the steps that each event may cost them.

The job trains undisturbed until the event.  The loss is counted from the simulated ranks' steps and
from what is restored or published, never from what the coordinator says.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from sim_checkers import demand
from sim_cluster import GRACE_TICKS, Cluster, Machines
from sim_elastic import ElasticCluster
from sim_goal import why_not
from sim_in_place import ElasticInPlaceCluster, InPlaceCluster
from sim_parts import Elastic
from sim_schedule import Fault, Options, Schedule, draw, draw_steering

from ftrain.recovery.protocol.membership.elastic import ElasticPolicy
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.transitions import Phase

EVENTS = ("stop", "drain", "swap", "quarantine", "growth", "crash")
SAVE_TICKS = 100  # what the coordinator has measured
LONG_STEP_TICKS = 210  # over half of the grace period, and short enough for every event
_NOISE = ("delay", "replay", "coordinator_dies", "vetoes", "stop", "drain")


@dataclass(frozen=True, slots=True)
class Case:
    """One event in a job that has been healthy until tick ``at``."""

    schedule: Schedule
    event: str
    at: int
    elastic: bool
    in_place: bool
    step_ticks: int  # that the step at the event takes; 0: as long as the others

    @property
    def gives_up(self) -> bool:
        """Whether the step outlasts what the event can wait."""
        return self.step_ticks > GRACE_TICKS and self.event not in ("growth", "crash")

    @property
    def steps_lost_max(self) -> int:
        """A snapshot that is due may be under way, so a crash can cost over an interval."""
        unplanned = self.event == "crash" or self.gives_up
        return self.schedule.options.snapshot_every + 3 if unplanned else 1


def draw_planned(seed: int) -> Case:
    """A seed's case.  Consecutive seeds go through the events and the kinds of job."""
    rng = random.Random(f"planned {seed}")
    event, kind = EVENTS[seed % len(EVENTS)], seed // len(EVENTS)
    elastic, in_place = event == "growth" or kind % 2 == 1, kind % 4 >= 2
    options = Options(
        nodes=rng.choice((2, 3)),
        spares=0 if event == "growth" else rng.choice((0, 1)) if elastic else 1,
        local_world=rng.choice((1, 2)),
        step_probability=0.9,
        sharded=rng.random() < 0.5,
        slots=rng.choice((2, 3)),
        save_at_end=True,
        quarantine=QuarantinePolicy(failures_max=2),
        drain_ticks=3,
        snapshot_every=rng.choice((200, 300, 1000)),
    )
    at, faults = rng.randrange(300, 700), []
    step_ticks = rng.choice((0, 0, LONG_STEP_TICKS, 2 * GRACE_TICKS))
    if event == "growth":
        faults.append(Fault(1, "node_dies", 1, ticks=at))
    if event != "crash" and not step_ticks and rng.random() < 0.6:
        noise = rng.choice([one for one in _NOISE if in_place or one != "vetoes"])
        faults.append(Fault(at + rng.randrange(1, 16), noise, 0, 0, rng.choice((1, 10)), "now"))
    return Case(Schedule(seed, options, tuple(faults)), event, at, elastic, in_place, step_ticks)


def with_rare_snapshots(seed: int) -> Schedule:
    """A seed's schedule of all faults, for a job that takes hardly any snapshot unasked."""
    drawn = (draw_steering if seed % 2 else draw)(seed)
    return replace(drawn, options=replace(drawn.options, snapshot_every=300))


def _cluster(case: Case, fixed: Callable, elastic: Callable) -> Cluster:
    if case.elastic:
        policy = ElasticPolicy(nodes_min=1, last_call_ticks=5, timeout_ticks=10**6)
        kind = ElasticInPlaceCluster if case.in_place else ElasticCluster
        return kind(case.schedule, policy, elastic)
    return (InPlaceCluster if case.in_place else Cluster)(case.schedule, Machines(membership=fixed))


def _begin(case: Case, cluster: Cluster) -> None:
    machine = cluster.membership
    node = machine.members[-1]
    if case.event == "quarantine":
        for _ in range(2):
            machine.strike(node, machine.hard.epoch, "an audit found silent corruption")
        cluster.coordinator.pump()
    elif case.event != "growth":
        kind = {"swap": "slow", "crash": "rank_dies"}.get(case.event, case.event)
        cluster._inject(Fault(cluster.now, kind, node))


def _tick(cluster: Cluster, frozen_epoch: int = -1) -> None:
    """The ranks of ``frozen_epoch`` stay in their step."""
    if cluster.membership is not None:
        cluster.membership.expect_save(SAVE_TICKS * 0.05)
    step = type(cluster)._step

    def slow_step(node, rank, group) -> None:
        if not (rank.in_step and rank.epoch == frozen_epoch and rank.capturing < 0):
            step(cluster, node, rank, group)

    cluster._step = slow_step
    cluster.tick()


def simulate_planned(case: Case, fixed: Callable = Membership, elastic: Callable = Elastic) -> int:
    """Run a case; returns the steps that it has lost, or raises :class:`Violation`."""
    cluster = _cluster(case, fixed, elastic)
    while cluster.now < case.at - 5:
        _tick(cluster)
    epoch, incidents = cluster.membership.hard.epoch, len(cluster.incidents)
    lost_before = cluster.checkers.steps_lost
    while cluster.exit_code is None and not _has_recovered(cluster, epoch):
        if cluster.now == case.at:
            _begin(case, cluster)
        demand(cluster.now < case.at + 4 * GRACE_TICKS, f"no end: {why_not(cluster)}")
        _tick(cluster, epoch if cluster.now < case.at + case.step_ticks - 5 else -1)
    if cluster.exit_code is None:
        lost = cluster.checkers.steps_lost - lost_before
        named = any(incident.timed_out for incident in cluster.incidents[incidents:])
    else:
        reason, took = cluster.membership.hard.end_reason, cluster.now - case.at
        demand(cluster.exit_code == 75 and took <= GRACE_TICKS, f"after {took} ticks: {reason}")
        lost = cluster.furthest - cluster.checkers.newest_saved.step
        named = f"cost {lost} steps: raise launch.stop_grace_s" in reason
    demand(lost <= case.steps_lost_max, f"a {case.event} has lost {lost} steps")
    demand(named or lost <= 1 or case.event == "crash", f"{lost} steps are lost without a word")
    return lost


def _has_recovered(cluster: Cluster, epoch: int) -> bool:
    machine = cluster.membership
    if machine is None or machine.hard.incident is not None:
        return False
    return machine.phase is Phase.RUNNING and machine.hard.epoch > epoch
