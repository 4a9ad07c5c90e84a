"""Which attempt a script is in, and why it was restarted."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.environment import RankEnvironment, rank_environment


@dataclass(frozen=True, slots=True)
class Attempt:
    """The result of :func:`attempt`."""

    number: int
    restarts: int
    reason: str


def attempt() -> Attempt:
    """Which attempt this is, and why the previous one ended. It needs no Session.

    ``number`` is the N of the log folder ``attempt_N``. It starts at 1, grows with every restart,
    rollback and later launch of the run, and may skip values. ``restarts`` counts this launch's
    earlier starts of the script. ``reason`` is the cause of the restart or rollback in words, and
    is empty in a launch's first attempt. All ranks get the same result.

    Without ``ftrain launch``, ``restarts`` is torchrun's count or 0, ``number`` is one more, and
    the reason for a restart is "unknown".
    """
    environment = rank_environment()
    restarts, context = environment.restart_count, environment.context
    number, cause = (context.epoch, context.formation.cause) if context else (restarts + 1, "")
    return Attempt(number, restarts, cause or ("unknown" if restarts else ""))


def launch_of(environment: RankEnvironment) -> str:
    """A name that all restarts of a launch share."""
    context = environment.context
    return context.formation.launch if context is not None else environment.run_id


def is_later_launch(environment: RankEnvironment, saved_in: str | None) -> bool:
    """Whether this is no restart of the launch ``saved_in``.  torchrun's names may repeat."""
    first_start = environment.context is None and not environment.restart_count
    return first_start or saved_in != launch_of(environment)
