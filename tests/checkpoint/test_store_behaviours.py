"""A job's operations on stores that differ from S3, each a switch of mock_store.py."""

import asyncio
import json
import random
import threading
from contextlib import ExitStack, aclosing, closing
from dataclasses import replace
from datetime import timedelta

import pytest
from botocore.credentials import Credentials
from botocore.exceptions import CredentialRetrievalError
from botocore.session import Session
from mock_store import mock_store, refusal
from remote_samples import save, segments_of

from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.backends import bucket, gcs, multipart, s3, spacing
from ftrain.checkpoint.remote.backends.multipart import PartPool
from ftrain.checkpoint.remote.backends.responses import parse_error
from ftrain.checkpoint.remote.client import StoreClient
from ftrain.checkpoint.remote.common_history import send_fences, take_prefix
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.protocol.messages import StoreHold, StoreUpload
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerState
from ftrain.checkpoint.remote.records import read_records, write_records
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.remote.trouble import NoCredentialsError, translate_error
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError, StoreRefusedError, StoreUnreachableError
from ftrain.launch.common.object_store.prefix_lease import PrefixLease

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("s3_credentials")]

PART_BYTES = 16 << 10
GAP_S = 0.15  # in place of a second
QUICK = Limits(pause_s=0.02, threads=8)
HOLDER = Holder(token="1", description="job")
SCOPES = "Provided scope(s) are not authorized"


def set_part_bytes(monkeypatch, nbytes):
    for module in (bucket, multipart):
        monkeypatch.setattr(module, "PART_BYTES", nbytes)


@pytest.fixture
def small_parts(monkeypatch):
    """A file of ``save`` still fits into one, unless it has many numbers."""
    set_part_bytes(monkeypatch, 256 << 10)


@pytest.fixture
def tiny_parts(monkeypatch):
    set_part_bytes(monkeypatch, PART_BYTES)


@pytest.fixture
def short_gap(monkeypatch):
    monkeypatch.setattr(spacing, "GAP_S", 1.05 * GAP_S)
    monkeypatch.setattr(spacing, "_JITTER_S", 0.2 * GAP_S)


@pytest.fixture
def lookups(monkeypatch):
    """What botocore's next searches for credentials give or raise. Later ones find a role."""
    results = []

    def get_credentials(self):
        result = results.pop(0) if results else Credentials("role", "secret", method="iam-role")
        if isinstance(result, Exception):
            raise result
        return result

    monkeypatch.setattr(Session, "get_credentials", get_credentials)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    return results


class Job(ExitStack):
    """Each operation has a client of its own, as if it ran in a new process."""

    def __init__(self, store, folder):
        super().__init__()
        self.store = store
        self.folder = folder
        self.local = DurableStore(folder / "local")
        self.told = []

    def process(self, token=HOLDER.token):
        place = Place(self.store.uri(), QUICK, self.told.append)
        return RemoteStore(self.enter_context(closing(place)), token)

    def hold(self, state=OwnerState.RUNNING, *, running=True, holder=HOLDER):
        request = StoreHold(holder, str(self.local.directory), running, state)
        return take_prefix(self.process(holder.token), request)

    def upload(self, step, numbers):
        version = save(self.local, 1, step, numbers=numbers)
        send_fences(self.local, self.process())
        files = []
        for rank in range(version.world_size):
            with closing(version.open(rank)) as reader:
                files.append(self.process().upload(1, reader))
        topology = version.manifest.topology
        self.process().publish(1, version.version, "run", topology, len(files), files)

    def run_to_the_end(self):
        assert self.hold().obstacle is None
        self.upload(5, numbers=100)
        self.process().pin((1, 5))
        self.upload(6, numbers=100)
        assert not self.store.counts["accepted part"]
        self.upload(7, numbers=400_000)
        assert self.store.counts["accepted part"] > 10
        for content in (b"first", b"second"):
            tag = read_records(self.process(), self.local, survey=False).tag
            write_records(self.process(), self.local, content, tag)
        self.process().sweep(Retention(1), "run")
        self.hold(OwnerState.ENDING)
        self.hold(OwnerState.RELEASED)

        reader = self.process("")
        assert [version.step for version in reader.versions()] == [7, 5]
        assert reader.place.get("records") == b"second"
        fetch(reader, reader.find(), DurableStore(self.folder / "back"))
        assert segments_of(self.folder / "back/1/7") == segments_of(self.local.directory / "1/7")
        record = reader.ownership.read()
        assert (record.state, record.renewals, record.reserved) == (OwnerState.RELEASED, 4, 1)
        assert not self.store.uploads
        assert not [key for key in self.store.objects if "probe" in key or "/6/" in key]


