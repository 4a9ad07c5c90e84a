"""The ownership of a prefix, with the real client and real stores."""

from __future__ import annotations

import asyncio
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from remote_samples import save
from s3_server import gateway
from sending import send

from ftrain.checkpoint.protocol.marks import Mark, Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote import ownership
from ftrain.checkpoint.remote.bucket import BucketStore
from ftrain.checkpoint.remote.common_history import send_fences, take_prefix
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.messages import StoreHeld, StoreHold
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import DivergedError, ObjectStoreError, PrefixLostError, PrefixOwnedError
from ftrain.comms.protocol.messages import LostStage, VersionId
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.object_store.prefix_lease import PrefixLease, new_holder
from ftrain.launch.supervisor.remote_prefix import open_prefix

pytestmark = pytest.mark.slow

ALL_STORES = pytest.mark.parametrize(
    "uri", ["file", "conditional_s3", "s3", "moto_without_conditions"], indirect=True
)


class Job:
    def __init__(self, uri, folder, token, **fields):
        folder.mkdir(exist_ok=True)
        self.uri = uri
        self.local = DurableStore(folder)
        self.remote = RemoteStore(Place(uri), token)
        self.holder = Holder(token=token, description=f"job {token}", **fields)
        self.said = []

    def hold(self, state=OwnerState.RUNNING, *, running=False):
        return take_prefix(self.remote, StoreHold(self.holder, self.local.name, running, state))

    def upload(self, fence, step):
        version = save(self.local, fence, step, world_size=1)
        send_fences(self.local, self.remote)
        return send(self.remote, version)

    def launch(self, on_line=lambda: None):
        def say(text):
            self.said.append(text)
            on_line()

        return asyncio.run(
            open_prefix(self.uri, self.local, self.holder, say, lambda: asyncio.sleep(0))
        )


def drop_conditions(method, path, headers):
    del headers["If-Match"]
    del headers["If-None-Match"]


@pytest.fixture
def uri(request, tmp_path):
    kind = getattr(request, "param", "file")
    if kind == "file":
        yield (tmp_path / "bucket").as_uri()
    elif kind == "moto_without_conditions":
        server = request.getfixturevalue("conditional_s3")
        with gateway(server, "bucket/run", drop_conditions) as proxied:
            assert not Place(proxied).enforces_conditions()
            yield proxied
    else:
        yield request.getfixturevalue(kind).uri("bucket/run")


@pytest.fixture
def job(uri, tmp_path):
    return lambda token, folder="", **fields: Job(
        uri, tmp_path / (folder or token), token, **fields
    )


@ALL_STORES
def test_a_replaced_job_changes_nothing(job):
    first, second = job("a"), job("b")
    first.hold()
    old, new = first.upload(1, 5), first.upload(1, 6)
    first.remote.reserve(4)
    assert second.hold().obstacle.holder == first.holder
    first.hold(OwnerState.RELEASED)
    assert second.hold().obstacle is None
    assert second.local.survey().fence == second.remote.survey().fence == 4
    store = first.remote
    before = store.place.sizes()
    with first.local.opened(save(first.local, 1, 7, world_size=1)) as (file,):
        for change in (
            first.hold,
            store.require_owner,
            lambda: store.begin_fences(first.local.fence_files()),
            lambda: store.upload(1, file),
            lambda: store.publish_manifest(new.manifest),
            lambda: store.sweep(Retention(1), "run"),
            lambda: store.remove([old]),
            lambda: store.discard((9, 9)),
            lambda: store.pin(old.key),
            lambda: store.add_marks(Marks((Mark(1, 0, "bad"),))),
        ):
            with pytest.raises(PrefixLostError, match=r"another job \(job b\) has taken over"):
                change()
    assert store.place.sizes() == before


# Not on rclone: 1.75 could lose an object when two writes of it overlapped (s3_server.py).
@pytest.mark.parametrize(
    "uri", ["file", "conditional_s3", "moto_without_conditions"], indirect=True
)
def test_the_processes_of_one_job_do_not_disturb_each_other(job):
    job("a").hold()

    def work(call):
        for _ in range(30):
            call()

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, [job("a").hold, job("a").remote.renew, job("a").remote.require_owner]))
    assert job("a").remote.ownership.read().former == ()


