"""What is known of a launch and of one saved run.  The rules decide from this alone.  No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto

from ftrain.runtime.extensions.experiment.differences import CALLBACK, Difference, distinct
from ftrain.runtime.extensions.experiment.records import Identity, OwnCheckpoint, Record

_NAMES_SHOWN = 2


class Origin(Enum):
    """Where the script has got weights that differ from the saved run's initial ones."""

    LOADED = auto()
    RANDOM = auto()  # the first launch loaded them, and this one has left that out
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class OtherWeights:
    """Parameters that differ from the saved run's initial ones."""

    names: tuple[str, ...] = ()
    origin: Origin = Origin.UNKNOWN

    def __bool__(self) -> bool:
        return bool(self.names)

    def __str__(self) -> str:
        more = len(self.names) - _NAMES_SHOWN
        return ", ".join(self.names[:_NAMES_SHOWN]) + f" and {more} more" * (more > 0)

    @property
    def loaded(self) -> bool:
        """Whether the script has loaded these weights, and so surely wants to train from them."""
        return bool(self.names) and self.origin is Origin.LOADED

    @property
    def unknown(self) -> bool:
        """Whether they may be either loaded or random."""
        return bool(self.names) and self.origin is Origin.UNKNOWN


class Folder(IntEnum):
    """How the output folder differs from the saved run's, from least to most."""

    SAME = auto()  # also if it was moved, or is not known
    TIME = auto()  # by a time stamp
    JOB = auto()  # by the scheduler's job id
    OTHER = auto()


