"""Copies of durable versions in an object store: fetched before a run, made beside it, and the last
one behind it.

The files of all ranks lie in one directory that every host sees, so any host can move any of them.
The process that runs this module lets the other hosts do their parts, and then writes the manifest.
"""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.file_io.read_errors import exists
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.client import StoreClient, Watch
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.protocol.messages import (
    Answer,
    Request,
    StoreAskVersions,
    StoreBeginFences,
    StoreDone,
    StoreFetch,
    StoreFetchFences,
    StoreFetchFiles,
    StoreFile,
    StorePins,
    StorePublish,
    StoreSweep,
    StoreUpload,
    StoreUploaded,
    StoreVersion,
    StoreVersions,
)
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import CorruptionError, FtrainError, ObjectStoreError, StateError
from ftrain.comms.files.background import off_loop
from ftrain.comms.host.process import LAUNCHER_SIGNALS
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.checkpoints.direct_uploads import direct_retention
from ftrain.launch.common.object_store.shared_transfer import (
    COORDINATOR,
    FilesByNode,
    Move,
    Transfer,
    lead,
)
from ftrain.launch.common.run_files.events import CopiedEvent, CopyFailedEvent, write_event

_SMALL_S_MAX = 600.0  # for a request that moves no version
STALL_S = 300.0  # without progress
_QUIET_S = 2.0  # what takes longer is said
_MIB = 1 << 20

Say = Callable[[str], None]
Spread = Callable[[DurableVersion, Move], Awaitable[FilesByNode]]


