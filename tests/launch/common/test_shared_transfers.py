"""Uploads and downloads that the nodes share, also when one of them is lost or fails."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from launching import Launch, launched, wait_for
from missing_calls import PLAIN_MOUNT, thread_without
from own_host import on_host
from remote_samples import segments_of
from s3_server import S3Server, free_port, gateway

from ftrain.checkpoint.formats.manifest import FileRecord
from ftrain.checkpoint.remote.protocol.messages import StoreFile
from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.comms.errors import StoreRefusedError
from ftrain.configs.schema import CheckpointConfig, DetectionConfig, FtrainConfig
from ftrain.launch.cli import main
from ftrain.launch.common import shared_transfer
from ftrain.launch.common.shared_transfer import COORDINATOR, Transfer, assist, lead, read_transfer
from ftrain.launch.common.upload_orders import UploadCancel, UploadHeartbeat, UploadResult
from ftrain.launch.coordinator.upload_dispatch import UploadDispatcher, divide
from ftrain.recovery.node_file import read_node_files

TRAINING = """
import os, time, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
layers = [torch.nn.Linear(256, 256) for _ in range(12)]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.utils.data.DataLoader(torch.randn(10_000, 256), batch_size=2)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=TOTAL)
for step, batch in session.steps():
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.3)
"""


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


@pytest.mark.soak
@pytest.mark.waits
def test_a_node_that_is_lost_during_an_upload_does_not_lose_it(
    s3: S3Server, tmp_path: Path
) -> None:
    requests: list[str] = []
    let_through = tmp_path / "let-through"

    def hold(method: str, path: str, headers: object) -> None:
        if method == "PUT" and ".seg" in path:
            requests.append(f"held {path}")
            wait_for(let_through.exists, 120)
        if method == "PUT":
            requests.append(path)

    with gateway(s3, "bucket/run", hold) as uri:
        options = ["--local-nodes", "3", f"checkpoint.remote={uri}", "checkpoint.keep_last=100"]
        options += ["checkpoint.durable_every_steps=3", "checkpoint.remote_every_steps=3"]
        with launched(
            tmp_path,
            TRAINING.replace("TOTAL", "4000"),
            *options,
            "detection.node_lease_s=5",
            lapses=("upload",),
        ) as launch:
            wait_for(lambda: len({line for line in requests if "held" in line}) == 3, 150)
            held_before = set(requests)
            agents = {node.node: node.agent_pid for node in read_node_files(launch.run_dir)}
            os.kill(agents[1], signal.SIGKILL)
            wait_for(lambda: len(launch.events("formation")) > 1, 90)
            let_through.touch()
            first = wait_for(lambda: launch.events("copied"), 90)[0]
            assert not launch.events("copy_failed")
    shares = dict(first["node_bytes"])  # the survivors' uploads have outlived their ranks
    assert (shares.keys(), sum(shares.values())) == ({0, 2}, first["bytes"])
    name = f"/bucket/run/{first['fence']}/{first['step']}"
    assert f"held {name}/rank0.seg" in held_before
    assert [line for line in requests if line.startswith(name)][-1] == f"{name}.json"
    assert main(["checkpoints", "verify", s3.uri("bucket/run")]) == 0


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator:
    """Starts two hosts on a mount without locks, hard links and fallocate."""
    monkeypatch.setenv(SECRET_VARIABLE, "correct horse battery staple, and more")
    (tmp_path / "train.py").write_text(TRAINING.replace("TOTAL", "3"))
    with ExitStack() as stack:
        thread = stack.enter_context(thread_without(PLAIN_MOUNT))

        def start(*options: str) -> list[Launch]:
            line = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
            pair = []
            for node in range(2):
                tokens = [*line, f"--node-rank={node}", *options]
                launch = thread.submit(Launch, tmp_path, *tokens, prefix=on_host(f"gpu{node}"))
                pair.append(stack.enter_context(launch.result()))
                if node == 0:  # so that the join timeout has to cover only the download
                    wait_for(lambda: "ftrain:" in pair[0].shown)
            return pair

        yield start


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.parametrize("named", [(), pytest.param(("--run-id=pair",), marks=pytest.mark.soak)])
def test_hosts_share_the_last_upload_and_a_long_download(
    s3: S3Server, tmp_path: Path, hosts, named: tuple[str, ...]
) -> None:
    join_s, delayed = 12, Counter()

    def delay(method: str, path: str, headers: object) -> None:
        if method in ("PUT", "GET") and path.endswith(".seg"):
            delayed[method, path] += 1
            if method == "PUT":  # until the other host has taken the other file
                wait_for(lambda: sum(verb == "PUT" for verb, _ in list(delayed)) > 1, 120)
            elif delayed[method, path] == 1 and not any((tmp_path / "run").rglob("*.seg")):
                time.sleep(join_s + 8)

    with gateway(s3, "bucket/run", delay) as uri:
        first, second = hosts(f"checkpoint.remote={uri}", *named)
        assert (first.wait(), second.wait()) == (0, 0), first.shown + second.shown
        assert "has no file locks" in first.shown
        assert dict(first.events("copied")[-1]["node_bytes"]).keys() == {0, 1}
        assert re.search(r"this host uploaded [\d.]+ MiB of step 3", second.shown)
        saved = segments_of(tmp_path / "run/checkpoints")
        shutil.rmtree(tmp_path / "run")
        delayed.clear()

        first, second = hosts(f"checkpoint.remote={uri}", f"launch.join_timeout_s={join_s}", *named)
        assert (first.wait(), second.wait()) == (0, 0), first.shown + second.shown
        assert re.search(r"this host downloaded [\d.]+ MiB of step 3", second.shown)
        assert "already complete at step 3" in first.shown
    assert saved.items() <= segments_of(tmp_path / "run/checkpoints").items()
