"""Gives a Session or trainer its own saved state or none, before anything is restored.

A directory's runs and trainers share one count of steps.  Each snapshot is the newest one's, and
has the records of all.  The earlier ones' states are in pinned checkpoints.  Rank 0 chooses for all
ranks (``choice.py``), and each rank checks what it is about to restore.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace as changed
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.destination import rank_store, store_of_manifest
from ftrain.checkpoint.storage.claim import claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import (
    CorruptionError,
    LaunchRefusedError,
    NewStartError,
    PeerLostError,
    RestoreError,
    RestoreLimitError,
    StateError,
)
from ftrain.comms.files.withheld import reveal
from ftrain.comms.protocol.messages import StartRequest
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.extensions.experiment import messages, records
from ftrain.runtime.extensions.experiment.changes import changes_of, place_of, record_of_release
from ftrain.runtime.extensions.experiment.choice import (
    Choice,
    Chooser,
    Histories,
    Source,
    command_of,
    situation_of,
)
from ftrain.runtime.extensions.experiment.comparison import Comparison
from ftrain.runtime.extensions.experiment.facts import Changes, Facts, Limit, Situation
from ftrain.runtime.extensions.experiment.inputs import (
    OtherInputs,
    edited_fractions,
    other_arguments,
)
from ftrain.runtime.extensions.experiment.new_values import NewValues
from ftrain.runtime.extensions.experiment.program import PROGRAM, History, TrainerCall
from ftrain.runtime.extensions.experiment.records import (
    OTHER_DATA,
    Identity,
    Inputs,
    OwnCheckpoint,
    PastChange,
    Record,
)
from ftrain.runtime.extensions.experiment.rules import (
    FINISHED_OTHERWISE,
    IGNORED,
    OTHER,
    OTHER_LOAD,
    OTHER_MEANING,
)
from ftrain.runtime.extensions.experiment.script_values import add_script_values
from ftrain.runtime.extensions.experiment.settings import text_of
from ftrain.runtime.state.loading.barrier import Point, RestoreBarrier
from ftrain.runtime.state.loading.owner import Owner, ReadSaved
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.restore.from_files import FileRestoration
from ftrain.runtime.step.restore.restorer import file_readers, restore

_ACCEPTED_MAX = 3  # digests in Record.accepted, newest first
_TEES_STDERR = re.compile(r"[23]$|(.*,)?0:[23]")  # launch.tee, for local rank 0


class Experiment(Owner):
    """Chooses a Session's saved state.

    Args:
        call: the trainer that created the Session, if any.
        seed: the argument of the script's own Session.
    """

    def __init__(
        self,
        run: RunState,
        environment: RankEnvironment,
        directory: str,
        call: TrainerCall | None,
        seed: int | None = None,
    ) -> None:
        self.environment = environment
        self.directory = directory
        self.call = call
        self.history = history = PROGRAM.history(directory) if call else History()
        self.histories: Histories | None = None
        self.is_trainer = call is not None
        self.reads_plan = not (history.has_trained and environment.context is not None)
        self._run = run
        own_call = TrainerCall(overrides=run.training.overrides)
        own_call.configuration = {"Session.seed": text_of(seed) or "None"}
        self._described = call or own_call
        add_script_values(self._described, run, environment)
        run.sizes.change(epoch_steps=self._described.epoch_steps)
        self.comparison = Comparison(run, environment, directory, self._described, history)
        self.new_values = NewValues(run.training)

        # The records.
        context = environment.context
        self.record = Record(
            identity=self.comparison.now,
            launch=launch_of(environment),
            attach=context is not None and environment.config.launch.attach,
            command=command_of(environment),
            run_seed=context.formation.seed if context else 0,
            withholds=True,
        )
        self.earlier: list[Record] = []  # on rank 0
        self._saved: list[Record] = [] if self.reads_plan else history.records
        self._own: Record | None = None  # the restored state's, as it was saved
        self._own_last_step = 0
        self._first_step = 0
        self._encoded: tuple[Record, bytes] | None = None

        # The choice, and what is left to do about it.
        self.choice: Choice | None = None
        self._is_open = False
        self._has_loop = False
        self._has_reopened = False  # by a recovery in place
        self._is_spare = context is not None and context.formation.standby
        self._chooser: Chooser | None = None  # on the rank that has chosen
        self._unconfirmed: RestoreBarrier | None = None  # until a Session's loop confirms it
        self._held: list[str] = []  # messages about the restore, while it is doubtful

        # A replica group knows its step only once it has joined its fleet.
        self._is_joining = bool(environment.config.fleet.coordinator)
        self._unannounced: Choice | None = None
        self._fleet_step: int | None = None  # its own step, if the fleet's state has changed that

    @property
    def is_preliminary(self) -> bool:
        """See :attr:`Owner.is_preliminary`."""
        return bool(self.choice and self.choice.preliminary)

    @property
    def checks_new_values(self) -> bool:
        """See :attr:`Owner.checks_new_values`."""
        if self._own is None or not self.is_preliminary:
            return False
        facts = self.comparison.facts(self._own.number)
        is_edited = any(one.name.startswith("optimizer.") for one in facts.changes.values)
        return is_edited and not (facts.is_excused or facts.other_limit)

    def continues(self) -> bool:
        """See :meth:`Owner.continues`."""
        own, run, context = self._own, self._run, self.environment.context
        if own is None or self.environment.config.launch.run != "continue":
            return False
        # After a recovery in place, only the new ranks may get here.
        is_joining = context and (context.formation.in_place or context.formation.standby)
        if is_joining or self._has_reopened or run.finished or run.step != self._first_step:
            return False
        # Under torchrun the nodes may disagree on whether this is a restart.
        return Agreement().everyone(not self._situation(own).restart)

    def edited_numbers(self) -> list[tuple[float, float]]:
        """See :meth:`Owner.edited_numbers`."""
        if self._own is None:
            return []
        changes = self.comparison.facts(self._own.number).changes
        edits = (one.numbers for one in (*changes.arguments, *changes.values) if one.numbers)
        return [*edits, *edited_fractions(self._own.identity.inputs, self.record.identity.inputs)]

    @property
    def only_restores(self) -> bool:
        """Whether it has finished before another trainer began, so that it leaves the run alone."""
        return self.is_finished and bool(self.choice and self.choice.path)

    @property
    def is_finished(self) -> bool:
        """Whether it had finished before this process, and its limits have not been raised."""
        return bool(self.choice and self.choice.finished)

    @property
    def follows_another(self) -> bool:
        """Whether its snapshots will replace those of another run or trainer."""
        is_other = self.choice and (self.choice.source is not Source.NEWEST or self.choice.branch)
        return bool(is_other and self.history.step)

    @property
    def last_step(self) -> int:
        """The directory's step at which this trainer has trained last."""
        return self._own_last_step if self.only_restores else self._run.step

    def claimed_directory(self) -> Path:
        """A path to the checkpoints that fails once their directory is another job's."""
        context = self.environment.context
        claim = context and claim_of(self.directory, context.formation.launch)
        return claim.path if claim else Path(self.directory)

    def checkpoints(self) -> DurableStore:
        """The job's checkpoints, which can't be changed once they are another job's."""
        return rank_store(self.environment.context, str(self.claimed_directory()))

    def end(self, *, in_step: bool = False) -> None:
        """Training has finished, perhaps ``in_step``: with one that is yet to be counted.

        If a lower limit has left it no step, it may yet go on.
        """
        if in_step or self._run.step > self._first_step:
            self.record = replace(self.record, ended=True)

    def pause(self) -> None:
        """The trainer leaves its loop as planned.  Call this before its last step is ended.

        A restart finds ``record.paused`` set, and has to leave too.  A later launch trains on.
        """
        self.record = replace(self.record, paused=True)

    @property
    def is_restart(self) -> bool:
        """Whether the restored state was saved in this launch."""
        return self._own is not None and self._situation(self._own).restart

    def saw_own_checkpoint(self, found: OwnCheckpoint | None) -> None:
        """Record what the trainer would resume from, so that a later launch can compare that."""
        self.record = replace(self.record, own_checkpoint=found)

    def state(self, step: int) -> bytes:
        """See :meth:`Owner.state`."""
        inputs = self.record.identity.inputs
        later = inputs and self.comparison.with_later_modules(inputs)
        if later is not None and later is not inputs:
            self._store_inputs(later)
        if self._run.finished_at(step) and step > self._first_step:  # the limit may yet be raised
            return records.encode([*self.earlier, replace(self.record, ended=True)])
        record = self.record
        if self.call is None and self._own is not None and step == self._first_step:
            record = self._own  # nothing was trained with this launch's settings
        if self._encoded is None or self._encoded[0] is not record:
            self._encoded = record, records.encode([*self.earlier, record])
        return self._encoded[1]

    def _store_inputs(self, inputs: Inputs | None) -> None:
        self.record = replace(self.record, identity=replace(self.record.identity, inputs=inputs))

    # ---- the restore

    def admits(self, small: Mapping[str, Any], barrier: RestoreBarrier, read: ReadSaved) -> bool:
        """See :meth:`Owner.admits`."""
        saved = records.decode(small["experiment"]) if "experiment" in small else []
        if self._is_open:  # a rollback in place
            self._has_reopened = True
            if saved and self._is_spare:
                self._take_records(saved)
            if saved and self.follows_another and saved[-1].number != self.record.number:
                raise StateError(f"the state to restore is of {saved[-1].name}: launch again")
            self._follow_size(small, saved)
            return True
        own = saved[-1] if saved else record_of_release(small, self.comparison.now, self._run)
        self.comparison.see_state(small["state"], own)
        if self.choice is None or self.choice.source is not Source.CHECKPOINT:
            if self.reads_plan:
                known = self.history.records if self.history.step == small["step"] else []
                self._saved = known or [*saved[:-1], own]
                self.history.step = small["step"]
            if self._choose(barrier, read) is not Source.NEWEST:
                return False
        self._own = own
        self._own_last_step = small["step"]
        self._follow_size(small, saved)
        self._check(own, small["step"] - own.offset, read)
        self.new_values.remember(self.choice.applied if self.choice else ())
        return True

    def _take_records(self, saved: list[Record]) -> None:
        """A spare has run its set-up without any state, and becomes a rank of the present run."""
        own, run = saved[-1], self._run
        # No rank of this launch has trained that run yet, so it may not be the chosen one.
        if not self._situation(own).restart and (link := launcher()) is not None:
            link.restart("the launch has no snapshot of its own yet")
        self._is_spare = False
        self.record = replace(own, ended=False)
        self.earlier = saved[:-1] if self.environment.rank == 0 else []
        self.history.token = own.token
        run.step_offset = own.offset
        if run.total_steps is not None:
            run.total_steps += own.offset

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
            self._start_first_run()
        elif self.choice is None and not self.reads_plan:
            self._choose(progress.barrier, None)
        if self.choice is None:
            raise PeerLostError("rank 0 has ended before it chose the state to restore")
        if not self.choice.path:
            return None
        training, path = self._run.training, self.choice.path
        store = store_of_manifest(path, self.environment.context, self.directory)
        readers = file_readers(self.environment.local_world_size)
        try:
            with closing(LazyFiles(store.stated(path))) as files:
                found = FileRestoration(files, training.rank, readers=readers, progress=progress)
                return restore(training, found, training.rank, training.topology())
        except (CorruptionError, RestoreError) as error:  # the planned state is not to blame
            raise StateError(
                f"the earlier run's checkpoint can't be restored ({error}): delete {path} to have "
                "that trainer or Session start over"
            ) from None

    def _start_first_run(self) -> None:
        context = self.environment.context
        is_rank = not (self._is_spare or self.environment.restart_count)
        if self.environment.config.launch.run.isdigit() and is_rank:
            self.refuse(messages.no_such_run(self.environment, []))
        if self.environment.config.launch.run == "continue" and not (
            context or self.environment.rank
        ):
            note("launch.run=continue has found no saved run, so this one starts at step 0")
        self.history.used.clear()  # the directory may have been emptied
        self.history.step = 0
        self.choice = Choice(Source.NONE)

    def restore_failed(self, error: StateError) -> StateError:
        """See :meth:`Owner.restore_failed`.  A new run needs no saved state that fits."""
        choice, own = self.choice, self._own
        if self._is_open or choice is None or own is None or self._situation(own).restart:
            return error
        if choice.why_new and choice.next_number:
            self._start_again(StartRequest(choice.next_number, choice.why_new, choice.new_seed))
        if type(error) is StateError:
            return LaunchRefusedError(messages.does_not_fit(self.environment, error))
        if not isinstance(error, LaunchRefusedError | RestoreLimitError):
            how = messages.new_run(self.environment)
            error.args = (f"{error}. To start a new run from step 0, {how}",)
        return error

    def say(self, text: str) -> None:
        """See :meth:`Owner.say`."""
        if self.choice is not None and self.choice.doubtful:
            self._held.append(text)
        else:
            note(self._for_stderr(text))

    def opened(self) -> None:
        """See :meth:`Owner.opened`."""
        if self._is_open:
            return
        run, history, own = self._run, self.history, self._own
        choice = self.choice = self.choice or Choice(Source.NONE)
        self._is_open = True
        self.reads_plan = True
        self.record = self._begun() if own is None else self._continued(own)
        self.record = replace(self.record, token=self.record.token or self._new_token())
        history.token = self.record.token
        if choice.source is Source.NEWEST:
            self.earlier = self._saved[:-1]
            offset = self.record.offset
        else:
            self.earlier = self._saved
            offset = history.step - (run.step - own.offset if own else 0)
            run.follow_trainer(history.step)
            pinned = [one.checkpoint for one in self._saved if one.number == choice.number]
            self.record = replace(
                self.record,
                number=choice.number,
                offset=offset,
                first_step=history.step,
                checkpoint=pinned[-1] if own and pinned else None,  # until it has a newer one
            )
        if self.environment.rank:
            self.earlier = []
        run.step_offset = offset
        self._first_step = run.step
        if run.total_steps is not None:
            run.total_steps += offset
        if choice.finished:
            run.total_steps = min(run.step, run.total_steps or run.step)
        self.new_values.apply()
        self.comparison.release()
        if not choice.preliminary and (self.is_trainer or own is None):
            self._go_on(choice)

    def joined(self, *, moved: bool) -> None:
        """See :meth:`Owner.joined`."""
        self._is_joining = False
        if moved:
            self._fleet_step = self._run.step - self._run.step_offset
            self._first_step = min(self._first_step, self._run.step)
        if self._unannounced is not None:
            self._announce(self._unannounced)
            self._unannounced = None

    def _begun(self) -> Record:
        """The record of a run that starts now."""
        identity = self.comparison.described(None, Situation())
        identity = replace(identity, inputs=self.comparison.inputs_to_store(None))
        is_new = self.environment.config.launch.run == "new"
        begun_by = self.record.command.digests if is_new else ()
        return replace(self.record, identity=identity, began_s=time.time(), begun_by=begun_by)

    def _new_token(self) -> str:
        """A program's trainers share one, so that they are finished or unfinished together."""
        of_program = self.history.token or (self._chooser and self._chooser.token())
        return of_program or secrets.token_hex(8)

    def _continued(self, own: Record) -> Record:
        """``own`` updated for this launch.  The weights stay those that training began with."""
        facts = self.comparison.facts(own.number)
        own = replace(own, paused=own.paused and self.is_restart)
        # Nothing is trained with this launch's values.
        if self.is_finished and (facts.other_result or facts.changes.limit is Limit.ZERO):
            return own
        accepted, weights = own.accepted, self.comparison.weights
        if weights and own.identity.weights != facts.now.weights:
            accepted = tuple(dict.fromkeys((weights.digest, *accepted)))[:_ACCEPTED_MAX]
        now = self.comparison.described(own, facts.situation)  # as read before the restore
        data = now.data or own.identity.data
        inputs = own.identity.inputs if self.is_restart else self.comparison.inputs_to_store(own)
        weights_then = own.identity.weights or now.weights
        # An earlier version may have trained on with saved values, and that goes on.
        kept = {} if self._run.training.hyperparameters.overridden else own.in_effect
        before = own.identity.configuration
        return replace(
            own,
            identity=replace(now, inputs=inputs, weights=weights_then, data=data),
            launch=self.record.launch,
            attach=self.record.attach,
            command=self.record.command,
            run_seed=self.record.run_seed,
            accepted=accepted,
            in_effect={
                k: one for k, one in kept.items() if now.configuration.get(k) == before.get(k)
            },
            last_step=-1,
            ended=self.is_finished,
            returned=False,
        )

    # ---- rank 0's choice

    def _choose(self, barrier: RestoreBarrier, read: ReadSaved | None) -> Source | None:
        """Get rank 0's choice of the state to restore; None if rank 0 has failed."""
        # Under torchrun the nodes may disagree on whether this is a restart, so rank 0 says.
        is_restart = self.environment.context and self._situation(self._saved[-1]).restart
        if self.call is None and is_restart:
            self.choice = Choice(number=self._saved[-1].number)
            return Source.NEWEST
        connected = barrier.connects(self.environment.world_size)

        def compare(record: Record, situation: Situation) -> Facts:
            is_planned = record.number == self._saved[-1].number
            return self.comparison.compare(record, situation, read if is_planned else None)

        def choose() -> bytes:
            self._chooser = self._new_chooser(connected=connected)
            return msgspec.json.encode(self._chooser.choose(compare))

        shared = barrier.share(choose, first=self.environment.rank == 0)
        self.choice = msgspec.json.decode(shared, type=Choice) if shared else None
        if self.choice is None:
            return None
        self._follow(self.choice)
        self._unconfirmed = barrier if self.choice.preliminary else None
        return self.choice.source

    def _new_chooser(self, *, connected: bool) -> Chooser:
        newest, call = self._saved[-1], self._described
        # The last snapshot may have been taken before it was known to be the last.
        for copy in () if newest.ended else records.read_trainers(self.directory):
            if copy.returned and copy.number == newest.number:
                has_ended = not copy.identity.trainer and copy.last_step == self.history.step
                self._saved[-1] = replace(newest, returned=True, ended=has_ended)
        chooser = Chooser(
            self.environment,
            self.directory,
            call,
            self.history,
            self.comparison.now,
            self._saved,
            step=self.history.step,
            connected=connected,
        )
        chooser.histories = self.histories
        chooser.reads_plan = self.reads_plan
        return chooser

    def _follow(self, choice: Choice) -> None:
        """Returns only if this start of the script goes on."""
        if choice.refusal:
            self.refuse(choice.refusal)
        if choice.request is not None:
            self._start_again(choice.request, choice.histories)
        if choice.histories and self.histories is not None:
            self.histories.enter(choice.histories)

    def _start_again(self, request: StartRequest, histories: bytes = b"") -> NoReturn:
        link = launcher()
        assert link is not None
        self.comparison.record_rewritten(self.claimed_directory())
        run = "a new run" if request.reason else "an earlier run"
        error = NewStartError(f"running the script again, for {run}", request)
        if self.histories is not None:
            if histories:
                self.histories.enter(histories, error)
            self.histories.put_back()
        link.fail(error)

    def _go_on(self, choice: Choice) -> None:
        """The choice is final: say so."""
        if choice.branch:
            self.earlier = self._saved if self.environment.rank == 0 else []
            self.record = replace(
                self.record, number=choice.branch, first_step=self.history.step, checkpoint=None
            )
        self.record = self.record.with_change(choice.change)
        if self._is_joining:
            self._unannounced = choice
        else:
            self._announce(choice)
        self._say_held()
        if self._own is not None:  # for the restart check
            facts = self.comparison.facts(self._own.number)
            changes = facts.changes.without_limit()
            names = [one.name for one in (*changes.values, *changes.edits)]
            names += ["the command"] * bool(changes.arguments)
            # In a restart only the samples count: an attribute may be of the process.
            if (changes.data or changes.content) and not facts.situation.restart:
                names.append("the dataset")
            NOTES.extend(Note(Severity.CHANGED, name) for name in names)

    def _announce(self, choice: Choice) -> None:
        if not choice.text or self.environment.rank:
            return
        text = choice.text
        if self._fleet_step is not None:
            text = messages.from_fleet(text, self._fleet_step)
        note(self._for_stderr(text))
        if choice.report is not None and (link := launcher()) is not None:
            shown = bool(_TEES_STDERR.match(self.environment.config.launch.tee))
            link.report_choice(text, changed(choice.report, shown=shown))

    def _say_held(self) -> None:
        if self.choice is not None:
            self.choice = replace(self.choice, doubtful=False)
        while self._held:
            note(self._for_stderr(self._held.pop(0)))

    # ---- each rank's check

    def _check(self, saved: Record, own_step: int, read: ReadSaved) -> None:
        """Other ranks may hold other weights or data than rank 0, which has compared its own."""
        assert self.choice is not None
        facts = self.comparison.compare(saved, self._situation(saved), read)
        if facts.changes.model:
            return  # the restore says which parameter differs
        total = self._run.total_steps
        if self.is_trainer and (self.choice.finished or (total is not None and total <= own_step)):
            self._require_result(facts)
        if facts.other_meaning:
            self.refuse(messages.refusal(self.environment, facts, OTHER_MEANING))
        if facts.changes.frozen and (
            self.environment.rank == 0 or STAGE in self._run.training.objects
        ):
            self.say(messages.frozen_replaced(self.environment, facts.changes.frozen))

    def _require_result(self, facts: Facts) -> None:
        """No step follows: the saved state must be what this rank's data and weights would give."""
        assert self.choice is not None
        changes = facts.changes
        is_other = changes.data or changes.content or facts.loaded_weights or facts.unknown_weights
        if not is_other or facts.asks_to_continue:
            return
        if self.choice.next_number:
            why = messages.why_new(facts, FINISHED_OTHERWISE)
            self._start_again(StartRequest(self.choice.next_number, why, self.choice.new_seed))
        self.refuse(messages.refusal(self.environment, facts, messages.COMPLETE))

    def check_late(self, change: str) -> None:
        """A complete trainer's loader, which it creates only after the restore, shows this
        ``change`` of its dataset.  Returns only if the result stands all the same."""
        own, world_size = self._own, self.environment.world_size
        if change and own and own.identity.world_size == world_size and is_on(FINGERPRINTS):
            facts = self.comparison.facts(own.number)
            self._require_result(changed(facts, changes=Changes(data=f"the dataset {change}")))

    def record_other_data(self) -> None:
        """The run goes on with other data, which the choice of its state could not take in.

        The data was replaced before a restart, or its loader is created only after the restore.
        """
        step = self._run.own_step
        if self.environment.rank or not step or self._run.finished:
            return
        before = self.record
        self.record = before.with_change(PastChange(step=step, kinds=(OTHER_DATA,)))
        if self.record.changes != before.changes and (link := launcher()) is not None:
            report = messages.report_of(self.environment, self.record, is_new=True)
            link.report_choice(self.record.history()[-1], report)

    def refuse(self, text: str) -> NoReturn:
        """Raise LaunchRefusedError, and leave the saved experiment's files as they were."""
        self._unconfirmed = None
        self.comparison.record_rewritten(self.claimed_directory())
        if self.histories is not None:
            self.histories.put_back()
        raise LaunchRefusedError(self._for_stderr(text))

    def _for_stderr(self, text: str) -> str:
        """The launcher stores a rank's output, and reveals the withheld strings on its terminal."""
        return text if self.environment.monitor else reveal(text, self.environment.run_dir)

    def _situation(self, saved: Record) -> Situation:
        restart = not is_later_launch(self.environment, saved.launch)
        return changed(situation_of(self.environment, self._described), restart=restart)

    # ---- a Session's loop

    def loop_began(self) -> None:
        """Record what the script has read and named since it has created its Session."""
        if self.call is not None or self.skips_loop or self._has_loop:
            return
        self._has_loop = True
        identity = replace(self.record.identity, **self.comparison.loop_began(self.epochs))
        self.record = replace(self.record, identity=identity)
        if not self.is_restart:
            self._store_inputs(self.comparison.inputs_to_store(self._own))

    def confirm(self, *, trains: bool) -> bool:
        """A Session's loop ``trains``, or has ended without a step: make the choice final.

        Returns whether the Session trains on an earlier launch's state from now on.
        """
        first, own, barrier = self.choice, self._own, self._unconfirmed
        if first is None or own is None or self.is_trainer or self.skips_loop:
            return False
        self._unconfirmed = None
        if barrier is None:  # a restart
            self._go_on(Choice())
            return False

        def confirm() -> bytes:
            assert self._chooser is not None
            return msgspec.json.encode(
                self._chooser.confirm(first, self._compare_again, trains=trains)
            )

        shared = barrier.announce(Point.CONFIRMED, confirm, first=self.environment.rank == 0)
        choice = msgspec.json.decode(shared, type=Choice) if shared else first
        self._follow(choice)
        self.choice = replace(first, branch=choice.branch, preliminary=False)
        facts = self.comparison.facts(own.number)
        if not trains and choice.report is not None and choice.report.outcome == "restored":
            self._require_result(facts)
        self._go_on(choice)
        if (
            trains
            and self.environment.rank == 0
            and not (facts.is_excused or facts.situation.overrides)
        ):
            self.new_values.watch(facts.changes.values)
        return trains

    def _compare_again(self, record: Record, situation: Situation) -> Facts:
        # The restored state has its own copy of the record, without what was added later.
        return changed(self.comparison.facts(record.number, situation), record=record)

    def before_first_update(self) -> None:
        """The loop was trusted to set the optimizer's new values: refuse to go on if it has not."""
        if self._own is not None and self.new_values.are_ignored():
            facts = self.comparison.facts(self._own.number)
            newest = not (self.choice and self.choice.path)
            self.refuse(messages.refusal(self.environment, facts, IGNORED, newest=newest))

    def leave_unconfirmed(self) -> None:
        """The script ends or closes its Session, and its loop has not got as far as a step."""
        barrier, own = self._unconfirmed, self._own
        self._unconfirmed = None
        if barrier is None or own is None or self.environment.rank:
            return
        barrier.release(Point.CONFIRMED)
        facts, step = self.comparison.facts(own.number), self._own_last_step - own.offset
        text = messages.without_loop(self.environment, facts, step)
        if not text and self._run.finished and self.environment.context is None:
            text = messages.restored(self.environment, facts, step)
        self._held[:0] = [text] * bool(text)
        self._say_held()


