"""Runs a Session's diagnosis in a script that has none, or has not created it yet.

It lasts from the default process group's creation to its destruction, or until a Session takes
over.  A step goes from one update to the next, as ``runtime/step/monitor/step_counter.py`` counts
them.  The rank's phase stays one in which work may take any time, so the node's watchdog restarts
nothing for it.  ``recovery/protocol/diagnosis/without_session.py`` judges the records.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import median
from threading import get_ident
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.monitoring.rank_tables import RECORDER_WORDS
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.catalog import DIAGNOSIS, SCRIPT_DIAGNOSIS, check, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import failed, guarded
from ftrain.runtime.base.process_group import backends
from ftrain.runtime.extensions.diagnosis.recorder import identifier
from ftrain.runtime.extensions.diagnosis.replicas import optimizer_role
from ftrain.runtime.extensions.diagnosis.telemetry import RankTelemetry, is_wanted
from ftrain.runtime.step.monitor.heartbeat import Heartbeat
from ftrain.runtime.step.monitor.step_counter import StepCounter

# The rank's role is settled after this many steps.  By then, each optimizer that updates in every
# step has done so.
_ROLE_STEPS = 3
_MEDIAN_STEPS = 32  # the newest steps, whose median duration scales the hang timeout
# Each step writes these, and reading a member from its enum is slow.
_STEPS_DONE = int(Word.STEPS_DONE)
_STEP_OFFSET = int(Word.TIMED_STEP_OFFSET)
# The words of the page that this module or its heartbeat writes, and resets when it stops.
_OWN_WORDS = (Word.GIL_BEAT, Word.STEPS_DONE, Word.STEP_MEDIAN_NS, Word.WITHOUT_SESSION)

_current: ScriptDiagnosis | None = None


@guarded(DIAGNOSIS)
def diagnose_script(environment: RankEnvironment, counter: StepCounter | None) -> None:
    """Prepare diagnosis for a script, if it is wanted.  Call it before the script runs.

    ``counter`` tells of the optimizers' steps.  Without one, only hangs are diagnosed.
    """
    global _current
    context = environment.monitor
    if context is None or not is_wanted(environment) or not dist.is_available():
        return
    check([SCRIPT_DIAGNOSIS], notice)
    if missing(SCRIPT_DIAGNOSIS):
        return
    _current = ScriptDiagnosis(TelemetryPage(context.telemetry_fd), environment)
    if counter is not None:
        counter.on_optimizer = _current.add_optimizer
        counter.on_step = _current.end_step


def end_script_diagnosis() -> None:
    """End what :func:`diagnose_script` has begun, because a Session takes over."""
    global _current
    if _current is not None:
        _current.close()
        _current = None


class ScriptDiagnosis:
    """Opens the rank's telemetry with the default process group, and tells it of the steps.

    A rank has at most one.  It runs in the script's threads, through patches of torch.distributed
    and the step counter's callbacks, and starts a heartbeat thread of its own.
    """

    def __init__(self, page: TelemetryPage, environment: RankEnvironment) -> None:
        self._page = page
        self._words = page.words
        self._environment = environment
        self._telemetry: RankTelemetry | None = None
        self._heartbeat: Heartbeat | None = None
        self._thread = 0  # the thread that has created the process group
        self._steps = 0  # the steps since then
        self._ended_ns = 0  # when the newest one ended
        self._durations_ns: deque[int] = deque(maxlen=_MEDIAN_STEPS)
        self._median_steps = 0  # the value of `_steps` when the median was last published
        self._roles: dict[object, int] = {}  # by `turn`: the role that its optimizer gives
        self._warnings: list[str] = []  # not yet shown
        self._patches = Patches(DIAGNOSIS)
        # The script may have imported the public functions already.  So these private ones are
        # patched, which torch looks up in its module when it creates or destroys a group.
        self._patches.wrap(dist.distributed_c10d, "_is_barrier_after_init", self._group_created)
        self._patches.wrap(dist.distributed_c10d, "_update_default_pg", self._default_changes)

    def close(self) -> None:
        """Remove all hooks, and leave the page as a new process has it."""
        self._patches.close()
        self._close_telemetry()

    @guarded(DIAGNOSIS)
    def add_optimizer(self, turn: object, optimizer: Optimizer) -> None:
        """Add an optimizer that is about to update to the rank's role.

        Ranks are compared only if all of their optimizers match.  ``turn`` is the step counter's
        key for the parameters that this call of ``step()`` updates.
        """
        if self._telemetry is not None and self._steps < _ROLE_STEPS and turn not in self._roles:
            self._roles[turn] = optimizer_role(optimizer)
            self._telemetry.set_role(identifier(*self._roles.values()))

    @guarded(DIAGNOSIS)
    def end_step(self, step: int) -> None:
        """Record a step.  The script has completed ``step``, counting those of its own checkpoint.

        The ranks' timed steps are matched by the count of this process, because not every rank may
        be able to tell at which step the script has resumed.
        """
        telemetry = self._telemetry
        if telemetry is None or (get_ident() != self._thread and not _is_in_backward()):
            return
        now_ns = time.monotonic_ns()
        self._steps += 1
        self._words[_STEP_OFFSET] = step - self._steps
        self._words[_STEPS_DONE] = self._steps

        # The first update only starts the timing, because the time before it includes the set-up.
        if self._steps == 1:
            telemetry.recording.announce(self._environment)  # no Session has taken over
            telemetry.begin_timing()
        else:
            self._durations_ns.append(now_ns - self._ended_ns)
            if telemetry.timed:
                telemetry.set_phase(Phase.BOUNDARY)
            telemetry.end_step(self._steps, replicas_equal=False)
            while self._warnings:
                notice(self._warnings.pop())
        self._ended_ns = now_ns
        if telemetry.timed:
            telemetry.set_phase(Phase.STEP)

    def _group_created(self, original: Callable[[], int]) -> int:
        """Open the telemetry once the default group exists.  torch calls this for every group."""
        if self._telemetry is None and self._is_the_jobs_group():
            self._open_telemetry()
        return original()

    def _default_changes(self, original: Callable[[Any], None], group: Any) -> None:
        """Close the telemetry before torch replaces or destroys the default group."""
        self._close_telemetry()
        original(group)

    def _is_the_jobs_group(self) -> bool:
        """Whether the default group is real and has the launch's ranks.

        A script may form a group of only some ranks, or pretend to have one.
        """
        environment = self._environment
        place = dist.get_rank(), dist.get_world_size()
        is_fake = "fake" in backends().values()
        return place == (environment.rank, environment.world_size) and not is_fake

    def _open_telemetry(self) -> None:
        # Warnings wait for the second step, since a Session would give them again.
        self._telemetry = RankTelemetry.open(
            self._page, self._environment, None, self._warnings.append
        )
        if self._telemetry is not None:
            self._thread = get_ident()
            self._page[Word.WITHOUT_SESSION] = 1
            self._heartbeat = Heartbeat(self._page, self._telemetry.poll, self._publish)

    def _close_telemetry(self) -> None:
        """Stop recording, and reset the page so that a Session or a new group can count anew."""
        telemetry = self._telemetry
        if telemetry is None:
            return
        self._telemetry = None
        self._steps = 0
        self._roles.clear()
        if self._heartbeat is not None:
            self._heartbeat.close()
        for word in _OWN_WORDS:
            self._page[word] = 0
        telemetry.close()
        for word in RECORDER_WORDS:
            self._page[word] = 0

    def _publish(self) -> None:
        """Publish the median step, and whether diagnosis has failed.  The heartbeat calls this."""
        self._page[Word.DIAGNOSIS_FAILED] = DIAGNOSIS.key in failed
        if self._steps != self._median_steps and self._durations_ns:
            self._median_steps = self._steps
            self._page[Word.STEP_MEDIAN_NS] = int(median(self._durations_ns.copy()))


def _is_in_backward() -> bool:
    """Whether the calling thread is running a backward pass.

    On a GPU, an optimizer that is fused into the backward pass steps in autograd's thread.
    """
    core: Any = torch._C
    return bool(core._current_graph_task_id() >= 0)
