"""When a job uploads directly, how often it uploads, and what it warns of."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest
from small_versions import save
from test_coordinator_features import VERSION, Job

from ftrain.checkpoint.protocol.upload_risk import Machines, upload_interval_s
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError, UsageError
from ftrain.comms.protocol.messages import JoinAnswer
from ftrain.launch.common.checkpoints.direct_uploads import InBucket, read_in_bucket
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


def measure(job, *, write_s, upload_s, cost_s=0.0):
    written = mock.Mock(data=mock.Mock(seconds=write_s, cost_s=cost_s))
    copied = mock.Mock(took_s=upload_s)
    job.state.observed.current = Observations("1", written, copied, VERSION.step)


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
    assert risk.machines == Machines("2", 300, 0 if same_disk else 1)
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
    measure(job, write_s=30, upload_s=30, cost_s=1)
    risk.look(1)
    risk.look(1)
    assert job.features[JobInterval].every_s == pytest.approx(120, abs=1)
    (notice,) = job.announced
    assert "uploading every 121 s: the run's machines are preemptible" in notice.text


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
    measure(job, write_s=67, upload_s=67)
    risk = UploadRisk(job)
    risk.look(1)
    risk.look(1)
    warnings = [call.args[0] for call in job.log.announce_warning.call_args_list]
    assert [warning in text for text in warnings] == [True] * bool(warning)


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
