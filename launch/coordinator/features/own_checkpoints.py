"""Chooses the script's own checkpoint for a generation, and tells the user."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Sequence
from dataclasses import replace

from ftrain.checkpoint.storage.unfinished_saves import remove_unfinished
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import off_loop
from ftrain.comms.files.withheld import save_texts
from ftrain.comms.protocol.messages import Formation, NodeReport, Notice, OwnCheckpoint, ScriptStart
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.common.checkpoints.own_checkpoints import (
    content_digest,
    find_matches,
    resume_arguments,
)
from ftrain.launch.common.validation.arguments import without_secrets
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.recovery.protocol.membership.script_progress import ScriptProgress, script_start
from ftrain.runtime.script.arguments import withhold_values


class OwnCheckpoints(JobFeature):
    """Tells each generation how far the script has come, and what ``--resume-from`` matches."""

    async def amend_formation(self, formation: Formation) -> Formation:
        """Add the script's progress and its checkpoint."""
        spec = self._job.spec
        launch = spec.config.launch
        script = self._job.machine.hard.script
        if launch.resume_from:
            now_ns = time.time_ns()
            chosen, notice = await off_loop(choose_checkpoint, launch, script, spec.run_dir)
            formation = replace(formation, own_checkpoint=chosen, matched_ns=now_ns)
            self._job.log.announce(notice)
        steps_s = script.step * script.step_s
        return replace(formation, script_steps=script.step, script_steps_s=steps_s)


def choose_checkpoint(
    launch: LaunchConfig, progress: ScriptProgress, run_dir: str
) -> tuple[OwnCheckpoint | None, Notice]:
    """The match of ``--resume-from`` for the next start.  Blocks; raises FtrainError."""
    remove_unfinished(run_dir)
    option = f"--resume-from {shlex.quote(launch.resume_from)}"
    try:
        if not (matches := find_matches(launch)):
            text = f"ftrain: {option} matches nothing, so the script starts without --resume-args"
            return None, Notice("warning" if progress.step else "info", text, {})
        chosen = progress.choose(matches)
        newest = matches[0].path
        digest = content_digest(chosen.path)
    except OSError as error:
        raise FtrainError(f"{option}: {error.filename} can't be read ({error.strerror})") from None
    words = shlex.join(without_secrets(resume_arguments(launch, chosen)))
    words = withhold_values(words, is_program=False, keeps=os.path.lexists)
    save_texts(run_dir)
    how = f"adding {words}" if words else "the script has to load it by itself"
    if newer := matches[: matches.index(chosen)]:
        failed = ", ".join(one.path for one in newer)
        kind = "warning"
        text = f"the start failed with {failed}; trying the older {chosen.path}"
    else:
        kind = "info"
        text = f"the script's newest checkpoint is {chosen.path}"
        latest = max(matches, key=lambda one: one.modified_ns)
        if latest != chosen:
            text += f" by its number, although {latest.path} was written later"
    chosen = replace(chosen, digest=digest, newest=newest, has_older=chosen != matches[-1])
    return chosen, Notice(kind, f"ftrain: {text}; {how}", {})


def first_start_notice(formation: Formation, reports: Sequence[NodeReport]) -> Notice | None:
    """What a script without a Session has made of its checkpoint in a new launch."""
    start, step = script_start(report.phases for report in reports)
    if start is ScriptStart.RESUMED and step:
        return Notice("info", f"ftrain: the script resumed at step {step}", {})
    if start is ScriptStart.STARTED_OVER and (given := formation.own_checkpoint):
        text = (
            f"ftrain: the script trains from step 0 although {given.path} exists, and may overwrite"
            " it: if that is not meant, stop the job now and check --resume-args"
        )
        return Notice("warning", text, {})
    return None
