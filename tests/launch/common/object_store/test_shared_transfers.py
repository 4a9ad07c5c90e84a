"""Uploads and downloads that the nodes share, also when one of them is lost or fails."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from ftrain.checkpoint.formats.manifest import FileRecord
from ftrain.checkpoint.remote.protocol.messages import StoreFile
from ftrain.comms.errors import StoreRefusedError
from ftrain.configs.schema import CheckpointConfig, DetectionConfig, FtrainConfig
from ftrain.launch.common.object_store import shared_transfer
from ftrain.launch.common.object_store.shared_transfer import (
    COORDINATOR,
    Transfer,
    assist,
    lead,
    read_transfer,
)
from ftrain.launch.common.object_store.upload_orders import (
    UploadCancel,
    UploadHeartbeat,
    UploadResult,
)
from ftrain.launch.coordinator.upload_dispatch import UploadDispatcher, divide


def objects(ranks: Sequence[int]) -> tuple[StoreFile, ...]:
    return tuple(StoreFile(rank, 1, "") for rank in ranks)


async def move(ranks: Sequence[int]) -> tuple[StoreFile, ...]:
    return objects(ranks)


def ranks_by_node(done: dict[int, list[StoreFile]]) -> dict[int, list[int]]:
    return {node: sorted(file.rank for file in files) for node, files in done.items()}


def test_parts_are_equal_although_files_are_not() -> None:
    files = [FileRecord(rank, 1000 if rank % 8 == 0 else 1, "") for rank in range(8192)]
    parts = divide(files, range(1024))
    assert {sum(file.nbytes for file in part) for part in parts.values()} == {1007}
    assert sorted(file.rank for part in parts.values() for file in part) == list(range(8192))


def dispatch(behaviours: Sequence[str], here=move) -> tuple[dict[int, list[int]], list[str]]:
    """Upload twelve equal files with agents that behave so; who did what, and the warnings."""
    config = FtrainConfig(
        checkpoint=CheckpointConfig(remote="s3://key:secret@bucket/run"),
        detection=DetectionConfig(node_lease_s=0.05),
    )
    files = [FileRecord(rank, 1, "") for rank in range(12)]
    version = SimpleNamespace(key=(1, 5), step=5, manifest=SimpleNamespace(files=files))
    warnings, cancelled = [], []

    def send(node: int, order) -> None:
        assert "secret" not in str(order)
        if isinstance(order, UploadCancel):
            cancelled.append(node)
        elif behaviours[node] == "works":
            dispatcher.hear(node, UploadHeartbeat(order.order))
            dispatcher.hear(node, UploadResult(order.order, objects(order.ranks)))
        elif behaviours[node] != "lost":
            dispatcher.hear(node, UploadResult(order.order, error=behaviours[node]))

    nodes = range(len(behaviours))
    job = SimpleNamespace(config=config)
    dispatcher = UploadDispatcher(job, send, lambda: nodes, warnings.append)
    done = ranks_by_node(asyncio.run(dispatcher.upload(version, here)))
    assert sorted(rank for ranks in done.values() for rank in ranks) == list(range(12))
    dispatcher.hear(0, UploadHeartbeat(7))
    assert cancelled == [0]
    return done, warnings


@pytest.mark.parametrize(
    ("behaviours", "counts", "warned"),
    [
        (["works"] * 3, {0: 4, 1: 4, 2: 4}, 0),
        (["works", "lost", "works"], {0: 6, 2: 6}, 1),
        (["works", "", "works"], {0: 6, 2: 6}, 0),
        (["works", "no credentials", "works"], {0: 4, 2: 4, COORDINATOR: 4}, 1),
        (["lost"] * 3, {COORDINATOR: 12}, None),
        (["works"], {COORDINATOR: 12}, 0),
    ],
)
def test_every_file_is_uploaded_once(behaviours: list[str], counts: dict, warned: int) -> None:
    done, warnings = dispatch(behaviours)
    assert {node: len(ranks) for node, ranks in done.items()} == counts
    assert warned is None or len(warnings) == warned


def test_an_error_on_all_nodes_fails_the_upload() -> None:
    async def refused(ranks: Sequence[int]) -> None:
        raise StoreRefusedError("refused")

    with pytest.raises(StoreRefusedError):
        dispatch(["refused"] * 3, refused)


@pytest.mark.parametrize("helper", ["works", "fails", "dies"])
def test_the_leader_takes_over_what_a_helper_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, helper: str
) -> None:
    monkeypatch.setattr(shared_transfer, "POLL_S", 0.01)
    monkeypatch.setattr(shared_transfer, "HEARTBEAT_S", 1000)
    monkeypatch.setattr(shared_transfer, "SILENT_S", 0.05 if helper == "dies" else 1000)
    plan = Transfer(upload=False, place="", fence=1, step=5, world_size=5, hosts=2)

    async def run() -> dict[int, list[StoreFile]]:
        leading, helping = asyncio.Event(), asyncio.Event()

        async def by_leader(ranks: Sequence[int]) -> tuple[StoreFile, ...]:
            leading.set()
            await helping.wait()
            return objects(ranks)

        async def by_helper(ranks: Sequence[int]) -> tuple[StoreFile, ...]:
            helping.set()
            if helper == "fails":
                raise StoreRefusedError("refused")
            await asyncio.sleep(1000 if helper == "dies" else 0)
            return objects(ranks)

        leader = asyncio.ensure_future(lead(tmp_path, plan, 0, by_leader))
        await leading.wait()
        while (announced := read_transfer(tmp_path)) is None:
            await asyncio.sleep(0.001)
        task = asyncio.ensure_future(assist(tmp_path, announced, 1, by_helper))
        done = await leader
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return done

    done = ranks_by_node(asyncio.run(run()))
    assert done.keys() == ({0, 1} if helper == "works" else {0})
    assert sorted(rank for ranks in done.values() for rank in ranks) == list(range(5))
    assert read_transfer(tmp_path).finished
    assert os.listdir(tmp_path) == ["transfer.json"]


def test_a_helper_finds_no_work_while_the_claims_are_removed(tmp_path, monkeypatch):
    moved, remove = [], os.rmdir

    async def move(ranks):
        moved.extend(ranks)
        return objects(ranks)

    def help_and_remove(path):
        asyncio.run(assist(tmp_path, read_transfer(tmp_path), 1, move))
        remove(path)

    monkeypatch.setattr(os, "rmdir", lambda path, **_: help_and_remove(path))
    plan = Transfer(upload=False, place="", fence=1, step=5, world_size=5, hosts=2)
    asyncio.run(lead(tmp_path, plan, 0, move))
    assert sorted(moved) == list(range(5))
    assert os.listdir(tmp_path) == ["transfer.json"]
