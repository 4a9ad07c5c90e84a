"""When a job uploads directly, how often it uploads, and what it warns of."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest
from small_versions import save
from test_coordinator_features import REPORT, Job

from ftrain.checkpoint.protocol.upload_risk import Machines, upload_interval_s
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError, UsageError
from ftrain.comms.protocol.messages import JoinAnswer, NodeState, ProtectionCost, VersionId
from ftrain.launch.common.checkpoints.direct_uploads import InBucket, read_in_bucket
from ftrain.launch.common.run_files.events import CopiedEvent, WrittenData, WrittenEvent
from ftrain.launch.common.validation.joining import DirectoryCheck, JobBucket, check_directory
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.upload_risk import UploadRisk
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.protocol.membership.effects import EndJob

HOUR = 3600


def job_with_bucket(tmp_path, *settings, direct=False):
    job = Job(tmp_path, f"checkpoint.remote={(tmp_path / 'bucket').as_uri()}", *settings)
    job.machine.counted_step = -1
    job.change(bucket="token" if direct else None)
    job.state.observed.current = Observations()
    job.log.run_summary.launches = {}
    job.log.files.submit = lambda write: write()
    job.state.store = StateStore(tmp_path, job.log.files)
    job.features[JobInterval] = JobInterval(job.spec.config.checkpoint, job.log.summary, print)
    job.features[Uploads].copies = None if direct else mock.Mock()
    job.features[Uploads].owner = ""
    job.directories.checkpoint_dir = tmp_path / "checkpoints"
    job.directories.store = DurableStore(tmp_path / "checkpoints")
    job.agents = mock.Mock(nodes={0, 1})
    return job


def measure(job, *, write_s, upload_s, cost_s=0.0, busy_share=1.0, nbytes=12 * 10**9):
    written = WrittenEvent(text="", data=WrittenData(cost_s, 0, None, 0, write_s, busy_share))
    copied = CopiedEvent(fence=1, step=5, place="", bytes=nbytes, took_s=upload_s, behind_s=0)
    job.state.observed.current = job.state.observed.current.after(written).after(copied)


def warnings(job):
    return [call.args[0] for call in job.log.announce_warning.call_args_list]


def upload(job, risk, *times_s):
    """The interval after each of these direct uploads."""
    intervals_s = []
    for upload_s in times_s:
        measure(job, write_s=upload_s, upload_s=upload_s)
        risk.look(1)
        intervals_s.append(round(job.features[JobInterval].every_s))
    return intervals_s


def test_the_interval_follows_the_cost_and_the_lifetime_within_bounds():
    assert upload_interval_s(67, 1, 2 * HOUR) == 120
    assert upload_interval_s(67, 1, 8 * HOUR) == upload_interval_s(67, 4, 2 * HOUR) == 240
    assert upload_interval_s(67, 1, 2 * HOUR, notice_s=120) == 240
    assert upload_interval_s(67, 1, 2 * HOUR, notice_s=30) == 120
    assert upload_interval_s(0, 0, 2 * HOUR) == 60
    assert upload_interval_s(67, 10, 1000 * HOUR) == 1800
    assert upload_interval_s(2000, 1, HOUR) == 2500


def test_the_history_takes_over_from_the_assumed_lifetime():
    assert Machines().lifetime_s == 2 * HOUR
    assert Machines("1", 240 * HOUR, 10).lifetime_s == 22 * HOUR
    assert Machines("1", 5 * HOUR, 20).lifetime_s == HOUR / 3


@pytest.mark.parametrize("same_disk", [True, False])
def test_only_a_run_that_has_lost_its_disks_uploads_more_often(tmp_path, same_disk):
    job = job_with_bucket(tmp_path)
    UploadRisk(job).look(100)
    UploadRisk(job).look(100)  # another coordinator of the launch
    copies = job.features[Uploads].copies
    assert not copies.mock_calls
    job.launch = "2"
    job.log.run_summary.launches = {"1": None} if same_disk else {}
    risk = UploadRisk(job)
    risk.look(100)
    assert risk.machines == Machines("2", 300, 0 if same_disk else 1, replaced=not same_disk)
    assert risk.machines.after_launch("2", same_disk=True) == risk.machines
    assert not risk.machines.after_launch("3", same_disk=True).replaced
    assert copies.follow_checkpoints.called != same_disk
    assert job.features[JobInterval].every_s == (300 if same_disk else 60)


@pytest.mark.parametrize(
    ("code", "cause", "losses"),
    [(0, "", 0), (75, "ftrain stop", 0), (75, "Ctrl-C", 0), (75, "SIGTERM", 1), (1, "", 1)],
)
def test_a_move_after_the_end_or_the_users_stop_is_no_loss(tmp_path, code, cause, losses):
    job = job_with_bucket(tmp_path)
    risk = UploadRisk(job)
    risk.look(100)
    job.change(stop_cause=cause)
    risk.on_end(EndJob(code, ""))
    job.launch = "2"
    assert UploadRisk(job).machines.losses == losses


def test_preemptible_machines_upload_after_a_minute_and_then_by_the_measured_cost(tmp_path):
    job = job_with_bucket(tmp_path, "spot=other", direct=True)
    risk = UploadRisk(job)
    for elapsed_s, requests in ((59, 0), (1, 1), (1, 1)):
        risk.look(elapsed_s)
        assert job.machine.checkpoint_due.call_count == requests
    measure(job, write_s=20, upload_s=20, cost_s=1)
    risk.look(1)
    risk.look(1)
    assert job.features[JobInterval].every_s == pytest.approx(120, abs=1)
    (notice,) = job.announced
    assert "every 121 s, about 8.6 TB a day: the run's machines are preemptible" in notice.text


@pytest.mark.parametrize(
    ("snapshot_s", "busy_share", "every_s"),
    [(0, 1.0, 240), (0, 0.5, 170), (0, 0.25, 120), (0, 0.0, 120), (1.25, 0.0, 180)],
)
def test_an_upload_costs_its_snapshot_and_its_cpu_time_as_far_as_the_cores_are_busy(
    tmp_path, snapshot_s, busy_share, every_s
):
    job = job_with_bucket(tmp_path, "spot=other", direct=True)
    cost = ProtectionCost(snapshot_s=snapshot_s)
    job.machine.member_reports.return_value = (replace(REPORT, protection=cost),)
    measure(job, write_s=20, upload_s=20, cost_s=4, busy_share=busy_share)
    UploadRisk(job).look(1)
    assert round(job.features[JobInterval].every_s) == every_s


@pytest.mark.parametrize(
    ("settings", "direct", "line"),
    [
        ("spot=ec2 checkpoint.every_s=76", True, "76 s, about 14 TB a day"),
        ("spot=ec2 checkpoint.every_steps=50", True, "100 s, about 10 TB a day"),
        ("spot=ec2 checkpoint.every_steps=1", True, "10 s, about 100 TB a day"),
        ("spot=ec2 checkpoint.remote_every_s=3600", False, "3600 s, about 290 GB a day"),
        ("spot=ec2 checkpoint.remote_every_s=10", False, "300 s, about 3.5 TB a day"),
        ("spot=ec2 checkpoint.remote_every_steps=500", False, "1000 s, about 1 TB a day"),
        ("spot=ec2 checkpoint.every_s=600", False, "600 s, about 1.7 TB a day"),
        ("spot=off", True, "300 s, about 3.5 TB a day"),
        ("spot=off", False, ""),
    ],
)
def test_any_interval_is_told_with_the_bytes_of_a_day(tmp_path, settings, direct, line):
    job = job_with_bucket(tmp_path, *settings.split(), direct=direct)
    job.machine.member_reports.return_value = (replace(REPORT, step_s=2.0),)
    upload(job, UploadRisk(job), 10, 10)
    expected = [f"ftrain: uploading every {line}"] if line else []
    assert [notice.text for notice in job.announced] == expected


@pytest.mark.parametrize(
    "setting", ["every_s=300", "every_steps=9", "remote_every_s=1800", "remote_every_steps=9"]
)
def test_an_interval_that_the_user_has_set_stays(tmp_path, setting):
    job = job_with_bucket(tmp_path, "spot=other", f"checkpoint.{setting}")
    UploadRisk(job).look(100)
    assert job.features[JobInterval].every_s == 300
    assert not job.machine.checkpoint_due.called
    assert job.features[Uploads].copies.follow_checkpoints.called != ("remote" in setting)


@pytest.mark.parametrize(
    ("cloud", "direct", "warning"),
    [
        ("ec2", True, ""),
        ("ec2", False, "takes 134 s, which does not fit into the cloud's usual notice of 120 s"),
        ("azure", True, "takes 67 s, which does not fit into the cloud's usual notice of 30 s"),
        ("other", True, "does not fit into launch.stop_grace_s"),
        ("off", True, ""),
    ],
)
def test_an_upload_that_would_not_fit_into_the_notice_is_warned_of_once(
    tmp_path, cloud, direct, warning
):
    job = job_with_bucket(tmp_path, f"spot={cloud}", direct=direct)
    risk = UploadRisk(job)
    for count in (0, bool(warning), bool(warning)):
        upload(job, risk, 67)
        assert [warning in text for text in warnings(job)] == [True] * count


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("times_s", [(900, 2, 2), (2, 900, 2), (2, 900, 2, 900, 2)])
def test_a_stalled_upload_is_not_taken_for_the_buckets_speed(tmp_path, times_s, direct):
    job = job_with_bucket(tmp_path, "spot=google", direct=direct)
    assert set(upload(job, UploadRisk(job), *times_s)) == {60}
    assert warnings(job) == []
    (notice,) = job.announced
    assert notice.text.endswith(f"an upload takes {2 if direct else 4}.0 s")


def test_a_new_coordinator_knows_that_the_newest_upload_was_an_exception(tmp_path):
    job = job_with_bucket(tmp_path, "spot=google", "checkpoint.every_s=600", direct=True)
    upload(job, UploadRisk(job), 2, 900)
    UploadRisk(job).look(1)
    assert warnings(job) == []


def test_the_interval_and_the_warning_follow_a_bucket_that_is_slow_for_a_while(tmp_path):
    job = job_with_bucket(tmp_path, "spot=google", direct=True)
    risk = UploadRisk(job)
    assert upload(job, risk, 2, 200, 200) == [60, 60, 250]
    upload(job, risk, 22, 23, 23)  # just inside and outside the notice
    assert len(warnings(job)) == 1
    assert not [notice for notice in job.announced if "fits" in notice.text]
    upload(job, risk, 2)
    assert "now takes 2.0 s, which fits into the cloud's usual notice" in job.announced[-1].text
    upload(job, risk, 200, 200)
    assert len(warnings(job)) == 2


def test_the_warning_does_not_wait_for_a_distant_second_upload(tmp_path):
    job = job_with_bucket(tmp_path, "spot=google", "checkpoint.every_s=1800", direct=True)
    risk = UploadRisk(job)
    upload(job, risk, 40)
    (warning,) = warnings(job)
    assert warning.startswith("the first save to the bucket took 40 s, which does not fit")
    assert "Unless an outage has stalled it" in warning
    upload(job, risk, 2)
    assert "now takes 2.0 s, which fits" in job.announced[0].text


@pytest.mark.parametrize(("second_s", "every_s"), [(2, 300), (600, 2400)])
def test_only_two_slow_direct_uploads_stretch_the_checkpoint_interval(tmp_path, second_s, every_s):
    interval = job_with_bucket(tmp_path, direct=True).features[JobInterval]
    interval.on_direct_uploads(mock.Mock())
    report = replace(REPORT, state=NodeState.RUNNING, protection=ProtectionCost(snapshot_steps=9))
    for step, (seconds, expected_s) in enumerate([(600, 300), (second_s, every_s)]):
        interval.hear(WrittenData(0, version=VersionId(1, step), seconds=seconds))
        interval.published(VersionId(1, step), [report])
        assert interval.every_s == expected_s


def decide(job, *, shared):
    """Node 1's supervisor reports only once the planning has begun."""

    async def decided():
        direct = DirectUploads(job)
        deciding = asyncio.ensure_future(direct.decide())
        await asyncio.sleep(0)
        direct.messages()[DirectoryCheck](1, DirectoryCheck(shared))
        await deciding

    asyncio.run(decided())


