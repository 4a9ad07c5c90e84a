"""Hands a directory over from one run or trainer to the next, and keeps the records of both."""

from __future__ import annotations

import sys
import time
import weakref
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ftrain.comms.errors import FtrainError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Park, RestoreLevel, VersionId
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.faults import fix_fault_offset
from ftrain.runtime.base.attempts import is_later_launch
from ftrain.runtime.extensions.experiment.choice import Source
from ftrain.runtime.extensions.experiment.inputs import LaunchInputs
from ftrain.runtime.extensions.experiment.new_runs import RunEnd, read_end, write_end
from ftrain.runtime.extensions.experiment.outputs import (
    Output,
    Outputs,
    forget_output,
    record_loop_output,
    record_output,
    record_written,
    weights_saved_in,
)
from ftrain.runtime.extensions.experiment.ownership import Experiment
from ftrain.runtime.extensions.experiment.program import PROGRAM, TrainerCall
from ftrain.runtime.extensions.experiment.reads import READS, digest_file
from ftrain.runtime.extensions.experiment.records import Record, read_trainers, write_trainers
from ftrain.runtime.extensions.experiment.weights import thinned
from ftrain.runtime.state.loading.barrier import Point, RestoreBarrier
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.backends.standalone import StandaloneBackend
from ftrain.runtime.step.monitor.allow_idle import allow_idle
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl

_POLL_S_MIN, _POLL_S_MAX = 0.02, 1.0


