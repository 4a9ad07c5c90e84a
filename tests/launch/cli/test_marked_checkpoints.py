"""Unsound and set-aside checkpoints, and ``ftrain checkpoints rollback``."""

import asyncio
import random
import shutil

import pytest
import small_versions
import torch
import torch.distributed.checkpoint as dcp
from showing import Shown
from small_versions import save

from ftrain.checkpoint.protocol.lineage import next_fence
from ftrain.checkpoint.protocol.marks import Marks, unsound_after
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lock import held_versions
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.object_store.remote_copies import RemoteCopies, fetch_newest
from ftrain.runtime.dcp import FtrainReader, FtrainWriter


@pytest.fixture
def shown(capsys):
    return Shown(capsys)


@pytest.fixture
def store(tmp_path):
    store = DurableStore(tmp_path / "checkpoints")
    for step in (10, 20, 30, 40):
        save(store, 1, step, rows=8)
    return store


def steps(store):
    return [version.step for version in store.versions()]


def marked(store):
    return {one.version.key: one.mark.kind for one in store.survey().marked}


def resume(store, *new_steps):
    """What a launch does: a new generation from the newest checkpoint, which keeps one."""
    fence = store.survey().fence + 1
    store.begin_fence(fence, "run", store.versions()[0].version)
    for step in new_steps:
        save(store, fence, step, rows=8)
        store.sweep(Retention(1), "run")


def mark_after(store, step):
    epoch = store.survey().fence
    store.add_marks(Marks(unsound_after(step, epoch, store.fences().values(), "bad values")))


def test_unsound_checkpoints_are_shown_passed_over_and_do_not_count(shown, store, tmp_path):
    mark_after(store, 20)
    save(store, 1, 50, rows=8)  # published after the mark
    assert shown("list", store.name)[1].count("unsound: bad values") == 3
    assert "not used: step 50 is unsound" in shown("show", store.name)[1]
    assert "unsound: bad values" in shown("show", store.name, "--step", 30)[1]
    assert "2 of 5 checkpoints are intact" in shown("verify", store.name)[1]
    assert shown("export", "--to", "torch", store.name, tmp_path / "out.pt")[0] == 0
    assert torch.load(tmp_path / "out.pt", weights_only=True)["scale"] == 20
    assert shown("prune", store.name, "--keep-last", 1)[0] == 0
    store.sweep(Retention(1), "run")
    assert (steps(store), marked(store)) == ([20], {(1, 50): "unsound"})
    resume(store, 30)
    assert (steps(store), marked(store)) == ([30], {})


def test_a_pin_keeps_the_newest_checkpoint_up_to_a_step(store):
    store.sweep(Retention(1, pins=(29, 5)), "run")
    assert steps(store) == [40, 20]


def test_a_rollback_outlasts_retention_and_can_be_undone(shown, store):
    code, text = shown("rollback", store.name, "--step", 20, "--skip", "25:28")
    assert code == 0
    assert "steps 30, 40" in text
    assert "the 3 batches of steps 25 to 27" in text
    assert steps(store) == [20, 10]
    resume(store, 25, 35, 45)
    mark_after(store, 44)
    resume_points = {(1, 30): "set aside", (1, 40): "set aside", (3, 45): "unsound"}
    assert marked(store) == resume_points
    assert "is unsound" in shown.refused("rollback", store.name, "--step", 45)
    assert shown("rollback", store.name, "--step", 40)[0] == 0
    assert steps(store) == [40, 30]
    assert shown("rollback", store.name, "--step", 30)[0] == 0
    assert shown("prune", store.name, "--marked")[0] == 0
    assert (steps(store), marked(store)) == ([30], {})


def test_the_printed_undo_holds_after_the_step_is_trained_again(shown, store):
    undo = shown("rollback", store.name, "--step", 20)[1].split("ftrain checkpoints ")[1].split()
    resume(store, 40)
    assert "generation 1 or 3: choose" in shown.refused("rollback", store.name, "--step", 40)
    assert shown(*undo)[0] == 0
    assert store.find().key == (1, 40)
    assert marked(store)[3, 40] == "set aside"