STORES = {
    "S3": {},
    "rclone 1.75": {"conditions": "ignored", "range_status": 200},
    "Backblaze": {"conditions": "rejected"},
    "Ceph": {"conditions": "quotes refused"},
    "GCS and R2": {"write_gap_s": GAP_S},
    "a limit on writes, and a clock that is ahead": {"write_gap_s": GAP_S, "clock_ahead_s": 3600},
    "throttling with 503": {"throttle_times": 3},
    "throttling with 429": {"throttle_times": 3, "throttle_status": 429},
}


@pytest.mark.waits
@pytest.mark.usefixtures("small_parts", "short_gap")
@pytest.mark.parametrize("name", STORES)
def test_a_jobs_operations(name, tmp_path):
    with mock_store(**STORES[name]) as store, Job(store, tmp_path) as job:
        assert job.hold(running=False).unenforced == (store.conditions != "enforced")
        job.run_to_the_end()
        assert job.process("").ownership.read().spaced_writes == bool(store.write_gap_s)
        assert job.hold(running=False, holder=replace(HOLDER, token="2")).obstacle is None
    assert job.told == []
    # Each launch's probe finds the limit, and nobody else runs into it.
    assert ["probe" in key for key in store.too_soon] == [True] * (2 if store.write_gap_s else 0)
    assert bool(store.counts["throttled"]) == bool(store.throttle_times)


@pytest.mark.waits
@pytest.mark.usefixtures("small_parts", "short_gap")
@pytest.mark.parametrize(
    "switches",
    [STORES["Ceph"], STORES["GCS and R2"], {"write_gap_s": GAP_S, "clock_ahead_s": -3600}],
    ids=["Ceph", "GCS and R2", "a clock that is behind"],
)
def test_a_prefix_that_an_earlier_release_took(switches, tmp_path):
    record = {"holder": {"token": "1", "description": "job"}, "revision": 1, "renewals": 1}
    with mock_store(**switches) as store, Job(store, tmp_path) as job:
        job.process().place.put("owner.json", json.dumps(record).encode())
        job.run_to_the_end()
    assert job.told == []


@pytest.mark.usefixtures("small_parts")
def test_a_store_without_the_limit_is_never_waited_for(tmp_path, monkeypatch):
    """Not even if the prefix was copied from a store that has it."""
    record = {"holder": {"token": "0", "description": ""}, "state": "released"}
    with mock_store() as store, Job(store, tmp_path) as job:
        job.process().place.put("owner.json", json.dumps(record | {"spaced_writes": True}).encode())
        monkeypatch.setattr(spacing, "_pause", lambda least_s: pytest.fail("it waits"))
        job.hold(running=False)
        job.run_to_the_end()


@pytest.mark.parametrize(
    ("settings", "uri", "limits"),
    [
        (gcs.settings, "gs://anonymous@bucket/run", True),
        (s3.settings, "s3://bucket/run?endpoint_override=storage.googleapis.com", True),
        (s3.settings, "s3://bucket/run?endpoint_override=a.eu.r2.cloudflarestorage.com", True),
        (s3.settings, "s3://bucket/run", False),
    ],
)
def test_gcs_and_r2_are_known_without_a_request(settings, uri, limits):
    assert settings(uri, QUICK).limits_writes == limits


