"""Applies the rules to a run directory's records, and works out what all ranks are to do.

A trainer's choice is made before the restore.  A Session's script may only evaluate, and may read
further inputs before its loop.  So a Session first gets the nearest run's state, and the choice is
made when its loop begins a step or ends without one.  If that is another, the script starts again.
"""

from __future__ import annotations

import math
import os
import secrets
import time
from collections.abc import Callable, Collection
from dataclasses import replace as changed
from enum import StrEnum, auto
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.destination import rank_store, store_holding
from ftrain.comms.environment import RankEnvironment, TypedCommand
from ftrain.comms.errors import NewStartError
from ftrain.comms.files.withheld import withhold_credentials
from ftrain.comms.protocol.messages import ChoiceReport, StartRequest
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.extensions.experiment import messages, wording
from ftrain.runtime.extensions.experiment.facts import Facts, Folder, Limit, Situation
from ftrain.runtime.extensions.experiment.inputs import script_arguments, script_began_s
from ftrain.runtime.extensions.experiment.new_runs import RunEnd, open_token, read_end
from ftrain.runtime.extensions.experiment.outputs import Outputs, has_results
from ftrain.runtime.extensions.experiment.place import folder_change
from ftrain.runtime.extensions.experiment.program import History, TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, PastChange, Record
from ftrain.runtime.extensions.experiment.rules import (
    HAS_NEW,
    OTHER,
    OWN,
    REFUSED,
    Match,
    decide,
    nearest,
)
from ftrain.runtime.script.generated import command_digests, job_ids

_REPEATS_MAX = 3  # of a finished trainer in one launch, whose restarts each make it another one
_SESSION_LIMITS = ("total_steps", "total_updates", "the number of epochs")
_SEED_BITS = 48
_IMPORTS_S = 60  # that a script without the launcher may have run before it imported ftrain
_IMPORTED_NS = time.monotonic_ns()

Compare = Callable[[Record, Situation], Facts]


class Source(StrEnum):
    """Where a Session's or trainer's state comes from."""

    NEWEST = auto()  # the directory's newest snapshot or checkpoint
    CHECKPOINT = auto()  # its own, from before another run or trainer began
    NONE = auto()


class Choice(msgspec.Struct, frozen=True):
    """What rank 0 tells the others."""

    source: Source = Source.NEWEST
    number: int = 1  # of the record
    path: str = ""  # of the checkpoint's manifest
    finished: bool = False  # a trainer trains no more
    folder: str = ""  # where a finished trainer's output is
    branch: int = 0  # the number under which it goes on, so that the run's own state is kept
    applied: tuple[str, ...] = ()  # values of objects that the script's replace after the restore
    change: PastChange | None = None  # with which the run trains on, for its history

    refusal: str = ""
    request: StartRequest | None = None  # the script has to start again, with this
    histories: bytes = b""  # see Histories.choose()
    text: str = ""  # the line for the user
    report: ChoiceReport | None = None

    preliminary: bool = False  # a Session's loop has yet to confirm it
    doubtful: bool = False  # it probably won't
    next_number: int = 0  # for a new run, if a rank may have the script start again for one
    why_new: str = ""  # the reason for that, if the set-up alone has one
    new_seed: int = 0  # for that run, if it needs one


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

    def enter(self, chosen: bytes, restart: NewStartError | None = None) -> None:
        """Use that one.  Restarts the ranks if asked to, or if the script has used another."""

    def put_back(self) -> None:
        """Undo what the script has written to the saved experiment's folders."""

    def has_named(self, folder: str) -> bool:
        """Whether the script has got a part of this name, such as the time, from the history."""


def command_of(environment: RankEnvironment) -> TypedCommand:
    """The launch's command.  Without the launcher, only the script's arguments are known."""
    context = environment.context
    return context.command if context else TypedCommand(digests=command_digests(script_arguments()))


