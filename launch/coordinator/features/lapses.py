"""Feeds the lapse rule with the nodes' reports, announces lapses, and orders their repair."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Self

from ftrain.checkpoint.interval import Interval
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import (
    MemoryLevel,
    NodeReport,
    Notice,
    Repair,
    RepairOrder,
    RestoreLevel,
    VersionId,
)
from ftrain.comms.timers import sleep_aligned
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.object_store.remote_copies import RemoteCopies
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.observations import Observed
from ftrain.launch.reporting.lapses import lapse_text
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.lapses import FINAL, Copies, Lapse, Tier, TierWatch, next_repair
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase

_LOOK_S = 0.25
_STEADY_LOOK_S = 0.5
_FROM_SNAPSHOTS = (RestoreLevel.MEMORY, RestoreLevel.PARITY)
# A checkpoint is ordered for a step this many updates ahead of the ranks.
_LEAD_UPDATES = 4
# After this many updates, ranks that heard of the order late have taken its snapshot too.
_RETRY_UPDATES = 16
# Slow rates per node, for copies whose duration is not measured, or not yet.
_MEMORY_BYTES_PER_S = 1e9
_TRANSFER_BYTES_PER_S = 5e7
# A snapshot is assumed to take this long until its memory is allocated and its size is known.
_ALLOCATION_S = 20.0


class JobLapses(JobFeature):
    """Watches all tiers.  ``announce`` has to fold each notice into ``observed``.

    ``directory`` holds the checkpoints, ``save`` requests one, and ``send`` reaches a node's agent.
    """

    def __init__(
        self,
        config: FtrainConfig,
        machine: Membership,
        summary: RunSummary,
        directory: Path,
        uploads: RemoteCopies | None,
        *,
        announce: Callable[[Notice], None],
        send: Callable[[int, object], None],
        save: Callable[[], None],
        observed: Observed,
    ) -> None:
        assert summary.latest is not None
        self._config = config
        self._machine = machine
        self._directory = directory
        self._bucket: DurableStore | None = None
        self._account = summary.latest.account
        self._observed = observed
        self._uploads = uploads
        self._announce = announce
        self._send = send
        self._save = save
        open_lapses = self._observed.current.lapses
        self._watches = {tier: TierWatch(tier, open_lapses.get(tier)) for tier in Tier}
        self._order = RepairOrder(0, Repair.NONE)
        self._probe: asyncio.Task[str] | None = None
        # The generation at the previous look.
        self._generation = 0
        # This number changes while checkpoint files are written.
        self._written = 0
        # The newest update of any rank.
        self._updated = VersionId(0, 0)

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Watch the job's snapshots, parity, checkpoints and uploads."""
        return cls(
            job.spec.config,
            job.machine,
            job.log.run_summary,
            job.directories.store.directory,
            job.features[Uploads].copies,
            announce=job.log.announce,
            send=job.send,
            save=partial(job.input, partial(job.machine.request_flush, kept=True)),
            observed=job.state.observed,
        )

    @property
    def tiers(self) -> list[Tier]:
        """The tiers that lag behind training now."""
        return [tier for tier, watch in self._watches.items() if watch.lapsed]

    @property
    def trained_step(self) -> int:
        """The step of the newest update of any rank in this launch; 0 if there is none."""
        return self._updated.step

    async def run(self) -> None:
        """Check the tiers periodically, until cancelled."""
        while True:
            await sleep_aligned(_STEADY_LOOK_S if self._machine.is_steady else _LOOK_S)
            self.look(time.monotonic())

    def on_direct_uploads(self, store: DurableStore) -> None:
        """Each checkpoint is an upload, so those are no tier of their own."""
        self._bucket = store
        self._uploads = None

    def on_report(self, report: NodeReport) -> None:
        """Take any report."""
        if report.updates.step:
            self._updated = max(self._updated, VersionId(report.epoch, report.updates.step))

    def look(self, now_s: float) -> None:
        """Apply the rule, if the job is training."""
        reports = self._machine.member_reports()
        step = min((report.updates.step for report in reports), default=0)
        if self._machine.phase is not Phase.RUNNING or not step:
            return
        copies = self._copies(reports)
        step_s = max(report.step_s for report in reports)
        before = self._generation
        self._generation = self._machine.hard.epoch
        for tier, watch in self._watches.items():
            if before != self._generation:
                watch.begin(step, now_s)
            was_catching_up = watch.is_catching_up
            if lapse := watch.look(step, step_s, copies[tier], now_s):
                self._report(lapse)
            if watch.is_catching_up and not was_catching_up:
                self._copy_now(tier)
        upload = self._watches[Tier.UPLOAD]
        if upload.needs_repair and self._uploads is not None:
            upload.await_copy(copies[Tier.UPLOAD])
            self._uploads.retry()
        if self._config.snapshot.enabled and self._machine.hard.snapshots:
            self._repair(reports, copies)

    def _copy_now(self, tier: Tier) -> None:
        """The tier works again, so its next copy need not wait for the interval."""
        if tier is Tier.CHECKPOINT:
            self._save()
        elif tier is Tier.UPLOAD and self._uploads is not None:
            self._uploads.retry()

    def on_end(self, end: EndJob) -> None:
        """Close the lapses, or report the last one."""
        self.finish()

    def finish(self) -> None:
        """The launch ends: say whether its last checkpoint lacks completed updates."""
        durable = self._machine.hard.durable
        step = self._updated.step
        saved = durable.step if durable is not None else 0
        if step <= saved:
            why = "training is over, and every update is in a checkpoint"
            for tier in self.tiers:
                if tier is not Tier.UPLOAD:
                    self._report(Lapse(tier.value, saved, saved, 0, 0.0, ended=True, cause=why))
        elif self._config.checkpoint.enabled:
            account = self._account
            # The nodes may no longer report this step.
            account.step = max(account.step, step)
            self._report(Lapse.at(FINAL, step, saved, account.step_s))

    def _report(self, lapse: Lapse) -> None:
        in_fleet = self._config.fleet.coordinator and lapse.tier == FINAL
        text = lapse_text(lapse) + (" by this replica group" if in_fleet else "")
        self._announce(Notice("lapse", text, asdict(lapse)))

    # ------------------------------------------------------------------ what the rule sees

    def _copies(self, reports: Sequence[NodeReport]) -> dict[Tier, Copies]:
        config = self._config.checkpoint
        hard = self._machine.hard
        takes_s = self._durations()
        update = max(report.updates.every_steps for report in reports)
        snapshot = max(report.protection.snapshot_steps for report in reports)
        # At this level there are no regular snapshots, and the user has been told.
        if hard.memory is MemoryLevel.CHECKPOINTS:
            snapshot = 0
        parity = max(report.protection.parity_steps for report in reports)
        # The ranks take no snapshot until the awaited one is checkpointed, or that has failed.
        is_held = self._machine.awaited_snapshot is not None
        began = min(report.phases.began_step for report in reports)
        committed = (r.committed for r in reports)
        # A generation may have failed before its newest snapshot was seen here.
        plan = hard.formation.restore if hard.formation is not None else None
        restored = plan.version if plan is not None and plan.level in _FROM_SNAPSHOTS else None
        protected = (r.protected if r.protected_in == hard.epoch else None for r in reports)
        # Unless the schedule is fixed, a checkpoint gets a snapshot of its own.
        awaited = (
            snapshot if self._config.snapshot.fixed else min(snapshot, _RETRY_UPDATES * update)
        )
        lead_steps = max(awaited, _LEAD_UPDATES * update)
        every = max(config.every_steps, lead_steps)
        observed = self._observed.current
        interval = observed.interval or Interval(config.every_s)
        every_s = 0.0 if config.every_steps else interval.every_s
        first = observed.first_step or 0
        saved = hard.durable.step if hard.durable is not None else 0
        return {
            Tier.SNAPSHOT: Copies(
                newest=_oldest(v if v and v.epoch == hard.epoch else restored for v in committed),
                start=began,
                every_steps=0 if is_held else snapshot and max(snapshot, update),
                takes_s=takes_s[Tier.SNAPSHOT],
                repair_timeout_steps=snapshot + 2 * update,
            ),
            Tier.PARITY: Copies(
                newest=_oldest(protected),
                start=began,
                every_steps=0 if is_held else parity and max(parity, update),
                takes_s=takes_s[Tier.PARITY],
                repair_timeout_steps=parity + 2 * update,
            ),
            Tier.CHECKPOINT: Copies(
                newest=max(saved, min(first, began)),
                start=first,
                every_steps=every if config.enabled else 0,
                every_s=every_s,
                takes_s=takes_s[Tier.CHECKPOINT],
                repair_timeout_steps=2 * lead_steps,
            ),
            Tier.UPLOAD: Copies(
                newest=observed.copied_step,
                start=min(first, began),
                every_steps=max(every, config.remote_every_steps) if self._uploads else 0,
                every_s=max(every_s, 0 if config.remote_every_steps else config.upload_every_s),
                takes_s=takes_s[Tier.CHECKPOINT] + takes_s[Tier.UPLOAD],
            ),
        }

    def _durations(self) -> dict[Tier, float]:
        """How long one copy takes in each tier."""
        config = self._config
        observed = self._observed.current
        nbytes = observed.node_bytes
        allocating = not nbytes and config.snapshot.enabled and self._machine.hard.snapshots
        snapshot_s = _ALLOCATION_S if allocating else nbytes / _MEMORY_BYTES_PER_S

        def transfer_s(measured_s: float, bytes_per_s_max: float) -> float:
            unlimited_s = measured_s or nbytes / _TRANSFER_BYTES_PER_S
            return snapshot_s + max(unlimited_s, nbytes / (bytes_per_s_max or math.inf))

        written_s = observed.written.data.seconds if observed.written else 0.0
        copied_s = observed.copied.took_s if observed.copied else 0.0
        return {
            Tier.SNAPSHOT: snapshot_s,
            Tier.PARITY: transfer_s(observed.parity_s, config.snapshot.parity_bytes_per_s_max),
            Tier.CHECKPOINT: transfer_s(written_s, config.checkpoint.bytes_per_s_max),
            Tier.UPLOAD: transfer_s(copied_s, config.checkpoint.remote_bytes_per_s_max),
        }

    # ------------------------------------------------------------------ repairs

    def _repair(self, reports: Sequence[NodeReport], copies: dict[Tier, Copies]) -> None:
        """The other tiers are made from snapshots, so those are repaired first."""
        epoch = self._machine.hard.epoch
        written = sum(r.flush_progress for r in reports)
        watches = (self._watches[tier] for tier in (Tier.SNAPSHOT, Tier.CHECKPOINT, Tier.PARITY))
        lapsed = [watch for watch in watches if watch.lapsed]
        # New ranks may be the cure, and a restart would interrupt a write that is only slow.
        restarted = self._order.epoch != epoch
        writing = written != self._written
        self._written = written
        for watch in lapsed if restarted or writing else ():
            watch.await_copy(copies[watch.tier])
        if not lapsed:
            self._order = RepairOrder(epoch, Repair.NONE)
            self._probe = None
        elif restarted:
            # This coordinator may also be new, and then it continues with the nodes' repair.
            self._order = RepairOrder(epoch, reports[0].updates.repair)
        elif lapsed[0].tier is Tier.PARITY and self._order.repair is Repair.RANKS_WRITE:
            self._order = RepairOrder(epoch, Repair.RECONNECT)
        elif lapsed[0].needs_repair and (problem := self._probed()) is not None:
            self._escalate(lapsed, problem)
            for watch in lapsed:
                watch.await_copy(copies[watch.tier])
        for report in reports:
            if report.updates.repair is not self._order.repair:
                self._send(report.node, self._order)

    def _escalate(self, lapsed: Sequence[TierWatch], problem: str) -> None:
        writable = self._config.checkpoint.enabled and not problem
        checkpoints = self._watches[Tier.CHECKPOINT]
        saves = checkpoints.lapsed
        cleared = checkpoints.cause and not problem
        if saves and problem != checkpoints.cause:
            checkpoints.cause = problem
            if problem:
                self._report(checkpoints.state())
        for watch in () if cleared else lapsed:
            if repair := next_repair(watch.tier, self._order.repair, writable=writable):
                self._order = RepairOrder(self._order.epoch, repair)
                self._report(watch.state(repair))
                saves = saves or repair is Repair.RANKS_WRITE
                break
        if saves and writable:
            self._save()

    def _probed(self) -> str | None:
        """Why the checkpoint directory can't be written to; None until it has answered.

        While it is stalled, a snapshot manager could not exit, and a rank would hang in its write.
        """
        if not self._config.checkpoint.enabled:
            return ""
        probe = self._probe or asyncio.create_task(off_loop(self._try_writing))
        self._probe = probe
        if not probe.done():
            return None
        self._probe = None
        return probe.result()

    def _try_writing(self) -> str:
        store = self._bucket or DurableStore(self._directory)
        try:
            store.try_writing()
        except (OSError, FtrainError) as error:
            why = getattr(error, "strerror", None) or error
            return f"{store.name} can't be written to ({why})"
        return ""


def _oldest(versions: Iterable[VersionId | None]) -> int | None:
    """The step that every node has; None if one has none."""
    step = min(-1 if version is None else version.step for version in versions)
    return step if step >= 0 else None