@pytest.mark.waits
@pytest.mark.usefixtures("short_gap")
def test_competing_writers_lose_no_update(tmp_path):
    with mock_store(write_gap_s=GAP_S) as store, Job(store, tmp_path) as job:
        job.hold(running=False)
        writers = [job.process() for _ in range(4)]
        writers[0].place.side_by_side(RemoteStore.renew, writers)
        assert writers[0].ownership.read().revision == 5
    assert job.told == []


@pytest.mark.waits
def test_a_release_outlasts_the_real_second_and_a_failed_attempt(tmp_path):
    async def run():
        lease = PrefixLease(store.uri(), tmp_path, HOLDER, told.append)
        async with aclosing(lease):
            await lease.take(OwnerState.ENDING)
            failures = [refusal(500, "InternalError")]
            store.refuse = lambda request: request.method == "PUT" and failures and failures.pop()
            await lease.renew(OwnerState.RELEASED, 60)
            assert not failures

    told = []
    with mock_store(write_gap_s=1) as store:
        asyncio.run(run())
    assert json.loads(store.objects["run/owner.json"].content)["state"] == "released"
    assert told == []
    assert ["probe" in key for key in store.too_soon] == [True]


# ---- throttling


def write_parts(place, count):
    content = random.Random(0).randbytes(count * PART_BYTES - 1)
    with place.writing("a.seg") as write:
        write(content)
    return content


@pytest.mark.waits
@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("status", [429, 503])
def test_throttling_narrows_the_window_and_only_refused_parts_are_sent_again(status):
    limits = Limits(attempts=1, pause_s=0.15)
    with (
        mock_store(parts_at_once=3, part_s=0.02, throttle_status=status) as store,
        closing(Place(store.uri(), limits)) as place,
    ):
        content = write_parts(place, 200)
        assert place._backend._parts.window < limits.threads
    assert store.objects["run/a.seg"].content == content
    assert store.counts["accepted part"] == 200
    assert store.counts["throttled"]


def test_a_throttled_check_does_not_end_the_upload_around_it():
    refusals = [refusal(503, "SlowDown")] * 4
    with (
        mock_store(refuse=lambda request: refusals and refusals.pop()) as store,
        closing(Place(store.uri(), QUICK)) as place,
        place.writing("a.seg") as write,
    ):
        write(b"x")
        with pytest.raises(FileNotFoundError):
            place.open_reading("manifest")
    assert store.objects["run/a.seg"].content == b"x"


@pytest.mark.parametrize(("late_every", "window"), [(100, 32), (20, 32), (4, 1)])
def test_a_few_late_parts_cost_no_connections(late_every, window):
    pool = PartPool(Limits())
    for number in range(1, 1001):
        pool.adapt(0.3 if number % late_every else 1.4)
    assert abs(pool.window - window) <= 1


def test_a_slow_uneven_link_is_not_taken_for_throttling():
    pool = PartPool(Limits())
    draw = random.Random(0)
    for _ in range(200):
        pool.adapt(draw.uniform(2, 3.7))
    assert pool.window == 32


@pytest.mark.waits
@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("parts", [1, 3, 1000])
@pytest.mark.parametrize("refused", ["writes", "everything"])
def test_an_upload_that_makes_no_progress_ends(parts, refused):
    def refuse(request):
        if request.method == "PUT" or refused == "everything":
            return refusal(503, "SlowDown")
        return None

    limits = replace(QUICK, request_timeout_s=0.5)
    with (
        mock_store(refuse=refuse) as store,
        closing(Place(store.uri(), limits)) as place,
        pytest.raises(StoreUnreachableError, match=r"can't serve now .*HTTP status 503"),
    ):
        write_parts(place, parts)
    assert not store.objects
    assert not store.uploads


# ---- incomplete uploads


@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("start", ["s3://", "gs://anonymous@"])
@pytest.mark.parametrize("failing", ["first part", "last part", "completion"])
def test_a_failed_upload_is_aborted(start, failing):
    def refuse(request):
        step = {"1": "first part", "40": "last part"}.get(request.query.get("partNumber"))
        if request.method == "POST" and "uploadId" in request.query:
            step = "completion"
        return refusal(400, "BadDigest") if step == failing else None

    with (
        mock_store(refuse=refuse, needs_keys=start == "s3://") as store,
        closing(Place(store.uri(start=start), QUICK)) as place,
        pytest.raises(ObjectStoreError, match="BadDigest"),
    ):
        write_parts(place, 40)
    assert not store.objects
    assert not store.uploads


