"""Gives a Session or trainer its own saved state or none, before anything is restored.

A program's trainers share one run, whose step numbers count on from one trainer to the next.  Each
snapshot is the newest trainer's, and has the records of all.  The earlier ones' states are in
pinned checkpoints.  Rank 0 chooses for all ranks, and each rank checks what it is about to restore.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from dataclasses import replace as changed
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, NoReturn, Protocol

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.formats.manifest import stated_version
from ftrain.checkpoint.storage.claim import claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import CorruptionError, PeerLostError, RestoreError, StateError
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.extensions.experiment import messages, records
from ftrain.runtime.extensions.experiment.changes import (
    as_trained,
    changes_of,
    place_of,
)
from ftrain.runtime.extensions.experiment.comparison import Comparison
from ftrain.runtime.extensions.experiment.outputs import Outputs
from ftrain.runtime.extensions.experiment.place import is_same_output
from ftrain.runtime.extensions.experiment.program import PROGRAM, History, TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.rules import (
    Changes,
    Match,
    Situation,
    Verdict,
    best_match,
    is_extended,
    judge,
    stands_in,
)
from ftrain.runtime.state.loading.barrier import RestoreBarrier
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.owner import Owner, ReadSaved
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.restore.from_files import FileRestoration
from ftrain.runtime.step.restore.restorer import file_readers, restore

_REPEATS_MAX = 3  # of a finished trainer in one launch, whose restarts each make it another one
_ACCEPTED_MAX = 3  # digests in Record.accepted, newest first


class Source(StrEnum):
    """Where a trainer's state comes from."""

    NEWEST = auto()  # the run's newest snapshot or checkpoint
    CHECKPOINT = auto()  # its own, from before another trainer began
    NONE = auto()


class Choice(msgspec.Struct, frozen=True):
    """What rank 0 tells the others."""

    source: Source = Source.NEWEST
    number: int = 1
    path: str = ""  # of the checkpoint's manifest
    finished: bool = False  # it trains no more
    refusal: str = ""
    histories: bytes = b""  # see Histories.choose()
    folder: str = ""  # where a finished trainer's output is


class Histories(Protocol):
    """The trackers' records, of which each experiment has its own."""

    def choose(
        self,
        number: int,
        saved: Collection[int],
        passed: Collection[int],
        replaced: Collection[int],
    ) -> bytes:
        """On rank 0: which one belongs to this trainer."""

    def enter(self, chosen: bytes) -> None:
        """Use that one.  Restarts the ranks if the script has already used another."""

    def put_back(self) -> None:
        """Undo what the script has written to the saved experiment's folders."""


