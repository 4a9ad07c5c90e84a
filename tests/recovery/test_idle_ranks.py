"""The rule for idle ranks, fed by the agents' trackers from simulated processes."""

import random
import socket
import subprocess
import sys
from dataclasses import dataclass, replace

import pytest
from fake_job import wait_for

from ftrain.comms.monitoring.rank_tables import RankTables, Status
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import QuietRank, TelemetryReport
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.idleness import IdleTracker
from ftrain.recovery.process_usage import Usage, usage_of
from ftrain.recovery.protocol.diagnosis.idle_ranks import IdleRules, LongWait, idle_interval_s
from ftrain.recovery.protocol.diagnosis.rules import DiagnosisRules
from ftrain.recovery.protocol.watchdog import RankSample

CONFIG = DetectionConfig(poll_s=1, user_warn_s=16, user_stall_s=40)
PHASES = Phase.STARTING, Phase.UNTRACKED, Phase.DECLARED, Phase.SAVING, Phase.FINISHED


@dataclass(frozen=True)
class Does:
    """What a rank does in each second.  By default only its background threads run."""

    cpu: float = 0.01
    child_cpu: float = 0.0
    file_bytes: int = 60
    tcp_bytes: int = 80
    burst_every_s: int = 1  # the bytes come only so often
    state: str = "S"
    child_runnable: bool = False
    where: Where = Where.USER
    collectives: int = 0
    recorded_wait: bool = False
    uses_gpu: bool = False
    gpu_has_work: bool = False
    gpu_completes_kernels: bool = False
    stack_changes: bool = False
    holds_gil: bool = False
    idle_allowed: bool = False
    phase: Phase | None = None


SLEEPS, IN_BARRIER = Does(), Does(where=Where.COLLECTIVE, collectives=1)
WAITS = {
    "in a collective": IN_BARRIER,
    "in the rendezvous": Does(where=Where.COLLECTIVE),
    "in backward": Does(where=Where.BACKWARD),
    "spinning in a collective": replace(IN_BARRIER, cpu=1, state="R"),
    "spinning in a later call": Does(cpu=1, state="R", collectives=1, uses_gpu=True),
    "in a recorded collective": Does(cpu=1, recorded_wait=True, stack_changes=True),
}
HANGS = [SLEEPS, Does(state="D"), Does(holds_gil=True), Does(uses_gpu=True, stack_changes=True)]
HONEST = {
    "computes": Does(cpu=0.2),
    "computes in one call": Does(cpu=1, uses_gpu=True),
    "has a child that computes": Does(child_cpu=0.2),
    "writes a file": Does(file_bytes=2000),
    "downloads slowly": Does(tcp_bytes=2000),
    "calls a slow server": Does(tcp_bytes=2000, burst_every_s=12),
    "gets no core": Does(cpu=0, state="R"),
    "has a child that gets no core": Does(child_runnable=True),
    "waits for its GPU": Does(uses_gpu=True, gpu_has_work=True),
    "runs short kernels": Does(uses_gpu=True, gpu_completes_kernels=True),
    "has declared its wait": Does(idle_allowed=True),
    "is stopped, which the watchdog reports": Does(state="T"),
    "has exited": Does(state="Z"),
    "waits for other replica groups": Does(phase=Phase.FLEET),
    "is held by the launcher": Does(phase=Phase.HOLDING),
    "waits for the checkpoint's file system": Does(phase=Phase.SAVING, state="D"),
}


