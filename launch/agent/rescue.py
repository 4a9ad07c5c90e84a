"""Saves the newest snapshot that the survivors can complete, when no coordinator comes back.

The checkpoint is published under the fence of the survivors' last generation, and nothing is
deleted.  If the coordinator was only cut off and has begun another generation, that generation's
fence hides the checkpoint unless it belongs to the same history.

The save may take any time while it advances.  The first manager passes its progress on to the
agents that wait there for the result, because their nodes must stay until the end.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from ftrain.checkpoint.destination import open_store
from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.checkpoint.remote.protocol.ownership import RENEW_EVERY_S
from ftrain.checkpoint.storage.claim import claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.ownership import Ownership
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.comms.errors import FtrainError, IncompleteError, StateError
from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodePlace, NodeReport, TransferKind, VersionId
from ftrain.comms.protocol.waits import TransferMeter, Wait, stall_limit
from ftrain.comms.transport.channel import Channel, Identity, connect
from ftrain.launch.common.checkpoints.restorable import restorable
from ftrain.launch.common.run_files.events import WaitEvent
from ftrain.launch.common.run_files.waits import WaitFile, WaitTracker
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.handover import plan_handover
from ftrain.recovery.protocol.membership.effects import Handover, PlanHandover
from ftrain.recovery.protocol.membership.saving import next_launch
from ftrain.snapshot.protocol.messages import Flush, FlushProgress, FlushRefused
from ftrain.snapshot.protocol.rescue import (
    RESCUE_S_MAX,
    RescueInventory,
    RescueRequest,
    RescueResult,
)

if TYPE_CHECKING:
    from ftrain.checkpoint.remote.bucket import BucketStore

_ANSWER_S = 30.0  # of every manager but the first, which may be serving another agent
_RELAY_EVERY_S = 1.0
_TRIES = 3  # snapshots, newest first


@dataclass(frozen=True, slots=True)
class _Survivor:
    place: NodePlace
    channel: Channel
    answer: RescueInventory | RescueResult


class Rescue:
    """One agent's attempt; ``report`` is its node's, and its ranks have ended."""

    def __init__(self, job: JobSpec, report: NodeReport, formation: Formation) -> None:
        self._job, self._report, self._formation = job, report, formation
        folder = job.config.checkpoint.dir
        self._claim = claim_of(folder, formation.launch) if formation.bucket is None else None
        self._connections = AsyncExitStack()
        self._loop = asyncio.get_running_loop()
        self._timeout = asyncio.timeout(RESCUE_S_MAX)
        self._writing: dict[int, tuple[TransferMeter, FlushProgress]] = {}  # by node
        self._relayed_s = 0.0

    @cached_property
    def _store(self) -> DurableStore:
        config = self._job.config
        launch = self._formation.launch
        access = BucketAccess.of(config)
        return open_store(config.checkpoint.dir, access, launch, self._formation.bucket)

    async def run(self) -> RescueResult:
        """Save, or wait for the agent that does.  Raises nothing."""
        try:
            async with self._connections, self._timeout:
                survivors = await self._find_survivors()
                for survivor in survivors:
                    if isinstance(survivor.answer, RescueResult):
                        return survivor.answer
                self._show_progress()
                self._connections.callback(self._loop.create_task(self._keep_prefix()).cancel)
                result = await self._save(survivors)
                await asyncio.gather(*(_tell(one.channel, result) for one in survivors))
            if result.saved and self._formation.bucket is not None:
                await self._release_prefix()
            return result
        except TimeoutError:
            return RescueResult(False, f"nothing was saved: no progress for {RESCUE_S_MAX:g} s")

    async def _keep_prefix(self) -> None:
        """Extend the job's lease on the bucket, so that the next job waits for this upload."""
        while self._formation.bucket is not None:
            with suppress(FtrainError):  # the upload reports it
                await off_loop(lambda: cast("BucketStore", self._store).remote.renew())
            await asyncio.sleep(RENEW_EVERY_S)

    async def _release_prefix(self) -> None:
        with suppress(FtrainError):  # the next job then waits for the lease to end
            await off_loop(cast("BucketStore", self._store).remote.ownership.release)

    def _extend_timeout(self) -> None:
        if not self._timeout.expired():
            self._timeout.reschedule(self._loop.time() + RESCUE_S_MAX)

    def _show_progress(self) -> None:
        file = WaitFile(Path(self._job.run_dir))

        def show(event: WaitEvent) -> None:
            file.record(event.data)
            if not event.data.ended:
                print(f"ftrain: {event.text}", file=sys.stderr, flush=True)

        task = self._loop.create_task(WaitTracker(show).follow(self._waits))
        self._connections.callback(file.close)
        self._connections.callback(task.cancel)

    def _waits(self) -> list[Wait]:
        transfers = {
            node: transfer
            for node, (meter, last) in self._writing.items()
            if (transfer := meter.sample(last.done_bytes, last.total_bytes, self._loop.time()))
        }
        wait = Wait("save", "the checkpoint to be written", limit=stall_limit(RESCUE_S_MAX))
        return [wait.with_slowest(transfers)] if transfers else []

    def _relay(self, progress: FlushProgress, channels: dict[int, Channel]) -> None:
        """Once the first manager has written its own part, it hears of the others' progress."""
        first, now_s = next(iter(channels)), self._loop.time()
        if first not in self._writing and now_s >= self._relayed_s + _RELAY_EVERY_S:
            self._relayed_s = now_s
            with suppress(FtrainError):
                channels[first].post(progress)

    async def _find_survivors(self) -> list[_Survivor]:
        """The first manager that answers acts as a lock between the agents."""
        places = iter((*self._formation.places, *self._formation.donors))
        for place in places:
            if first := await self._ask(place, None):
                break
        else:
            return []
        if isinstance(first.answer, RescueResult):
            return [first]
        others = await asyncio.gather(*(self._ask(place, _ANSWER_S) for place in places))
        return [first, *filter(None, others)]

    async def _ask(self, place: NodePlace, timeout_s: float | None) -> _Survivor | None:
        job, own = self._job, self._report
        if place.node == own.node:  # it may have been restarted since the last directive
            place = replace(place, smp_address=own.smp_address)
        identity = Identity(job.run_id, "agent", own.node, own.incarnation)
        with suppress(FtrainError, TimeoutError):
            channel = await connect(place.smp_address, identity, bytes.fromhex(job.secret))
            self._connections.callback(channel.close)
            async with asyncio.timeout(timeout_s):
                await channel.send(RescueRequest(self._formation.epoch))
                while isinstance(answer := await channel.receive(), FlushProgress):
                    self._extend_timeout()
            if isinstance(answer, RescueInventory | RescueResult):
                return _Survivor(place, channel, answer)
        return None

    async def _save(self, survivors: list[_Survivor]) -> RescueResult:
        channels = {one.place.node: one.channel for one in survivors}
        failed: set[VersionId] = set()
        why = "the nodes that can be reached hold no complete snapshot"
        claims = await off_loop(partial(Ownership, None, self._claim, begun=True))
        for _ in range(_TRIES if survivors else 0):
            try:
                plan = await off_loop(self._plan, claims, survivors, failed)
                if plan.version is None and claims.lost:
                    return RescueResult(False, claims.end_text(None))
                if plan.version is None:
                    why += f" ({plan.missing})" if plan.missing else ""
                    why += f"; {next_launch(plan.checkpoint)}"
                    return self._without_writing(plan.checkpoint, why)
                failed.add(plan.version)
                write = partial(self._write, plan.version, plan, channels)
                try:
                    await write(striped=True)
                except IncompleteError:  # the nodes divided the replicated state differently
                    await write(striped=False)
            except FtrainError as error:
                why = str(error)
            else:
                if claims.lost:
                    return RescueResult(False, claims.end_text(plan.version.step))
                text = f"the surviving nodes saved {plan.reason}; the same command resumes there"
                return RescueResult(True, text)
        return self._without_writing(None, why)

    def _without_writing(self, checkpoint: VersionId | None, why: str) -> RescueResult:
        committed = self._report.committed
        if checkpoint is not None and (committed is None or checkpoint.step >= committed.step):
            return RescueResult(True, f"step {checkpoint.step} is saved already")
        if committed is None:
            return RescueResult(False, "there is no snapshot to save")
        return RescueResult(False, f"the steps since the last checkpoint are lost: {why}")

    def _plan(
        self, claims: Ownership, survivors: list[_Survivor], failed: set[VersionId]
    ) -> Handover:
        formation, bad = self._formation, BadVersions()
        claims.settle()
        # During an outage of the bucket, a generation begins without its record.
        if claims.rescue is not None or formation.bucket is not None:
            run_id, parent = self._job.run_id, formation.restore.parent
            self._store.begin_fence(formation.epoch, run_id, parent, formation.seed)
        holdings = [(s.place, s.answer) for s in survivors if isinstance(s.answer, RescueInventory)]
        bad.withdraw({version for _, answer in holdings for version in answer.withdrawn})
        versions = {one.version for _, answer in holdings for one in answer.held}
        versions |= {one.version for _, answer in holdings for one in answer.parity}
        usable = {  # what is left of earlier generations may be of another history or size
            version
            for version in versions - failed
            if version.epoch == formation.epoch or version == formation.restore.parent
            if self._store.counts(formation.epoch, version)
        }
        reports = tuple(
            replace(
                self._report,
                node=place.node,
                smp_address=place.smp_address,
                held=tuple(one for one in answer.held if one.version in usable),
                parity=tuple(one for one in answer.parity if one.version in usable),
            )
            for place, answer in holdings
        )
        durable, recovery = restorable(self._store.survey()), self._job.config.recovery
        seats = tuple(place.node for place in formation.places)
        request = PlanHandover(formation.epoch, seats, reports, last=True)
        return plan_handover(request, durable, bad, recovery)[0]

    async def _write(
        self,
        version: VersionId,
        plan: Handover,
        channels: dict[int, Channel],
        *,
        striped: bool,
    ) -> None:
        fence, launch, tasks = self._formation.epoch, self._formation.launch, dict(plan.tasks)

        async def write(node: int) -> str:
            meter = TransferMeter(TransferKind.WRITE)
            self._writing[node] = meter, FlushProgress()
            try:
                order = Flush(version, fence, tasks[node], striped, launch, self._formation.bucket)
                await channels[node].send(order)
                while isinstance(answer := await channels[node].receive(), FlushProgress):
                    self._writing[node] = meter, answer
                    self._extend_timeout()
                    self._relay(answer, channels)
            except FtrainError as error:
                return f"node {node}: {error}"
            finally:
                del self._writing[node]
            return f"node {node}: {answer.reason}" if isinstance(answer, FlushRefused) else ""

        if problem := next(filter(None, await asyncio.gather(*map(write, tasks))), ""):
            raise StateError(f"step {version.step} could not be written: {problem}")
        publisher = Publisher(self._store, self._job.run_id)
        publish = partial(publisher.publish, lost_stages=plan.lost_stages)
        await off_loop(publish, fence, version, self._formation.world_size)


async def _tell(channel: Channel, result: RescueResult) -> None:
    with suppress(FtrainError):
        await channel.send(result)
    await channel.finish()