def experiment_of(run: RunState) -> Experiment:
    """The :class:`Experiment` of a Session's state."""
    owner = run.training.owner
    assert isinstance(owner, Experiment)
    return owner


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
        step = next((one.step for one in rank_store(context, folder).versions()), -1)
    saved = [records.withheld(r) for r in records.read_trainers(folder) if r.first_step < step]
    if not saved:
        request = context.formation.request if context else None
        return step >= 0 and not is_outdated and not (request and request.run)
    now = Identity(**place_of(call, history.count, environment))
    # All ranks must agree, and hosts may have other arguments.  So a trainer for which the script
    # can start again leaves all that depends on them to rank 0.
    can_wait = context is not None and not history.count

    def compare(record: Record, situation: Situation) -> Facts:
        before = record.identity.configuration | record.in_effect
        so_far = replace(now, configuration=before and before | call.configuration)
        skips = can_wait or situation.restart or not situation.checks
        inputs = OtherInputs() if skips else other_arguments(record, so_far)
        return Facts(record, so_far, changes_of(record, so_far, situation, inputs), situation)

    chooser = Chooser(environment, folder, call, history, now, saved, step=step)
    chooser.reads_plan = not is_outdated
    match = chooser.match(compare)
    if match is None or match.verdict is OTHER:
        return bool(match and can_wait and match.reason == OTHER_LOAD)
    return chooser.path_of(match.facts.record) is not None