class Rank:
    def __init__(self, rank):
        self.rank, self.page, self.usage, self.cpu_ns = rank, TelemetryPage(-1), Usage(), 0
        self.tracker = IdleTracker(self.page, lambda: self.usage, idle_interval_s(CONFIG))

    def second(self, now_s, does, phase, step, chance):
        page, before, now_ns = self.page, self.usage, now_s * 10**9
        if not does.holds_gil:
            page[Word.MAIN_SAMPLED_NS], page[Word.MAIN_WHERE] = now_ns, does.where
            page[Word.MAIN_STACK] = now_s * does.stack_changes + hash(does) % 1000
            page[Word.MAIN_COLLECTIVES], page[Word.MAIN_USES_GPU] = does.collectives, does.uses_gpu
        page[Word.GPU_STALLED_NS] = does.gpu_has_work
        page[Word.GPU_WORK_DONE] += does.gpu_completes_kernels
        if does.recorded_wait and not (tables := RankTables(page)).pending():
            tables.enqueue(tables.add_group(7, 0, 1, 2), 1, 0, 64, Status.AWAITED, 0)
        used_ns = int(does.cpu * chance.uniform(0.5, 1.5) * 1e9)
        self.cpu_ns += used_ns
        self.usage = Usage(
            before.cpu_ns + used_ns + int(does.child_cpu * 1e9),
            before.io_bytes + does.file_bytes,
            {1: before.tcp_bytes.get(1, 0) + does.tcp_bytes * (now_s % does.burst_every_s == 0)},
            processes={10, 11},
            runnable={
                pid for pid, on in ((10, does.state == "R"), (11, does.child_runnable)) if on
            },
            waits_for_disk=does.state == "D",
        )
        fields = {"state": does.state, "alive": does.state != "Z", "phase": does.phase or phase}
        fields |= {"step": step, "process_cpu_ns": self.cpu_ns, "idle_allowed": does.idle_allowed}
        return self.tracker.update(now_ns, now_ns, RankSample(rank=self.rank, **fields))


class Job:
    """Nodes of one rank each."""

    def __init__(self, seed=0, phase=None):
        self.chance = random.Random(seed)
        self.phase = self.chance.choice(PHASES) if phase is None else phase
        self.rules, self.epoch, self.now_s = DiagnosisRules(CONFIG), 0, 100
        self.mentions = []
        self.restart()

    def restart(self):
        self.epoch, self.ranks = self.epoch + 1, {}

    def run(self, seconds, *behaviours, step=0):
        """The verdicts with their times; None stands for a rank whose node is silent."""
        verdicts = []
        for second in range(seconds):
            self.now_s += 1
            for index, does in enumerate(behaviours):
                if does is None:
                    continue
                rank = self.ranks.get(index) or self.ranks.setdefault(index, Rank(index))
                state = rank.second(self.now_s, does, self.phase, step, self.chance)
                place = {"first_rank": index, "local_world": 1, "world_size": len(behaviours)}
                quiet = (state,) if state else ()
                report = TelemetryReport(node=index, epoch=self.epoch, quiet=quiet, **place)
                for output in self.rules.receive(self.now_s, report):
                    mention = isinstance(output, LongWait)
                    (self.mentions if mention else verdicts).append((second, output))
            if any(found.stacks_of for when, found in verdicts if when == second):
                for rank in self.ranks.values():
                    rank.tracker.expect_stack()
                    rank.usage = replace(rank.usage, io_bytes=rank.usage.io_bytes + 9000)
        return verdicts


def restarts(verdicts):
    return [bool(found.failures) for _, found in verdicts]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", WAITS)
def test_an_idle_rank_is_named_and_then_restarted(name, seed):
    job = Job(f"{name}/{seed}", Phase.DECLARED if HANGS[seed].state == "D" else None)
    behaviours = [WAITS[name]] * job.chance.randint(2, 4)
    hung = job.chance.randrange(len(behaviours))
    behaviours[hung] = HANGS[seed]
    (warned_s, warning), (restarted_s, restart) = job.run(45, *behaviours)
    assert (warning.ranks, warning.failures) == ((hung,), ())
    assert [failure.rank for failure in restart.failures] == [hung]
    assert restart.evidence["phase"] == job.phase.name.lower()
    assert restart.stacks_of == (int(hung == 0), hung)
    assert 14 <= warned_s <= 17
    assert 38 <= restarted_s <= 41


@pytest.mark.parametrize("name", HONEST)
def test_a_rank_that_is_not_idle_is_never_blamed(name):
    assert Job(name).run(60, HONEST[name], IN_BARRIER) == []


