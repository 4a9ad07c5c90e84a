"""Jobs that compete for one prefix, through the real ``RemoteStore`` and ``take_prefix``.

A job's state is the list of all steps that led to it, as text, and that text is its only file. So
one state continues another exactly if it starts with it.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import random
from contextlib import suppress
from functools import partial

from sim_bucket import Bucket, Crash, FaultyPlace, PlainPlace, Scheduler

from ftrain.checkpoint.formats.manifest import FenceFile, FileRecord, Manifest
from ftrain.checkpoint.protocol.lineage import next_fence
from ftrain.checkpoint.protocol.marks import Mark, Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.common_history import remember, send_fences, take_prefix
from ftrain.checkpoint.remote.fetch import fetch_fences
from ftrain.checkpoint.remote.protocol.messages import StoreHold
from ftrain.checkpoint.remote.protocol.ownership import LEASE_S, Holder, OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import (
    CorruptionError,
    DivergedError,
    FtrainError,
    ObjectStoreError,
    PrefixLostError,
)
from ftrain.comms.protocol.messages import VersionId

FAULTY_S = 400


def require_object(place, name, record):
    """In place of the check of a segment file's footer."""
    if hashlib.md5(place.get(name) or b"").hexdigest() != record.digest:
        raise CorruptionError(f"{name} is not the file that was uploaded")


def state_of(version):
    return version.manifest.extra["state"]


def file_of(manifest):
    return f"{manifest.fence}/{manifest.step}/rank0.seg"


class DirectJob:
    """A launch whose only checkpoints are in the bucket."""

    def __init__(self, world, machine, disk, rate):
        self.world = world
        self.machine = machine
        self.local = DurableStore(disk)
        self.place = FaultyPlace(world.bucket, self, world.clock, world.random, rate)
        self.state = ""
        self.version = None
        self.resumed = None  # its manifest, until the job sends a newer one
        self.recorded = False  # whether it has a generation in the bucket
        self.fences = []
        self.retention = Retention(world.random.choice((1, 3)))
        self.new_token()

    @property
    def origin(self):
        """Who may share a generation with this job."""
        return self

    def new_token(self):
        self.remote = RemoteStore(self.place, f"job{next(self.world.numbers)}")

    def hold(self, state=OwnerState.RUNNING, *, running=True):
        holder = Holder(token=self.remote.owner, description="", lock=str(self.machine))
        request = StoreHold(holder, str(self.local.directory), running, state)
        return take_prefix(self.remote, request).obstacle is None

    def run(self):
        world = self.world
        if not self.start():
            world.outcomes["refused"] += 1
            return
        actions = [self.hold, self.hold, self.save, self.save, self.restart, self.mark, self.tidy]
        for action in [self.restart, *world.random.choices(actions, k=world.random.randint(3, 25))]:
            try:
                action()
            except PrefixLostError, DivergedError:
                world.outcomes["replaced"] += 1
                if world.random.random() < 0.5:  # else its other processes have not heard of it
                    return
            except FtrainError:
                world.outcomes["failed"] += 1
            world.clock.sleep(world.random.uniform(0, 3))
        self.hold(OwnerState.RELEASED)

    def start(self):
        if not self.hold(running=False):
            return False
        self.fences = list(self.remote.fences().values())
        survey = self.remote.survey()
        self.resume(survey)
        self.resumed = survey.versions[0].manifest if survey.versions else None
        return True

    def resume(self, survey):
        self.generation = survey.fence
        if survey.versions:
            self.version = survey.versions[0].version
            self.state = state_of(survey.versions[0])

    def restart(self):
        self.generation += 1
        self.fences.append(next_fence(self.generation, self.version, self.fences))
        if self.world.random.random() < 0.7:  # else it has failed, and the next save repeats it
            self.record()

    def record(self):
        ancestors = self.fences[-1].ancestors
        file = FenceFile(run_id="run", fence=self.generation, ancestors=ancestors, began_s=0.0)
        self.remote.begin_fences([file])
        self.recorded = True

    def train(self):
        self.state += f"{self.remote.owner} "
        self.version = VersionId(self.generation, len(self.state.split()))
        digest = hashlib.md5(self.state.encode()).hexdigest()
        return Manifest(
            run_id="run",
            topology="",
            fence=self.generation,
            epoch=self.generation,
            step=self.version.step,
            world_size=1,
            files=(FileRecord(0, len(self.state), digest),),
            extra={"state": self.state},
        )

    def save(self):
        manifest = self.train()
        try:
            self.upload(manifest)
            self.record()
            self.publish(manifest)
        except ObjectStoreError:
            self.tidy()
            raise

    def upload(self, manifest):
        self.remote.reserve(manifest.fence)
        self.world.clock.sleep(self.world.random.expovariate(1 / 8))  # files take their time
        self.place.put(file_of(manifest), manifest.extra["state"].encode())

    def publish(self, manifest):
        self.resumed = None
        self.world.acknowledge(self.remote.publish_manifest(manifest))
        self.remote.sweep(self.retention, "run")

    def tidy(self):
        self.remote.discard((self.generation, len(self.state.split())))

    def mark(self):
        """A mark on steps that no job reaches."""
        mark = Mark(0, 10**6, str(next(self.world.numbers)))
        self.remote.add_marks(Marks((mark,)))
        self.world.marks.add(mark)


