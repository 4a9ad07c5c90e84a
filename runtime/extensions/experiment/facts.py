"""What is known of a launch and of one saved run.  The rules decide from this alone.  No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, auto

from ftrain.runtime.extensions.experiment.differences import Difference, distinct
from ftrain.runtime.extensions.experiment.new_runs import RunEnd
from ftrain.runtime.extensions.experiment.records import Identity, OwnCheckpoint, Record

_NAMES_SHOWN = 2


class Origin(Enum):
    """Where the script has got weights that differ from the saved run's initial ones."""

    LOADED = auto()
    OWN = auto()  # from a checkpoint that the run itself has saved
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

    # The inputs.
    arguments: tuple[Difference, ...] = ()
    edits: tuple[Difference, ...] = ()  # source files, configuration files and variables
    frozen: OtherWeights = field(default_factory=OtherWeights)
    trainable: OtherWeights = field(default_factory=OtherWeights)
    data: str = ""  # by a few samples
    content: str = ""  # of the data, if those are the same
    uncompared: str = ""  # what may differ without being seen

    # What the set-up has made of them, or of something that ftrain does not see.
    values: tuple[Difference, ...] = ()  # settings
    ignored: tuple[Difference, ...] = ()  # those of them that the saved state would replace
    loads: tuple[Difference, ...] = ()  # those that the trainer's own load would act on
    new_seed: bool = False  # so that random weights differ anyway
    limit: Limit = Limit.SAME
    limits: Difference | None = None  # describes ``limit``
    new_schedule: bool = False  # a schedule follows the limit, which differs
    loop: str = ""  # a variable of the loops around a trainer
    trainer: str = ""
    model: str = ""  # its parameters
    libraries: str = ""

    # The output.
    folder: Folder = Folder.SAME
    output: str = ""  # describes ``folder``
    gone: str = ""  # output of a finished trainer
    overwrites: bool = False  # the launch's output folder has the run's results
    gone_back: str = ""  # the trainer's own checkpoint is an earlier one than it was
    is_set_back: bool = False  # and surely on purpose

    @property
    def meaning(self) -> tuple[Difference, ...]:
        """The settings under which the saved weights would compute something else."""
        return tuple(one for one in self.values if one.changes_meaning)

    def without_limit(self) -> Changes:
        """Without the arguments and variables that only give the limit."""
        limits = self.limits and self.limits.numbers
        arguments, edits = (
            tuple(one for one in found if not (limits and one.numbers == limits))
            for found in (self.arguments, self.edits)
        )
        return replace(self, arguments=arguments, edits=edits)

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
            *(*self.arguments, self.gone_back, self.loop, self.trainer, self.model),
            *(*distinct(values), self.limits, frozen, trainable, self.data, self.content),
            *(self.output, self.gone, *self.edits, self.libraries),
        )
        return [str(one) for one in found if one]


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What else is known when a record is compared."""

    # What the user has said.
    run: str = "auto"  # launch.run
    overrides: bool = False  # override_hyperparameters
    has_stage: bool = False  # checkpoint.data_stage, which is meant for a run that goes on
    checks: bool = True  # the fingerprints are not turned off

    # How the record relates to this launch.
    restart: bool = False  # it is of this launch, so that nobody has edited the experiment
    is_begun: bool = False  # by this command with --new, and neither finished nor stopped by hand
    is_newest: bool = False  # no other run or trainer has trained since
    end: RunEnd = RunEnd.UNKNOWN  # of the newest launch that has trained it
    script_goes_on: bool = False  # that launch was ended before its script, or its last trainer
    other_seed: bool = False  # the launcher has seeded its script otherwise than this start
    retrained: bool = False  # an earlier trainer has just trained, and may have made the weights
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
        """Whether the run has come to its end, and its script too."""
        record, situation = self.record, self.situation
        # The same inputs may ask for more steps, as in a function that is called again.
        is_extended = self.changes.limit is Limit.HIGHER and not self.other_inputs
        # A Session's loop may have been left for good, or only for a pause.
        has_ended = record.ended or (record.returned and situation.trains is False)
        return has_ended and not (is_extended or situation.script_goes_on)

    @property
    def has_no_step(self) -> bool:
        """Whether this launch would train no step, and only get the run's result."""
        limit, situation = self.changes.limit, self.situation
        if situation.trains is None:
            return self.record.ended and (situation.restart or limit is not Limit.HIGHER)
        # A Session's end may follow from its data, or from its loop's own conditions.
        is_cut_short = limit is Limit.LOWER and not self.record.ended
        return not (situation.trains or is_cut_short or limit is Limit.ZERO)

    @property
    def is_in_place(self) -> bool:
        """Whether as many trainers came before the run in its program as before this one."""
        return self.record.identity.position == self.now.position

    @property
    def of_other_trainer(self) -> bool:
        """Whether the record is of another of the program's trainers, such as another fold."""
        record, changes, situation = self.record, self.changes, self.situation
        saved, now = record.identity, self.now
        shares_loop = any(now.loop.get(name) == value for name, value in saved.loop.items())
        if changes.loop:
            # A program that numbers only its remaining folds changes one variable and nothing else.
            # Without a launcher, a script's own loop may continue a paused run.
            is_alone = len(changes.texts()) - bool(changes.limits) - len(changes.edits) == 1
            goes_on = (shares_loop and not record.returned) or not situation.seeded
            return record.ended or not (is_alone and goes_on)
        is_unlike = changes.folder is Folder.OTHER or bool(changes.trainer or changes.model)
        is_unlike |= bool(changes.data or (situation.restart and changes.values))
        if not (self.is_in_place or shares_loop):
            return is_unlike
        # The program may skip the trainers that have returned.
        if situation.restart and record.ended:
            return is_unlike or self.other_limit or self.loaded_weights
        is_next = changes.trainer or changes.folder is Folder.OTHER
        is_requeued = situation.seeded and situation.script_goes_on and not changes.arguments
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
    def is_retry_of_new(self) -> bool:
        """Whether ``--new`` has only stayed in the job script that has begun this run."""
        changes = self.changes
        has_failed = self.situation.end is RunEnd.FAILED  # so an edit is probably its fix
        is_edited = any(has_failed or not one.is_code for one in changes.edits)
        is_other = changes.arguments or self.other_values or changes.limit is Limit.LOWER
        return self.situation.is_begun and not (is_edited or is_other)

    @property
    def is_named(self) -> bool:
        """Whether ``launch.run`` has the run's number."""
        return self.situation.run == str(self.record.number)

    @property
    def asks_to_continue(self) -> bool:
        """Whether the user wants this run, whatever differs."""
        situation = self.situation
        is_unchecked = not (situation.checks or self.now.trainer)
        is_forced = self.is_named and situation.overrides
        return situation.run == "continue" or is_forced or is_unchecked

    @property
    def is_excused(self) -> bool:
        """Whether a difference is no reason to leave the run.  A limit of 0 only evaluates."""
        situation = self.situation
        is_unattended = situation.restart or situation.joining
        return self.asks_to_continue or is_unattended or self.changes.limit is Limit.ZERO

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
    def other_values(self) -> bool:
        """Whether a setting, the trainer's class or the model's shape differs."""
        changes = self.changes
        return bool(changes.values or changes.trainer or changes.model)

    @property
    def other_content(self) -> bool:
        """Whether the data or the loaded weights differ."""
        return bool(self.changes.data or self.changes.content) or self.loaded_weights

    @property
    def other_inputs(self) -> bool:
        """Whether anything that went into the launch differs."""
        return bool(self.changes.arguments or self.changes.edits) or self.other_content

    @property
    def other_result(self) -> bool:
        """Whether training from step 0 might not give the run's result."""
        return self.other_inputs or self.other_values or self.other_limit or self.unknown_weights

    @property
    def has_same_inputs(self) -> bool:
        """Whether nothing shows that the launch is another experiment.

        A setting or a limit may come from where ftrain does not look, such as a sweep's server.
        """
        changes = self.changes
        # Random weights may differ in their last bits on another machine, which stops no job.
        is_doubtful = self.finished and self.unknown_weights
        is_other = self.other_inputs or self.other_values or changes.limit is Limit.LOWER
        return changes.folder is not Folder.OTHER and not (is_other or is_doubtful)

    @property
    def may_differ_by_seed(self) -> bool:
        """Whether a start with the run's own seed might have the same inputs."""
        changes = self.changes
        is_edited = changes.arguments or changes.edits or changes.folder is Folder.OTHER
        return self.situation.other_seed and not is_edited

    @property
    def may_be_requeued(self) -> bool:
        """Whether nobody may have been there to change the launch, or to answer a question."""
        return not self.changes.arguments and self.situation.end is not RunEnd.BY_HAND

    # ---- objections

    @property
    def other_meaning(self) -> bool:
        """Whether the saved weights would give another model than the one that was trained."""
        return bool(self.changes.meaning) or self.changes.frozen.loaded

    @property
    def asks_for_load(self) -> bool:
        """Whether the trainer's own load may be meant to give other state than the run's."""
        changes, situation = self.changes, self.situation
        is_waived = self.is_named and (situation.overrides or not changes.arguments)
        if is_waived or situation.restart or situation.joining:
            return False
        # An unchanged command may be a requeue that has found a stale copy of the trainer's folder.
        is_doubtful = bool(changes.gone_back and changes.arguments)
        return bool(changes.loads) or changes.is_set_back or is_doubtful

    @property
    def follows_load(self) -> bool:
        """Whether that load is to happen: it is surely meant, or nobody may be there to ask."""
        return self.asks_for_load and (self.changes.is_set_back or not self.changes.arguments)

    @property
    def is_beyond_limit(self) -> bool:
        """Whether a lower limit leaves no step, and the saved state is not that limit's result."""
        changes, left = self.changes, self.situation.steps_left
        if changes.limit is not Limit.LOWER or left is None:
            return False
        is_edited = self.other_values or self.other_content or changes.new_schedule
        return left < 0 or (left == 0 and is_edited)

    @property
    def has_no_step_for_edit(self) -> bool:
        """Whether other settings or data would reach no step, nor one of a later trainer."""
        is_alone = self.situation.is_newest and not (self.now.position or self.now.loop)
        is_edited = self.other_values or self.other_content
        is_over = self.has_no_step or self.is_beyond_limit
        return is_alone and is_edited and is_over and self.changes.limit is not Limit.ZERO

    @property
    def continues_without_a_step(self) -> bool:
        """Whether the launch has ``--continue``, and no step is left for its settings or data."""
        situation = self.situation
        is_chosen = situation.checks and not (situation.restart or situation.joining)
        return situation.run == "continue" and is_chosen and self.has_no_step_for_edit