@pytest.mark.parametrize(
    "behaviours",
    [
        (SLEEPS, SLEEPS),
        (Does(collectives=3, uses_gpu=True),) * 2,
        (IN_BARRIER, IN_BARRIER),
        (SLEEPS, Does(state="Z", collectives=1)),
        (HONEST["computes"], SLEEPS, IN_BARRIER),
        (None, SLEEPS, IN_BARRIER),
        (SLEEPS, Does(cpu=1, collectives=1, uses_gpu=True, stack_changes=True)),
        (SLEEPS, replace(IN_BARRIER, idle_allowed=True)),
    ],
    ids=[
        "all sleep",
        "all sleep with GPUs",
        "all wait",
        "the other has ended",
        "it polls for a rank that works",
        "a node is silent",
        "the other works after an asynchronous collective",
        "the other has declared the wait",
    ],
)
def test_an_idle_rank_is_no_hang_unless_the_whole_job_waits_for_it(behaviours):
    assert Job().run(60, *behaviours) == []


def test_a_long_wait_without_an_idle_rank_is_mentioned_less_and_less_often():
    job = Job()
    assert job.run(170, IN_BARRIER, HONEST["computes"]) == []
    assert [second for second, _ in job.mentions] == [40, 80, 160]
    assert job.mentions[0][1].text.startswith("rank 0 (node 0) has waited 40 s for rank 1")
    job.mentions.clear()
    job.run(50, IN_BARRIER, HONEST["has declared its wait"], step=1)
    job.run(2, IN_BARRIER, HONEST["computes"], step=1)
    job.run(50, IN_BARRIER, IN_BARRIER, step=2)
    assert job.mentions == []  # if all ranks wait, the rule for stalls reports it
    job.run(50, IN_BARRIER, HONEST["computes"], step=3)
    [(_, mention)] = job.mentions
    assert mention.stacks_of == (0, 1)


def test_any_work_starts_the_timeout_again():
    job = Job()
    for _ in range(3):
        assert True not in restarts(job.run(30, SLEEPS, IN_BARRIER))
        job.run(1, HONEST["writes a file"], IN_BARRIER)


def test_a_wait_that_returns_after_the_restart_is_only_reported():
    job = Job(phase=Phase.DECLARED)
    for step, expected in ((10, [False, True]), (20, [False, True]), (20, [False]), (30, [False])):
        assert restarts(job.run(45, SLEEPS, IN_BARRIER, step=step)) == expected
        job.restart()
    job.phase = Phase.STARTING
    for _ in range(2):  # with a start in between that does not hang
        assert restarts(job.run(45, SLEEPS, IN_BARRIER)) == [False, True]
        job.restart()
        job.run(1, HONEST["computes"], IN_BARRIER)
        job.restart()


GRANDCHILD = """
import socket, sys
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while data := connection.recv(1 << 16):
    if data == b"!":
        sum(range(3_000_000))
        connection.send(b"!")
"""


def test_usage_includes_the_traffic_and_the_cpu_time_of_a_grandchild():
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        command = [sys.executable, "-S", "-c", GRANDCHILD, str(server.getsockname()[1])]
        with subprocess.Popen(["sh", "-c", '"$@"; true', "sh", *command]) as shell:
            connection, _ = server.accept()
            with connection:
                wait_for(lambda: not usage_of(shell.pid).runnable)
                before = usage_of(shell.pid)
                assert len(before.processes) == 2
                connection.send(b"!")
                assert connection.recv(1) == b"!"
                assert usage_of(shell.pid).cpu_ns > before.cpu_ns
                before = usage_of(shell.pid)
                connection.sendall(bytes(100_000))
                wait_for(lambda: usage_of(shell.pid).bytes_since(before) >= 100_000)
                assert sum(usage_of(shell.pid).tcp_bytes.values()) < 100_100
    assert usage_of(shell.pid) == Usage()


def test_a_new_rank_is_not_blamed_while_it_waits_for_a_survivor_to_restore():
    rules = IdleRules(CONFIG, 2, {0: 0, 1: 1}, None)
    survivor = QuietRank(rank=0, phase=Phase.RESTORING, idle_s=100, collectives=9)
    new = QuietRank(rank=1, phase=Phase.UNTRACKED, idle_s=100)
    assert rules.judge([survivor, new]) is None
    assert rules.judge([replace(survivor, waiting_s=100), new]).ranks == (1,)