class RemoteCopies:
    """Copies the newest durable version to the store, again and again.

    Args:
        config: where to, how often, how fast; ConfigError when the URI is none.
        durable: the versions.
        run_id: whose versions in the store may be removed.
        on_copied: told what was copied, as fields of an event.
        on_failed: told a message, and the kind of the error; ``again``: as the time before.
        on_told: told a message for each attempt that failed and is made again.
        spread: has all files uploaded, given a way to do it here; None: all are uploaded here.
        low_priority: whether the upload yields the CPU to training.
        owner: the job's token for the store.
    """

    def __init__(
        self,
        config: CheckpointConfig,
        durable: DurableStore,
        run_id: str,
        *,
        on_copied: Callable[[dict[str, object]], None],
        on_failed: Callable[[str, str, bool], None],
        on_told: Say,
        spread: Spread | None = None,
        low_priority: bool = True,
        owner: str = "",
    ) -> None:
        self._spread = spread or _all_here
        self.active: frozenset[VersionKey] = frozenset()  # being copied: not to be removed
        self.pins: Callable[[], Sequence[int]] = tuple  # as in Retention
        self.before_manifest: Callable[[], Awaitable[None]] | None = None
        self.failures: Counter[str] = Counter()  # by kind
        self._config = config
        self._durable = durable
        self._run_id = run_id
        self._on_copied = on_copied
        self._on_failed = on_failed
        self._client = store_client(config, on_told, low_priority=low_priority, owner=owner)
        self._copied: VersionKey | None = None
        self._pinned: frozenset[VersionKey] | None = None  # as the store was told last
        self._turn = 0  # of remote_every_steps: the newest that came
        self._due = asyncio.Event()
        self._began_s = -math.inf  # of the newest copy
        # A checkpoint that comes this much later is copied at once: on machines that may vanish,
        # and while checkpoints are far apart.
        self._gap_s = math.inf
        self._early_gap_s = math.inf
        self._running: asyncio.Task[Any] | None = None
        self._failed_pins: set[str] = set()
        self._unswept = False  # older copies could not be removed, last time
        self._failing = ""  # kind of the newest failure; "": the newest copy went well

    async def run(self, elapsed_s: float = 0.0) -> None:
        """Copy every ``checkpoint.remote_every_steps`` or ``remote_every_s``, until cancelled.

        ``elapsed_s`` of the first interval are over already.
        """
        self._running = asyncio.current_task()
        try:
            while True:
                left_s, elapsed_s = self._config.upload_every_s - elapsed_s, 0.0
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if self._config.remote_every_steps else left_s):
                        await self._due.wait()
                self._due.clear()
                self._began_s = time.monotonic()
                await self.copy_newest()
        finally:
            await self._client.close()

    def stop(self) -> None:
        """Cancel :meth:`run`.  A sweep may then delete the checkpoint that it was copying."""
        if self._running is not None:
            self._running.cancel()
        self.active = frozenset()

    def retry(self) -> None:
        """Copy the newest checkpoint now, unless one is being copied."""
        if not self.active:
            self._due.set()

    def published(self, step: int) -> None:
        """There is a new durable version: perhaps it is the turn of this one."""
        every = self._config.remote_every_steps
        if every and step // every != self._turn:
            self._turn = step // every
            self._due.set()
        if time.monotonic() - self._began_s > min(self._gap_s, self._early_gap_s):
            self._due.set()

    def expect_checkpoints(self, every_s: float) -> None:
        """Checkpoints are ``every_s`` apart: copy one at once if the next would miss the timer."""
        stretched = every_s > self._config.every_s
        self._early_gap_s = self._config.upload_every_s - every_s if stretched else math.inf

    def follow_checkpoints(self, every_s: float) -> None:
        """Copy a checkpoint as soon as it is published, about every ``every_s``."""
        # Checkpoints may have the same interval, and then come a little early or late.
        self._gap_s = 0.75 * every_s

    async def begin_fences(self) -> None:
        """Record in the store where this generation resumes from, which hides what an earlier one
        may still publish there.  Each copy does so too."""
        await self._guarded("recording a new generation", self._begin_fences())

    async def copy_newest(self) -> bool:
        """Copy the newest version, if it is not there; whether the newest one is there now."""
        return await self._guarded("the newest checkpoint", self._copy_newest())

    async def close(self) -> None:
        """End the process that copies."""
        await self._client.close()

    async def _guarded(self, what: str, work: Coroutine[Any, Any, None]) -> bool:
        try:
            await work
        except FtrainError as error:
            kind = type(error).__name__
            self.failures[kind] += 1
            again, self._failing = self._failing == kind, kind
            self._on_failed(f"{what} could not be copied: {error}", kind, again)
            return False
        self._failing = ""
        return True

    async def _begin_fences(self) -> None:
        request = StoreBeginFences(str(self._durable.directory))
        await _ask(self._client, request, StoreDone)

    async def _copy_newest(self) -> None:
        survey = await off_loop(self._durable.survey)
        versions = survey.versions
        if not versions or versions[0].key == self._copied:
            if (await off_loop(self._durable.marks)).marks:
                await self._begin_fences()  # they may be about copies
            if versions:
                await self._copy_pinned(survey)
            return
        version = versions[0]
        self.active = frozenset({version.key}) | survey.bests(())
        try:
            await self._begin_fences()
            await self._copy_pinned(survey, only_newer=True)
            began_s = time.monotonic()
            node_bytes = await self._copy(version)
        finally:
            self.active = frozenset()
        self._copied = version.key
        self._on_copied(
            {
                "fence": version.fence,
                "step": version.step,
                "place": self._client.name,
                "bytes": sum(node_bytes.values()),
                "node_bytes": sorted(node_bytes.items()),
                "took_s": round(time.monotonic() - began_s, 3),
                "behind_s": round(time.time() - version.manifest.written_s, 3),
            }
        )
        if await self._copy_pinned(survey):
            await self._sweep()

    async def _copy_pinned(
        self, survey: Survey[DurableVersion], *, only_newer: bool = False
    ) -> bool:
        """Copy the pins, and the older pinned or best checkpoints; whether the pins are there.

        ``only_newer``: only those that take the store's run further.  They go before the newest
        checkpoint, which counts on an earlier trainer's.  Older runs must not delay that one.
        """
        has_pins = False
        try:
            pinned = await off_loop(self._durable.pinned)
            pinned |= survey.bests(pinned)
            if pinned == self._pinned or (only_newer and not pinned):
                return True
            request = StorePins(str(self._durable.directory), upload=True)
            await _ask(self._client, request, StoreDone)
            has_pins = True
            wanted = [one for one in reversed(survey.versions[1:]) if one.key in pinned]
            is_complete = await self._copy_missing(wanted, only_newer=only_newer)
            self._pinned = pinned if is_complete and not only_newer else None
        except FtrainError as error:
            self._pin_failed("the pins", error)
        return has_pins

    async def _copy_missing(self, wanted: Sequence[DurableVersion], *, only_newer: bool) -> bool:
        if not wanted:
            return True
        held = await _ask(self._client, StoreAskVersions(), StoreVersions)
        there = {(one.fence, one.version.step) for one in held.versions}
        is_complete = True
        for version in wanted:
            if version.key in there or (only_newer and not (there and version.key > max(there))):
                continue
            try:
                await self._copy(version)
            except (CorruptionError, StateError) as error:  # the others may be intact
                self._pin_failed(f"the pinned checkpoint of step {version.step}", error)
                is_complete = False
        return is_complete

    def _pin_failed(self, what: str, error: FtrainError) -> None:
        again = what in self._failed_pins
        self._failed_pins.add(what)
        self._on_failed(f"{what} could not be copied: {error}", type(error).__name__, again)

    async def _sweep(self) -> None:
        """Delete older copies; where that is not allowed, the new one is there all the same."""
        keep_last, keep_every = self._config.remote_keep_last, self._config.remote_keep_every
        direct = direct_retention(self._config)
        sweep = StoreSweep(keep_last, keep_every, self._run_id, (), tuple(self.pins()), direct)
        try:
            await _ask(self._client, sweep, StoreDone)
        except FtrainError as error:
            kind, again = type(error).__name__, self._unswept
            self._unswept = True
            self._on_failed(f"older copies could not be removed: {error}", kind, again)
        else:
            self._unswept = False

    async def _copy(self, version: DurableVersion) -> dict[int, int]:
        """Returns the bytes of the objects that each node uploaded."""
        here = partial(upload_files, self._client, str(self._durable.directory), version.key)
        done = await self._spread(version, here)
        files = tuple(file for part in done.values() for file in part)
        manifest = version.manifest
        if self.before_manifest is not None:
            await self.before_manifest()
        if not await off_loop(exists, version.path):
            raise StateError(f"step {version.step} was deleted here while it was copied")
        publish = StorePublish(
            version.fence,
            version.version,
            manifest.run_id,
            manifest.topology,
            version.world_size,
            files,
            manifest.extra,
            str(self._durable.directory),
        )
        await _ask(self._client, publish, StoreDone)
        return {node: sum(file.nbytes for file in part) for node, part in done.items()}


