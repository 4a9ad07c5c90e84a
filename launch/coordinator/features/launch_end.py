"""Ends the launch: the last work on the checkpoints, the last line, and the summary."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.checkpoints.kept_runs import read_kept_runs
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.coordinator.features.bad_hosts import JobBadHosts
from ftrain.launch.coordinator.features.base import EffectHandlers, JobFeature
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.records import RunRecords
from ftrain.launch.coordinator.features.repair import ReplicaRepair
from ftrain.launch.coordinator.last_line import (
    after_refusal,
    histories,
    last_line,
    left_behind_note,
    log_note,
)
from ftrain.launch.coordinator.remedies import refusal_note, remedy_note
from ftrain.launch.reporting.incidents import complete_at
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_FORCED,
    EXIT_SAVED,
    EXIT_STOPPED,
    failure_repeats,
)

_KEPT_TIMEOUT_S = 2.0  # a line of advice is not worth waiting for a stalled file system


class LaunchEnd(JobFeature):
    """Performs the machine's ``EndJob``.  The supervisors exit when they get its last notice."""

    _by_user = False

    def user_stopped(self) -> None:
        """Tell all supervisors now, so that they know it even if this host is lost."""
        if not self._by_user:
            self._by_user = True
            self._job.log.show(Notice(USER_STOP, "", {}))

    def notices(self) -> Sequence[Notice]:
        """Tell a supervisor that has missed the user's stop."""
        return [Notice(USER_STOP, "", {})] if self._by_user else []

    def effects(self) -> EffectHandlers:
        """End in a task, because the work on the checkpoints takes time."""
        return {EndJob: lambda end: self._job.spawn(self._end(end))}

    async def _end(self, end: EndJob) -> None:
        job = self._job
        for feature in job.features:
            feature.before_end()
        publishing = job.features[Publishing]
        if end.exit_code != EXIT_FORCED:
            await publishing.discover_last()
            await job.features[ReplicaRepair].stored()
            await job.features[RunRecords].collect()
        decided = end
        for feature in job.features:
            end = await feature.amend_end(end)
        # An amended end means that the store fails.
        if end == decided and end.exit_code in (0, EXIT_SAVED):
            await publishing.last_sweep()
        account = job.log.summary.account
        for report in job.machine.reports:
            account.step = max(account.step, report.step_max)
        for feature in job.features:
            feature.on_end(end)
        await self._announce(end, is_amended=end != decided)

    async def _announce(self, end: EndJob, *, is_amended: bool) -> None:
        job = self._job
        hard = job.machine.hard
        account = job.log.summary.account
        code = end.exit_code
        refusal = hard.incident.refusal if hard.incident is not None else ""
        if refusal and not is_amended:  # the newest saved step may be another run's
            end = replace(end, reason=refusal)
        text = last_line(
            job.spec,
            end,
            job.log.summary,
            saved=hard.durable is not None,
            paused=any(report.updates.paused for report in job.machine.member_reports()),
            unsound=job.features[ReplicaRepair].note_on(hard.durable),
            broken=hard.ends_on_hardware,
        )
        if not code and complete_at(account):
            job.log.steps.keep(text)
        failures = job.features[FirstCause].newest_failures
        text += remedy_note(job.spec.config, end, failures)
        if code and hard.durable is None and not (is_amended or refusal):
            text += refusal_note(job.spec.command.without_attach, failures)
        text += log_note(job.spec, end, failures)
        text += left_behind_note(job.log.summary)
        if hard.ends_on_hardware:
            text += job.features[JobBadHosts].end_note()
        text = after_refusal(text, refusal)
        summary = self._summary(await self._commands(code))
        if code != EXIT_FORCED and (lost := await job.directories.end_text(hard.durable)):
            # After EXIT_SAVED a scheduler would run the job again, although it can't resume.
            code = EXIT_FAILED
            text = f"ftrain: {lost}"
        failed = code not in (0, EXIT_SAVED)
        if not (failed or hard.ends_on_hardware):
            job.log.announce(Notice("info", text, {}))
        helped = job.spec.asks_for_help and not (end.exit_code or account.step)
        complete = not (end.exit_code or account.incidents) and complete_at(account)
        has_not_run = refusal and not (account.running_s or account.incidents)
        if not (complete or helped or has_not_run):
            job.log.announce(summary)
        # This follows the summary, because users and schedulers look at the last line.
        if failed:
            job.log.announce(Notice("error", text, {}))
        elif hard.ends_on_hardware:
            job.log.announce(Notice("info", text, {"is_last": True}))
        last = Notice("end", text.removeprefix("ftrain: "), {"exit_code": code})
        if hard.durable is not None:
            last.data["saved_step"] = hard.durable.step
        if code and (self._by_user or hard.stop_cause == USER_STOP):
            # Batch scripts take the code from the event log, and requeue after 75.
            last.data["exit_code"] = EXIT_STOPPED if code == EXIT_SAVED else code
            last.data["by_user"] = True
        if code and hard.stop_cause and job.spec.config.launch.watch:
            last.data["signalled"] = True
        if hard.ends_on_hardware:
            last.data["broken_hardware"] = True
        if failure_repeats(hard, job.spec.config.launch.max_restarts):
            last.data["repeats"] = True
        await job.log.announce_last(last, job.log.files)

    async def _commands(self, code: int) -> list[str]:
        """The summary's last lines: how to free the earlier runs, or to leave a changed one."""
        run_dir = self._job.spec.run_dir
        choices = [one.data for one in self._job.log.summary.choices]
        lines = []
        if code != EXIT_FORCED and any(one.outcome == "new" for one in choices):
            read = partial(read_kept_runs, Path(run_dir))
            kept = await off_loop(briefly, read, None, _KEPT_TIMEOUT_S)
            if kept is not None and kept.sizes:
                lines.append(kept.text(run_dir))
        if how := next((one.new_run for one in choices if one.new_run), ""):
            lines.append(f"for a new run from step 0: {how}")
        return lines

    def _summary(self, commands: Sequence[str]) -> Notice:
        account = self._job.log.summary.account
        numbers = self._job.log.steps.numbers
        # The offset is unknown if the ranks were refused or stopped before their restore.
        if account.step_offset is None:
            account = replace(account, step_offset=account.step - numbers.own(account.step))
        now_s = time.time()
        restarts = max(0, self._job.machine.hard.restarts - 1)
        rows = account.rows(now_s, restarts, numbers)
        text = account.brief(now_s, restarts, self._job.spec.run_dir, numbers)
        changes = histories(self._job.log.summary)
        rows |= changes
        lines = (*(f"in {name}, {history}" for name, history in changes.items()), *commands)
        text = "\n  ".join((text, *lines))
        return Notice("summary", text, {"rows": rows, "counted_step": account.counted_step})
