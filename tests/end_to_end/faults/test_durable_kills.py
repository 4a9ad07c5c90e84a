"""SIGKILL at any moment of a job that saves all the time: nothing published is torn or lost.

``pytest -m soak tests/end_to_end/faults/test_durable_kills.py -s`` kills 200 times.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from pathlib import Path

import pytest
from launching import Launch, wait_for
from small_runs import events, losses, node_file, start

from ftrain.checkpoint.formats.manifest import DurableVersion, open_files
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import CorruptionError
from ftrain.runtime.extensions.experiment.records import read_trainers

KEEP = 3
OPTIONS = [
    *("--nproc-per-node", "2", "--max-restarts", "1000"),
    *("checkpoint.every_s=0.2", f"checkpoint.keep_last={KEEP}"),
]
VICTIMS = ("manager", "rank", "ranks", "coordinator", "manager and ranks", "everything")
Key = tuple[int, int]


class Job:
    """A launch that saves all the time, and is launched again when all of it was killed."""

    def __init__(self, run_dir: Path, stack: contextlib.ExitStack) -> None:
        self.run_dir, self._stack = run_dir, stack
        self.store = DurableStore(run_dir / "checkpoints")
        self.launch = self._launch()

    def published(self) -> list[Key]:
        """What was told to be published, in order."""
        return [(e["fence"], e["version"]["step"]) for e in events(self.run_dir, "published")]

    def progress(self, more: int = 1) -> None:
        """Wait until so many versions more are published."""
        before = len(self.published())
        wait_for(lambda: self._alive() and len(self.published()) >= before + more, 60)

    def strike(self, victim: str, chance: random.Random) -> None:
        """Kill, and look at what is there."""
        told = max(self.published())
        pids = self._pids(victim, chance)
        assert all(pids), "pid 0 would kill this process group"
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if victim == "everything":
            self.launch.wait()
            assert self.launch.gone_after(60)
            survey = self.store.survey()
            assert survey.problems == ()
            assert survey.versions[0].key >= told
            for version in survey.versions:
                verify(version)
            self.launch = self._launch()
        else:
            wait_for(lambda: self._holds(told), 20)

    def stop(self) -> None:
        """A graceful end, after which nothing but whole versions is left."""
        self.launch.popen.terminate()
        assert self.launch.wait() == 75
        survey = self.store.survey()
        assert survey.problems == ()
        assert survey.hidden == ()
        assert survey.versions[0].key == max(self.published())
        assert len(survey.versions) == KEEP
        expected = {f for v in survey.versions for f in (v.path, v.file(0), v.file(1))}
        records = {version.path.with_name("fence.json") for version in survey.versions}
        records |= {self.store.directory / name for name in ("lock", "trainers.json")}
        (run,) = read_trainers(self.store.directory)
        records.add(self.store.directory / f"{run.token}.new-run")
        files = {path for path in self.store.directory.rglob("*") if path.is_file()}
        assert files == expected | records

    def _launch(self) -> Launch:
        arguments = ["--steps", "1000000", "--pause-s", "0.03"]
        return self._stack.enter_context(start(self.run_dir, OPTIONS, arguments))

    def _alive(self) -> bool:
        assert self.launch.popen.poll() is None
        return True

    def _pids(self, victim: str, chance: random.Random) -> list[int]:
        if victim == "everything":
            return [self.launch.popen.pid, *self.launch.processes()]
        # The file is written in the background, and lists a manager that is being replaced as 0.
        wait_for(lambda: (node := node_file(self.run_dir)).smp_pid and node.ranks)
        node = node_file(self.run_dir)
        ranks = [rank.pid for rank in node.ranks]
        return {
            "manager": [node.smp_pid],
            "rank": [chance.choice(ranks)],
            "ranks": ranks,
            "manager and ranks": [node.smp_pid, *ranks],
            "coordinator": [self.launch.pid_of("ftrain.launch.coordinator")],
        }[victim]

    def _holds(self, told: Key) -> bool:
        """Whether the newest version verifies; a sweep may be going on at the same time."""
        survey = self.store.survey()
        assert survey.versions[0].key >= told
        try:
            verify(survey.versions[0])
        except CorruptionError:
            newest = self.store.survey().versions[0]
            assert newest.key > survey.versions[0].key, "the newest version does not verify"
            return False
        return survey.problems == ()


def verify(version: DurableVersion) -> None:
    """Every byte of it."""
    with open_files(version) as files:
        for reader in files:
            if isinstance(reader, CorruptionError):
                raise reader
            reader.verify()


def kill_at_points(run_dir: Path, points: int, seed: int) -> None:
    """One job, killed in part or as a whole again and again, at any moment of its saving."""
    chance = random.Random(seed)
    struck: Counter[str] = Counter()
    with contextlib.ExitStack() as stack:
        job = Job(run_dir, stack)
        for number in range(points):
            job.progress(2)
            time.sleep(chance.random() * 0.25)  # any moment between two versions
            victim = VICTIMS[number % len(VICTIMS)]
            try:
                job.strike(victim, chance)
            except AssertionError as error:
                raise AssertionError(f"SIGKILL {number}, of {victim}: {error}") from error
            struck[victim] += 1
        job.progress(KEEP + 1)
        job.stop()
    losses(run_dir)  # a step that was done again had the same loss again: what was loaded is right
    print(f"\n{points} SIGKILLs ({dict(struck)}): {len(job.published())} versions published")


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_few_kills(tmp_path: Path) -> None:
    kill_at_points(tmp_path / "run", len(VICTIMS), 0)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_two_hundred_kills(tmp_path: Path) -> None:
    kill_at_points(tmp_path / "run", 200, 1)
