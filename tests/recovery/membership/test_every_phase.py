"""Stalls every phase of a rank and of a job, with default settings and a simulated clock.

The watchdog, the agent's trackers, the coordinator's machine, its waits and the notifications are
the real ones.  The outcome and its time must be those of the table in troubleshooting.md.
"""

import asyncio
import re
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from coordinated_job import DONE, RUNNING, STARTING, STOPPED, Job
from watchdog_world import World

from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.messages import NodeGone, NodeStall, RankFailure, StopRequest
from ftrain.comms.protocol.phases import PLACES
from ftrain.comms.protocol.phases import Phase as RankPhase
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.notifications import EventNotifications, Run
from ftrain.launch.common.run_files.waits import WaitTracker
from ftrain.recovery.process_usage import Usage
from ftrain.recovery.progress import ProgressTracker, stall_of
from ftrain.recovery.protocol.membership.effects import EndJob, ReportStall
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.rules.stalls import StallPolicy
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.watchdog import RESTART

pytestmark = pytest.mark.slow

CONFIG = FtrainConfig()
DETECTION = CONFIG.detection
PAGE = Path(__file__).parents[3] / "docs/reference/troubleshooting.md"
ROW = re.compile(r"\| (A rank|The job) \| ([^|]+) \| ([^|]+) \| (\d+) (s|min)\b[^|]*\|")


def documented(who, phase):
    """The outcomes that the manual allows for a stall in this phase, and their time."""
    rows = [row for row in ROW.findall(PAGE.read_text()) if row[0] == who]
    rows = [row for row in rows if f"`{phase.name.lower()}`" in row[1]]
    assert len(rows) == 1, f"troubleshooting.md needs one row for a stall in {phase!r}"
    _, _, outcomes, number, unit = rows[0]
    return outcomes.lower(), int(number) * (60 if unit == "min" else 1)


class Watched:
    """A job whose ticks are seconds, with the notifications that it sends."""

    def __init__(self, monkeypatch, nodes=2):
        self.job = Job(
            nodes,
            tick_s=1.0,
            save_at_end=True,
            lease_ticks=round(DETECTION.node_lease_s),
            flush_ticks=round(CONFIG.checkpoint.stall_timeout_s),
            grace_ticks=round(CONFIG.launch.stop_grace_s),
            quarantine=QuarantinePolicy(stop_ticks=round(DETECTION.stop_timeout_s)),
            stalls=StallPolicy(DETECTION.user_stall_s, DETECTION.stall_timeout_s),
        )
        self.now_s = 0
        self.sent = []
        self._timers = []
        loop = SimpleNamespace(call_later=self._later, call_soon_threadsafe=lambda f, *a: f(*a))
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "get_running_loop", lambda: loop)
            self._events = EventNotifications(Run("run"), send=self.sent.append)
        began_s = time.time()
        self._waits = WaitTracker(
            lambda event: self._events.hear("wait", msgspec.to_builtins(event)),
            lambda: began_s + self.now_s,
        )

    def _later(self, delay_s, call, *arguments):
        timer = (self.now_s + delay_s, lambda: call(*arguments))
        self._timers.append(timer)
        return SimpleNamespace(cancel=lambda: self._timers.remove(timer))

    def second(self, *speaking):
        job = self.job
        self.now_s += 1
        job.say(*speaking)
        job.tick()
        self._waits.update(job.machine.waits(1.0))
        for report in [one for one in job.effects if isinstance(one, ReportStall)]:
            job.effects.remove(report)
            data = {"step": report.step, "stalled_s": report.stalled_s, "notified": report.notify}
            self._events.hear("stall", {"text": report.what, "data": data})
        for timer in [timer for timer in self._timers if timer[0] <= self.now_s]:
            self._timers.remove(timer)
            timer[1]()


# ---- ranks