def test_bad_requests_change_nothing(shown, store):
    for arguments, words in (
        (["--step", 25], "it has steps 10, 20, 30, 40"),
        (["--step", 20, "--skip", "25:25"], "no range of steps"),
        (["--step", 20, "--skip", "25"], "no range of steps"),
        (["--step", 20, "--skip", "15:25"], "begins before step 20"),
    ):
        assert words in shown.refused("rollback", store.name, *arguments)
    with held_versions(store.directory, ""):
        assert "stop the job" in shown.refused("rollback", store.name, "--step", 20)
    assert store.marks() == Marks()


def test_a_crash_leaves_the_run_usable_and_damaged_marks_are_not_ignored(shown, store):
    (store.directory / "marks.json.new").write_text('{"form')
    assert steps(store)[0] == 40
    assert shown("rollback", store.name, "--step", 20)[0] == 0
    small_versions.flip(store.directory / "marks.json", 80)
    with pytest.raises(RunDirectoryError, match="must not be resumed"):
        store.versions()


@pytest.mark.parametrize("seed", range(30))
def test_a_rollback_shows_exactly_the_ancestors_of_its_target(seed):
    rng = random.Random(seed)
    marks, fences, parents, tip, fence = Marks(), [], {}, None, 0
    for _ in range(6):
        fence += 1
        fences.append(next_fence(fence, tip, [*fences, *marks.fences.values()]))
        for _ in range(rng.randint(1, 3)):
            version = VersionId(fence, (tip.step if tip else 0) + rng.randint(1, 9))
            parents[version], tip = tip, version
        history = [version for version in parents if fences[-1].shows(version)]
        fence, tip = fence + 1, rng.choice(list(parents))
        marks = marks.rolled_back(fence, tip, fences, history)
        ancestors, at = set(), tip
        while at is not None:
            ancestors.add(at)
            at = parents[at]
        for version in parents:
            in_history = marks.rollback.shows(version)
            assert in_history == (version in ancestors)
            assert (marks.of(version, in_history=in_history) is None) == in_history


@pytest.mark.slow
def test_marks_reach_the_object_store_and_a_fresh_machine(shown, tmp_path):
    config = CheckpointConfig(remote=f"file://{tmp_path}/store", remote_keep_last=3)
    store, fresh, said = DurableStore(tmp_path / "here"), DurableStore(tmp_path / "fresh"), []

    async def story():
        hooks = {"on_copied": said.append, "on_failed": print, "on_told": said.append}
        copies = RemoteCopies(config, store, "run", **hooks)
        for step in (10, 20, 30):
            save(store, 1, step, rows=8)
            assert await copies.copy_newest()
        await copies.close()
        mark_after(store, 20)
        assert shown("rollback", store.name, "--step", 10)[0] == 0
        await fetch_newest(config, store, said.append)  # the newer copies don't undo it
        await fetch_newest(config, fresh, said.append)

    asyncio.run(story())
    assert steps(store) == steps(fresh) == [10]
    assert shown("prune", config.remote, "--keep-last", 1)[0] == 0
    kinds = [
        one["mark"] and one["mark"]["kind"] for one in shown.told("list", config.remote)["versions"]
    ]
    assert kinds == ["unsound", "set aside", None]
    assert shown("rollback", config.remote, "--step", 20)[0] == 0
    shutil.rmtree(fresh.directory)
    asyncio.run(fetch_newest(config, fresh, said.append))
    assert steps(fresh) == [20]


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_the_dcp_writer_keeps_the_last_finite_checkpoint_and_verify_names_the_tensor(
    shown, tmp_path, dtype
):
    for step, value in enumerate([1.0, torch.finfo(dtype).max, -torch.inf, torch.nan], start=1):
        state = {"w": torch.tensor([0, value], dtype=dtype), "mask": torch.full((3,), -torch.inf)}
        dcp.save(state, storage_writer=FtrainWriter(tmp_path, step, keep_last=2))
    dcp.load(state, storage_reader=FtrainReader(tmp_path))
    assert state["w"][1] == torch.finfo(dtype).max
    assert steps(DurableStore(tmp_path)) == [2, 1]
    code, text = shown("verify", tmp_path)
    assert (code, text.count("has NaN or infinity in w:"), "mask" in text) == (1, 2, False)