class ExperimentObserver(StepObserver):
    """Lives for one generation, of which only the Session's first has a hand-over."""

    _lifecycle: StepControl

    def __init__(self, lifecycle: StepControl, experiment: Experiment) -> None:
        super().__init__(lifecycle)
        self._experiment, self._history = experiment, experiment.history
        self._is_first, self._finished = experiment.choice is None, False
        self._first_step = -1
        self._began_s = time.time()

    def ready(self) -> None:
        """The state is restored."""
        experiment, choice = self._experiment, self._experiment.choice
        assert choice is not None
        self._first_step = self._run.step
        if experiment.call is not None and self._generation.environment.context is not None:
            PROGRAM.generation = self._generation
        if not self._is_first:
            self._mute("step_began", "before_optimizer")
            READS.end_set_up()
            return
        if choice.preliminary:  # the script may never enter its loop
            PROGRAM.at_end(partial(_leave_unconfirmed, weakref.ref(experiment)))
        elif experiment.is_trainer or choice.source is Source.NONE:
            self._take_over()
        if self._writes and experiment.record.token:
            directory, token = experiment.claimed_directory(), experiment.record.token
            backend = self._generation.backend
            is_alone = self._generation.environment.context is None
            alone = backend if is_alone and isinstance(backend, StandaloneBackend) else None
            PROGRAM.at_end(partial(_record_script_end, directory, token, alone))
        if self._writes and not choice.doubtful:
            self._follow_writes()

    def _follow_writes(self) -> None:
        """Keep a list of the files that the script writes, which a later launch may read."""
        inputs, directory = self._experiment.comparison.inputs, self._experiment.claimed_directory()
        if inputs is not None:
            self._experiment.comparison.record_rewritten(directory)
            READS.on_write = partial(_record_writes, directory, inputs, has_ended=False)
            READS.on_write()
            PROGRAM.at_end(partial(_record_writes, directory, inputs, has_ended=True))

    def _take_over(self) -> None:
        """A trainer, or a Session that starts a new run, is about to train."""
        experiment, history = self._experiment, self._history
        if not history.has_trained:
            history.snapshot = self._planned_snapshot()
        history.count += 1
        if experiment.only_restores:
            self._lifecycle.disable_captures()
        else:
            if experiment.follows_another:
                self._keep_previous()
            history.has_trained = True
            history.trained |= set() if experiment.is_finished else {experiment.record.number}
            self._write(experiment.record)
        if not experiment.is_finished:
            self._record_training()
        self._generation.report_waiting(None)

    def _record_training(self) -> None:
        if self._writes:
            directory, record = self._experiment.claimed_directory(), self._experiment.record
            forget_output(directory, record.number)
            write_end(directory, record.token, RunEnd.NOT_YET)
            if self._experiment.call is None:
                PROGRAM.at_end(partial(_record_return, directory, record.number))

    def loop_started(self) -> None:
        """The script is at its loop."""
        self._experiment.loop_began()
        if self._run.finished:  # before the code after an epoch's steps can run again
            self._experiment.confirm(trains=False)

    def step_began(self, now_ns: int) -> None:
        """The run continues."""
        self._mute("step_began")
        experiment = self._experiment
        is_continued = experiment.confirm(trains=True)
        READS.end_set_up()
        if self._run.dataset.has_changed:
            experiment.record_other_data()
        if not is_continued:
            if experiment.record.changes:  # the last one may have shown only now
                self._write(experiment.record)
            return
        fix_fault_offset(self._page)
        if experiment.follows_another and self._generation.environment.rank == 0:
            self._pin_previous()
        self._write(experiment.record)
        self._record_training()

    def before_optimizer(self) -> None:
        """Raises StateError if the update would ignore one of the script's new values."""
        self._mute("before_optimizer")
        self._experiment.before_first_update()

    def objection(self, *, regroup: bool) -> str:
        """A new process would have to pass the earlier trainers without the other ranks."""
        is_later = self._history.count > 1 or self._experiment.record.identity.position
        return "its program has several trainers" if is_later else ""

    def before_finish(self) -> None:
        """Raises StateError if a complete run would stand in for another experiment."""
        experiment = self._experiment
        self._finished = True
        if self._run.step == self._first_step:
            experiment.confirm(trains=False)
        elif experiment.call is None and self._run.ended:
            experiment.end()
            self._write(replace(experiment.record, returned=True, last_step=self._run.step))
        if experiment.call is None and self._writes and not experiment.skips_loop:
            self._note_saved_weights()

    def _note_saved_weights(self) -> None:
        """Note the files that a Session's loop has saved, and how its script leaves them."""
        directory, record = self._experiment.claimed_directory(), self._experiment.record
        folder = record.identity.output
        if not folder or self._generation.environment.config.fleet.coordinator:
            return
        if self._run.step > self._first_step:
            names = weights_saved_in(folder, record.began_s or self._began_s)
        else:  # the script may save them again after its loop
            known = Outputs.read(directory).trainers.get(record.number, Output(folder))
            folder = known.folder
            names = [] if known.missing(folder) else list(known.entries)
        if names:
            note = partial(record_loop_output, directory, record.number, folder, names)
            note(script_ended=False)
            PROGRAM.at_end(lambda: note(script_ended=PROGRAM.succeeded))

    def close(self) -> None:
        """Leave what the next trainer needs."""
        experiment, history, step = self._experiment, self._history, self._run.step
        if self._finished:
            READS.begin_set_up()  # of the program's next trainer
        if self._first_step < 0 or experiment.call is None:
            experiment.leave_unconfirmed()
            return
        if self._run.finished:
            experiment.end()
        if self._finished and self._generation.environment.rank == 0:
            self._note_results(experiment.call)
        if experiment.record.ended or self._generation.environment.context is not None:
            history.used.add(experiment.record.number)
        else:  # without a launcher, a further call continues it
            history.used.discard(experiment.record.number)
        if experiment.only_restores:
            return
        record = replace(experiment.record, returned=self._finished)
        history.step, history.records = step, [*experiment.earlier, record]
        captured = self._generation.backend.statistics().captured_step
        if isinstance(self._generation.backend, SnapshotBackend) and captured >= 0:
            history.snapshot = VersionId(self._generation.backend.epoch, captured)
        self._write(replace(record, last_step=step) if record.ended else record)

    def _note_results(self, call: TrainerCall) -> None:
        """Note what the trainer has written to its output folder."""
        experiment, record = self._experiment, self._experiment.record
        folder = experiment.choice and experiment.choice.folder
        folder = "" if call.rewrites_output else folder or call.folder() or call.output
        in_fleet = self._generation.environment.config.fleet.coordinator  # one group has the files
        if self._writes and record.ended and not in_fleet:
            directory, began_s = self._experiment.claimed_directory(), self._began_s
            record_output(directory, record.number, folder, began_s, script_ended=False)
            PROGRAM.at_end(
                lambda: record_output(
                    directory, record.number, folder, began_s, script_ended=PROGRAM.succeeded
                )
            )

    @property
    def _writes(self) -> bool:
        environment = self._generation.environment
        is_warm_up = environment.context is not None and environment.context.formation.warm_up
        return environment.rank == 0 and environment.config.checkpoint.enabled and not is_warm_up

    def _planned_snapshot(self) -> VersionId | None:
        context = self._generation.environment.context
        if context is None or (plan := context.formation.restore).level != RestoreLevel.MEMORY:
            return None
        held = all(place.node in plan.sources for place in context.formation.places)
        return plan.version if held else None

    def _write(self, newest: Record) -> None:
        experiment = self._experiment
        if self._writes:
            write_trainers(experiment.claimed_directory(), [*experiment.earlier, newest])
            experiment.comparison.save_texts()

    def _keep_previous(self) -> None:
        """This trainer's snapshots will replace the previous one's, so that needs a checkpoint."""
        environment = self._generation.environment
        wanted, self._history.snapshot = self._history.snapshot, None
        if not environment.config.checkpoint.enabled:
            wanted = None
        if wanted is not None:  # the coordinator orders checkpoints only once the job has started
            self._page[Word.FIRST_STEP_NS] = self._page[Word.FIRST_STEP_NS] or time.monotonic_ns()
            self._page[Word.KEEP_EPOCH], self._page[Word.KEEP_STEP] = wanted.epoch, wanted.step
        self._generation.report_waiting(self._run.step)
        barrier = self._generation.barrier(nullcontext)
        with self._lifecycle.in_phase(Phase.UNTRACKED), allow_idle():
            if environment.rank == 0:
                if wanted is not None:
                    self._await_checkpoint(wanted.step, barrier)
                self._pin_previous()
            barrier.wait(Point.LOADED)

    def _pin_previous(self) -> None:
        """Keep the newest checkpoint of the previous run or trainer, instead of its older one."""
        *others, previous = self._experiment.earlier
        previous = self._ended(previous)
        keys = [
            previous.checkpoint,
            *(one.checkpoint for one in others if one.number != previous.number),
        ]
        for index, one in enumerate(others):
            if previous.checkpoint and one.checkpoint and one.checkpoint not in keys:
                with suppress(FtrainError):  # it only takes room
                    self._experiment.checkpoints().pin(one.checkpoint, pinned=False)
                    others[index] = replace(one, checkpoint=None)
        self._experiment.earlier = [*others, previous]

    def _await_checkpoint(self, step: int, barrier: RestoreBarrier) -> None:
        """Wait for the checkpoint while its files grow, or for a stop, which saves it too."""
        store = self._experiment.checkpoints()
        pause_s = _POLL_S_MIN
        timeout_s = self._generation.environment.config.checkpoint.stall_timeout_s
        changed_s, stamp = time.monotonic(), 0
        while time.monotonic() < changed_s + timeout_s and not self._stops():
            with suppress(OSError, FtrainError):
                # Some manifests may be of another history.
                manifests = any(found == step for _, found in store.published_keys())
                if manifests and any(one.step == step for one in store.versions()):
                    return
                if (now := store.write_progress(step)) != stamp:
                    changed_s, stamp = time.monotonic(), now
            barrier.report_progress()
            time.sleep(pause_s)  # a shared file system has no event to wait for
            pause_s = min(1.2 * pause_s, _POLL_S_MAX)

    def _stops(self) -> bool:
        """Whether the ranks pause for a checkpoint.  A pause for a swap writes none."""
        return self._generation.pause_requested and self._page[Word.PARK] != Park.MOVE

    def _ended(self, previous: Record) -> Record:
        """The previous trainer's final record.  Pins its newest checkpoint."""
        identity = replace(previous.identity, weights=thinned(previous.identity.weights))
        previous = replace(previous, identity=identity, last_step=self._history.step)
        store, key = self._experiment.checkpoints(), previous.checkpoint
        try:
            key = next((one.key for one in store.versions() if previous.covers(one.step)), key)
            if key is not None:
                store.pin(key)
        except FtrainError as error:
            self._lifecycle.warn(f"the checkpoint of {previous.name} can't be pinned: {error}")
        lacking = previous.last_step - (key[1] if key else previous.first_step)
        is_saved = not lacking or (key is not None and not previous.covers(key[1]))
        if not (is_saved or self._generation.pause_requested):
            self._lifecycle.warn(
                f"the last {lacking} steps of {previous.name} are in no checkpoint, so it trains "
                "them again if the program runs it again"
            )
        # A program that goes on after a paused trainer is done with it.  Another launch is not.
        is_later = is_later_launch(self._generation.environment, previous.launch)
        went_on = previous.returned and (self._history.count > 1 or not is_later)
        ended = (previous.ended or went_on) and is_saved
        return replace(previous, checkpoint=key, ended=ended)


