"""With direct uploads, a job trains only if it can upload, and ends as its bucket says."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest
from s3_server import gateway
from small_versions import save
from test_coordinator_features import FORMATION, REPORT, Job

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError
from ftrain.comms.protocol.messages import Notice, Updates, VersionId
from ftrain.launch.common.checkpoints.direct_uploads import InBucket, write_in_bucket
from ftrain.launch.common.object_store.write_check import DIRECT_UPLOADS, WriteCheck, write_refusal
from ftrain.launch.common.validation.joining import DirectoryCheck
from ftrain.launch.coordinator.bucket_end import PREFIX_LOST, BucketFacts, end_with_bucket
from ftrain.launch.coordinator.features import bucket_outage
from ftrain.launch.coordinator.features.bucket_outage import BucketOutage
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.features.write_checks import WriteChecks
from ftrain.launch.coordinator.last_line import last_line
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.supervisor.host_bucket import HostBucket
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import MembershipHard

STOP = {"stop_cause": "SIGTERM"}
DENIED = "the store says 403"
DIRECT = Notice(DIRECT_UPLOADS, "", {})


def job_with_bucket(tmp_path, *settings):
    folder = tmp_path / "checkpoints"
    bucket = (tmp_path / "bucket").as_uri()
    job = Job(tmp_path, f"checkpoint.remote={bucket}", f"checkpoint.dir={folder}", *settings)
    job.state.observed.current = Observations()
    job.directories.checkpoint_dir = folder
    job.directories.store = DurableStore(folder)
    job.agents = mock.Mock(nodes={0, 1})
    job.features[Uploads].owner = ""
    job.features[JobLapses].trained_step = 0
    job.features[DirectUploads] = DirectUploads(job)
    return job


# ---- the exit code and the last line


@pytest.mark.parametrize(
    ("code", "state", "saved", "uploaded", "expected"),
    [
        (0, {}, 30, 30, 0),
        (0, {}, 10, 10, 1),  # the ranks have ended without a last snapshot
        (0, {}, None, -1, 1),
        (0, {}, 30, 10, 1),
        (0, STOP, 30, 10, 75),
        (1, {}, 10, 10, 1),
        (75, STOP, 30, 30, 75),
        (75, STOP, 30, 10, 75),
        (75, STOP, 30, -1, 1),
        (1, STOP, 10, 10, 75),
        (1, STOP, None, -1, 1),
        (1, {"stop_cause": PREFIX_LOST}, 10, 10, 1),
        (75, {"stop_cause": PREFIX_LOST}, 30, 10, 1),
        (1, STOP | {"giving_up": "a bug"}, 10, 10, 1),
        (2, {"giving_up": "a mistake"}, 30, 10, 2),
        (0, {"giving_up": "every rank is done"}, 30, 10, 1),
    ],
)
def test_the_end_after_30_steps(tmp_path, code, state, saved, uploaded, expected):
    hard = MembershipHard(formations=1, durable=saved and VersionId(1, saved), **state)
    disk = "/disk" if saved and saved != uploaded else ""
    facts = BucketFacts(place="s3://b", uploaded_step=uploaded, trained_step=30, only_on_disk=disk)
    end = end_with_bucket(EndJob(code, "it has ended"), hard, facts)
    assert end.exit_code == expected
    job = Job(tmp_path)
    line = last_line(job.spec, end, job.log.summary, saved=bool(saved), paused=False, unsound="")
    assert ("resumes from there" in line) == (expected == 75 and uploaded == 30)
    assert ("step 30 is only in /disk" in line) == bool(disk)
    if expected == 75 and uploaded < 30:
        assert f"the checkpoint of step {uploaded} in s3://b" in line


def test_a_stop_before_the_start_names_the_buckets_step_and_not_this_hosts():
    hard = MembershipHard(durable=VersionId(1, 5), **STOP)
    facts = BucketFacts(place="s3://b", uploaded_step=50)
    end = end_with_bucket(EndJob(75, "step 5 was saved before"), hard, facts)
    assert end.exit_code == 75
    assert "step 50 in s3://b" in end.reason
    assert "step 5 " not in end.reason


@pytest.mark.parametrize(
    ("spot", "failures", "code", "attempts"),
    [
        ("other", [], 0, 1),
        ("other", ["StoreUnreachableError"] * 2, 0, 3),
        ("other", ["StoreRefusedError"], 1, 1),
        ("off", ["StoreRefusedError"], 0, 0),  # the supervisor uploads a copy
    ],
)
def test_a_last_checkpoint_on_disk_is_uploaded_before_the_end(
    tmp_path, monkeypatch, spot, failures, code, attempts
):
    made = []

    def copies(*_, on_copied, on_failed, **options):
        async def copy_newest():
            made.append(failures[len(made)] if len(made) < len(failures) else "")
            if made[-1]:
                on_failed(DENIED, made[-1], False)
            else:
                sizes = {"bytes": 1, "node_bytes": [], "took_s": 1, "behind_s": 1}
                on_copied({"fence": 1, "step": 30, "place": "there", **sizes})
            return not made[-1]

        return mock.Mock(copy_newest=copy_newest, close=mock.AsyncMock())

    async def ended():
        job = job_with_bucket(tmp_path, f"spot={spot}")
        job.change(formations=1, durable=VersionId(1, 30))
        feature = BucketOutage(job)
        feature.before_end()
        assert job.log.show.called == bool(attempts)
        return await feature.amend_end(EndJob(0, "every rank is done"))

    monkeypatch.setattr(bucket_outage, "RemoteCopies", copies)
    monkeypatch.setattr(bucket_outage, "_PROBE_EVERY_S", 0)
    end = asyncio.run(ended())
    assert (end.exit_code, len(made)) == (code, attempts)
    assert (DENIED in end.reason) == bool(code)


def test_a_job_that_has_fallen_back_to_its_disk_still_owes_the_upload(tmp_path):
    async def promises():
        write_in_bucket(tmp_path / "checkpoints", InBucket("there", 5))
        direct = job_with_bucket(tmp_path, "launch.spares=1").features[DirectUploads]
        direct.end()
        return direct.active, direct.is_promised

    assert asyncio.run(promises()) == (False, True)


# ---- denied writes


@pytest.mark.parametrize(
    ("denied", "refused"),
    [
        ((), False),
        (("PUT",), True),
        (("DELETE", "POST"), False),
        (("DELETE", "POST", "again"), True),
    ],
)
def test_a_key_must_be_able_to_write_and_replace(conditional_s3, denied, refused):
    written = set()

    def refuse(method, path, headers):
        is_again = method == "PUT" and path in written
        written.add(path)
        if method in denied or (is_again and "again" in denied):
            return 403, {}, "AccessDenied"
        return None

    with gateway(conditional_s3, "bucket/run", refuse) as uri:
        refusal = write_refusal(uri)
    assert ("AccessDenied" in refusal) if refused else not refusal


def formed(tmp_path, *, shared, refusals, trained=False, local_step=0):
    """Node 0 has the ranks.  The hosts answer only once the planning has begun."""

    async def form():
        job = job_with_bucket(tmp_path, "launch.nnodes=2")
        direct, checks = job.features[DirectUploads], WriteChecks(job)
        if local_step:
            save(job.directories.store, 1, local_step)
        checks.on_report(replace(REPORT, updates=Updates(step=int(trained))))
        planning = asyncio.ensure_future(checks.before_planning())
        await asyncio.sleep(0)
        direct.messages()[DirectoryCheck](1, DirectoryCheck(shared))
        while not (job.log.show.called or planning.done()):
            await asyncio.sleep(0.01)
        assert planning.done() == shared
        for node, refusal in enumerate(() if shared else refusals):
            checks.messages()[WriteCheck](node, WriteCheck(refusal))
        await planning
        await direct.decide()
        return (await checks.amend_formation(FORMATION)).write_refusal

    return asyncio.run(form())


@pytest.mark.parametrize("node", [0, 1])
def test_any_hosts_refusal_reaches_the_ranks_once_the_job_turns_to_direct_uploads(tmp_path, node):
    refusals = [DENIED * (one == node) for one in (0, 1)]
    assert not formed(tmp_path, shared=True, refusals=refusals)
    text = formed(tmp_path, shared=False, refusals=refusals)
    assert text.endswith(f"node {node} can't upload checkpoints: {DENIED}")


def test_a_spares_refusal_does_not_end_a_job_that_trains(tmp_path):
    assert not formed(tmp_path, shared=False, refusals=["", DENIED], trained=True)


def test_a_checkpoint_that_other_hosts_can_not_get_prevents_the_start(tmp_path):
    with pytest.raises(ObjectStoreError, match=DENIED):
        formed(tmp_path, shared=False, refusals=[DENIED, ""], local_step=5)


# ---- without a coordinator


@pytest.mark.parametrize(
    ("owner", "generation", "named", "state"),
    [("1", 1, True, "released"), ("1", 0, True, "running"), ("another", 1, False, "running")],
)
def test_a_survivor_names_the_step_and_releases_only_a_prefix_that_is_left(
    tmp_path, owner, generation, named, state
):
    bucket = tmp_path / "bucket"
    save(DurableStore(bucket), 1, 5)
    store = RemoteStore(Place(bucket.as_uri()), owner)
    store.ownership.hold(Holder(token=owner, description=""), OwnerState.RUNNING, lambda: None)
    host = HostBucket(Job(tmp_path, f"checkpoint.remote={bucket.as_uri()}").spec)
    host.launch = "1"
    assert not asyncio.run(host.leave(generation))  # a job with copies
    host.hear(DIRECT)
    text = asyncio.run(host.leave(generation))
    assert text == (f"the same command resumes from step 5 in {bucket.as_uri()}" if named else "")
    assert store.ownership.read().state == state


def test_a_host_that_gets_no_answer_goes_by_what_it_has_heard(tmp_path):
    host = HostBucket(
        Job(tmp_path, "checkpoint.remote=file:///b", f"checkpoint.dir={tmp_path}").spec
    )
    host.hear(DIRECT)
    assert not host.known_resume()
    write_in_bucket(tmp_path, InBucket("file:///b", 7))
    assert "step 7 in" in host.known_resume()
    host.hear(replace(DIRECT, data={"uploaded_step": -1}))
    assert host.is_behind
    assert not host.known_resume()
