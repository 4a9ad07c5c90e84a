"""The line that says how a launch has ended, and what the same command would do next."""

from __future__ import annotations

import re
from collections.abc import Mapping

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.error_classes import is_missing_gpu
from ftrain.comms.protocol.messages import CTRL_C, RankFailure
from ftrain.launch.common.run_files.earlier_run import new_run_advice
from ftrain.launch.common.run_files.rank_logs import rank_log_directory
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.reporting.incidents import complete_at
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED
from ftrain.runtime.base.unchecked import unchecked_note

_WITH_STDERR = ("2", "3")  # values of --tee and --redirects
# NCCL's older and newer errors for two ranks on one GPU.
_SAME_GPU = re.compile(r"Duplicate GPU detected|Multiple Ranks are using the same GPU")
# torch's errors for tensors on two GPUs.  A semicolon separates the errors of two ranks, which may
# each name their own GPU.
_TWO_GPUS = re.compile(r"cuda:\d+[^;]*cuda:\d+")
_SAME_GPU_ADVICE = "; give each rank a GPU of its own or, for a test, add --share-gpu"
_FEW_GPUS_ADVICE = (
    "; if the host has fewer GPUs than ranks, lower --nproc-per-node or, for a test, "
    "add --share-gpu"
)
_LOCAL_NODES_ADVICE = (
    "; with --local-nodes all nodes see the same GPUs, so add --share-gpu, or let the script call "
    "torch.cuda.set_device(RANK % torch.cuda.device_count()), "
    "and use that GPU instead of LOCAL_RANK"
)


def last_line(
    job: JobSpec,
    end: EndJob,
    launch: LaunchSummary,
    *,
    saved: bool,
    paused: bool,
    unsound: str,
    broken: bool = False,
) -> str:
    """The line for the terminal.  That of a complete run has its own step, and others stored ones.

    Args:
        saved: the run has a checkpoint.
        paused: a trainer has stopped below its limit.
        unsound: what to add if the next launch will pass over that checkpoint.
        broken: the launch ends on broken hardware.
    """
    account = launch.account
    if not end.exit_code and (step := complete_at(account)):
        # The script may have gone on to evaluate or export, so only training is spoken of.
        several = len({one.data.run for one in launch.choices}) > 1
        where = f"step {step} of the last trainer" if several else f"step {step}"
        return f"ftrain: already complete at {where}, so no step was trained{_repeat(job, launch)}"
    advice = unsound or _advice(job, end, launch, saved=saved, paused=paused, broken=broken)
    return f"ftrain: {end.reason}{advice}"


def left_behind_note(launch: LaunchSummary) -> str:
    """What to add to any last line: an unfinished run that the launch has not continued."""
    notes = dict.fromkeys(one.data.left_behind for one in launch.choices)
    return "".join(f". {text}" for text in notes if text)


def after_refusal(text: str, refusal: str) -> str:
    """A ``refusal`` ends with a command, so what follows it in ``text`` gets a line of its own."""
    before, found, after = text.partition(refusal) if refusal else (text, "", "")
    return f"{before}{found}\n  {after.lstrip('.; ')}" if after else text


def histories(launch: LaunchSummary) -> dict[str, str]:
    """The changes that the launch's run, or each of its trainers, has continued through."""
    newest = {one.data.run: one.data.history for one in launch.choices}
    return {
        f"trainer {run}" if len(newest) > 1 else "this run": history
        for run, history in newest.items()
        if history
    }


def _repeat(job: JobSpec, launch: LaunchSummary) -> str:
    """The end of the line of a launch that has only restored a result."""
    gaps = dict.fromkeys(one.data.uncompared for one in launch.choices)
    uncompared = "; not compared: ".join(filter(None, gaps))
    history = "".join(f"; in {name}, {text}" for name, text in histories(launch).items())
    return f"{history}{unchecked_note(job.config, uncompared)}; {new_run_advice(job)}"


def log_note(job: JobSpec, end: EndJob, failures: Mapping[int, tuple[int, RankFailure]]) -> str:
    """What to add to a failed launch's line: the log of the first rank that it names.

    ``failures`` has each rank's newest failure, with its generation.
    """
    named = re.search(r"\b[Rr]ank (\d+) \(node \d+\)", end.reason)
    # With other codes, the line is ftrain's own message, and the log has nothing to add.
    if end.exit_code != EXIT_FAILED or named is None:
        return ""
    rank = int(named[1])
    if rank not in failures:
        return ""
    epoch, failure = failures[rank]
    launch = job.config.launch
    # ftrain adds its own tracebacks to the log even if the rank's output is not kept.
    if not (failure.traceback or launch.tee in _WITH_STDERR or launch.redirects in _WITH_STDERR):
        return ""
    return f"; rank {rank}'s log: {rank_log_directory(job, epoch, rank) / 'stderr.log'}"


def _advice(
    job: JobSpec, end: EndJob, launch: LaunchSummary, *, saved: bool, paused: bool, broken: bool
) -> str:
    if (stopped := launch.account.diagnosis.learning_stopped_at) is not None:
        return f", but nothing was learned since step {stopped}: roll the run back"
    if not end.exit_code and paused:
        return ", but the trainer has only paused: the same command continues the run"
    if not end.exit_code and launch.account.only_restored:
        return f", but no step was trained{_repeat(job, launch)}"
    if end.exit_code != EXIT_SAVED:
        return _gpu_advice(job, end.reason)
    if saved:
        told = "the next launch" in end.reason or launch.restart_obstacles
        by_hand = any(f"({cause})" in end.reason for cause in (CTRL_C, USER_STOP))
        is_given_up = job.config.launch.run == "new" and by_hand
        command = "the same command without --new" if is_given_up else "the same command"
        return "" if told else f"; {command} resumes from there"
    if job.config.launch.resume_from:
        return "; the same command resumes from the script's newest checkpoint"
    if broken and "the next launch" not in end.reason:
        return "; ftrain has no checkpoint of this run: run the same command on other hosts"
    return ""


def _gpu_advice(job: JobSpec, reason: str) -> str:
    settings, same_gpu = job.config.launch, _SAME_GPU.search(reason)
    if settings.share_gpu:  # NCCL refuses them only if the script has replaced NCCL_HOSTID
        return "; --share-gpu needs each rank to keep its NCCL_HOSTID" if same_gpu else ""
    if settings.local_nodes > 1 and (same_gpu or _TWO_GPUS.search(reason)):
        return _LOCAL_NODES_ADVICE
    if settings.nproc_per_node > 1 and is_missing_gpu(reason):
        return _FEW_GPUS_ADVICE
    return _SAME_GPU_ADVICE if same_gpu else ""
