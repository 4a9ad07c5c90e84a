"""Shares a download or an upload among hosts while the job has no coordinator: before and after it.

They meet in the checkpoint directory.  The leader announces the transfer in ``transfer.json``, and
every host claims batches of ranks by creating a file.  Each rewrites its file as a heartbeat, and
the leader takes over a claim that stops changing.  Files are moved idempotently, so it is harmless
if two hosts move the same batch.  Only the leader publishes.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from ftrain.checkpoint.file_io.directory import fresh_name
from ftrain.checkpoint.remote.protocol.messages import StoreFile
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import off_loop
from ftrain.comms.wire import BAD_INPUT

COORDINATOR = -1  # in place of a node: the process that publishes
FilesByNode = dict[int, list[StoreFile]]
Move = Callable[[Sequence[int]], Awaitable[Sequence[StoreFile]]]  # the files of these ranks

POLL_S = 0.2
HEARTBEAT_S = 1.0
SILENT_S = 15.0
_PLAN = "transfer.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """The content of ``transfer.json``."""

    upload: bool
    place: str  # without secrets
    fence: int
    step: int
    world_size: int
    hosts: int
    token: int = 0  # names the folder of the claims
    beat: int = 0
    finished: bool = False

    @property
    def batches(self) -> int:
        """The number of batches: one per host, but no more than there are ranks."""
        return min(self.hosts, self.world_size)

    def ranks(self, batch: int) -> range:
        """Consecutive ranks, because a node's files together are as large as another node's."""
        size, count = self.world_size, self.batches
        return range(batch * size // count, (batch + 1) * size // count)


@dataclass(frozen=True, slots=True)
class _Claim:
    node: int
    beat: int = 0
    files: tuple[StoreFile, ...] = ()  # when it is done


def read_transfer(directory: Path) -> Transfer | None:
    """The newest announcement, whose leader may be gone."""
    with suppress(OSError, *BAD_INPUT):
        return msgspec.json.decode((directory / _PLAN).read_bytes(), type=Transfer)
    return None


async def lead(directory: Path, transfer: Transfer, node: int, move: Move) -> FilesByNode:
    """Move all files, with whichever hosts help; raises what ``move`` raises here."""
    if transfer.batches == 1:
        return {node: list(await move(range(transfer.world_size)))}
    transfer = replace(transfer, token=secrets.randbits(60))
    claims = _Claims(directory, transfer, node)
    await off_loop(claims.create)
    try:
        async with _heartbeat(directory / _PLAN, lambda beat: replace(transfer, beat=beat)):
            return await _collect(claims, move)
    finally:
        await off_loop(claims.finish)


async def assist(directory: Path, transfer: Transfer, node: int, move: Move) -> int:
    """Move unclaimed batches; returns the bytes in the store, and raises what ``move`` raises."""
    claims, nbytes = _Claims(directory, transfer, node), 0
    while (batch := await off_loop(claims.take)) is not None:
        path = claims.path(batch)
        try:
            async with _heartbeat(path, lambda beat: _Claim(node, beat)):
                files = tuple(await move(transfer.ranks(batch)))
        except BaseException:  # whatever it was: the leader need not wait for this host
            with suppress(OSError):
                path.unlink()
            raise
        await off_loop(_write, path, _Claim(node, files=files))
        nbytes += sum(file.nbytes for file in files)
    return nbytes


async def _collect(claims: _Claims, move: Move) -> FilesByNode:
    done: FilesByNode = {}
    missing = set(range(claims.transfer.batches))
    seen: dict[int, tuple[_Claim | None, float]] = {}
    while missing:
        batch = await off_loop(claims.take)
        if batch not in missing:
            batch, found = None, await off_loop(claims.read, sorted(missing))
            for number, claim in found.items():
                if claim is not None and claim.files:
                    done.setdefault(claim.node, []).extend(claim.files)
                    missing.remove(number)
                elif number not in seen or seen[number][0] != claim:
                    seen[number] = claim, time.monotonic()
                elif claim is None or time.monotonic() - seen[number][1] > SILENT_S:
                    batch = number
        if batch is not None:
            done.setdefault(claims.node, []).extend(await move(claims.transfer.ranks(batch)))
            missing.remove(batch)
        elif missing:
            await asyncio.sleep(POLL_S)
    return done


class _Claims:
    """The folder of one transfer's claims.  Calls block; a failing disk only prevents sharing."""

    def __init__(self, directory: Path, transfer: Transfer, node: int) -> None:
        self.transfer, self.node = transfer, node
        self._directory = directory
        self._folder = directory / f"transfer-{transfer.token}"

    def path(self, batch: int) -> Path:
        return self._folder / str(batch)

    def create(self) -> None:
        with suppress(OSError):
            self._remove_folders()
            self._folder.mkdir(parents=True)

    def finish(self) -> None:
        with suppress(OSError):
            self._remove_folders()
            _write(self._directory / _PLAN, replace(self.transfer, finished=True))

    def take(self) -> int | None:
        with suppress(OSError):
            taken = set(os.listdir(self._folder))
            free = [batch for batch in range(self.transfer.batches) if str(batch) not in taken]
            for batch in random.Random().sample(free, len(free)):
                with suppress(FileExistsError), self.path(batch).open("xb") as file:
                    file.write(msgspec.json.encode(_Claim(self.node)))
                    return batch
        return None

    def read(self, batches: Sequence[int]) -> dict[int, _Claim | None]:
        found: dict[int, _Claim | None] = dict.fromkeys(batches)
        for batch in batches:
            with suppress(OSError, *BAD_INPUT):
                found[batch] = msgspec.json.decode(self.path(batch).read_bytes(), type=_Claim)
        return found

    def _remove_folders(self) -> None:
        """Rename, then delete the claim folders: a removed claim would look like a free batch."""
        for folder in list(strict_path.glob(self._directory, "transfer-[0-9]*")):
            with suppress(OSError):
                folder = folder.rename(folder.with_suffix(".old"))
            shutil.rmtree(folder, ignore_errors=True)


@asynccontextmanager
async def _heartbeat(path: Path, content: Callable[[int], object]) -> AsyncIterator[None]:
    """Rewrite a file while the block runs, and not after it."""
    over = asyncio.Event()

    async def beat() -> None:
        for number in itertools.count(1):
            await off_loop(_write, path, content(number))
            with suppress(TimeoutError):
                await asyncio.wait_for(over.wait(), HEARTBEAT_S)
                return

    task = asyncio.ensure_future(beat())
    try:
        yield
    finally:
        over.set()
        await task


def _write(path: Path, content: object) -> None:
    with suppress(OSError):
        write_atomically(path, msgspec.json.encode(content), fresh_name(path))