class Experiment(Owner):
    """Chooses a Session's saved state.

    Args:
        call: the trainer that created the Session, if any.
        arguments: those of the script's own Session that reach the training.
    """

    def __init__(
        self,
        run: RunState,
        environment: RankEnvironment,
        directory: str,
        call: TrainerCall | None,
        arguments: Mapping[str, Any] | None = None,
    ) -> None:
        self.environment, self.directory, self.call = environment, directory, call
        self.history = history = PROGRAM.history(directory) if call else History()
        self.choice: Choice | None = None
        self.earlier: list[Record] = []  # on rank 0
        self.doubt = ""  # why the restored state can't be the result, if no step follows
        self.histories: Histories | None = None
        self.is_trainer = call is not None
        self.reads_plan = not (history.has_trained and environment.context is not None)
        self._run, self._is_open, self._first_step = run, False, 0
        described = call or TrainerCall(parts={"Session": arguments})
        run.sizes.change(epoch_steps=described.epoch_steps)
        self.comparison = Comparison(run, environment, described, history)
        self._now = self.comparison.now
        attach = environment.context is not None and environment.config.launch.attach
        self.record = Record(identity=self._now, launch=launch_of(environment), attach=attach)
        self._saved: list[Record] = [] if self.reads_plan else history.records
        self._own: Record | None = None  # as it was saved
        self._own_last_step = 0
        self._notes: list[str] = []
        self._encoded: tuple[Record, bytes] | None = None

    @property
    def only_restores(self) -> bool:
        """Whether it has finished before another trainer began, so that it leaves the run alone."""
        return self.is_finished and bool(self.choice and self.choice.path)

    @property
    def is_finished(self) -> bool:
        """Whether it had finished before this process, and its limits have not been raised."""
        return bool(self.choice and self.choice.finished)

    @property
    def last_step(self) -> int:
        """The run's step at which this trainer has trained last."""
        return self._own_last_step if self.only_restores else self._run.step

    def claimed_directory(self) -> Path:
        """A path to the checkpoints that fails once their directory is another job's."""
        context = self.environment.context
        claim = context and claim_of(self.directory, context.formation.launch)
        return claim.path if claim else Path(self.directory)

    def end(self, *, in_step: bool = False) -> None:
        """The trainer has finished, perhaps ``in_step``: with one that is yet to be counted.

        If a lower limit has left it no step, it may yet go on.
        """
        if in_step or self._run.step > self._first_step:
            self.record = replace(self.record, ended=True)

    def state(self) -> bytes:
        """See :meth:`Owner.state`."""
        if self._run.finished and self._run.step > self._first_step:  # the limit may yet be raised
            return records.encode([*self.earlier, replace(self.record, ended=True)])
        record = self.record
        if self.call is None and self._own is not None and self._run.step == self._first_step:
            record = self._own  # nothing was trained with this launch's settings
        if self._encoded is None or self._encoded[0] is not record:
            self._encoded = record, records.encode([*self.earlier, record])
        return self._encoded[1]

    # ---- the restore

    def admits(self, small: Mapping[str, Any], barrier: RestoreBarrier, read: ReadSaved) -> bool:
        """See :meth:`Owner.admits`."""
        saved = records.decode(small["experiment"]) if "experiment" in small else []
        if self._is_open:  # a rollback in place
            if saved and self.history.has_trained and saved[-1].number != self.record.number:
                raise StateError(f"step {small['step']} is of {saved[-1].name}: launch again")
            self.doubt = ""
            self._follow_size(small, saved)
            return True
        if self.choice is None or self.choice.source is not Source.CHECKPOINT:
            if self.reads_plan:
                known = self.history.records if self.history.step == small["step"] else []
                self._saved = known or saved or [Record(identity=self._now)]
                self.history.step = small["step"]
            if self._choose(barrier, read) is not Source.NEWEST:
                return False
        self._own, self.doubt = saved[-1] if saved else None, ""
        self._own_last_step = small["step"]
        self._follow_size(small, saved)
        if self._own is not None:
            self._check(self._own, small["step"] - self._own.offset, read)
        return True

    def _follow_size(self, small: Mapping[str, Any], saved: list[Record]) -> None:
        if self.environment.config.fleet.coordinator:  # the steps are those of all replica groups
            return
        offset = saved[-1].offset if saved else 0
        in_launch = bool(saved) and self._situation(saved[-1]).restart
        self._run.follow_size(small, small["step"] - offset, in_launch=in_launch)

    def restore_own(self, progress: RestoreProgress) -> dict[str, Any] | None:
        """See :meth:`Owner.restore_own`."""
        if self._is_open:
            return None
        if not self._saved:
            self.history.used.clear()  # the directory may have been emptied
            self.choice, self.history.step = Choice(Source.NONE), 0
        elif self.choice is None and not self.reads_plan:
            self._choose(progress.barrier, None)
        if self.choice is None:
            raise PeerLostError("rank 0 has ended before it chose the state to restore")
        if not self.choice.path:
            return None
        training, path = self._run.training, Path(self.choice.path)
        readers = file_readers(self.environment.local_world_size)
        try:
            with closing(LazyFiles(stated_version(path))) as files:
                found = FileRestoration(files, training.rank, readers=readers, progress=progress)
                return restore(training, found, training.rank, training.topology())
        except (CorruptionError, RestoreError) as error:  # the planned state is not to blame
            raise StateError(
                f"the checkpoint of trainer {self.choice.number} can't be restored ({error}): "
                f"delete {path} to have that trainer start over"
            ) from None

    def opened(self) -> None:
        """See :meth:`Owner.opened`."""
        if self._is_open:
            return
        run, history, own = self._run, self.history, self._own
        choice = self.choice = self.choice or Choice(Source.NONE)
        self._is_open = self.reads_plan = True
        if own is not None:
            self.record = self._continued(own)
        else:
            identity = self.comparison.described(None, Situation())
            self.record = replace(self.record, identity=identity)
        if choice.source is Source.NEWEST:
            self.earlier, offset = self._saved[:-1], self.record.offset
        else:
            self.earlier = self._saved
            offset = history.step - (run.step - own.offset if own else 0)
            run.follow_trainer(history.step)
            self.record = replace(
                self.record, number=choice.number, offset=offset, first_step=history.step
            )
        if self.environment.rank:
            self.earlier = []
        run.step_offset, self._first_step = offset, run.step
        if run.total_steps is not None:
            run.total_steps += offset
        if choice.finished:
            run.total_steps = min(run.step, run.total_steps or run.step)
        self.comparison.release()
        for text in self._notes:
            note(text)
        if self.call is not None:  # a Session's loop may yet be refused
            self.comparison.name_differences(trains=not choice.finished)

    def _continued(self, own: Record) -> Record:
        """``own`` updated for this launch.  The weights stay those that training began with."""
        accepted, weights = own.accepted, self.comparison.weights
        if weights and own.identity.weights != self._now.weights:
            accepted = tuple(dict.fromkeys((weights.digest, *accepted)))[:_ACCEPTED_MAX]
        data = self._now.data or own.identity.data
        now = self.comparison.described(own, self._situation(own))  # as read before the restore
        return replace(
            own,
            identity=replace(now, weights=own.identity.weights, data=data),
            launch=self.record.launch,
            attach=self.record.attach,
            accepted=accepted,
            in_effect=self._in_effect(own),
            ended=self.is_finished,
            returned=False,
        )

    def _in_effect(self, own: Record) -> dict[str, str]:
        return own.in_effect if self._situation(own).restart else self.comparison.overruled()

    # ---- rank 0's choice

    def _choose(self, barrier: RestoreBarrier, read: ReadSaved | None) -> Source | None:
        """Get rank 0's choice of the state to restore; None if rank 0 has failed."""
        self._notes = []
        if self.call is None:
            self.choice = Choice()
            return Source.NEWEST
        can_switch = barrier.connects(self.environment.world_size)
        shared = barrier.share(
            lambda: msgspec.json.encode(self._decide(read, can_switch=can_switch)),
            first=self.environment.rank == 0,
        )
        self.choice = msgspec.json.decode(shared, type=Choice) if shared else None
        if self.choice and self.choice.refusal:
            self.refuse(self.choice.refusal)
        if self.choice and self.choice.histories and self.histories is not None:
            self.histories.enter(self.choice.histories)
        return self.choice.source if self.choice else None

    def _decide(self, read: ReadSaved | None, *, can_switch: bool) -> Choice:
        assert self.call is not None
        newest, now = self._saved[-1], self._now
        copies = () if newest.ended else records.read_trainers(self.directory)
        if any(one.returned and one.number == newest.number for one in copies):
            newest = self._saved[-1] = replace(newest, returned=True)
        outputs = Outputs.read(self.directory)

        def compare(record: Record, situation: Situation) -> Changes:
            changes = self.comparison.changes(record, situation, read if record is newest else None)
            if situation.restart or changes.loop or changes.output or changes.settings:
                return changes
            return changed(changes, gone=self._missing_output(record, outputs))

        match = _best(self._saved, now, self.call, self.history, self.environment, compare)
        if match is not None and match.verdict is Verdict.REFUSED:
            saved, changes = match.record, match.changes
            text = messages.refusal(self.environment, saved, changes, complete=saved.ended)
            return Choice(refusal=text)
        choice = self._choice_for(match, can_switch=can_switch)
        if choice.finished and match and (output := outputs.trainers.get(choice.number)):
            folder = output.located(match.record.identity.output, now.output)
            choice = replace(choice, folder=folder)
        if self.histories is None or choice.refusal or not can_switch:
            return choice
        numbers = {one.number for one in self._saved}
        replaced = numbers if outputs.script_ended else self._replaced()
        chosen = self.histories.choose(choice.number, numbers, self.history.used, replaced)
        return replace(choice, histories=chosen)

    def _missing_output(self, saved: Record, outputs: Outputs) -> str:
        """A script that asks to resume from its own checkpoint does not mean to start afresh."""
        assert self.call is not None
        resumes = self.call.expects_state and self.call.skips_checkpoint
        output = outputs.trainers.get(saved.number)
        if resumes or output is None or not (saved.ended and is_on(FINGERPRINTS)):
            return ""
        return output.missing(output.located(saved.identity.output, self._now.output))

    def _replaced(self) -> set[int]:
        """The earlier launches' trainers that a new one stands instead of, and does not follow."""
        now, is_first = self._now, not self.history.count
        newest = {one.number: one for one in self._saved if one.number not in self.history.used}
        return {
            number
            for number, one in newest.items()
            if one.launch != self.record.launch and one.identity.loop == now.loop
            if is_first or is_same_output(one.identity, now)
        }

    def _choice_for(self, match: Match | None, *, can_switch: bool) -> Choice:
        assert self.call is not None
        newest, now = self._saved[-1], self._now
        number = max(one.number for one in self._saved) + 1
        choice, why = Choice(Source.NONE, number), "it has no state in this run yet"
        if match is not None and match.verdict is Verdict.OWN:
            own, path = match.record, _checkpoint_of(match.record, self.directory)
            finished = own.ended and (match.situation.restart or not is_extended(own.identity, now))
            finished &= not self.environment.config.fleet.coordinator  # the groups decide
            has_loaded = self.call.expects_state is False and self.call.from_checkpoint
            if own is newest and self.reads_plan and not has_loaded:
                return Choice(Source.NEWEST, own.number, finished=finished)
            if path and not has_loaded:
                choice = Choice(Source.CHECKPOINT, own.number, path, finished)
            else:
                choice, why = Choice(Source.NONE, own.number), "it has no checkpoint"
        elif match is not None and not match.changes.loop:
            why = f"it differs from the saved {match.record.name}: {match.changes}"
        if obstacle := self._obstacle(choice, can_switch=can_switch):
            return Choice(refusal=f"{self._name(choice)} can't start: {why}, and {obstacle}")
        self._notes.append(self._beginning(choice, why, match))
        return choice

    def _obstacle(self, choice: Choice, *, can_switch: bool) -> str:
        assert self.call is not None
        new_run = messages.new_run(self.environment)
        if self.environment.config.fleet.coordinator or not can_switch:
            return f"this job can't change to another trainer: {new_run}"
        if choice.source is Source.CHECKPOINT:
            return ""
        if self.call.expects_state and self.call.skips_checkpoint:
            return f"its own checkpoint was left out in favour of the run's: {new_run}"
        place = self._now.position, self._now.loop, self.record.launch
        same = [r for r in self._saved if (r.identity.position, r.identity.loop, r.launch) == place]
        if self.environment.context is not None and len(same) >= _REPEATS_MAX:
            return (
                f"that has happened in {len(same)} restarts in a row: give it the same output "
                "folder and data in each start, or launch again"
            )
        return ""

    def _name(self, choice: Choice) -> str:
        return replace(self.record, number=choice.number).name

    def _beginning(self, choice: Choice, why: str, match: Match | None) -> str:
        name, step = self._name(choice), self.history.step
        if choice.finished:
            return f"{name} has finished before, and gets its final state from {choice.path}"
        if choice.path:
            return f"{name} continues from {choice.path}, as step {step} of the run"
        text = f"{name} starts from its beginning, as step {step} of the run"
        if match is None or (match.verdict is Verdict.OTHER and match.changes.loop):
            return text
        return f"{text}, because {why}. The saved state is kept"

    # ---- each rank's check

    def _check(self, saved: Record, own_step: int, read: ReadSaved) -> None:
        assert self.choice is not None
        situation = self._situation(saved)
        changes, total = self.comparison.changes(saved, situation, read), self._run.total_steps
        if changes.model:
            return  # the restore says which parameter differs
        if stands_in(changes, situation):
            self.doubt = messages.refusal(self.environment, saved, changes, complete=True)
        complete = self.choice.finished or (total is not None and total <= own_step)
        if self.doubt and complete:
            self.refuse(self.doubt)
        if changes.frozen.loaded or changes.meaning:
            self.refuse(messages.refusal(self.environment, saved, changes, complete=False))
        if changes.frozen and self.comparison.speaks:
            self._notes.append(messages.frozen_replaced(self.environment, changes.frozen))
        self.comparison.restores_with(changes, situation, complete=complete)

    def check_late(self, change: str) -> None:
        """Raise StateError if a complete trainer's loader, which it creates only after the restore,
        shows this ``change`` of its dataset."""
        own, world_size = self._own, self.environment.world_size
        if change and own and own.identity.world_size == world_size and is_on(FINGERPRINTS):
            changes = Changes(data=f"the dataset {change}")
            self.refuse(messages.refusal(self.environment, own, changes, complete=True))

    def refuse(self, text: str) -> NoReturn:
        """Raise StateError, and leave the saved experiment's files as they were."""
        self.comparison.unnamed = Changes()
        if self.histories is not None:
            self.histories.put_back()
        raise StateError(text)

    # ---- a Session's loop

    def loop_began(self) -> None:
        """Record what the loop reads."""
        own, identity = self._own, self.record.identity
        if self.call is None and not (self.skips_loop or identity.loop_values):
            values = self.comparison.loop_values(own, self._situation(own) if own else Situation())
            self.record = replace(
                self.record,
                identity=replace(identity, loop_values=values or {}),
                in_effect=self._in_effect(own) if own else {},
            )

    def require_same(self) -> None:
        """The loop has ended without a step: raise StateError if it is not the saved run's."""
        if self.doubt:
            self.refuse(self.doubt)
        own = self._own
        if self.call is not None or self.skips_loop or own is None or self._situation(own).restart:
            return
        if text := self.comparison.refusal_of_loop(own):
            self.refuse(text)

    def _situation(self, saved: Record) -> Situation:
        return _situation(saved, self.call or TrainerCall(), self.history, self.environment)