async def fetch_newest(
    config: CheckpointConfig,
    durable: DurableStore,
    say: Say,
    hosts: int = 1,
    *,
    owner: str = "",
    withdrawn: Collection[VersionId] = (),
) -> str:
    """Put the newest version of the store that is whole into ``durable``, if it is newer than all
    that is whole there and of the same history.  The job's other ``hosts`` may help.

    Pinned checkpoints stay in the store, where the ranks read one if they need it.

    Returns:
        The id of the run whose history it is of; empty when nothing was fetched.

    Raises:
        CorruptionError: neither here nor there is a whole version, although there are some.
        FtrainError: the store can't be used, and nothing is here; or nothing can be put there.
    """
    here = await asyncio.to_thread(durable.versions)
    client = store_client(config, say, low_priority=False, owner=owner)
    try:
        run_id = await _fetch_newer(client, durable, say, hosts, withdrawn)
        await _ask(client, StorePins(str(durable.directory), upload=False), StoreDone)
        return run_id
    except ObjectStoreError as error:
        if not here:
            raise
        say(f"{error}; resuming from the local checkpoint, step {here[0].step}")
        return ""
    finally:
        await client.close()


async def list_uploads(
    config: CheckpointConfig, durable: DurableStore, say: Say, owner: str
) -> StoreVersions:
    """What the store holds, once it has the marks of ``durable``; raises ``FtrainError``."""
    client = store_client(config, say, low_priority=False, owner=owner)
    try:
        return await _ask(client, StoreAskVersions(str(durable.directory)), StoreVersions)
    finally:
        await client.close()