def test_a_write_waits_for_another_writer_but_not_forever(uri, monkeypatch):
    place = Place(uri)
    pauses = []
    monkeypatch.setattr(ownership, "time", SimpleNamespace(sleep=pauses.append))

    def write_beside_another_writer(busy_s):
        def change(found):
            if sum(pauses) < busy_s:
                place.put("record", os.urandom(16))
            return b"mine"

        pauses.clear()
        ownership.update(place, "record", change)

    write_beside_another_writer(busy_s=2)
    assert place.get("record") == b"mine"
    with pytest.raises(ObjectStoreError, match="said 20 times that it had changed"):
        write_beside_another_writer(busy_s=10)


@pytest.mark.parametrize("uri", ["file", "conditional_s3"], indirect=True)
def test_one_of_several_simultaneous_launches_wins(job):
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(Job.hold, [job(name) for name in "abcd"]))
    assert answers.count(StoreHeld()) == 1


@pytest.mark.parametrize(
    ("uri", "warnings"),
    [("moto_without_conditions", 1), ("conditional_s3", 0), ("s3", 0)],
    indirect=["uri"],
)
def test_a_store_that_ignores_conditions_gets_a_warning(job, warnings):
    first = job("a")
    assert first.launch() == "a"
    assert sum("does not enforce conditional writes" in line for line in first.said) == warnings


def test_a_launch_is_refused_by_a_running_job_and_waits_for_an_ending_one(job, monkeypatch):
    first = job("a", lease_s=3600)
    first.hold()
    with pytest.raises(PrefixOwnedError, match=r"in use by another job \(job a\)"):
        job("b").launch(on_line=first.hold)

    states = [OwnerState.RELEASED, OwnerState.ENDING, OwnerState.ENDING]
    ask = PrefixLease._ask

    async def ask_after_a_renewal(self, request):
        first.hold(states.pop())
        return await ask(self, request)

    monkeypatch.setattr(PrefixLease, "_ask", ask_after_a_renewal)
    assert job("c").launch() == "c"
    assert not states


@pytest.mark.parametrize("damaged", [False, True])
def test_the_lease_ends_by_the_clock_of_the_store(job, tmp_path, damaged):
    job("a").hold()
    if damaged:
        (tmp_path / "bucket/owner.json").write_text("{")
    assert job("b").hold().obstacle
    os.utime(tmp_path / "bucket/owner.json", (1e9, 1e9))
    assert job("b").hold().obstacle is None


def test_a_record_from_the_future_does_not_last(job, tmp_path):
    job("a", lease_s=0.5).hold()
    os.utime(tmp_path / "bucket/owner.json", (4e9, 4e9))
    assert job("b").launch() == "b"


def test_a_launch_does_not_wait_for_a_process_that_has_exited(job):
    with subprocess.Popen(["true"]) as process:
        job("a", pid_space="here", pid=process.pid).hold()
    second = job("b", pid_space="here")
    assert second.launch() == "b"
    assert not second.said


def test_a_deleted_record_is_written_again(job):
    first = job("a")
    first.hold()
    first.upload(1, 5)
    first.remote.place.remove("owner.json")

    async def renew():
        async with aclosing(
            PrefixLease(first.uri, first.local.directory, first.holder, print)
        ) as lease:
            return await lease.renew(OwnerState.RUNNING, None)

    assert asyncio.run(renew()) is None
    assert first.upload(1, 6).step == 6


def test_a_missing_record_does_not_stop_a_job_that_uploads_directly(job):
    job("earlier", lease_s=0).hold()
    first = job("a")
    first.hold()
    first.upload(1, 5)
    bucket = BucketStore(first.local.directory, first.remote)
    bucket.begin_fence(2, "run", VersionId(1, 5))  # this generation is on no disk
    first.hold(running=True)
    first.remote.place.remove("owner.json")
    with pytest.raises(ObjectStoreError, match="does not own") as refusal:
        first.remote.require_owner()
    assert refusal.value.transient

    assert first.hold(running=True) == StoreHeld()
    first.remote.require_owner()
    record = first.remote.ownership.read()
    assert (record.reserved, record.former) == (2, ("earlier",))


