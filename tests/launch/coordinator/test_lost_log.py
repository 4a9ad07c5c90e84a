"""The coordinator's decisions are the same after its event log has lost everything.

Each test runs twice: without the log, and with only the log, which is how releases left a run.
"""

import asyncio
import os
import time
from contextlib import contextmanager
from dataclasses import asdict, replace
from unittest import mock

import msgspec
import pytest

from ftrain.checkpoint.interval import Interval
from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.protocol.messages import NodeReport, NodeState, Notice, RestorePlan, VersionId
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.run_files import events
from ftrain.launch.coordinator.features.audits import Audits
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.features.grace import GraceCheck
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.features.time_limit import TimeLimit
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.job_coordinator import Coordinator
from ftrain.launch.coordinator.observation_tracker import ObservationTracker
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.protocol.lapses import Lapse, Tier

GB = 10**9
AUDIT = Notice("audit", "", {"outcome": "nondeterministic", "step": 5})
MEMORY = Notice("memory", "", {"node": 0, "bytes": 9 * GB, "slots": 3, "ranks": 1})
WRITTEN = Notice("written", "", {"cost_s": 1.0, "seconds": 400.0})
COPIED = events.CopiedEvent(fence=1, step=30, place="", bytes=1, took_s=20.0, behind_s=0.0)


class Run:
    """A run directory, whose coordinators are built but serve no connection."""

    def __init__(self, folder, lost):
        self.folder, self.lost = folder, lost
        self.spec = JobSpec(
            run_id="run",
            secret="ab" * 16,
            run_dir=str(folder),
            config=resolve([f"checkpoint.remote=file://{folder}/remote"]),
            argv=("train.py",),
            module=False,
            script_digest="",
            coordinator="127.0.0.1:1",
            front_pid=os.getpid(),
        )
        (folder / "state").mkdir()
        self.path = write_job(self.spec)
        self.launch(age_s=3600)

    def launch(self, age_s):
        os.utime(self.path, (time.time() - age_s,) * 2)

    @contextmanager
    def coordinator(self):
        job = Coordinator(self.spec, self.path)
        job.log.forward(job.state.observed)
        job.log.write(events.LaunchEvent(launch=job.launch))
        try:
            yield job
        finally:
            job.log.events.close()
            job.log.files.close(60)
            job.state_writes.close(60)
            job.state.close()

    def decide(self, happened, decision, *, new_launch=False):
        """The next coordinator's ``decision``, after what has ``happened`` under this one."""

        async def both():
            with self.coordinator() as first:
                for one in happened:
                    (first.log.announce if isinstance(one, Notice) else first.log.write)(one)
                first.features[JobFailureRate].look(0.0)
            (self.folder / self.lost).unlink(missing_ok=not happened)
            if new_launch:
                self.launch(age_s=0)
            with self.coordinator() as second:
                result = decision(second)
                return await result if asyncio.iscoroutine(result) else result

        return asyncio.run(both())


@pytest.fixture(params=["events.jsonl", "state/observations.json"])
def run(request, tmp_path):
    return Run(tmp_path, request.param)


def has_audits(job):
    return job.features[Audits].amend_plan(RestorePlan("fresh")).audits


def test_audits_stay_off_for_the_launch(run):
    assert run.decide([], has_audits)
    assert not run.decide([AUDIT], has_audits)
    assert run.decide([AUDIT], has_audits, new_launch=True)


def test_the_planner_knows_the_size_of_the_state(run):
    def node_bytes(job):
        restores = job.features[Restores]
        with mock.patch.object(restores.policy, "decide") as decide:
            restores.decide(None, [], [])
        return decide.call_args.kwargs["rates"].node_bytes

    assert run.decide([MEMORY], node_bytes) == 3 * GB


def test_a_stretched_interval_lasts_for_the_launch(run):
    def every_s(job):
        return job.features[JobInterval].current.every_s

    stretched = Notice("checkpoint_interval", "", asdict(Interval(1680.0, 420.0)))
    assert run.decide([stretched], every_s) == 1680
    assert run.decide([stretched], every_s, new_launch=True) == run.spec.config.checkpoint.every_s


@pytest.mark.parametrize("new_launch", [False, True])
def test_a_stop_reserves_the_time_of_the_last_write_and_upload(run, new_launch):
    def save_s(job):
        return job.features[TimeLimit].save_s

    assert run.decide([WRITTEN, COPIED], save_s, new_launch=new_launch) == 5 + 2 * 400 + 20


def test_no_test_write_is_made_once_a_write_time_is_known(run):
    def estimates(job):
        with mock.patch.object(GraceCheck, "estimate") as estimate:
            job.features[GraceCheck].on_notice(events.parse_event(asdict(MEMORY)), 0)
        return estimate.called

    assert not run.decide([WRITTEN], estimates, new_launch=True)