def situation_of(environment: RankEnvironment, call: TrainerCall) -> Situation:
    """What is known of the launch itself, whichever record it is compared with."""
    context, config = environment.context, environment.config
    began_ns = context.start_ns if context else _IMPORTED_NS - _IMPORTS_S * 10**9
    now_s = int(time.time()) + 1
    return Situation(
        run=config.launch.run,
        overrides=call.overrides,
        has_stage=bool(config.checkpoint.data_stage),
        checks=is_on(FINGERPRINTS),
        seeded=context is not None,
        joining=bool(config.fleet.coordinator and not config.fleet.directory),
        job_ids=job_ids(),
        arguments=script_arguments(),
        program=command_of(environment).program,
        limit_names=call.limit_names if call.name else _SESSION_LIMITS,
        own_checkpoint=call.own_checkpoint,
        set_up_s=range(now_s - 2 - (time.monotonic_ns() - began_ns) // 10**9, now_s),
    )


def _trains_with_change(facts: Facts) -> bool:
    """Whether the launch's differences reach a step.  A running fleet's own values apply."""
    situation = facts.situation
    is_over = situation.steps_left is not None and situation.steps_left <= 0
    is_idle = facts.has_no_step or is_over or facts.changes.limit is Limit.ZERO
    return not (is_idle or situation.trains is False or situation.restart or situation.joining)


class Chooser:
    """Chooses among the ``saved`` records for one Session or trainer.

    Args:
        call: it has no name for the script's own Session.
        step: the directory's newest, which is of the last record.
        connected: all ranks hear of the choice.
    """

    def __init__(
        self,
        environment: RankEnvironment,
        directory: str,
        call: TrainerCall,
        history: History,
        now: Identity,
        saved: list[Record],
        *,
        step: int,
        connected: bool = True,
    ) -> None:
        self.histories: Histories | None = None
        self.reads_plan = True  # the last record's state is what the ranks are about to restore
        self._environment = environment
        self._directory = directory
        self._call = call
        self._history = history
        self._now = now
        self._saved = saved
        self._step = step
        self._outputs = Outputs.read(directory)
        self._next_number = max((one.number for one in saved), default=0) + 1
        self._can_switch = connected and not environment.config.fleet.coordinator
        context = environment.context
        is_first = not history.count and not any(map(self._is_of_this_launch, saved))
        self._can_restart = self._can_switch and context is not None and is_first
        self._request = context.formation.request if context and is_first else None
        # The later trainers of a run that was begun with --new have the first one's token.
        is_new = environment.config.launch.run == "new"
        digests = command_of(environment).digests
        self._open_token = history.token or (
            open_token(saved, digests, Path(directory)) if is_new else ""
        )

    # ---- the rules

    def match(self, compare: Compare, trains: bool | None = None) -> Match | None:
        """The run to compare the launch with, and what the rules say; None if there is none."""
        found = []
        for record in self._candidates():
            facts = compare(self._as_continued(record), self.situation(record, trains))
            facts = changed(facts, record=record)
            gone, overwrites = self._missing_output(facts), self._overwrites(facts)
            facts = changed(facts, changes=changed(facts.changes, gone=gone, overwrites=overwrites))
            # Under plain python, as in a notebook, the same call may be made again to continue.
            again = not facts.changes.texts() or facts.changes.limit is Limit.HIGHER
            if record.number not in self._history.used or again:
                found.append(facts)
        chosen = nearest(found)
        return decide(chosen) if chosen else None

    def _candidates(self) -> list[Record]:
        """The last record of each run that this process may get, in the order of their steps."""
        saved = self._saved if self._can_switch else self._saved[-1:]
        last = {one.number: one for one in saved}
        found = [one for one in saved if one is last[one.number]]
        if self._request is not None and self._request.run:
            return [one for one in found if one.number == self._request.run]
        if self._environment.context is not None:
            return [one for one in found if one.number not in self._history.used]
        return found

    def _last_of_program(self, record: Record) -> Record:
        """The newest of the trainers that have followed this one in its run, or itself."""
        same = (one for one in reversed(self._saved) if one.token == record.token)
        return next(same, record) if record.token else record

    def _as_continued(self, record: Record) -> Record:
        """A finished trainer with the inputs that its program has been continued with since."""
        last = self._last_of_program(record)
        own, newer = record.identity.inputs, last.identity.inputs
        if not (own and newer) or last.identity.position <= record.identity.position:
            return record
        inputs = replace(
            own,
            arguments=newer.arguments if last.launch != record.launch else own.arguments,
            sources={name: newer.sources.get(name, one) for name, one in own.sources.items()},
            files={name: newer.files.get(name, one) for name, one in own.files.items()},
            variables={name: newer.variables.get(name, one) for name, one in own.variables.items()},
        )
        return replace(record, identity=replace(record.identity, inputs=inputs))

    def situation(self, record: Record, trains: bool | None = None) -> Situation:
        """How ``record`` relates to this launch."""
        environment, history = self._environment, self._history
        context, end = environment.context, read_end(Path(self._directory), record.token)
        is_begun = bool(record.token) and record.token == self._open_token
        if is_begun and trains is False:  # only now it shows that the run has finished
            is_begun = end in (RunEnd.NOT_YET, RunEnd.FAILED)
        # Without the launcher, the script may be a notebook's, which does not end.
        is_interrupted = context is not None and end is RunEnd.NOT_YET
        is_mid_program = end is not RunEnd.SCRIPT_ENDED and not self._last_of_program(record).ended
        steps_left = -1 if trains is False else None
        if self._now.total_steps:
            steps_left = math.ceil(self._now.total_steps) - self._own_step(record)
        return changed(
            situation_of(environment, self._call),
            restart=self._is_of_this_launch(record),
            is_begun=is_begun,
            is_newest=record.number == self._saved[-1].number,
            end=end,
            script_goes_on=is_interrupted or (record.ended and is_mid_program),
            other_seed=context is not None and record.run_seed not in (0, context.formation.seed),
            retrained=bool(history.trained - {record.number}),
            own_step=self._own_step(record),
            loads_output=self._loads_output_of(record),
            steps_left=steps_left,
            trains=trains,
            repeats_time=self.histories is not None and self.histories.has_named(self._now.output),
        )

    def _loads_output_of(self, record: Record) -> bool:
        folders = withhold_credentials(self._call.load_folder), record.identity.output
        return all(folders) and len(set(map(os.path.realpath, folders))) == 1

    def _is_of_this_launch(self, record: Record) -> bool:
        return not is_later_launch(self._environment, record.launch)

    def _own_step(self, record: Record) -> int:
        """The steps of the run's saved state, as it counts them."""
        if record is self._saved[-1] or record.checkpoint is None:
            step = self._step if record is self._saved[-1] else record.last_step
            return step - record.offset
        return record.checkpoint[1] - record.offset

    def _missing_output(self, facts: Facts) -> str:
        """A script that asks to resume from its own checkpoint does not mean to start afresh."""
        saved, situation = facts.record, facts.situation
        resumes = self._call.expects_state and self._call.skips_checkpoint
        output = self._outputs.trainers.get(saved.number)
        has_ended = saved.ended if self._call.name else facts.has_no_step
        if resumes or output is None or situation.restart or not (has_ended and situation.checks):
            return ""
        if facts.changes.loop or facts.changes.folder is Folder.OTHER:
            return ""
        return output.missing(output.located(saved.identity.output, self._now.output))

    def _overwrites(self, facts: Facts) -> bool:
        """Whether a new run would write to a folder that has the finished run's results."""
        is_asked = facts.finished and not (facts.has_same_inputs or facts.is_excused)
        if not is_asked or facts.changes.folder is not Folder.SAME:
            return False
        # What this start's set-up has written there is no result.
        until_s = script_began_s(self._environment) or math.inf
        paths = facts.now.output, *facts.now.other_outputs.values()
        local = (path for path in paths if path and "://" not in path)
        return any(has_results(path, facts.record.began_s, until_s) for path in local)

    def path_of(self, record: Record) -> str | None:
        """Where its state is: "" for the planned restore, or else a manifest; None if nowhere."""
        if record is self._saved[-1] and self.reads_plan:
            return ""
        if record.checkpoint is None:
            return None
        context = self._environment.context
        found = store_holding(record.checkpoint, context, str(self._directory)).versions()
        return next((one.where for one in found if one.key == record.checkpoint), None)

    # ---- the choice

    def choose(self, compare: Compare) -> Choice:
        """Before the restore."""
        asked = self._environment.config.launch.run
        is_first = self._can_switch and not self._history.count
        if asked.isdigit() and is_first and all(one.number != int(asked) for one in self._saved):
            return Choice(refusal=messages.no_such_run(self._environment, self._saved))
        match = self.match(compare)
        if match is not None and (seed := self._seed_to_compare(match)):
            return Choice(request=StartRequest(seed=seed))
        if self._call.name or match is None:
            return self._outcome(match)
        facts = match.facts
        path = self.path_of(facts.record)
        if match.verdict is OWN and path is None:
            return self._outcome(match)
        if (match.verdict is OTHER and facts.asks_new) or (
            match.verdict is REFUSED and facts.other_meaning
        ):
            return self._outcome(match)
        record = self._saved[-1] if path is None else facts.record
        choice = Choice(
            Source.CHECKPOINT if path else Source.NEWEST,
            record.number,
            path or "",
            applied=self._applied(facts),
            preliminary=True,
            doubtful=match.verdict is not OWN,
            next_number=self._next_number * self._can_restart,
            why_new=messages.why_new(facts, match.reason) if match.verdict is OTHER else "",
            new_seed=self._new_seed(),
        )
        return choice if choice.doubtful else self._with_history(choice, record)

    def confirm(self, first: Choice, compare: Compare, *, trains: bool) -> Choice:
        """A Session's loop, which has got the ``first`` choice, ``trains`` or has ended."""
        match = self.match(compare, trains)
        if match is not None and match.verdict is REFUSED:
            return self._outcome(match)
        own = match.facts.record if match and match.verdict is OWN else None
        if match is not None and own is not None and own.number == first.number:
            return self._continuing(match.facts, first.path)
        if match is not None and not self._can_restart:
            return self._refusal(match.facts, messages.cannot_leave(match.facts))
        if own is not None:
            return Choice(request=StartRequest(own.number, seed=self._other_seed(own)))
        why = messages.why_new(match.facts, match.reason) if match else ""
        return self._starting_again(self._next_number, why, self._new_seed() if match else 0)

    def _outcome(self, match: Match | None) -> Choice:
        if match is None:
            why = self._request.reason if self._request else ""
            asks_new = self._environment.config.launch.run == "new" and not self._history.count
            return self._starting(self._next_number, why or HAS_NEW * asks_new, None)
        facts = match.facts
        if match.verdict is REFUSED:
            return self._refusal(facts, match.reason)
        if match.verdict is OTHER:
            return self._starting(self._next_number, messages.why_new(facts, match.reason), facts)
        has_loaded = self._call.expects_state is False and self._call.from_checkpoint
        path = self.path_of(facts.record)
        if path is None and not any(one.is_one_of_several for one in self._saved):
            return self._instead_of_freed(facts)
        if has_loaded or path is None:
            return self._starting(facts.record.number, "it has no checkpoint", facts)
        return self._continuing(facts, path)

    def _instead_of_freed(self, facts: Facts) -> Choice:
        """The launch is like an earlier run whose checkpoint is gone.  Its logs are not reused."""
        record = facts.record
        if facts.situation.run == str(record.number):
            return Choice(refusal=messages.without_checkpoint(self._environment, record))
        why = f"{record.name}, which it would continue, has no checkpoint any more"
        return self._starting(self._next_number, why, facts)

    def _refusal(self, facts: Facts, reason: str) -> Choice:
        newest = facts.record is self._saved[-1] or bool(self._now.position or self._now.loop)
        return Choice(refusal=messages.refusal(self._environment, facts, reason, newest=newest))

    def _continuing(self, facts: Facts, path: str) -> Choice:
        environment, record = self._environment, facts.record
        step = self._own_step(record)
        # Replica groups decide together whether a trainer has finished.
        finished = facts.has_no_step and not (
            environment.config.fleet.coordinator and self._call.name
        )
        text = messages.continues(environment, facts, step, self._source_text(record, path))
        left_behind = self._left_behind(record) or self._passed_over(facts)
        change = wording.past_change(facts, step) if step and _trains_with_change(facts) else None
        report = messages.report_of(environment, record.with_change(change), is_new=bool(change))
        report = changed(report, left_behind=left_behind)
        if finished:
            text = messages.restored(environment, facts, step, several=self._next_number > 2)
            uncompared = facts.changes.uncompared
            report = changed(report, outcome="restored", left_behind="", uncompared=uncompared)
        if facts.situation.restart and not path:
            text = ""
        # Another folder may be another experiment's after all, so the run stays as it is.
        is_edited = facts.changes.folder is Folder.OTHER and facts.other_result
        branches = is_edited and self._can_switch and not (finished or facts.situation.restart)
        output = self._outputs.trainers.get(record.number) if finished else None
        choice = Choice(
            Source.CHECKPOINT if path else Source.NEWEST,
            record.number,
            path,
            finished=finished and bool(self._call.name),
            folder=output.located(record.identity.output, self._now.output) if output else "",
            branch=self._next_number * (branches and not facts.situation.run.isdigit()),
            applied=self._applied(facts),
            change=change,
            text=". ".join(filter(None, (text, report.left_behind))),
            report=report,
            next_number=self._next_number * self._can_restart,
            new_seed=self._new_seed(),
        )
        return self._with_history(choice, record)

    def _source_text(self, record: Record, path: str) -> str:
        context = self._environment.context
        if context is None and not path:  # the backend names the file
            return ""
        if context is not None and context.formation.restore.in_memory and not path:
            return "the other nodes' memory"
        is_one_of_several = bool(path) or self._next_number > 2
        return f"the checkpoint of {record.name}" if is_one_of_several else "the checkpoint"

    def _applied(self, facts: Facts) -> tuple[str, ...]:
        """The objects' values that ``--continue`` has to set.  The restore sets an optimizer's."""
        names = (one.name for one in facts.changes.ignored if facts.asks_to_continue)
        return tuple(name for name in names if not name.startswith(("optimizer", "scheduler")))

    def _starting(self, number: int, why: str, facts: Facts | None) -> Choice:
        """The choice of no saved state, instead of the run of ``facts``."""
        record = Record(identity=self._now, number=number)
        has_left_out = self._call.expects_state and self._call.skips_checkpoint
        # The program's other trainers need the same random split as before.
        is_redone = facts is not None and facts.changes.gone and facts.record.is_one_of_several
        is_another = facts is not None and number == self._next_number and not is_redone
        seed = self._new_seed() if is_another else 0
        if seed or (has_left_out and self._can_restart):  # to load what the script asks for
            return self._starting_again(number, why, seed)
        if obstacle := self._obstacle():
            if facts is not None and facts.changes.texts() and not facts.asks_new:
                return self._refusal(facts, obstacle)
            text = f"{record.name} can't start, because {obstacle}"
            return Choice(refusal=messages.with_new_run(self._environment, text))
        left_behind = self._left_behind(record) if why else ""
        text = messages.starts(record, why, from_checkpoint=self._call.from_checkpoint)
        is_kept = bool(why) and number == self._next_number
        kept = ". The earlier runs' checkpoints are kept" if is_kept else ""
        text += f". {left_behind}" if left_behind else kept
        report = ChoiceReport("new", number, left_behind)
        return self._with_history(Choice(Source.NONE, number, text=text, report=report), None)

    def _starting_again(self, number: int, why: str, seed: int) -> Choice:
        """The script starts again without saved state.  A new ``seed`` has no history yet."""
        choice = Choice(Source.NONE, number, request=StartRequest(number, why, seed))
        return choice if seed else self._with_history(choice, None)

    def _obstacle(self) -> str:
        """Why no new run can start here."""
        if not self._can_switch:
            return "this job can't change to another run or trainer"
        if self._call.expects_state and self._call.skips_checkpoint:
            return "the trainer's own checkpoint was left out in favour of the run's"
        place = self._now.position, self._now.loop, launch_of(self._environment)
        same = [r for r in self._saved if (r.identity.position, r.identity.loop, r.launch) == place]
        if self._environment.context is not None and len(same) >= _REPEATS_MAX:
            return f"its output folder or its data has differed in {len(same)} restarts in a row"
        return ""

    def _left_behind(self, chosen: Record) -> str:
        """About the newest run, if it is unfinished and the program will not get to it."""
        newest = self._saved[-1]
        if newest.ended or newest.number == chosen.number or self._history.count:
            return ""
        is_same_place = (newest.identity.position, newest.identity.loop) == (0, self._now.loop)
        # A program's later trainers depend on the first one, unless that only gets its result.
        is_replaced = is_same_place or chosen.number == self._next_number
        step = self._own_step(newest)
        if not (is_replaced and step > 0) or self._is_of_this_launch(newest):
            return ""
        return messages.left_behind(self._environment, newest, step)

    def _passed_over(self, facts: Facts) -> str:
        """About an unfinished run in this output folder, if ``--continue`` has taken another's."""
        situation = facts.situation
        is_taken = situation.run == "continue" and facts.changes.folder is Folder.OTHER
        if not is_taken or situation.restart or self._history.count:
            return ""
        for one in reversed(self._candidates()):
            is_here = folder_change(one.identity, self._now, job_ids())[0] is not Folder.OTHER
            if is_here and not one.ended and (step := self._own_step(one)) > 0:
                return messages.left_behind(self._environment, one, step)
        return ""

    # ---- what the script has got from the launcher before the choice

    def token(self) -> str:
        """For a run that starts now: the one that all of the program's trainers have."""
        of_launch = (one.token for one in self._saved if self._is_of_this_launch(one))
        return next(filter(None, of_launch), "") or self._open_token or secrets.token_hex(8)

    def _new_seed(self) -> int:
        """Another seed for a new run, if the script has got a saved run's and can start again."""
        is_needed = self._can_restart and self._runs_with_this_seed()
        return secrets.randbits(_SEED_BITS) if is_needed else 0

    def _runs_with_this_seed(self) -> set[int]:
        """The numbers of the saved runs that the launcher may have seeded as it has this start."""
        context, request = self._environment.context, self._request
        assert context is not None
        is_drawn = context.config.launch.run == "new" or (
            request and request.reason and request.seed
        )
        # Earlier versions have recorded no seed.
        seeds = (context.formation.seed,) if is_drawn else (context.formation.seed, 0)
        return {one.number for one in self._saved if one.run_seed in seeds}

    def _seed_to_compare(self, match: Match) -> int:
        """The run's own seed, if the script's random values may be all that differs from it."""
        is_in_doubt = match.verdict is not OWN and not match.facts.asks_new
        is_near = is_in_doubt and match.facts.may_differ_by_seed
        return self._other_seed(match.facts.record) if is_near else 0

    def _other_seed(self, record: Record) -> int:
        """The seed that the run has begun with, if the script has to start again with it."""
        context = self._environment.context
        if context is None or not self._can_restart or (self._request and self._request.seed):
            return 0
        seed: int | None = record.run_seed
        if not seed and record.checkpoint is not None:  # of an earlier version
            seed = rank_store(context, str(self._directory)).seed(record.checkpoint[0])
        return seed if seed and seed != context.formation.seed else 0

    def _with_history(self, choice: Choice, own: Record | None) -> Choice:
        """Add the trackers' history that belongs to the choice, or ask for the run's own seed."""
        if own is not None and (seed := self._other_seed(own)):
            return Choice(request=StartRequest(seed=seed))
        context = self._environment.context
        if self.histories is None or context is None or not self._can_switch:
            return choice
        numbers = self._runs_with_this_seed()  # each seed has its own histories
        replaced = numbers if self._outputs.script_ended else self._replaced()
        number = choice.branch or choice.number
        passed = self._history.used
        chosen = self.histories.choose(number, numbers, passed, () if choice.branch else replaced)
        return replace(choice, histories=chosen)

    def _replaced(self) -> set[int]:
        """The earlier launches' trainers that a new one stands instead of, and does not follow."""
        now, is_first = self._now, not self._history.count
        newest = {one.number: one for one in self._saved if one.number not in self._history.used}
        return {
            number
            for number, one in newest.items()
            if not self._is_of_this_launch(one) and one.identity.loop == now.loop
            if is_first or folder_change(one.identity, now, job_ids())[0] is not Folder.OTHER
        }
