"""A rank's start under ``recovery.in_place``: it stands by, warms up, or joins running ranks.

A standby rank parks before its first restore, and a spare that warms up leaves its script.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn, Protocol

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.protocol.messages import Formation
from ftrain.runtime.base import rank_process
from ftrain.runtime.step.observers.views import StepView
from ftrain.runtime.step.rollback.obstacles import Obstacles

_WARM_UP_STEP = 1  # scripts evaluate and save in step 0
_WARM_UP_UPDATES = 3  # of an idle spare: Dynamo traces again when it sees other sizes


class RankReplacement(Protocol):
    """The process groups of a rank under ``recovery.in_place``."""

    launcher: rank_process.Launcher
    warms_up: bool
    discarding: bool
    after_warm_up: Callable[[Any], NoReturn] | None

    @property
    def in_set_up(self) -> bool: ...
    @property
    def joining(self) -> bool: ...
    def unrecorded(self) -> contextlib.AbstractContextManager[None]: ...
    def end_set_up(self, obstacle: str, *, warms_up: bool) -> str: ...
    def expect(self, formation: Formation) -> None: ...
    def connect(self) -> None: ...


class Replacement:
    """Takes a rank through its set-up.  Without ``in_place`` it only parks."""

    def __init__(
        self, lifecycle: StepView, obstacles: Obstacles, in_place: RankReplacement | None
    ) -> None:
        self.position_read = False  # by the script, whose set-up may then depend on it
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._obstacles, self._in_place = obstacles, in_place
        self._looked_at_variables = False

    @property
    def alone(self) -> bool:
        """Whether this rank has yet to connect to the others, so that no collective waits."""
        return self._obstacles.warming_up or (self._in_place is not None and self._in_place.joining)

    def first_environment(self, environment: RankEnvironment) -> RankEnvironment:
        """The first generation's environment.  A standby rank waits for it, or warms up."""
        rank, context = self._in_place, environment.context
        if rank is None or context is None or not context.formation.standby:
            return environment
        if not rank.warms_up:
            return self.park(rank.launcher)
        self._obstacles.warming_up = rank.discarding = True
        self._run.step, config = _WARM_UP_STEP, context.config
        private = replace(
            config,
            launch=replace(config.launch, run_dir=str(Path(rank.launcher.error_file).parent)),
            checkpoint=replace(config.checkpoint, enabled=False, dir="", remote=""),
        )
        return replace(environment, context=None, session_config=private)

    def restoring(self) -> contextlib.AbstractContextManager[None]:
        """A context for the restore, whose collectives a joining rank does not replay."""
        return self._in_place.unrecorded() if self._in_place else contextlib.nullcontext()

    def before_step(self) -> None:
        """The set-up is over, and the collectives that follow are those of all ranks."""
        rank = self._in_place
        if rank is not None and rank.in_set_up:
            obstacle = self._obstacles.known(regroup=True)
            plain = not (
                self._obstacles.in_epoch or self._obstacles.framework or self.position_read
            )
            if why := rank.end_set_up(obstacle, warms_up=plain):
                self._lifecycle.warn(f"recovery.in_place can't replace this rank, because {why}")
        if rank is not None and self._lifecycle.optimizer_steps and not self._looked_at_variables:
            self._looked_at_variables = True
            if self._obstacles.in_loop and (why := self._obstacles.changed_variables()):
                self._lifecycle.warn(
                    f"recovery.in_place will restart all ranks, because {why}: use ftrain.keep(), "
                    "or a name that begins with _ for a value that training doesn't depend on"
                )
        if rank is not None and rank.joining:
            rank.connect()

    def join(self) -> None:
        """End the set-up early if this rank is joining others: its data needs collectives."""
        if self._in_place is not None and self._in_place.joining:
            self.before_step()

    def park(self, launcher: rank_process.Launcher) -> RankEnvironment:
        """Wait until the agent sends the next generation's environment."""
        environment = launcher.park(self._obstacles.earliest_step)
        if self._in_place is not None and environment.context is not None:
            self._in_place.expect(environment.context.formation)
        return environment

    def continues_warm_up(self, close_generation: Callable[[], None], *, last: bool) -> bool:
        """Whether this is an idle spare with steps to run.  After them it leaves the script."""
        if self._in_place is None or (leave := self._in_place.after_warm_up) is None:
            return False
        if last or (self._lifecycle.stepped and (self._run.updates or 0) >= _WARM_UP_UPDATES):
            self._obstacles.warming_up = False
            close_generation()
            leave(self._run)
        return True
