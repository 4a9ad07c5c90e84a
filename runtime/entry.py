"""What the process of a launched rank calls in the runtime, before and after the script.

The agent imports this module too, and a rank may run a script that has no torch.  So each function
does nothing until :mod:`ftrain.runtime.session` is loaded, by the fork server or by the script.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

from ftrain.comms.environment import RankContext, rank_environment, verify_plan
from ftrain.comms.errors import NumericsError, SkipError
from ftrain.comms.files.handoff import run_handoff
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import FailedUpdate
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.catalog import FINGERPRINTS, IN_PLACE, missing
from ftrain.runtime.base.rank_process import Launcher, is_loaded, set_launcher
from ftrain.runtime.base.stop_signals import STOPS


def before_script(
    context: RankContext | None, link: Launcher | None = None, rerun: ExitStack | None = None
) -> None:
    """Monitor a script that has no Session yet, and protect its DataLoader workers.

    ``rerun``: the process has warmed up, and this is to be closed after the script's set-up.
    """
    set_launcher(link)
    if link is not None:
        STOPS.before_script()
    if not is_loaded():
        return
    from ftrain.runtime.extensions.checks.earlier_output import watch_reads
    from ftrain.runtime.extensions.diagnosis.graph_captures import CAPTURES
    from ftrain.runtime.extensions.diagnosis.without_session import diagnose_script
    from ftrain.runtime.extensions.experiment.weights import watch_loads, were_loaded
    from ftrain.runtime.extensions.fast_restart.compiler.caches import share_compile_caches
    from ftrain.runtime.extensions.own_checkpoints.disk_space import retry_saves
    from ftrain.runtime.extensions.own_checkpoints.saves import watch_saves
    from ftrain.runtime.integrations.accelerate import leave_out_ddp
    from ftrain.runtime.integrations.automatic import report_unprotected_steps, report_unused_state
    from ftrain.runtime.state.data.worker_signals import (
        protect_forked_workers,
        protect_unforked_workers,
    )
    from ftrain.runtime.step.monitor.main_thread import start_sampling
    from ftrain.runtime.step.monitor.step_counter import has_known_session, start_counting

    protect_forked_workers()
    protect_unforked_workers()
    if context is None:
        return
    if context.replaces_python:
        leave_out_ddp()
    rank = rank_environment().rank
    reports = report_unprotected_steps, report_unused_state
    retry_saves(rank_environment())  # first, so that it sees the temporary file of an atomic save
    counter = start_counting(context, rank, *reports, were_loaded)
    watch_saves(context, rank, counter)
    if not (has_known_session(context) or context.formation.regroup or rerun):
        diagnose_script(rank_environment(), counter)
    watch_loads()
    if (plan := verify_plan()) is not None and any(plan.first_run_ns):
        watch_reads(plan)
    CAPTURES.watch(rank_environment())
    start_sampling(context)
    share_compile_caches(run_handoff(context.config), rank)
    if link is None:
        return
    if context.config.recovery.skip_init:
        from ftrain.runtime.extensions.fast_restart.initial_weights import skipping

        skipping.watch(context, rank, link.fail)
    if context.config.recovery.in_place:
        from ftrain.runtime.extensions.fast_restart.in_place.rank import install

        if not missing(IN_PLACE):  # else the Session warns
            install(context, link, rerun)
        elif context.formation.regroup:
            link.restart("its version of torch is not supported")


def watch_inputs(context: RankContext, arguments: Sequence[str]) -> None:
    """Note what the script reads from now on, since that tells which run it continues.

    The script may import ftrain only after it has read its configuration.
    """
    from ftrain.runtime.extensions.experiment.reads import READS

    is_compared = FINGERPRINTS.key not in context.config.launch.disabled_features
    READS.before_script(arguments, watches=is_compared and rank_environment().rank == 0)


def save_last_step(error: SystemExit | None) -> None:
    """The script has ended with code 0, by ``error`` or at its last line: save where it stands."""
    if is_loaded():
        from ftrain.runtime.session import script_ended

        script_ended(error)


def after_success(page: TelemetryPage) -> None:
    """The script has ended with code 0, which it also does after a stop."""
    STOPS.after_script()
    if is_loaded():
        from ftrain.runtime.extensions.experiment.program import PROGRAM

        has_stopped = STOPS.signalled or page[Word.PHASE] == Phase.STOPPED
        PROGRAM.succeeded = not has_stopped


def after_error(error: BaseException) -> None:
    """The script has failed: let its Session complete the snapshot in progress."""
    if is_loaded():
        from ftrain.runtime.session import linger

        linger(error)


def full_disk(error: BaseException) -> str:
    """If the script has failed on a full disk: make room for a restart, and return the cause."""
    if not is_loaded():
        return ""
    from ftrain.runtime.extensions.own_checkpoints.disk_space import explain_failure

    return explain_failure(error) or ""


def resize_damage(error: BaseException) -> str:
    """If the script's schedule has raised ``error`` just after a resize, say so; else ""."""
    if not is_loaded():
        return ""
    from ftrain.runtime.extensions.resize.check import explain_failure

    return explain_failure(error) or ""


def numerics_error(*, raised: bool = False) -> NumericsError | SkipError | None:
    """After the script has ended, in any way: a non-finite update that it has not been told of,
    or a bad batch that has ended its loop although the step was skipped."""
    if not is_loaded():
        return None
    from ftrain.runtime.extensions.numerics.non_finite import unreported
    from ftrain.runtime.step.skipped.dry_runs import early_end

    return unreported(raised=raised) or (None if raised else early_end())


def failed_update(step: int | None) -> tuple[int, FailedUpdate | None]:
    """The failed step, or -1, and its update.  Pass ``step`` if the error names one."""
    if not is_loaded():
        return -1 if step is None else step, None
    from ftrain.runtime import session

    return session.failed_update(step)


def unsaved() -> str:
    """After the script has ended well: why its last step has no checkpoint, or ""."""
    if not is_loaded():
        return ""
    from ftrain.runtime.step import generation

    return generation.unsaved()
