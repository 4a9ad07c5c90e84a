"""Versions that went bad are passed over: in memory, on the disk, and never silently."""

from __future__ import annotations

import mmap
import os
import signal
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from launching import INTERVAL, run_launch, wait_for
from small_runs import events, losses, node_file, run, slots, start

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.injection.job_view import JobView

pytestmark = pytest.mark.end_to_end


def holding(*snapshots: int) -> list[str]:
    """The arguments of a job whose ranks hold two updates after each of these snapshots."""
    return ["--steps=40", "--hold-once-at", *(str(step + 2) for step in snapshots)]


def await_hold(run_dir: Path, step: int, nodes: int) -> VersionId:
    """Wait until the ranks hold, and all nodes have committed the snapshot of ``step``."""

    def is_committed() -> bool:
        with closing(JobView(run_dir, nodes)) as view:
            view.look()
            return [seen.page[Word.COMMITTED_STEP] for seen in view.ranks()] == [step + 1] * 2

    wait_for(lambda: len(list(run_dir.parent.glob(f"held?-{step + 2}"))) == 2, 120)
    wait_for(is_committed)
    return VersionId(node_file(run_dir).epoch, step)


def kill_last_rank(run_dir: Path) -> dict[str, Any]:
    """Kill the last rank of node 0; returns the incident."""
    before = len(events(run_dir, "incident"))
    os.kill(node_file(run_dir).ranks[-1].pid, signal.SIGKILL)
    return wait_for(lambda: events(run_dir, "incident")[before:])[0]


def damage(path: Path, what: str = "data", chunk: int = 0) -> None:
    """Flip one bit of an image: of a chunk of its data, its small section or its header."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as image:
        with memoryview(image) as view, view.toreadonly() as shown:
            layout = ImageReader(shown).header.layout
        places = {
            "data": layout.data_offset + layout.chunk_range(chunk)[0],
            "small": layout.small_offset,
            "index": layout.index_offset,
        }
        image[places[what]] ^= 1


def test_a_damaged_snapshot_gives_way_to_an_older_one_and_then_to_a_checkpoint(
    tmp_path: Path, undisturbed: list[dict[int, float]]
) -> None:
    run_dir = tmp_path / "run"
    options = ["--nproc-per-node=2", "checkpoint.every_steps=21", "launch.max_restarts=5"]
    with start(run_dir, options, holding(9, 21), checks=["exact"] * 2) as launch:
        newest = await_hold(run_dir, 9, 1)
        damage(slots(node_file(run_dir), 0)[newest])
        incident = kill_last_rank(run_dir)
        kinds = [failure["kind"] for failure in incident["failures"]]
        assert kinds[0] == "signal"
        assert set(kinds[1:]) == {"restore"}  # of one rank or of both
        assert incident["restore"]["level"] == "memory"
        assert incident["restore"]["version"] == {"epoch": 1, "step": 9 - INTERVAL}
        assert "step 9 of generation 1 was found bad" in incident["restore"]["reason"]

        newest = await_hold(run_dir, 21, 1)
        wait_for(lambda: events(run_dir, "published"))
        for path in slots(node_file(run_dir), 0).values():
            damage(path)
        restore = kill_last_rank(run_dir)["restore"]
        assert restore["level"] == "durable"
        assert f"step 21 of generation {newest.epoch} was found bad" in restore["reason"]
        assert launch.wait() == 0
    assert losses(run_dir) == undisturbed


# By step: the damage (node, section, chunk), and for each damaged node the (rank, node) of the
# copies that repair it.
REPAIRS = {
    6: ([(0, "data", 0)], {0: [(1, 1)]}),
    15: ([(0, "index", 0)], {0: [(0, 1), (1, 1)]}),
    24: ([(0, "small", 0)], {0: [(0, 1)]}),
    33: ([(0, "data", 0), (1, "data", 1)], {0: [(1, 1)], 1: [(0, 0)]}),
}


def test_damaged_copies_are_repaired_from_other_nodes(
    tmp_path: Path, undisturbed: list[dict[int, float]]
) -> None:
    run_dir = tmp_path / "run"
    options = ["--local-nodes=2", "snapshot.chunk_bytes=1048576"]
    options.append("snapshot.slots=4")  # so that a late commit does not cost the newest snapshot
    expected = []
    with start(run_dir, options, holding(*REPAIRS), checks=["exact"] * len(REPAIRS)) as launch:
        for step, (damages, sources) in REPAIRS.items():
            newest = await_hold(run_dir, step, 2)
            for node, section, chunk in damages:
                damage(slots(node_file(run_dir, node), node)[newest], section, chunk)
            incident = kill_last_rank(run_dir)
            assert incident["restore"]["level"] == "memory"
            assert VersionId(**incident["restore"]["version"]) == newest
            assert [failure["kind"] for failure in incident["failures"]] == ["signal"]
            share = f"rank {{}}'s share of step {step} in the memory of node {{}}".format
            expected += [(share(n, n), [share(*one) for one in sources[n]]) for n in sources]
        assert launch.wait() == 0
    reported = []
    for repair in events(run_dir, "repair"):
        (damaged,) = (text.split(":")[0] for text in repair["data"]["damage"])
        assert damaged in repair["text"]
        reported.append((damaged, repair["data"]["sources"]))
    assert sorted(reported) == sorted(expected)
    assert losses(run_dir) == undisturbed


def test_a_damaged_durable_version_gives_way_and_another_model_does_not(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    options = ["--nproc-per-node", "2"]
    periodic = [*options, "checkpoint.every_steps=12"]
    run(run_dir, periodic, ["--steps", "18", "--await-checkpoint-at", "12"])
    newest, older = DurableStore(run_dir / "checkpoints").versions()
    before = losses(run_dir)

    output = run(run_dir, options, ["--width", "128"], code=2)
    assert output.count("use another run directory") == 1
    assert "found bad" not in (run_dir / "events.jsonl").read_text()

    with newest.file(1).open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        content[4096] ^= 1  # of its first chunk
    output = run(run_dir, options, ["--steps", "18"])
    assert "a damaged snapshot or checkpoint is skipped" in output
    restore = events(run_dir, "formation")[-1]["formation"]["restore"]
    assert (restore["level"], restore["version"]["step"]) == ("durable", older.step)
    assert f"checkpoint step {newest.step} of generation 1 was found bad" in restore["reason"]
    assert losses(run_dir) == before  # also where a step was done again


WRITER = """
import json, os, signal, sys, time, torch, ftrain

