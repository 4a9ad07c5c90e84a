"""What the process of a launched rank calls in the runtime, before and after the script.

The agent imports this module too, and a rank may run a script that has no torch.  So each function
does nothing until :mod:`ftrain.runtime.session` is loaded, by the fork server or by the script.
"""

from __future__ import annotations

import os
from typing import NoReturn, Protocol

from ftrain.comms.environment import RankContext, RankEnvironment, rank_environment
from ftrain.comms.errors import NumericsError
from ftrain.comms.handoff import run_handoff
from ftrain.comms.protocol.messages import FailedUpdate
from ftrain.recovery.protocol.audit import Verdict
from ftrain.recovery.protocol.spikes import Spike
from ftrain.runtime.stop_signals import STOPS


class Launcher(Protocol):
    """What the runtime asks of the launcher, mostly to recover in place."""

    error_file: str  # in the rank's log directory

    def report(self, error: BaseException) -> bool: ...
    def report_spike(self, spike: Spike, update_steps: int) -> None: ...
    def report_audit(self, verdict: Verdict) -> None: ...
    def report_dataset(self, text: str) -> None: ...
    def park(self, earliest_step: int) -> RankEnvironment: ...
    def refuse(self, why: str) -> None: ...
    def restart(self, why: str) -> NoReturn: ...
    def fail(self, error: BaseException) -> NoReturn: ...


_loaded = False
_launcher: tuple[int, Launcher | None] = 0, None  # the rank's process, which its children are not


def launcher() -> Launcher | None:
    """The launcher, in the process of a rank that it has started."""
    return _launcher[1] if _launcher[0] == os.getpid() else None


def mark_loaded() -> None:
    """The runtime and torch are imported."""
    global _loaded
    _loaded = True


def before_script(context: RankContext | None, link: Launcher | None = None) -> None:
    """Monitor a script that has no Session yet, and protect its DataLoader workers."""
    global _launcher
    _launcher = os.getpid(), link
    if link is not None:
        STOPS.before_script()
    if _loaded:
        from ftrain.runtime.compiler.caches import share_compile_caches
        from ftrain.runtime.data.worker_signals import protect_forked_workers
        from ftrain.runtime.initial_weights import skipping
        from ftrain.runtime.monitor.main_thread import start_sampling
        from ftrain.runtime.monitor.step_counter import start_counting

        if context is not None:
            start_counting(context, rank_environment().rank)
            start_sampling(context)
            share_compile_caches(run_handoff(context.config), rank_environment().rank)
            if link is not None:
                skipping.watch(context, rank_environment().rank, link.fail)
        protect_forked_workers()
        if context is not None and link is not None and context.config.recovery.in_place:
            from ftrain.runtime import torch_interfaces
            from ftrain.runtime.in_place.rank import install

            if not torch_interfaces.missing(torch_interfaces.IN_PLACE):  # else the Session warns
                install(context, link)
            elif context.formation.regroup:
                link.restart("its version of torch is not supported")


def has_session() -> bool:
    """Whether the script has created a Session."""
    if not _loaded:
        return False
    from ftrain.runtime import session

    return session.was_created()


def stop_requested() -> bool:
    """Whether the agent has asked for a stop that no Session loop will carry out."""
    if not _loaded:
        return False
    from ftrain.runtime.monitor import step_counter

    return step_counter.stop_requested()


def after_success() -> None:
    """The script has ended with code 0, which may be its reaction to a stop signal."""
    STOPS.after_script()


def after_error(error: BaseException) -> None:
    """The script has failed: let its Session complete the snapshot in progress."""
    if _loaded:
        from ftrain.runtime.session import linger

        linger(error)


def numerics_error(*, raised: bool = False) -> NumericsError | None:
    """After the script has ended, in any way: a non-finite update that it has not been told of."""
    if not _loaded:
        return None
    from ftrain.runtime.numerics.non_finite import unreported

    return unreported(raised=raised)


def failed_update(step: int | None) -> tuple[int, FailedUpdate | None]:
    """The step that failed, or -1, and its update; ``step``: if the error names it."""
    if not _loaded:
        return -1 if step is None else step, None
    from ftrain.runtime import session

    return session.failed_update(step)


def unsaved() -> str:
    """After the script has ended well: why its last step has no checkpoint, or ""."""
    if not _loaded:
        return ""
    from ftrain.runtime import generation

    return generation.unsaved()