@pytest.mark.parametrize("shared", [True, False])
def test_only_a_host_without_the_directory_changes_the_job_over(tmp_path, shared):
    job = job_with_bucket(tmp_path, "launch.nnodes=2", "spot=other")
    decide(job, shared=shared)
    assert job.machine.upload_directly.called != shared
    expected = None if shared else InBucket((tmp_path / "bucket").as_uri())
    assert read_in_bucket(tmp_path / "checkpoints") == expected


def test_the_job_does_not_change_over_without_its_local_checkpoint(tmp_path):
    job = job_with_bucket(tmp_path, "launch.nnodes=2")
    save(job.directories.store, 1, 5)
    job.features[Uploads].copies.copy_newest = mock.AsyncMock(side_effect=[False, True])
    with pytest.raises(ObjectStoreError, match="step 5 is only in"):
        decide(job, shared=False)
    assert not job.machine.upload_directly.called
    decide(job, shared=False)
    assert read_in_bucket(tmp_path / "checkpoints").step == 5


@pytest.mark.parametrize("remote", ["", "s3://bucket/other"])
def test_a_host_that_can_not_upload_to_the_jobs_bucket_is_refused(tmp_path, remote):
    spec = Job(tmp_path).spec
    spec.config = replace(spec.config, checkpoint=replace(spec.config.checkpoint, remote=remote))
    joining = check_directory(spec, JoinAnswer(mark="m"), JobBucket("s3://bucket/run", "1", True))
    with pytest.raises(UsageError, match="make it equal on every node"):
        asyncio.run(joining)