class Limit(Enum):
    """How the number of steps or epochs differs, unless it only follows the number of ranks."""

    SAME = auto()
    HIGHER = auto()  # or of another kind
    LOWER = auto()
    ZERO = auto()  # it asks for no training, as for an export


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """How a launch differs from a saved run.  A text is empty if that part does not."""

    folder: Folder = Folder.SAME
    limit: Limit = Limit.SAME
    values: tuple[Difference, ...] = ()  # the settings that a user chooses
    ignored: tuple[Difference, ...] = ()  # those of them that the saved state would replace
    loads: tuple[Difference, ...] = ()  # those that the trainer's own load would act on
    drift: tuple[Difference, ...] = ()  # code, fields that only one side has, generated seeds
    frozen: OtherWeights = field(default_factory=OtherWeights)
    trainable: OtherWeights = field(default_factory=OtherWeights)
    new_seed: bool = False  # so that random weights differ anyway
    new_schedule: bool = False  # a schedule follows the limit, which differs

    loop: str = ""  # a variable of the loops around a trainer
    trainer: str = ""
    layers: str = ""  # one class in the model stands in the place of another
    model: str = ""  # its parameters
    data: str = ""  # by a few samples
    content: str = ""  # of the data, if those are the same
    output: str = ""  # describes ``folder``
    limits: Difference | None = None  # describes ``limit``
    libraries: str = ""
    gone: str = ""  # output of a finished trainer
    gone_back: str = ""  # the trainer's own checkpoint is an earlier one than it was
    is_set_back: bool = False  # and surely on purpose
    uncompared: str = ""  # what may differ without being seen

    @property
    def meaning(self) -> tuple[Difference, ...]:
        """The settings under which the saved weights would compute something else."""
        # A library's upgrade may move a field.
        found = self.values if self.libraries else (*self.values, *self.drift)
        return tuple(one for one in found if one.changes_meaning)

    def texts(self) -> list[str]:
        """Descriptions of the changes, the most telling ones first."""
        decisive = {one.numbers or one.name for one in (*self.ignored, *self.loads, *self.meaning)}
        values = sorted(self.values, key=lambda one: (one.numbers or one.name) not in decisive)
        frozen = self.frozen and f"the frozen weights {self.frozen} are other ones"
        is_random = self.new_seed and not self.trainable.loaded
        trainable = (
            self.trainable
            and not is_random
            and f"the initial weights {self.trainable} are other ones"
        )
        found = (
            self.gone_back,
            *(self.loop, self.trainer, self.layers, self.model, *distinct(values), self.limits),
            *(frozen, trainable, self.data, self.content, self.output, self.gone),
            *(self.libraries, *distinct(sorted(self.drift, key=lambda one: not one.is_code))),
        )
        return [str(one) for one in found if one]


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What else is known when a record is compared."""

    # What the user has said.
    run: str = "auto"  # launch.run
    overrides: bool = False  # override_hyperparameters
    checks: bool = True  # the fingerprints are not turned off

    # How the record relates to this launch.
    restart: bool = False  # it is of this launch, so that nobody has edited the experiment
    same_command: bool | None = None  # the script's arguments; None: it does not have them
    is_begun: bool = False  # by this command with --new, and neither finished nor stopped by hand
    is_newest: bool = False  # no other run or trainer has trained since
    script_ended: bool = False  # the newest launch that has trained has exited with code 0
    retrained: bool = False  # an earlier trainer has just trained, and may have made the weights
    has_output: bool = True  # it is a trainer's, or a Session's whose loop has saved weights
    own_step: int = 0  # of its saved state
    loads_output: bool = False  # the trainer is told to resume from that run's output folder
    steps_left: int | None = None  # under this launch's limit; negative if it is beyond that
    trains: bool | None = None  # a Session's loop has found a step to train; None: not yet known

    # The launch itself.
    seeded: bool = True  # random initial weights repeat, as they do under ftrain launch
    joining: bool = False  # a replica group joins a running fleet, whose values apply
    job_ids: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()  # the script's
    program: str = ""  # the script and those, as typed and without secrets; "": not known
    limit_names: tuple[str, ...] = ()  # the user's, for ``Identity.limits``
    set_up_s: range = range(0)  # the Unix seconds in which the script may have read the clock
    own_checkpoint: OwnCheckpoint | None = None  # see ``TrainerCall``
    repeats_time: bool = False  # ftrain has given the script the time that its folder is named for


@dataclass(frozen=True, slots=True)
class Facts:
    """A saved run, a launch, and the terms in which the rules speak of the two."""

    record: Record
    now: Identity
    changes: Changes
    situation: Situation

    # ---- the saved run

    @property
    def finished(self) -> bool:
        """Whether this launch would train no step, and only get the run's result."""
        limit, situation = self.changes.limit, self.situation
        if situation.trains is None:
            return self.record.ended and (situation.restart or limit is not Limit.HIGHER)
        # A Session's end may follow from its data, or from its loop's own conditions.
        is_cut_short = limit is Limit.LOWER and not self.record.ended
        return not (situation.trains or is_cut_short or limit is Limit.ZERO)

    @property
    def of_other_trainer(self) -> bool:
        """Whether the record is of another of the program's trainers, such as another fold."""
        record, changes, situation = self.record, self.changes, self.situation
        saved, now = record.identity, self.now
        shares_loop = any(now.loop.get(name) == value for name, value in saved.loop.items())
        if changes.loop:
            # A program that numbers only its remaining folds changes one variable and nothing else.
            # Without a launcher, a script's own loop may continue a paused run.
            is_alone = len(changes.texts()) - bool(changes.limits) == 1
            goes_on = (shares_loop and not record.returned) or not situation.seeded
            return record.ended or not (is_alone and goes_on)
        is_unlike = changes.folder is Folder.OTHER or bool(changes.trainer or changes.model)
        is_unlike |= bool(changes.data or (situation.restart and changes.values))
        if saved.position != now.position and not shares_loop:
            return is_unlike
        # The program may skip the trainers that have returned.
        if situation.restart and record.ended:
            return is_unlike or self.other_limit or self.loaded_weights
        is_next = changes.trainer or (changes.folder is Folder.OTHER and self.other_settings)
        is_requeued = situation.seeded and situation.same_command and not situation.script_ended
        may_skip = situation.restart or is_requeued
        return bool((record.returned or record.ended) and saved.trainer and is_next and may_skip)

    @property
    def is_outdated(self) -> bool:
        """Whether an earlier trainer has just made other initial weights for it."""
        weights = self.changes.frozen, self.changes.trainable
        return self.situation.retrained and any(one.loaded or one.unknown for one in weights)

    # ---- what the user has said

    @property
    def asks_new(self) -> bool:
        """Whether the launch has ``--new``.  A restart has begun its run already."""
        return self.situation.run == "new" and not self.situation.restart

    @property
    def asks_to_continue(self) -> bool:
        """Whether the user wants this run, whatever differs."""
        situation = self.situation
        is_named = situation.run == str(self.record.number) and situation.overrides
        is_unchecked = not (situation.checks or self.now.trainer)
        return situation.run == "continue" or is_named or is_unchecked

    @property
    def is_excused(self) -> bool:
        """Whether a difference is no reason to leave the run."""
        return self.asks_to_continue or self.situation.restart or self.situation.joining

    @property
    def is_branch(self) -> bool:
        """Whether ``override_hyperparameters`` is set, and only settings and the limit differ."""
        changes = self.changes
        others = changes.trainer, changes.model, changes.data, changes.content, changes.meaning
        is_other = any(others) or changes.new_seed or self.loaded_weights or self.unknown_weights
        return self.situation.overrides and not is_other

    # ---- what differs

    @property
    def other_limit(self) -> bool:
        """Whether the launch is to train for another number of steps or epochs."""
        return self.changes.limit in (Limit.HIGHER, Limit.LOWER)

    @property
    def loaded_weights(self) -> bool:
        """Whether the script has loaded other weights than the run began with."""
        return self.changes.frozen.loaded or self.changes.trainable.loaded

    @property
    def unknown_weights(self) -> bool:
        """Whether the initial weights differ although the random numbers don't explain that."""
        changes, situation = self.changes, self.situation
        repeats = situation.seeded and not (situation.restart or changes.new_seed)
        return repeats and (changes.frozen.unknown or changes.trainable.unknown)

    @property
    def other_class(self) -> bool:
        """Whether the model, the loss, the trainer or one of their parts is of another class."""
        changes = self.changes
        return bool(changes.trainer or changes.layers) or any(v.is_class for v in changes.values)

    @property
    def other_values(self) -> bool:
        """Whether a setting, a class or the model's shape differs."""
        return bool(self.changes.values or self.changes.model) or self.other_class

    @property
    def other_settings(self) -> bool:
        """Whether anything differs that a user chooses for an experiment, apart from the limit."""
        changes = self.changes
        # Content may hold something of the job, and that must not end a chain of jobs.
        content = changes.content and changes.folder is Folder.OTHER
        return self.other_values or self.loaded_weights or bool(changes.data or content)

    @property
    def is_another_experiment(self) -> bool:
        """Whether the output folder differs, and the settings or the limit do too."""
        folder, limit = self.changes.folder, self.changes.limit
        if folder is Folder.JOB:
            return self.other_settings or limit is Limit.LOWER
        return folder is Folder.OTHER and (self.other_settings or self.other_limit)

    @property
    def has_drifted(self) -> bool:
        """Whether something differs that changes by itself or in passing."""
        changes = self.changes
        return bool(changes.drift or changes.libraries) or changes.folder is not Folder.SAME

    @property
    def other_result(self) -> bool:
        """Whether training from step 0 might not give the finished run's result."""
        changes = self.changes
        is_edited = self.other_settings or self.other_limit or self.unknown_weights
        return is_edited or bool(changes.drift or changes.content)

    @property
    def lacks_output(self) -> bool:
        """Whether this launch's output folder lacks the files that a finished run has saved."""
        changes, situation = self.changes, self.situation
        # A requeued program goes on with the results of the trainers that it has finished.
        is_new_job = changes.folder is Folder.JOB and (
            situation.script_ended or not situation.seeded
        )
        is_elsewhere = changes.folder is Folder.OTHER or is_new_job
        return bool(changes.gone) or (situation.has_output and is_elsewhere and self.finished)

    @property
    def is_edited_after_end(self) -> bool:
        """Whether a trainer that had finished gets a higher limit, and other settings or code."""
        changes = self.changes
        edits = (*changes.values, *(one for one in changes.drift if one.is_code))
        # A higher limit may come with other callbacks, such as one for early stopping.
        is_edited = any(not one.name.startswith(CALLBACK) for one in edits) or self.other_class
        is_allowed = self.situation.overrides and not changes.meaning
        return self.record.ended and bool(self.now.trainer) and is_edited and not is_allowed

    @property
    def other_meaning(self) -> bool:
        """Whether the saved weights would give another model than the one that was trained."""
        return bool(self.changes.meaning) or self.changes.frozen.loaded

    @property
    def asks_for_load(self) -> bool:
        """Whether the trainer's own load may be meant to give other state than the run's."""
        changes, situation = self.changes, self.situation
        is_named = situation.run == str(self.record.number)
        is_waived = is_named and (situation.overrides or bool(situation.same_command))
        if is_waived or situation.restart or situation.joining:
            return False
        # An unchanged command may be a requeue that has found a stale copy of the trainer's folder.
        is_doubtful = bool(changes.gone_back) and situation.same_command is False
        return bool(changes.loads) or changes.is_set_back or is_doubtful

    @property
    def follows_load(self) -> bool:
        """Whether that load is to happen: it is surely meant, or nobody may be there to ask."""
        return self.asks_for_load and bool(self.changes.is_set_back or self.situation.same_command)

    @property
    def is_beyond_limit(self) -> bool:
        """Whether a lower limit leaves no step, and the saved state is not that limit's result."""
        changes, left = self.changes, self.situation.steps_left
        if changes.limit is not Limit.LOWER or left is None:
            return False
        return left < 0 or (left == 0 and (self.other_settings or changes.new_schedule))

    @property
    def has_no_step_for_edit(self) -> bool:
        """Whether other settings or data would reach no step, nor one of a later trainer."""
        changes, situation = self.changes, self.situation
        is_alone = situation.is_newest and not (self.now.position or self.now.loop)
        is_edited = self.other_settings or bool(changes.content)
        is_over = self.finished or self.is_beyond_limit
        return is_alone and is_edited and is_over and changes.limit is not Limit.ZERO

    @property
    def is_unclear(self) -> bool:
        """Whether another folder comes with a difference that may or may not be the user's."""
        changes = self.changes
        if changes.folder < Folder.JOB:
            return False
        if self.situation.restart:
            return bool(changes.data or changes.trainer) or changes.trainable.loaded
        return self.unknown_weights and not self.asks_to_continue