def expects_state(call: TrainerCall, environment: RankEnvironment, folder: str) -> bool:
    """Before the trainer is set up: False if it surely has no state in the run.

    The differences that show later can only turn True into False.
    """
    history, context = PROGRAM.history(folder), environment.context
    if is_outdated := context is not None and history.has_trained:
        step = history.step
    elif context is not None and context.smp_socket:
        step = version.step if (version := context.formation.restore.version) else -1
    else:
        step = next((one.step for one in DurableStore(folder).versions()), -1)
    saved = [one for one in records.read_trainers(folder) if one.first_step < step]
    if not saved:
        return step >= 0 and not is_outdated
    now = Identity(**place_of(call, history.count, environment))

    def compare(record: Record, situation: Situation) -> Changes:
        before = as_trained(record, situation)
        known = before.configuration and before.configuration | call.configuration  # so far
        return changes_of(before, replace(now, configuration=known), situation)

    match = _best(saved, now, call, history, environment, compare)
    if match is None or match.verdict is Verdict.OTHER:
        return False
    is_planned = match.record is saved[-1] and not is_outdated
    return is_planned or bool(_checkpoint_of(match.record, folder))


def _situation(
    saved: Record, call: TrainerCall, history: History, environment: RankEnvironment
) -> Situation:
    return Situation(
        restart=not is_later_launch(environment, saved.launch),
        seeded=environment.context is not None,
        retrained=bool(history.trained - {saved.number}),
        overrides=call.overrides,
    )


def _best(
    saved: list[Record],
    now: Identity,
    call: TrainerCall,
    history: History,
    environment: RankEnvironment,
    compare: Callable[[Record, Situation], Changes],
) -> Match | None:
    matches = []
    for record in {one.number: one for one in saved}.values():
        situation = _situation(record, call, history, environment)
        if record.number in history.used and environment.context is not None:
            continue
        changes = compare(record, situation)
        verdict = judge(record, now, changes, situation)
        # Under plain python, as in a notebook, the same call may be made again to continue.
        again = not changes.texts() or is_extended(record.identity, now)
        if record.number not in history.used or again:
            matches.append(Match(record, changes, situation, verdict))
    return best_match(matches, now)


def _checkpoint_of(record: Record, directory: str) -> str:
    """The manifest of a trainer that another one has followed; empty if there is none."""
    found = DurableStore(directory).versions() if record.checkpoint else ()
    return next((str(one.path) for one in found if one.key == record.checkpoint), "")