def test_the_interval_of_uploads_continues(run):
    async def elapsed_s(job):
        uploads = job.features[Uploads]
        with mock.patch.object(uploads.copies, "run") as started:
            await uploads.run()
        return started.call_args.args[0]

    assert run.decide([], elapsed_s) >= 3600
    assert run.decide([COPIED], elapsed_s) < 600


def test_lapses_are_judged_by_the_same_figures_and_stay_open(run):
    def judged(job):
        lapses = job.features[JobLapses]
        report = NodeReport(0, 1, 1, 1, NodeState.RUNNING, 1, "", "")
        return lapses.tiers, lapses._copies([report])

    parity = {"node": 0, "version": VersionId(1, 1), "nbytes": 1, "fetched_bytes": 1, "seconds": 90}
    happened = [events.RunningEvent(first_step=20), MEMORY, WRITTEN, COPIED]
    happened.append(Notice("parity", "", parity))
    for tier, ended in (("parity", False), ("upload", False), ("upload", True)):
        happened.append(Notice("lapse", "", asdict(Lapse(tier, 50, 10, 40, 4.0, ended=ended))))
    tiers, copies = run.decide(happened, judged)
    assert tiers == [Tier.PARITY]
    assert [copies[tier].takes_s for tier in (Tier.SNAPSHOT, Tier.PARITY)] == [3, 3 + 90]
    assert (copies[Tier.CHECKPOINT].start, copies[Tier.CHECKPOINT].takes_s) == (20, 3 + 400)
    assert (copies[Tier.UPLOAD].newest, copies[Tier.UPLOAD].takes_s) == (30, 403 + 23)


def test_a_trouble_that_keeps_coming_back_is_not_taken_for_a_new_one(run):
    verdict = events.VerdictEvent(syndrome="communication_slow", ranks=(1,))

    def signs(job):
        rate, found = job.features[JobFailureRate], []
        for _ in range(2):
            rate.history = replace(rate.history, trouble_node_s=None)
            job.log.write(verdict)
            rate.look(0.0)
            found.append(rate.history.trouble_node_s is not None)
        return found

    assert run.decide([verdict, verdict], signs) == [False, True]  # the third and the fourth


def test_a_failure_counts_once_the_launch_has_trained(run):
    def failures(job):
        rate = job.features[JobFailureRate]
        rate.history = rate.history.after_training(60, 1)
        hard = replace(job.machine.hard, incident=mock.Mock(nodes=(), failures=["killed"]))
        with mock.patch.object(type(job.machine), "hard", hard):
            rate.look(0.0)
        return rate.history.failures.count

    assert run.decide([], failures) == 0
    assert run.decide([events.RunningEvent(first_step=0)], failures) == 1


class Writes(list):
    """Stands for the queue of writes."""

    submit = list.append

    def run(self):
        while self:
            self.pop(0)()


def hear(store, notice):
    store.hear(notice.kind, {"data": notice.data})


def test_a_burst_of_events_is_one_write_and_a_round_of_parity_is_none(tmp_path):
    writes = Writes()
    store = ObservationTracker(StateStore(tmp_path, writes), Observations("1"))
    parity = {"node": 0, "version": VersionId(1, 1), "nbytes": 1, "fetched_bytes": 1}
    hear(store, Notice("parity", "", parity | {"seconds": 0.3}))
    assert not writes
    for notice in (AUDIT, MEMORY, WRITTEN):
        hear(store, notice)
    assert len(writes) == 1
    writes.run()
    assert (
        ObservationTracker(StateStore(tmp_path, writes), Observations("1")).current == store.current
    )
    assert not writes


def test_a_failed_write_is_repeated(tmp_path):
    writes, folder = Writes(), tmp_path / "state"
    store = ObservationTracker(StateStore(folder, writes), Observations("1"))
    hear(store, AUDIT)
    writes.run()
    folder.mkdir()
    store.store_changes()
    writes.run()
    assert ObservationTracker(StateStore(folder, writes), Observations("1")).current.audits_ended


@pytest.mark.parametrize("content", ["", '{"launch": "1", "lap', "[]", '{"launch": "1", "new": 1}'])
def test_the_log_stands_in_for_a_damaged_file_or_a_missing_field(tmp_path, content):
    (tmp_path / "observations.json").write_text(content)
    logged = Observations("1", audits_ended=True, first_step=7, snapshot_bytes={0: GB})
    assert ObservationTracker(StateStore(tmp_path, Writes()), logged).current == logged


def test_the_supervisors_last_upload_is_newer_than_the_stored_one():
    last = msgspec.structs.replace(COPIED, wall_s=9.0)
    stored = Observations("1", copied=COPIED, copied_step=30)
    assert stored.completed_by(Observations("2", copied=last)) == Observations("2", copied=last)