STOP = sys.argv[1:2] == ["stop"]
torch.manual_seed(0)
model = torch.nn.Linear(64, 64, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=30)
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and sys.argv[1:] != ["again"]
for step, _ in session.steps():
    time.sleep(0.01)
    model(torch.ones(4, 64)).square().mean().backward()
    if first and step == 21:
        while STOP and b'"published"' not in open("run/events.jsonl", "rb").read():
            time.sleep(0.02)
        while session.statistics().captured < 8:
            time.sleep(0.01)
        backend = session._lifecycle.generation.backend
        backend.drain()
        snapshot = backend._engine._live
        snapshot.writer.abandon()
        backend._client.withdraw(snapshot.version)
    optimizer.step()
    optimizer.zero_grad()
    if first and step == 21:
        if STOP:
            if "coordinator" in sys.argv:
                os.kill(int(open("run/state/coordinator.pid").read()), signal.SIGKILL)
            os.kill(json.load(open("run/job.json"))["front_pid"], signal.SIGTERM)
            while not session._lifecycle.stopping:  # else a restart could overtake the signal
                time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_snapshot_that_its_rank_withdraws_is_not_restored(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    (tmp_path / "writer.py").write_text(WRITER)
    run_launch(tmp_path, script="writer.py", checks=["exact"])
    _, second = [event["formation"] for event in events(run_dir, "formation")]
    assert second["restore"]["version"]["step"] == 18
    (withdrawn,) = events(run_dir, "withdrawn")
    assert withdrawn["data"]["step"] == 21
    state = StateStore(run_dir / "state").recovery
    assert ([version.step for version in state.withdrawn], state.published) == ([21], (2, 30))


@pytest.mark.parametrize(
    "also",
    [[], pytest.param(["coordinator"], marks=pytest.mark.soak)],
    ids=["alone", "coordinator dies"],
)
def test_a_stop_saves_what_is_left_when_the_durable_version_was_withdrawn(
    tmp_path: Path, also: list[str]
) -> None:
    run_dir = tmp_path / "run"
    (tmp_path / "writer.py").write_text(WRITER)
    durable = "checkpoint.every_steps=21"
    options = {"script": "writer.py", "lapses": ("final",)}
    stopped = run_launch(tmp_path, durable, arguments=["stop", *also], code=75, **options)
    assert "with step 18 saved" in stopped.shown
    assert [event["version"]["step"] for event in events(run_dir, "published")] == [21, 18]
    assert [v.step for v in DurableStore(run_dir / "checkpoints").versions()] == [18]
    run_launch(tmp_path, "--continue", durable, script="writer.py", arguments=["again"])
    assert events(run_dir, "formation")[-1]["formation"]["restore"]["version"]["step"] == 18