def _leave_unconfirmed(reference: weakref.ref[Experiment]) -> None:
    if (experiment := reference()) is not None:
        experiment.leave_unconfirmed()


def _record_writes(directory: Path, inputs: LaunchInputs, *, has_ended: bool) -> None:
    """Once the script has ended, the files' digests tell its writes from the user's later edits."""
    if has_ended:
        READS.on_write = None
    files = {
        name: digest_file(path) if has_ended else None for name, path in inputs.written().items()
    }
    record_written(directory, {name: one.text if one else "" for name, one in files.items()})


def _record_return(directory: Path, number: int) -> None:
    """A script that has succeeded has left its Session's loop itself, if only by a ``break``."""
    records = read_trainers(directory) if PROGRAM.succeeded else []
    if records and records[-1].number == number and not records[-1].returned:
        write_trainers(directory, [*records[:-1], replace(records[-1], returned=True)])


def _record_script_end(directory: Path, token: str, alone: StandaloneBackend | None) -> None:
    """The script has ended.  ``alone``: if it has no launcher to know how."""
    if (end := read_end(directory, token)) is RunEnd.UNKNOWN:  # it may be another job's by now
        return
    error = getattr(sys, "last_value", None)
    if alone is not None and (alone.interrupted or isinstance(error, KeyboardInterrupt)):
        write_end(directory, token, RunEnd.BY_HAND)
        return
    has_succeeded = PROGRAM.succeeded if alone is None else not (error or alone.stop_asked)
    if has_succeeded and end is not RunEnd.BY_HAND:
        write_end(directory, token, RunEnd.SCRIPT_ENDED)


@observer(Order.PROGRESS + 3)
def _observe(lifecycle: StepControl) -> StepObserver | None:
    owner = lifecycle.run.training.owner
    return ExperimentObserver(lifecycle, owner) if isinstance(owner, Experiment) else None
