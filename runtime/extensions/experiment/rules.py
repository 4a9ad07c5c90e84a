"""The rules that say which saved run a launch continues.  No I/O.

:func:`nearest` finds the saved run to compare the launch with.  Unless the user has chosen, the
first row of :data:`RULES` that applies decides.  ``docs/generate_rules.py`` writes the manual's
table from those rows.  Whoever has chosen, :func:`_objection` may refuse to continue the run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from ftrain.runtime.extensions.experiment.facts import Facts, Folder
from ftrain.runtime.extensions.experiment.new_runs import RunEnd


class Verdict(Enum):
    """What becomes of a saved run."""

    OWN = auto()  # the launch continues it, or gets its result
    OTHER = auto()  # the launch starts from step 0, and the saved run is kept
    REFUSED = auto()  # the user has to say which


OWN, OTHER, REFUSED = Verdict

# Why a launch starts from step 0, or is refused.
HAS_NEW = "it has --new"
ELSEWHERE = "it has another output folder than {run}"
LACKS_OUTPUT = "{run} has finished, but no longer has its result"
FINISHED_OTHERWISE = "it differs from {run}, which has finished"
OUTDATED = "an earlier trainer has changed the weights that {run} began with"
OTHER_LOAD = "it tells the trainer to load other state than that of {run}"
UNCLEAR = "it may be either the same experiment or another one"
OVERWRITES = "a new run would overwrite the output of a finished one"
IGNORED = "continuing would ignore a new value"
IGNORED_LOAD = "continuing would ignore what the trainer is told to load"
NO_STEP = "its limit leaves no step to train"
OTHER_MEANING = "it changes the model that the saved weights belong to"

_Outcome = tuple[Verdict, str]


@dataclass(frozen=True, slots=True)
class Rule:
    """One row of the table."""

    cells: tuple[str, str, str]  # in the manual: the launch, an unfinished run, a finished run
    applies: Callable[[Facts], bool]
    outcome: Callable[[Facts], _Outcome]


def _otherwise(facts: Facts) -> _Outcome:
    # After a failure that followed the training, an edit may fix either the training or the rest.
    if not facts.finished or facts.situation.end is RunEnd.FAILED or facts.situation.has_stage:
        return REFUSED, UNCLEAR
    return (REFUSED, OVERWRITES) if facts.changes.overwrites else (OTHER, FINISHED_OTHERWISE)


RULES = (
    Rule(
        ("Has the same inputs", "Continues", "Is complete"),
        lambda facts: facts.has_same_inputs and not facts.changes.gone,
        lambda _: (OWN, ""),
    ),
    Rule(
        (
            "Has another output folder, apart from job ids and times, or what the finished run "
            "has saved during training is gone",
            "New run",
            "New run",
        ),
        lambda facts: facts.changes.folder is Folder.OTHER or bool(facts.changes.gone),
        lambda facts: (OTHER, LACKS_OUTPUT if facts.changes.gone else ELSEWHERE),
    ),
    Rule(
        (
            "Has the same arguments, and neither Ctrl-C nor `ftrain stop` is known to have ended "
            "the run",
            "Continues, and [records](#a-runs-history) what else differs",
            "",
        ),
        lambda facts: facts.may_be_requeued and not facts.finished,
        lambda _: (OWN, ""),
    ),
    Rule(
        (
            "Differs otherwise",
            "Exit code 2, with the `--continue` and `--new` commands",
            "New run, but that refusal if it would overwrite the finished run's output",
        ),
        lambda _: True,
        _otherwise,
    ),
)


@dataclass(frozen=True, slots=True)
class Match:
    """The saved run that a launch was compared with, and what the rules say."""

    facts: Facts
    verdict: Verdict
    reason: str  # may have "{run}" for its name


def decide(facts: Facts) -> Match:
    """What becomes of the saved run."""
    if facts.is_outdated:
        return Match(facts, OTHER, OUTDATED)
    if facts.asks_new and not facts.is_retry_of_new:
        return Match(facts, OTHER, HAS_NEW)
    verdict, reason = OWN, ""
    if not facts.is_excused:
        verdict, reason = next(one for one in RULES if one.applies(facts)).outcome(facts)
    if facts.is_named and not facts.has_no_step and facts.changes.folder is not Folder.OTHER:
        verdict, reason = OWN, ""
    if verdict is not OTHER:
        verdict, reason = _objection(facts) or (verdict, reason)
    if verdict is REFUSED and facts.asks_new:
        return Match(facts, OTHER, HAS_NEW)
    if verdict is OTHER and facts.is_named:
        return Match(facts, REFUSED, "it asks for that run, but differs from it")
    return Match(facts, verdict, reason)


def _objection(facts: Facts) -> _Outcome | None:
    """Why the saved state would not give what the launch asks for, if it were continued."""
    if facts.other_meaning:
        return REFUSED, OTHER_MEANING
    if facts.asks_for_load:
        return (OTHER, OTHER_LOAD) if facts.follows_load else (REFUSED, IGNORED_LOAD)
    if facts.continues_without_a_step:
        return REFUSED, NO_STEP
    if facts.is_excused or facts.finished or not facts.situation.checks:
        return None
    if facts.changes.ignored:
        return REFUSED, IGNORED
    return (REFUSED, NO_STEP) if facts.is_beyond_limit else None


def nearest(saved: Sequence[Facts]) -> Facts | None:
    """The run to compare the launch with, of the ``saved`` ones, which are in the order of their
    last steps.  None: they are all of the program's other trainers."""
    own = [one for one in saved if not one.of_other_trainer]
    if not own:
        return None
    asked = own[0].situation.run
    candidates = (
        [one for one in own if one.situation.restart and one.is_in_place]
        or [one for one in own if one.is_named]
        or [one for one in own if asked == "new" and (one.situation.is_begun or not one.asks_new)]
    )
    if not candidates and asked in ("new", "continue"):
        # A program that skips its finished trainers calls the next one in another place.
        return next((one for one in reversed(own) if one.is_in_place or one.has_same_inputs), None)
    return min(reversed(candidates or own), key=_distance)


def _distance(facts: Facts) -> tuple[bool, ...]:
    """The same inputs, or else the same folder.  Of equally near runs, the newest is taken."""
    return (
        not facts.has_same_inputs,
        not (facts.has_same_inputs or facts.may_differ_by_seed),
        facts.changes.folder is Folder.OTHER,
        not facts.is_in_place,
    )
