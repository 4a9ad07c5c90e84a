"""When the launcher uploads and downloads checkpoints, without a job."""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from small_versions import save

from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.client import StoreClient
from ftrain.checkpoint.remote.protocol.messages import StoreUpload
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.job import JobSpec
from ftrain.comms.monitoring.events import EventLog
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.cli import main
from ftrain.launch.common.object_store import remote_copies
from ftrain.launch.common.object_store.remote_copies import RemoteCopies, fetch_newest
from ftrain.launch.common.validation.joining import join_request

pytestmark = pytest.mark.slow


def copier(
    config: CheckpointConfig, here: DurableStore, run_id: str, said: list[str]
) -> RemoteCopies:
    return RemoteCopies(
        config,
        here,
        run_id,
        on_copied=lambda fields: said.append(f"copied {fields['step']}"),
        on_failed=lambda text, kind, again: said.append(text),
        on_told=said.append,
    )


def test_the_last_upload_and_the_first_download_run_at_normal_priority(tmp_path, monkeypatch):
    save(DurableStore(tmp_path / "here"), 1, 5)
    config = CheckpointConfig(remote=(tmp_path / "mounted").as_uri())
    ask, priorities, new = remote_copies._ask, set(), DurableStore(tmp_path / "new")

    async def watched(client, *arguments, **options):
        answer = await ask(client, *arguments, **options)
        priorities.add(os.getpriority(os.PRIO_PROCESS, client.pid))
        return answer

    monkeypatch.setattr(remote_copies, "_ask", watched)
    with closing(EventLog(tmp_path / "events.jsonl", 1 << 20)) as log:
        asyncio.run(remote_copies.copy_last(config, tmp_path / "here", "run", log, print))
    asyncio.run(fetch_newest(config, new, print))
    assert [version.step for version in new.versions()] == [5]
    assert priorities == {os.nice(0)}


def test_what_is_withdrawn_while_it_is_copied_is_not_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = DurableStore(tmp_path / "here")
    version = save(here, 1, 5)
    config = CheckpointConfig(remote=(tmp_path / "mounted").as_uri())
    said: list[str] = []
    ask = remote_copies._ask

    async def ask_and_withdraw(
        client: StoreClient, request: object, *rest: Any, **more: Any
    ) -> Any:
        answer = await ask(client, request, *rest, **more)
        if isinstance(request, StoreUpload):
            here.sweep(Retention(1), "run", active={version.key}, withdrawn={version.version})
        return answer

    async def copy() -> bool:
        copies = copier(config, here, "run", said)
        try:
            return await copies.copy_newest()
        finally:
            await copies.close()

    with monkeypatch.context() as patch:
        patch.setattr(remote_copies, "_ask", ask_and_withdraw)
        assert not asyncio.run(copy())
    assert "step 5 was deleted here while it was copied" in said[-1]
    assert not list((tmp_path / "mounted").rglob("5.json"))
    save(here, 1, 6)
    assert asyncio.run(copy()), said
    assert list((tmp_path / "mounted").rglob("6.json"))


def test_a_run_that_began_with_an_import_keeps_its_id(tmp_path: Path) -> None:
    torch.save({"w": torch.ones(3)}, tmp_path / "model.pt")
    tokens = ["checkpoints", "import", "--from", "torch", "model.pt", "run"]
    assert main([*tokens[:4], *(str(tmp_path / name) for name in tokens[4:])]) == 0
    config = CheckpointConfig(remote=(tmp_path / "mounted").as_uri())
    here = DurableStore(tmp_path / "run/checkpoints")
    here.begin_fence(2, "train-1", here.versions()[0].version)
    said: list[str] = []

    async def there_and_back() -> str:
        copies = copier(config, here, "train-1", said)
        assert await copies.copy_newest(), said
        await copies.close()
        return await fetch_newest(config, DurableStore(tmp_path / "new"), said.append)

    assert asyncio.run(there_and_back()) == "train-1", said
    assert [version.step for version in DurableStore(tmp_path / "new").versions()] == [0]


def test_hosts_that_join_need_no_store_and_hear_no_secret(tmp_path: Path) -> None:
    config = FtrainConfig(checkpoint=CheckpointConfig(remote="s3://key:secret@bucket/run"))
    job = JobSpec(
        run_id="run",
        secret="00",
        run_dir=str(tmp_path),
        config=config,
        argv=("train.py",),
        module=False,
        script_digest="",
        coordinator="",
        front_pid=0,
    )
    assert "secret@" not in str(join_request(job))