@pytest.mark.parametrize(("ranks", "cpu"), [(1, 0.0), (2, 1.0)], ids=["one sleeps", "two spin"])
@pytest.mark.parametrize("phase", RankPhase, ids=lambda phase: phase.name)
def test_a_rank_stalls(phase, ranks, cpu, monkeypatch):
    outcomes, within_s = documented("A rank", phase)
    assert phase in PLACES
    watched = Watched(monkeypatch, nodes=1)
    watched.job.say()
    has_stepped = phase not in (RankPhase.STARTING, RankPhase.RESTORING)
    watched.job.say(epoch=watched.job.form(), state=RUNNING if has_stepped else STARTING)
    watched.job.say(awaits_fleet=phase is RankPhase.FLEET)
    world = World(ranks, replace(DETECTION, poll_s=1.0))
    for rank in world.samples:
        world.set(rank, phase=phase)
        world.busy[rank] = cpu
    timeout_s = DETECTION.user_stall_s
    trackers = [ProgressTracker(TelemetryPage(-1), Usage, timeout_s) for _ in world.samples]
    outcome = None
    while outcome is None and watched.now_s < within_s:
        if any(verdict.action == RESTART for verdict in world.run(1)):
            outcome = "restart"
        samples = list(world.samples.values())
        for tracker, sample in zip(trackers, samples, strict=True):
            tracker.update(world.watchdog.now_ns, sample)
        watched.job.reports[0] = replace(watched.job.reports[0], stall=stall_of(trackers, samples))
        watched.second()
        outcome = outcome or ("notification" if watched.sent else None)
    assert outcome is not None
    assert outcome in outcomes


# ---- the job.  Each function brings it into a phase, and returns the nodes that go on reporting.


def forming(job):
    job.say()
    return 0, 1


def starting(job):
    forming(job)
    job.say(epoch=job.form(), state=STARTING)
    return 0, 1


def running(job):
    starting(job)
    job.say(state=RUNNING, step_max=5, stall=NodeStall(((0, RankPhase.UNTRACKED),)))
    return 0, 1


def recovering(job):
    running(job)
    job.start()
    return (0,)


def stopping(job):
    running(job)
    job.say(0, state=STOPPED, failures=(RankFailure(0, "signal", "SIGKILL", 5),))
    return 0, 1


def gathering(job):
    running(job)
    job.give(NodeGone(1, 1, "SIGKILL"))
    job.say(0, state=STOPPED)
    return (0,)


def pausing(job):
    running(job)
    job.give(StopRequest("SIGTERM"))
    return 0, 1


def saving(job):
    pausing(job)
    job.say(pausing=True, boundaries=(5,))
    job.say(state=DONE, stopped_at=5)
    return 0, 1


def finished(job):
    running(job)
    job.say(state=DONE)
    return 0, 1


WAYS = {
    Phase.RECOVERING: recovering,
    Phase.GATHERING: gathering,
    Phase.FORMING: forming,
    Phase.STARTING: starting,
    Phase.RUNNING: running,
    Phase.STOPPING: stopping,
    Phase.PAUSING: pausing,
    Phase.SAVING: saving,
    Phase.FINISHED: finished,
}


@pytest.mark.parametrize("phase", Phase)
def test_the_job_stalls(phase, monkeypatch):
    outcomes, within_s = documented("The job", phase)
    watched = Watched(monkeypatch)
    job = watched.job
    speaking = WAYS[phase](job)
    assert job.machine.phase is phase
    # A node reports a stall only after the timeout.
    watched.now_s = round(DETECTION.user_stall_s) if phase is Phase.RUNNING else 0
    outcome = None
    while outcome is None and watched.now_s < within_s:
        watched.second(*speaking)
        if any(isinstance(effect, EndJob) for effect in job.effects):
            outcome = "exit"
        elif watched.sent:
            outcome = "notification"
        elif job.machine.phase is not phase:
            outcome = f"`{job.machine.phase.value}`"
    assert outcome is not None
    assert outcome in outcomes


@pytest.mark.parametrize("progress", [False, True], ids=["compile", "download"])
def test_a_set_up_of_two_hours_gets_one_notification(progress, monkeypatch):
    watched = Watched(monkeypatch)
    starting(watched.job)
    while watched.now_s < 7200:
        if watched.now_s == DETECTION.user_stall_s:
            watched.job.say(stall=NodeStall(((0, RankPhase.STARTING),), progress=progress))
        watched.second()
    watched.job.say(state=RUNNING, stall=None)
    watched.second()
    assert [one.kind for one in watched.sent] == ["wait" if progress else "stall"]
    assert (watched.job.machine.phase, watched.job.machine.hard.epoch) == (Phase.RUNNING, 1)