def test_a_record_that_is_missing_after_the_lease_is_no_proof_of_ownership(job):
    first, second = job("a", lease_s=0), job("b")
    first.hold()
    first.upload(1, 5)
    second.hold()
    second.local.begin_fence(2, "run", VersionId(1, 5))
    second.upload(2, 9)
    second.remote.place.remove("owner.json")
    with pytest.raises(DivergedError, match=r"has step 9, while .* has step 5"):
        first.hold(running=True)


def test_survivors_may_save_until_a_new_node_0_begins_a_generation(job, tmp_path):
    def lock(folder, secret="secret", endpoint="node0:1"):
        config = FtrainConfig(launch=LaunchConfig(nnodes=2, rdzv_endpoint=endpoint))
        return new_holder(config, tmp_path / folder, secret, "").lock

    first, second = job("a", lock=lock("a")), job("b", lock=lock("b"))
    first.hold()
    first.upload(1, 5)
    assert job("c", lock=lock("a", secret="other")).hold().obstacle
    assert job("c", lock=lock("a", endpoint="node0:2")).hold().obstacle
    assert second.hold().obstacle is None
    assert first.upload(1, 6) == second.remote.find()
    for change in (
        first.hold,
        lambda: first.remote.reserve(2),
        lambda: first.remote.sweep(Retention(1), "run"),
    ):
        with pytest.raises(PrefixLostError):
            change()
    second.remote.reserve(2)
    with pytest.raises(PrefixLostError):
        first.upload(1, 7)


def test_a_late_host_shares_the_prefix_with_its_launch(job):
    first, late = job("a", launch="7"), job("7", "a", launch="7")
    first.hold()
    assert late.hold(OwnerState.ENDING, running=True) == StoreHeld()
    assert late.upload(1, 5) == first.remote.find()
    assert first.upload(1, 6) == late.remote.find()


def test_commands_only_pin_while_a_job_is_alive(job, uri):
    first, command = job("a"), RemoteStore(Place(uri))
    first.hold()
    version = first.upload(1, 5)
    command.pin(version.key)
    changes = (
        lambda: command.pin(version.key, pinned=False),
        lambda: command.add_marks(Marks((Mark(1, 9, "bad"),))),
        lambda: command.remove([version]),
    )
    for change in changes:
        with pytest.raises(PrefixOwnedError, match=r"in use by a job \(job a\)"):
            change()
    first.hold(OwnerState.RELEASED)
    for change in changes:
        change()
    assert not command.versions()


def test_a_prefix_of_an_earlier_release_is_continued_only_by_its_run(job, uri):
    first, stranger = job("a"), job("b")
    send(RemoteStore(Place(uri)), save(first.local, 1, 5))
    first.local.begin_fence(2, "run", VersionId(1, 5))
    save(first.local, 2, 9)
    first.local.sweep(Retention(1), "run")
    save(stranger.local, 1, 7)
    with pytest.raises(DivergedError, match=r"has step 5, while .* has step 7"):
        stranger.hold()
    assert first.hold() == StoreHeld()


def test_a_directory_that_is_behind_does_not_train_without_the_download(job):
    first, second = job("a", lease_s=0), job("b", lease_s=0)
    first.hold()
    first.upload(1, 5)
    second.hold()
    second.local.begin_fence(2, "run", VersionId(1, 5))
    second.upload(2, 9)
    for token in "cd":
        with pytest.raises(ObjectStoreError, match="its checkpoint was not downloaded"):
            job(token, "a").launch()


def test_a_sweep_deletes_withdrawn_checkpoints_and_keeps_incomplete_ones(job):
    first = job("a")
    first.hold()
    store = first.remote
    _, withdrawn, last = (first.upload(1, step) for step in (5, 6, 7))
    store.place.remove("1/7.json")
    store.publish_manifest(replace(last.manifest, lost_stages=(LostStage(1, (0, 2), "1"),)))
    store.sweep(Retention(1), "run", withdrawn={withdrawn.version})
    for step in (8, 9):
        store.place.put(f"1/{step}/rank0.seg", b"unpublished")
    store.discard((1, 8))
    left = {name for name in store.place.sizes() if name.endswith(".seg")}
    assert left == {f"1/{step}/rank0.seg" for step in (5, 7, 9)}
    assert [one.step for one in store.survey().needing_rebuild] == [7]