class CopyingJob(DirectJob):
    """A launch that saves to its machine's disk, and uploads some of that."""

    @property
    def origin(self):
        return self.local.directory

    def start(self):
        try:
            if not self.hold(running=False):
                return False
        except ObjectStoreError:
            if not self.local.versions():
                raise
            self.world.outcomes["started offline"] += 1
            self.new_token()
        else:
            self.download()
        self.resume(self.local.survey())
        return True

    def download(self):
        here = self.local.versions()
        before = self.local.fence_files()
        newer = [
            one
            for one in self.remote.versions()
            if not here or (one.key > here[0].key and self.local.counts(one.fence, one.version))
        ]
        if newer or not here:
            fetch_fences(self.remote, self.local)
        if newer:
            self.world.outcomes["caught up"] += bool(here)
            self.write(newer[0].manifest)
        self.remote.require_owner()
        remember(self.local, set(self.local.fence_files()).difference(before))

    def write(self, manifest):
        path = self.local.directory / file_of(manifest)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(manifest.extra["state"])
        path.parent.with_suffix(".json").write_bytes(manifest.encode())

    def restart(self):
        self.generation += 1
        self.local.begin_fence(self.generation, "run", self.version)
        self.record()

    def record(self):
        send_fences(self.local, self.remote)
        self.recorded = True

    def save(self):
        manifest = self.train()
        self.write(manifest)
        self.record()
        self.upload(manifest)
        self.publish(manifest)

    def tidy(self):
        self.local.sweep(Retention(1), "run")


class World:
    """Machines that launch the job again and again, and the invariants of their prefix."""

    def __init__(self, seed, folder, kind, machines=2):
        self.random = random.Random(seed)
        self.clock = Scheduler()
        self.bucket = Bucket(self.clock, self._changed)
        self.outcomes = self.bucket.delivered
        self.numbers = itertools.count()
        self.marks = set()
        self._folder = folder
        self._kind = kind
        self._machines = machines
        self._rate = self.random.choice((0.005, 0.01, 0.02))
        self._reader = RemoteStore(PlainPlace(self.bucket))
        self._owner = None
        self._saved = ""  # the longest state that a job was told is saved
        self._origins = {}  # by generation
        self._late = set()  # the manifests that arrived after their job was replaced

    def run(self):
        for machine in range(self._machines):
            self.clock.spawn(0, partial(self._launch_repeatedly, machine))
        self.clock.run()
        self.clock.spawn(LEASE_S, self._continue_elsewhere)
        self.clock.run()
        return self.outcomes

    def _new_disk(self):
        disk = self._folder / str(next(self.numbers))
        disk.mkdir(parents=True)
        return disk

    def _launch_repeatedly(self, machine):
        disk = self._new_disk()
        while self.clock.now_s < FAULTY_S:
            try:
                with suppress(Crash, ObjectStoreError):
                    self._kind(self, machine, disk, self._rate).run()
            except DivergedError:
                self.outcomes["diverged"] += 1
                disk = self._new_disk()
            self.clock.sleep(self.random.uniform(0, 15))

    def _continue_elsewhere(self):
        job = self._kind(self, "new", self._new_disk(), rate=0)
        assert job.start(), "progress: a dead job keeps the prefix"
        job.restart()
        job.save()
        assert self._saved == job.state, "progress: the last job has not saved"

    def acknowledge(self, version):
        self.outcomes["published"] += 1
        name = f"{version.fence}/{version.step}.json"
        assert name not in self._late, f"publishing: a replaced job was told that {name} is saved"
        self._saved = max(self._saved, state_of(version), key=len)
        self._check_history()

    def _changed(self, job, name, before):
        now = self.bucket.objects.get(name)
        if name == "owner.json":
            self._check_takeover(job, before, now)
        elif name == "marks.json":
            assert self.marks <= set(self._reader.marks().marks), "marks: one was overwritten"
        elif "/" in name:
            if job is not self._owner:
                self.outcomes["late write" if now else "late delete"] += 1
                self._late.add(name)
            if now is None and job is not self._owner and name.endswith(".seg"):
                is_own = before.content.decode().endswith(f"{self._owner.remote.owner} ")
                assert not is_own, f"deleting: a replaced job has deleted the owner's {name}"
            if now and name.endswith(".seg"):
                origin = self._origins.setdefault(name.partition("/")[0], job.origin)
                assert origin == job.origin, f"names: two jobs write in the generation of {name}"
            self._check_history()

    def _check_takeover(self, job, before, now):
        if before is not None:
            old, new = json.loads(before.content), json.loads(now.content)
            if old["holder"]["token"] == new["holder"]["token"]:
                return
            self.outcomes["takeover"] += 1
            is_over = old["state"] == "released" or job.machine == self._owner.machine
            silent_s = now.modified_s - before.modified_s
            assert is_over or silent_s >= LEASE_S, f"lease: taken after {silent_s:.1f} s"
        self._owner = job

    def _check_history(self):
        versions = self._reader.versions()
        state = state_of(versions[0]) if versions else ""
        assert state.startswith(self._saved), f"history: '{self._saved}' has become '{state}'"
        owner = self._owner
        if owner and owner.recorded:
            assert owner.state.startswith(state), f"history: '{state}' is not the owner's"
        if owner and owner.resumed:
            assert file_of(owner.resumed) in self.bucket.objects, "history: deleted during a resume"
