"""Whether saved state belongs to the Session or trainer that is about to train.  No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from ftrain.runtime.extensions.experiment.differences import CALLBACK, Difference, listed
from ftrain.runtime.extensions.experiment.records import Identity, Record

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
    def meant(self) -> bool:
        """Whether the script may want to train from these weights."""
        return bool(self.names) and self.origin is not Origin.RANDOM

    @property
    def loaded(self) -> bool:
        """Whether the script has loaded these weights, and so surely wants to train from them."""
        return bool(self.names) and self.origin is Origin.LOADED


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """How an identity differs from a saved one.  A text is empty if that part does not."""

    loop: str = ""
    trainer: str = ""
    output: str = ""
    model: str = ""
    data: str = ""
    settings: str = ""
    differences: tuple[Difference, ...] = ()  # that ``settings`` lists
    gone: str = ""  # output of a finished trainer
    seed: str = ""
    batch: str = ""
    limits: str = ""
    frozen: OtherWeights = field(default_factory=OtherWeights)
    trainable: OtherWeights = field(default_factory=OtherWeights)

    def texts(self) -> list[str]:
        """Descriptions of the changes, for a message."""
        frozen = self.frozen and f"the frozen weights {self.frozen}"
        trainable = self.trainable and f"the initial weights {self.trainable}"
        found = (self.loop, self.trainer, self.model, frozen, trainable, self.data, self.output)
        rest = (self.settings, self.seed, self.batch, self.gone)
        return [str(one) for one in (*found, *rest) if one]

    @property
    def meaning(self) -> str:
        """The settings under which the saved weights would compute something else."""
        return listed([one for one in self.differences if one.changes_meaning])

    @property
    def edited(self) -> bool:
        """Whether a setting differs that a user has chosen for a launch."""
        return bool(self.settings or self.seed or self.batch)

    def __str__(self) -> str:
        return "; ".join(self.texts() or [self.limits])


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What else is known when a record is compared."""

    restart: bool = False  # the record is of this launch, so that nobody has edited the experiment
    seeded: bool = True  # random initial weights repeat, as they do under ftrain launch
    retrained: bool = False  # an earlier trainer has just trained, and may have made the weights
    overrides: bool = False  # the user asks to continue with changed hyperparameters


class Verdict(Enum):
    """What becomes of a record's state."""

    OWN = auto()  # it is restored
    OTHER = auto()  # it is kept for another trainer
    REFUSED = auto()  # it may be either


def is_extended(saved: Identity, now: Identity) -> bool:
    """Whether a limit was raised, or replaced by one of another kind."""
    pairs = zip(saved.limits, now.limits, strict=False)
    return any(old != new and (old is None or new is None or new > old) for old, new in pairs)


def is_shortened(saved: Identity, now: Identity) -> bool:
    """Whether a limit was lowered.  One of 0 asks for no training, as for an export."""
    pairs = zip(saved.limits, now.limits, strict=False)
    return any(old is not None and new is not None and 0 < new < old for old, new in pairs)


def stands_in(changes: Changes, situation: Situation) -> bool:
    """Whether a run that trains no more would pass for training on other data or weights."""
    weights = changes.frozen, changes.trainable
    unknown_counts = situation.seeded and not situation.restart
    return bool(changes.data) or any(w.loaded or (w.meant and unknown_counts) for w in weights)


def judge(saved: Record, now: Identity, changes: Changes, situation: Situation) -> Verdict:
    """Unfinished state is given up only for a clear reason, since that loses its steps.  Finished
    state is used only if nothing speaks against it, since no step would show a mistake."""
    if situation.retrained and (changes.frozen.meant or changes.trainable.meant):
        return Verdict.OTHER
    is_another = changes.output and len(changes.texts()) > 1 and not _is_branch(changes, situation)
    elsewhere = changes.loop or changes.trainer or is_another
    if not (saved.ended or situation.seeded) and changes.texts() == [changes.loop]:
        return Verdict.OWN  # without a launcher, a script's own loop may continue a paused run
    if not (saved.ended or (saved.returned and elsewhere)):
        return _judge_unfinished(saved.identity, now, changes, situation)
    # A higher limit may come with other callbacks, such as one for early stopping.
    of_callbacks = [one.name.startswith(CALLBACK) for one in changes.differences]
    may_continue = situation.overrides or (of_callbacks and all(of_callbacks))
    if changes.gone or changes.meaning or (changes.settings and not may_continue):
        return Verdict.OTHER
    if is_extended(saved.identity, now) and not (situation.restart or elsewhere):
        return _judge_unfinished(saved.identity, now, changes, situation)
    if situation.restart:  # a seed may be the time
        edited = bool(changes.limits or changes.settings)
    else:
        edited = changes.edited or bool(changes.limits and is_shortened(saved.identity, now))
    if elsewhere or changes.output or changes.model or changes.data or edited:
        return Verdict.OTHER
    if changes.frozen.loaded or changes.trainable.loaded:
        return Verdict.OTHER
    return Verdict.REFUSED if stands_in(changes, situation) else Verdict.OWN


def _is_branch(changes: Changes, situation: Situation) -> bool:
    """Whether the user asks to continue with other settings, and has changed nothing else."""
    rest = replace(changes, output="", settings="", batch="")
    return situation.overrides and not (situation.restart or changes.meaning or rest.texts())


def _judge_unfinished(
    saved: Identity, now: Identity, changes: Changes, situation: Situation
) -> Verdict:
    # A program that numbers only its remaining folds changes one variable, and nothing else.
    shared = any(now.loop.get(name) == value for name, value in saved.loop.items())
    if changes.loop and (len(changes.texts()) > 1 or not shared):
        return Verdict.OTHER
    if saved.position != now.position and not (shared and not changes.loop):
        trial = situation.restart and changes.settings
        if changes.trainer or changes.output or changes.model or changes.data or trial:
            return Verdict.OTHER
    if changes.output and not (situation.restart or _is_branch(changes, situation)):
        loaded = changes.frozen.loaded or changes.trainable.loaded
        if changes.edited or changes.trainer or changes.model or changes.data or loaded:
            return Verdict.OTHER
    # Data may change on purpose between launches, and random weights between restarts.
    by_launch = (
        changes.data if situation.restart else changes.frozen.meant or changes.trainable.meant
    )
    is_other = changes.trainer or changes.trainable.loaded or by_launch
    is_refused = changes.frozen.loaded or changes.meaning or (changes.output and is_other)
    return Verdict.REFUSED if is_refused else Verdict.OWN


@dataclass(frozen=True, slots=True)
class Match:
    """A record that was compared."""

    record: Record
    changes: Changes
    situation: Situation
    verdict: Verdict


def best_match(matches: Sequence[Match], now: Identity) -> Match | None:
    """The own state with the fewest changes; else a refusal; else the nearest other trainer."""

    def rank(match: Match) -> tuple[int, ...]:
        changes, moved = match.changes, match.record.identity.position != now.position
        count = len(changes.texts()) + bool(changes.limits)
        is_other = match.verdict is Verdict.OTHER
        return is_other, count, moved, len(changes.differences), -match.record.number

    own = [one for one in matches if one.verdict is Verdict.OWN]
    return min(own or matches, key=rank, default=None)
