"""A rank waits for its snapshot manager as long as the manager's work advances."""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from ftrain.comms.errors import PeerLostError, StateError
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.transport import local
from ftrain.snapshot import client, memory, progress
from ftrain.snapshot.protocol.messages import ClientWelcome, RequestRefused, Working

SILENCE_S = 1.0


def serve(listener, reports, answer):
    """A manager that needs several times the limit of silence for one request."""
    with local.accept_local(listener) as sock:
        sock.settimeout(30)
        sock.send(ClientWelcome(sock.receive()[0].request))
        request = sock.receive()[0].request
        for _ in range(reports):
            time.sleep(SILENCE_S / 10)
            sock.send(Working(request))
        if answer:
            sock.send(RequestRefused(request, "the answer"))
        with pytest.raises(PeerLostError):
            sock.receive()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reports", "answer", "error"), [(20, True, StateError), (2, False, PeerLostError)]
)
def test_only_silence_ends_the_wait(tmp_path, monkeypatch, reports, answer, error):
    monkeypatch.setattr(client, "SILENCE_S_MAX", SILENCE_S)
    path, heard = str(tmp_path / "socket"), []
    with local.listen_local(path) as listener, ThreadPoolExecutor(1) as pool:
        manager = pool.submit(serve, listener, reports, answer)
        with closing(client.SnapshotClient(path, rank=0, world_size=1, epoch=1, node=0)) as rank:
            rank.on_progress = lambda: heard.append(None)
            with pytest.raises(error):
                rank.open(VersionId(1, 1))
        manager.result()
    assert len(heard) == reports


def test_progress_is_reported_only_after_work(monkeypatch):
    monkeypatch.setattr(progress, "REPORT_S", 0.001)
    monkeypatch.setattr(memory, "_ALLOCATION_BYTES", 4096)
    work, reports = progress.Progress(), []

    async def scenario():
        with work.reported(lambda: reports.append(work.count)):
            await asyncio.sleep(0.02)
            region = memory.Region.create("ftrain-test", 10_000, work.advance)
            assert os.fstat(region.fd).st_size == 10_000
            region.close()
            await asyncio.sleep(0.02)
        work.advance()
        await asyncio.sleep(0.02)

    asyncio.run(scenario())
    assert reports == [3]