def test_a_cancelled_copy_is_aborted_by_its_worker(tmp_path):
    async def run():
        client = StoreClient(store.uri(), Limits(bytes_per_s=10e6), low_priority=False)
        upload = asyncio.create_task(client.ask(StoreUpload(str(tmp_path), 1, 5, (0,)), 60))
        await asyncio.to_thread(has_part.wait, 60)
        assert store.uploads
        upload.cancel()
        await asyncio.wait([upload])
        await client.close()

    save(DurableStore(tmp_path), 1, 5, world_size=1, numbers=10_000_000, chunk_bytes=4 << 20)
    has_part = threading.Event()
    with mock_store(refuse=lambda request: request.is_part and has_part.set()) as store:
        asyncio.run(run())
    assert not store.objects
    assert not store.uploads


# ---- credentials

AGENT_DOWN = CredentialRetrievalError(provider="container-role", error_msg="Read timeout")
GAPS = {"no AWS credentials were found": None, "container-role: Read timeout": AGENT_DOWN}


@pytest.mark.parametrize("cause", GAPS)
def test_a_gap_in_the_credentials_is_waited_for(cause, lookups, tmp_path):
    with mock_store(needs_keys=True) as store, Job(store, tmp_path) as job:
        lookups.extend([GAPS[cause]] * (QUICK.attempts - 1))
        assert job.hold(running=False).obstacle is None
        assert [cause in line for line in job.told] == [True] * (QUICK.attempts - 1)

        lookups.extend([GAPS[cause]] * QUICK.attempts)
        with pytest.raises(StoreRefusedError, match=f"{cause}.*give credentials") as caught:
            job.process().versions()
    assert not lookups
    assert (caught.value.exit_code, caught.value.transient) == (2, False)


def test_a_gap_while_a_client_renews_its_credentials(lookups, monkeypatch, tmp_path):
    def read(self):
        if failures:
            raise failures.pop()
        return self

    failures = []
    monkeypatch.setattr(s3, "_REREAD_AFTER", timedelta(0))
    monkeypatch.setattr(Credentials, "get_frozen_credentials", read)
    with mock_store(needs_keys=True) as store, Job(store, tmp_path) as job:
        place = job.process().place
        place.put("a", b"x")
        failures.extend([AGENT_DOWN] * 3)
        assert place.get("a") == b"x"
    assert ["container-role: Read timeout" in line for line in job.told] == [True] * 3


def test_a_public_bucket_is_read_without_credentials(lookups, tmp_path):
    with mock_store() as store, Job(store, tmp_path) as job:
        job.hold(running=False)
        job.upload(5, numbers=100)
        store.denies_writes = "anonymous"
        lookups.extend([None] * 100)
        reader = job.process("")
        fetch(reader, reader.find(), DurableStore(tmp_path / "back"))
        assert job.told == []
        with pytest.raises(StoreRefusedError) as caught:
            reader.place.put("a", b"x")
    assert not caught.value.transient  # so a launch goes on to read
    assert segments_of(tmp_path / "back") == segments_of(job.local.directory)


def test_azures_token_service_gets_all_attempts():
    text = "Error performing token request: Server returned non-2xx status code: 404 Not Found"
    assert isinstance(translate_error("az://box", parse_error(text)), NoCredentialsError)


@pytest.mark.parametrize(
    ("details", "says"),
    [
        (SCOPES, f"{SCOPES}): give the machine the access scope"),
        ("&apos;quota-team&apos; may not create objects", "'quota-team' may not create objects"),
    ],
)
def test_a_refusal_has_the_stores_details(details, says, tmp_path):
    with (
        mock_store(denies_writes=details) as store,
        Job(store, tmp_path) as job,
        pytest.raises(StoreRefusedError) as caught,
    ):
        job.hold(running=False)
    assert says in str(caught.value)