async def fetch_generations(config: CheckpointConfig, durable: DurableStore, say: Say) -> None:
    """Download the generations' records, but no checkpoint; raises ``FtrainError``."""
    client = store_client(config, say, low_priority=False)
    try:
        await _ask(client, StoreFetchFences(str(durable.directory)), StoreDone)
    finally:
        await client.close()


async def _fetch_newer(
    client: StoreClient,
    durable: DurableStore,
    say: Say,
    hosts: int,
    withdrawn: Collection[VersionId],
) -> str:
    held = await _ask(client, StoreAskVersions(str(durable.directory)), StoreVersions)
    here = await asyncio.to_thread(durable.versions)  # now with the store's marks
    for problem in held.problems:
        say(problem)
    lacks = f"step {here[0].step} is the newest whole one here" if here else "none is here"
    usable = [one for one in held.versions if one.version not in withdrawn]
    for version in usable:
        step, size = version.version.step, -(-version.nbytes // _MIB)
        if here and not _goes_beyond(version, here[0], durable):
            continue
        say(f"checkpoints: {lacks}, step {step} comes from {client.name} ({size} MiB)")
        try:
            await _download(client, durable.directory, version, hosts)
        except CorruptionError as error:
            say(str(error))
            continue
        # The version may be of another run: one that was imported, which this run began with.
        records = await asyncio.to_thread(durable.fence_files)
        return records[-1].run_id if records else version.run_id  # damaged ones do not come
    if not here and (usable or held.problems):
        raise CorruptionError(
            f"no checkpoint in {client.name} is intact: repair it, or start over with"
            " checkpoint.remote= at another place"
        )
    if not here:  # epochs go on from those that were said there
        await _ask(client, StoreFetchFences(str(durable.directory)), StoreDone)
    return ""


async def _download(client: StoreClient, folder: Path, version: StoreVersion, hosts: int) -> None:
    key = version.fence, version.version.step
    transfer = _transfer(False, client.name, key, version.world_size, hosts)
    done = await lead(folder, transfer, 0, partial(download_files, client, str(folder), key))
    files = tuple(file for part in done.values() for file in part)
    await _ask(client, StoreFetch(str(folder), *key, files), StoreDone)


def _transfer(upload: bool, place: str, key: VersionKey, world_size: int, hosts: int) -> Transfer:
    return Transfer(
        upload=upload, place=place, fence=key[0], step=key[1], world_size=world_size, hosts=hosts
    )


def _goes_beyond(copied: StoreVersion, here: DurableVersion, durable: DurableStore) -> bool:
    """Whether a version in the store is a later one of the same history."""
    key = (copied.fence, copied.version.step)
    same = copied.run_id == here.manifest.run_id
    return same and key > here.key and durable.counts(copied.fence, copied.version)


async def copy_last(
    config: CheckpointConfig,
    folder: Path,
    run_id: str,
    events: EventLog,
    say: Say,
    *,
    hosts: int = 1,
    node: int = 0,
    source: Path | None = None,
    owner: str = "",
) -> None:
    """Copy the newest version once the run is over, within ``checkpoint.remote_end_s``; Ctrl-C
    ends it as well.  The job's other ``hosts`` may help this one, which is ``node``.
    ``source``: the path to ``folder`` through the job's claim."""
    loop = asyncio.get_running_loop()

    def copied(fields: dict[str, object]) -> None:
        notice_timer.cancel()  # what is left is to remove older ones
        write_event(events, msgspec.convert(fields, CopiedEvent))
        say(f"step {fields['step']} was copied to {fields['place']}")

    def failed(text: str, kind: str, again: bool) -> None:
        write_event(events, CopyFailedEvent(text=text, reason=kind))
        say(text)

    async def spread(version: DurableVersion, here: Move) -> FilesByNode:
        transfer = _transfer(True, name, version.key, version.world_size, hosts)
        return await lead(folder, transfer, node, here)

    copies = RemoteCopies(
        replace(config, remote_bytes_per_s_max=config.remote_bytes_per_s_max / min(2, hosts)),
        DurableStore(source or folder),
        run_id,
        on_copied=copied,
        on_failed=failed,
        on_told=say,
        spread=spread,
        low_priority=False,
        owner=owner,
    )
    name = place_name(config.remote)
    limit = f"up to {config.remote_end_s:g} s (checkpoint.remote_end_s)"
    notice_timer = loop.call_later(
        _QUIET_S, say, f"copying the last checkpoint to {name}, {limit}; Ctrl-C skips the copy"
    )
    try:
        await until_stopped(copies.copy_newest(), config.remote_end_s)
    except TimeoutError:
        say(
            f"the last checkpoint was not copied within {config.remote_end_s:g} s: run again, or"
            " give it longer with checkpoint.remote_end_s"
        )
    except asyncio.CancelledError:
        say("the last checkpoint was not copied: stopped")
    finally:
        notice_timer.cancel()
        await copies.close()


async def until_stopped(work: Coroutine[Any, Any, object], timeout_s: float) -> None:
    """Run ``work``; raises TimeoutError, or CancelledError at Ctrl-C.

    The other stop signals are ignored until the event loop closes: a scheduler repeats them, and
    kills the job when it must.
    """
    loop = asyncio.get_running_loop()
    task = loop.create_task(work)
    for number in LAUNCHER_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # nohup, or a background job
            loop.add_signal_handler(number, task.cancel if number == signal.SIGINT else _ignore)
    try:
        async with asyncio.timeout(timeout_s):
            await task
    finally:
        loop.remove_signal_handler(signal.SIGINT)


def _ignore() -> None:
    """Let the upload go on."""


def store_client(
    config: CheckpointConfig,
    on_told: Say,
    watch: Watch | None = None,
    *,
    low_priority: bool = True,
    owner: str = "",
) -> StoreClient:
    """A client of ``checkpoint.remote``; the other arguments are :class:`StoreClient`'s."""
    limits = Limits(bytes_per_s=config.remote_bytes_per_s_max, threads=config.copy_streams)
    return StoreClient(
        config.remote, limits, on_told, watch, low_priority=low_priority, owner=owner
    )


async def upload_files(
    client: StoreClient, directory: str, key: VersionKey, ranks: Sequence[int]
) -> tuple[StoreFile, ...]:
    """Upload some ranks' files of a checkpoint; returns the records of their objects."""
    request = StoreUpload(directory, *key, tuple(ranks))
    try:
        return (await _ask(client, request, StoreUploaded, moves=True)).files
    except FtrainError:
        await client.close()  # frees the buffers of abandoned uploads
        raise


async def download_files(
    client: StoreClient, directory: str, key: VersionKey, ranks: Sequence[int]
) -> tuple[StoreFile, ...]:
    """Download some ranks' files of a checkpoint; returns the records of the local files."""
    request = StoreFetchFiles(directory, *key, tuple(ranks))
    return (await _ask(client, request, StoreUploaded, moves=True)).files


async def _all_here(version: DurableVersion, here: Move) -> FilesByNode:
    return {COORDINATOR: list(await here(range(version.world_size)))}


async def _ask[T: Answer](
    client: StoreClient, request: Request, kind: type[T], *, moves: bool = False
) -> T:
    """The answer; ``moves``: a version is moved, which takes as long as it takes."""
    deadline_s = math.inf if moves else _SMALL_S_MAX
    answer = await client.ask(request, deadline_s, stall_s=STALL_S if moves else None)
    if not isinstance(answer, kind):
        raise ObjectStoreError(f"{client.name} answered with a {type(answer).__name__}")
    return answer
