"""Owns everything that a rank records for diagnosis, and drives it from step to step.

``observer.py`` calls it in a Session, and ``without_session.py`` in any other script.  It records:

- collectives, as evidence for hangs;
- the times of *timed* steps, which are split into loading, compute and waiting, for stragglers;
- *digests*, which are hashes of the replicated parameters, for silent corruption.

Boundary N is the point after N steps.  ``__init__.py`` follows one collective through the files.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import training_gpu
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import FIRST_COMPARISONS
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.nccl_retries import NcclRetries
from ftrain.runtime.base.patching.catalog import DIAGNOSIS, missing
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.process_group import backends, is_observable
from ftrain.runtime.extensions.diagnosis.counted_groups import CountedGroups
from ftrain.runtime.extensions.diagnosis.digest_schedule import DigestSchedule
from ftrain.runtime.extensions.diagnosis.flight_recorder import has_entries
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.extensions.diagnosis.graph_captures import CAPTURES
from ftrain.runtime.extensions.diagnosis.hooks import CollectiveHooks
from ftrain.runtime.extensions.diagnosis.recorder import CollectiveRecorder
from ftrain.runtime.extensions.diagnosis.recording import Recording
from ftrain.runtime.extensions.diagnosis.replicas import (
    StartedDigest,
    role_of,
    start_replica_digest,
)
from ftrain.runtime.extensions.diagnosis.sampling import StepSampler
from ftrain.runtime.extensions.diagnosis.stall_evidence import StallEvidence
from ftrain.runtime.extensions.diagnosis.step_timer import LOOP_PHASES, StepTimer
from ftrain.runtime.step.budget.hook_cost import CostAccount, recording_ns
from ftrain.snapshot.protocol.schedule import crossed

# This many steps beyond a hang are all timed, so that a GPU that sticks again is named.
_STEPS_AFTER_GPU_HANG = 1000
_OTHER_THREAD_S = 60.0  # all steps are timed for this long after another thread's collective
_STEPS_WITHOUT_REPLICAS = 2000  # until a rank that has never found a replica looks again
_TIMING_ORDERS = int(Word.TIMING_ORDERS)  # each step reads it, and an enum's member is slow
_BATCH_ITEMS_MAX = 16  # the items of each container that are looked at, to estimate a batch's size
_SEQUENCES = list, tuple
_CONTAINERS = dict, *_SEQUENCES, Mapping  # the abstract class last: its check is slow
_WITHOUT_EVIDENCE = (
    "a hang in them is found only by each node's watchdog, which may take until "
    "detection.user_stall_s and name no rank, and slow ranks may be missed. Crashes, stopped "
    "ranks and a held GIL are detected as usual"
)


class RankTelemetry:
    """Records one rank's collectives, step times and digests in its telemetry ``page``.

    The training thread creates it with :meth:`open`, and calls :meth:`set_phase`,
    :meth:`begin_step` and :meth:`end_step`.  The heartbeat thread calls :meth:`poll`.

    If torch's flight recorder can explain a hang, only some steps are timed and no collective is
    recorded.  Otherwise all steps are timed, and all collectives are recorded.

    Args:
        models: the Session's models.  None means a script without a Session, which may never take a
            step.  So the sample of timed steps starts only with :meth:`begin_timing`.
        warn: shows a warning to the user.
    """

    def __init__(
        self,
        page: TelemetryPage,
        environment: RankEnvironment,
        models: Mapping[str, torch.nn.Module] | None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        # `observer.py` sets these two.  The first returns the optimizer state that a set of ranks
        # shares, and the second the value of `ReplicaDigest.unequal_random`.
        self.optimizer_state: Callable[[str], Iterable[torch.Tensor]] = lambda ranks: ()
        self.unequal_random: Callable[[], bool] = bool
        self._models = models or {}
        self._warn = warn
        self._without_session = models is None
        self._rank = environment.rank
        self._world_size = environment.world_size

        config = environment.config
        every_steps = config.detection.digest_every_steps
        self._schedule = DigestSchedule(every_steps, config.snapshot.budget)
        # If a corruption would be repaired by a rollback, the replicas are also compared at the
        # start, at checkpoints and at the end.
        self._repairs = config.numerics.enabled and not config.fleet.coordinator
        self._checkpoint_every = config.checkpoint.durable_every_steps
        self._comparisons = 0  # the digests that were attempted
        self._has_replicas = False  # a digest has found parameters that other ranks hold too
        self._steps_without_digest = range(0)  # the next boundaries, at which none can be due
        # Two counts that go with a digest, as of the newest boundary.  See `ReplicaDigest`.
        self._collectives = -1
        self._updates = 0
        self._update_steps = 0  # the steps since the newest boundary that could have a digest
        # The boundary that the rank is at, if that could have a digest and has none.
        self._uncompared_step: int | None = None
        # The digests that wait for the GPU, each with those two counts.
        self._started_digests: deque[tuple[StartedDigest, int, int]] = deque()

        self._tables = RankTables(page)
        retries = NcclRetries(environment)
        self._recorder = CollectiveRecorder(
            self._tables, self._rank, self._warn_of_backend, retries.of_group
        )
        self._progress = GpuProgress(page)
        role = role_of(self._models)
        self._timer = StepTimer(role, self._publish_step, self._world_size, self._progress)
        self.snapshot_wait = self._timer.snapshot_wait
        self._batch_size = 0  # the tensor elements in the newest timed step's batch
        self._costs = CostAccount()
        self._start_recording(page, environment, retries)

    def _start_recording(
        self, page: TelemetryPage, environment: RankEnvironment, retries: NcclRetries
    ) -> None:
        """Choose where the evidence about collectives comes from, and install the hooks."""
        config = environment.config
        CAPTURES.watch(environment)  # it watches already, if ftrain was loaded before the script
        gpu = training_gpu()
        self.recording = Recording.choose(config, gpu)
        readable = self.recording.readable
        self._timer.timed = not (readable and self._without_session)
        counted = None
        without_entries = [name for name in readable if not has_entries(name)]
        if without_entries:
            counted = CountedGroups(without_entries, self._progress, retries.of_group)
        try:
            self._hooks = CollectiveHooks(
                self._recorder, self._timer, self._costs, bool(readable), counted
            )
        except AttributeError, RuntimeError:
            self._timer.close()
            raise

        self._evidence: StallEvidence | None = None  # None: ftrain records every collective
        self._words = page.words
        # The agent counts the coordinator's orders to time steps in this word.
        self._orders_seen = page[Word.TIMING_ORDERS]
        until_step = 0 if self._without_session else _timed_until(environment, gpu)
        self._sampler = StepSampler(
            config.detection.slow_ratio, until_step if readable else math.inf
        )
        self._slowdown = self._sampler.slowdown
        self._untimed_steps = range(0)  # the next steps, unless a reason to time them comes up
        if readable:
            self._evidence = StallEvidence(
                page, config.detection, readable, self._progress, retries, counted
            )
            self._timer.on_duration = self._slowdown.add

        device = gpu or torch.device("cpu")
        world = dist.group.WORLD
        if world is not None and device.type in backends() and not is_observable(world, device):
            self._warn_of_backend(world, device)

    @staticmethod
    def open(
        page: TelemetryPage,
        environment: RankEnvironment,
        models: Mapping[str, torch.nn.Module] | None,
        warn: Callable[[str], None],
    ) -> RankTelemetry | None:
        """Start recording, unless diagnosis is off or unavailable, or no agent would read it."""
        if not is_wanted(environment) or environment.monitor is None or missing(DIAGNOSIS):
            return None
        return RankTelemetry(page, environment, models, warn)

    def _publish_step(self, fields: list[float]) -> None:
        """Write a timed step to the page, adding the last two fields of ``StepTimes``."""
        self._tables.add_step([*fields, self._slowdown.suspected, self._without_session])

    def _warn_of_backend(self, group: Any, device: torch.device) -> None:
        name = backends(group).get(device.type, "unknown")
        self._warn(
            f"diagnosis can't follow the collectives of the backend {name!r} on {device.type}: "
            f"{_WITHOUT_EVIDENCE}"
        )

    @property
    def timed(self) -> bool:
        """Whether the current step is timed."""
        return self._timer.timed

    def set_role(self, role: int) -> None:
        """Have the rules compare this rank's step times with the ranks of the same ``role``."""
        self._timer.role = role

    def begin_timing(self) -> None:
        """Time the next step, if that is not planned already.  Call it between two steps."""
        if not self._timer.timed:
            self._hooks.start_timing()
            self._timer.resume()

    def watch_copies(self, progress: Callable[[], int]) -> None:
        """Count the GPU as making progress while ``progress()``, of a snapshot's copy, changes."""
        self._progress.copy_progress = progress

    def set_phase(self, phase: Phase) -> None:
        """Note that the rank has entered ``phase``.  At a stop or the end, publish the digests."""
        self._timer.set_phase(phase)
        if phase in LOOP_PHASES:
            return
        if phase is Phase.STOPPED:
            self.compare_last_step()
        if phase is Phase.FINISHED:
            with suppress(RuntimeError):  # the loop may have ended with a CUDA error
                self._publish_digests()

    def compare_last_step(self) -> None:
        """Publish a digest of the boundary at which the loop ends or stops, since that is saved.

        It waits for the GPU, because no later step will publish the digest.
        """
        if self._repairs and self._uncompared_step is not None:
            self._start_digest(self._uncompared_step)
        if self._repairs and self._started_digests:
            self._started_digests[-1][0].arrived.synchronize()
            self._publish_digests()

    def _is_digest_due(self, step: int) -> bool:
        """Return whether boundary ``step`` gets a digest, and note how long none will be due."""
        steps = self._update_steps
        is_checkpointed = crossed(self._checkpoint_every, step - steps, step)
        serves_repair = is_checkpointed or self._comparisons < FIRST_COMPARISONS
        # Spare the boundaries before the next multiple of either interval this call.
        if self._comparisons >= FIRST_COMPARISONS or not self._repairs:
            intervals = self._schedule.every_steps, self._checkpoint_every
            next_due = min((step // every + 1) * every for every in intervals if every)
            self._steps_without_digest = range(step + 1, next_due)
        is_routine = self._schedule.is_due(step, time.monotonic(), steps)
        return is_routine or (self._repairs and serves_repair)

    def _start_digest(self, step: int) -> None:
        """Start hashing the replicated state at boundary ``step``, without waiting for the GPU."""
        self._comparisons += 1
        self._uncompared_step = None
        began_s = time.thread_time()
        began_ns = time.monotonic_ns()
        started = start_replica_digest(
            self._models, self._rank, self._world_size, step, self.optimizer_state
        )
        self._schedule.taken(step, time.monotonic(), time.thread_time() - began_s)
        self._costs.add_digest(time.monotonic_ns() - began_ns)

        if started is not None:
            self._has_replicas = True
            self._started_digests.append((started, self._collectives, self._updates))
        elif not self._has_replicas and self._comparisons > FIRST_COMPARISONS:
            # Finding out that all parameters are sharded takes a pass over the model.
            self._steps_without_digest = range(step, step + _STEPS_WITHOUT_REPLICAS)

    def _publish_digests(self) -> None:
        """Write to the page the digests whose results have arrived from the GPU."""
        while self._started_digests and self._started_digests[0][0].arrived.query():
            started, collectives, updates = self._started_digests.popleft()
            digest = replace(
                started.result(),
                collectives=collectives,
                updates=updates,
                unequal_random=self.unequal_random(),
            )
            self._tables.add_digest(digest)

    def begin_step(self, batch: Any) -> None:
        """Note that a step has begun with ``batch``, whose size a timed step reports."""
        if self._timer.timed:
            self._batch_size = _count_elements(batch, depth=3)
        self._uncompared_step = None

    def end_step(self, completed: int, replicas_equal: bool, collectives: int = -1) -> None:
        """Record a step, and decide whether the next one is timed.

        It is called at the end of every step, after the step's snapshot has begun.

        Args:
            completed: the number of completed steps, including this one.
            replicas_equal: the step has ended with an update, after which replicas must be equal.
            collectives: the collectives enqueued in the default group so far; -1: unknown.
        """
        timer = self._timer
        hooks = self._hooks
        if hooks.follows_waits:
            self._recorder.end_step()

        self._update_steps += 1
        self._collectives = collectives
        self._updates += replicas_equal
        self._uncompared_step = completed if replicas_equal and self._schedule.enabled else None
        if self._uncompared_step is not None:
            if completed not in self._steps_without_digest and self._is_digest_due(completed):
                self._start_digest(completed)
            self._update_steps = 0
        if self._started_digests:
            self._publish_digests()

        hooks_ns = self._costs.end_step(self._progress.caught_up, hooks.follows_waits)
        if timer.timed:
            routine = self._evidence is not None and self._sampler.is_routine(completed - 1)
            timer.end_step(completed - 1, self._batch_size, routine, hooks_ns / 1e9)
        else:
            timer.end_untimed_step()

        # After most untimed steps, nothing has come up that could change the choice.
        has_long_steps = self._slowdown.possible or self._slowdown.suspected
        has_new_order = self._words[_TIMING_ORDERS] != self._orders_seen
        may_be_timed = completed not in self._untimed_steps or has_long_steps or has_new_order
        if may_be_timed or hooks.follows_waits:
            self._choose_timing(completed)
        if CAPTURES.has_collectives:
            self._warn(f"diagnosis can't follow collectives in CUDA graphs: {_WITHOUT_EVIDENCE}")

    def _choose_timing(self, step: int) -> None:
        """Install or remove the hooks for ``step``, which is the next one."""
        timer = self._timer
        hooks = self._hooks
        now_s = time.monotonic()
        if self._words[_TIMING_ORDERS] != self._orders_seen:
            self._orders_seen = self._words[_TIMING_ORDERS]
            self._sampler.order(step, now_s)

        # torch does not lock its dispatch table for a call, so a kernel must not be removed while
        # another thread may be using it.
        are_kernels_in_use = now_s - hooks.other_thread_s < _OTHER_THREAD_S
        if self._sampler.begin(step, now_s) or are_kernels_in_use:
            self._untimed_steps = range(0)
            self.begin_timing()
            return

        self._untimed_steps = range(step, self._sampler.next_sample(step))
        if timer.timed:
            timer.timed = False
            hooks.stop_timing()
        if hooks.follows_waits:
            hooks.before_untimed_step()

    @guarded(DIAGNOSIS)
    def poll(self) -> None:
        """Publish what the backends and the GPU have completed.  The heartbeat thread calls it."""
        self._recorder.poll()
        self._progress.publish()
        self._words[Word.RECORDING_NS] = recording_ns()
        if self._evidence is not None:
            self._evidence.poll()

    def close(self) -> None:
        """Stop recording, and remove the hooks."""
        # torch keeps a removed kernel alive, and through it this object, which must not keep the
        # models.
        self._models = {}
        self._warn = lambda text: None
        self.optimizer_state = lambda ranks: ()
        self.unequal_random = bool
        if self._evidence is not None:
            self._evidence.close()
        self._hooks.close()
        self._recorder.close()
        self._progress.close()
        self._timer.close()


def is_wanted(environment: RankEnvironment) -> bool:
    """Whether diagnosis is on, and the job has ranks to compare."""
    detection = environment.config.detection
    return detection.enabled and detection.diagnosis and environment.world_size > 1


def _timed_until(environment: RankEnvironment, gpu: torch.device | None) -> int:
    """Return the step before which all steps are timed, because an earlier generation has hung."""
    if gpu is None or environment.context is None:
        return 0
    hangs = environment.context.formation.hangs
    return hangs.step + _STEPS_AFTER_GPU_HANG if hangs.count else 0


def _count_elements(batch: Any, depth: int) -> int:
    """Estimate the tensor elements in a batch, looking at most ``depth`` containers deep."""
    if isinstance(batch, torch.Tensor):
        return batch.numel()
    if depth == 0 or not isinstance(batch, _CONTAINERS):
        return 0
    elements = 0
    items = batch if isinstance(batch, _SEQUENCES) else batch.values()
    for item in islice(items, _BATCH_ITEMS_MAX):
        elements += _count_elements(item, depth - 1)
    # A longer container is extrapolated from its first items.
    return elements * max(len(batch), _BATCH_ITEMS_MAX) // _BATCH_ITEMS_MAX
