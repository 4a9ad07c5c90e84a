"""The rules that say which saved run a launch continues.  No I/O.

:func:`nearest` finds the saved run to compare the launch with, and the first row of :data:`RULES`
that applies decides.  ``docs/generate_rules.py`` writes the manual's table from those rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from ftrain.runtime.extensions.experiment.facts import Facts, Folder, Limit


class Verdict(Enum):
    """What becomes of a saved run."""

    OWN = auto()  # the launch continues it, or gets its result
    OTHER = auto()  # the launch starts from step 0, and the saved run is kept
    REFUSED = auto()  # the user has to say which


OWN, OTHER, REFUSED = Verdict

# The reasons that are given in several places.
HAS_NEW = "it has --new"
FINISHED_OTHERWISE = "it differs from {run}, which has finished"
UNCLEAR = "it may be either the same experiment or another one"
IGNORED = "continuing would ignore a new value"
LACKS_OUTPUT = "{run} has finished, but no longer has its result"
OTHER_LOAD = "it tells the trainer to load other state than that of {run}"
IGNORED_LOAD = "continuing would ignore what the trainer is told to load"
NO_STEP = "its limit leaves no step to train"
OTHER_MEANING = "it changes the model that the saved weights belong to"


@dataclass(frozen=True, slots=True)
class Rule:
    """One row of the table.  A verdict of None passes the decision on to the next rows."""

    launch: str  # the row's description in the manual
    applies: Callable[[Facts], bool]
    unfinished: Verdict | None
    finished: Verdict | None
    reason: str = ""  # for the user: why the launch starts from step 0 or is refused

    def verdict(self, facts: Facts) -> Verdict | None:
        """What this row decides, if anything."""
        verdict = self.finished if facts.finished else self.unfinished
        return verdict if verdict is not None and self.applies(facts) else None


def _starts_new(facts: Facts) -> bool:
    is_edited = facts.other_values or facts.other_meaning or facts.changes.limit is Limit.LOWER
    return facts.asks_new and (is_edited or not facts.situation.is_begun)


def _continues_without_a_step(facts: Facts) -> bool:
    situation = facts.situation
    is_chosen = situation.checks and not (situation.restart or situation.joining)
    return situation.run == "continue" and is_chosen and facts.has_no_step_for_edit


def _is_shorter_or_of_other_class(facts: Facts) -> bool:
    is_other = facts.changes.limit is Limit.LOWER or facts.other_class
    return facts.changes.folder is Folder.TIME and is_other


RULES = (
    Rule(
        "Has `--new`, unless the same command has begun the run with the same settings, and you "
        "have not stopped it by hand",
        _starts_new,
        unfinished=OTHER,
        finished=OTHER,
        reason=HAS_NEW,
    ),
    Rule(
        "Has another output folder, with other settings, data, loaded weights or another limit. "
        "With a new job id in the folder, a higher limit does not count. With "
        "`checkpoint.override_hyperparameters`, settings and the limit don't",
        lambda f: f.is_another_experiment and not (f.is_excused or f.is_branch),
        unfinished=OTHER,
        finished=OTHER,
        reason="it has another output folder and other settings than {run}",
    ),
    Rule(
        "Differs in a setting, the limit, the code that trains, the data or the initial weights",
        lambda f: f.other_result and not f.is_excused,
        unfinished=None,
        finished=OTHER,
        reason=FINISHED_OTHERWISE,
    ),
    Rule(
        "Lacks the output of a trainer that had finished, or the weights that a finished Session's "
        "loop has saved: they are deleted, replaced, or in another folder",
        lambda f: f.lacks_output and not f.is_excused,
        unfinished=OTHER,
        finished=OTHER,
        reason=LACKS_OUTPUT,
    ),
    Rule(
        "Gives a trainer that had finished a higher limit, and other code or other settings than "
        "callbacks. `checkpoint.override_hyperparameters` is exempt",
        lambda f: f.is_edited_after_end and not f.is_excused,
        unfinished=OTHER,
        finished=None,
        reason=FINISHED_OTHERWISE,
    ),
    Rule(
        "Changes what the weights mean, as `lora_alpha`, `rope_theta` or other loaded frozen "
        "weights do. This holds with `--continue` too",
        lambda f: f.other_meaning,
        unfinished=REFUSED,
        finished=REFUSED,
        reason=OTHER_MEANING,
    ),
    Rule(
        "Has a checkpoint of Megatron or torchtitan that was [set back](#a-trainers-own-load), or "
        "new options for their load in an unchanged command. This holds with `--continue` too",
        lambda f: f.follows_load,
        unfinished=OTHER,
        finished=OTHER,
        reason=OTHER_LOAD,
    ),
    Rule(
        "Has a changed command, and new options for that load or a checkpoint that may have been "
        "set back. This holds with `--continue` too",
        lambda f: f.asks_for_load,
        unfinished=REFUSED,
        finished=REFUSED,
        reason=IGNORED_LOAD,
    ),
    Rule(
        "Has another output folder, and initial weights that may be either loaded or random",
        lambda f: f.is_unclear,
        unfinished=REFUSED,
        finished=None,
        reason=UNCLEAR,
    ),
    Rule(
        "Has `--continue` with other settings or data, and a limit that leaves no step for them",
        _continues_without_a_step,
        unfinished=REFUSED,
        finished=REFUSED,
        reason=NO_STEP,
    ),
    Rule(
        "Has `--continue`, is a restart, or joins a running fleet. Such a launch skips the rows "
        "between `--new` and the first refusal",
        lambda f: f.is_excused or not f.situation.checks,
        unfinished=OWN,
        finished=OWN,
    ),
    Rule(
        "Has a value that the saved state would replace, such as the learning rate or the seed",
        lambda f: bool(f.changes.ignored),
        unfinished=REFUSED,
        finished=None,
        reason=IGNORED,
    ),
    Rule(
        "Has a lower limit than the steps that the run has trained",
        lambda f: f.is_beyond_limit,
        unfinished=REFUSED,
        finished=None,
        reason=NO_STEP,
    ),
    Rule(
        "Has a new time stamp in the folder, and a lower limit or another class of model, loss or "
        "trainer",
        _is_shorter_or_of_other_class,
        unfinished=REFUSED,
        finished=None,
        reason=UNCLEAR,
    ),
    Rule(
        "Has another setting, limit, dataset or loaded weights in the same folder",
        lambda f: f.other_settings or f.other_limit,
        unfinished=OWN,
        finished=None,
    ),
    Rule(
        "Has drifted: edited code, a library's upgrade and its new fields, a new job id or time "
        "stamp, or another folder alone",
        lambda f: f.has_drifted,
        unfinished=OWN,
        finished=OWN,
    ),
    Rule(
        "Differs in nothing, or only in [harmless settings](#harmless-settings), the host, the "
        "working directory or the number of ranks",
        lambda _: True,
        unfinished=OWN,
        finished=OWN,
    ),
)


@dataclass(frozen=True, slots=True)
class Match:
    """The saved run that a launch was compared with, and what the rules say."""

    facts: Facts
    verdict: Verdict
    reason: str  # may have "{run}" for its name


def decide(facts: Facts) -> Match:
    """Apply the first rule that has a verdict."""
    if facts.is_outdated:
        return Match(
            facts, OTHER, "an earlier trainer has changed the weights that {run} began with"
        )
    rule, verdict = next((one, found) for one in RULES if (found := one.verdict(facts)))
    if verdict is REFUSED and facts.asks_new:
        return Match(facts, OTHER, HAS_NEW)
    if verdict is OTHER and facts.situation.run == str(facts.record.number):
        return Match(facts, REFUSED, "it asks for that run, but differs from it")
    return Match(facts, verdict, rule.reason)


def nearest(saved: Sequence[Facts]) -> Facts | None:
    """The run to compare the launch with, of the ``saved`` ones, which are in the order of their
    last steps.  None: they are all of the program's other trainers."""
    own = [one for one in saved if not one.of_other_trainer]
    if not own:
        return None
    in_place = [one for one in own if one.record.identity.position == one.now.position]
    asked = own[0].situation.run
    candidates = (
        [one for one in in_place if one.situation.restart]
        or [one for one in own if asked == str(one.record.number)]
        or [one for one in own if asked == "new" and (one.situation.is_begun or not one.asks_new)]
    )
    if not candidates and asked in ("new", "continue"):
        # A program that skips its finished trainers calls the next one in another place.
        return next((one for one in reversed(own) if one in in_place or not one.other_result), None)
    # A run that was left behind in another folder goes only to a launch that is just like it.
    candidates = candidates or [
        one
        for one in own
        if one is own[-1] or one.changes.folder is not Folder.OTHER or not one.other_result
    ]
    return min(reversed(candidates), key=_distance)


def _distance(facts: Facts) -> tuple[int, ...]:
    """The folder counts first.  Of several runs with other settings, the newest is the nearest."""
    changes = facts.changes
    is_elsewhere = changes.folder is Folder.OTHER
    has_moved = facts.record.identity.position != facts.now.position
    if facts.other_settings or changes.limit is Limit.LOWER:
        return is_elsewhere, True, has_moved
    unseen = bool(changes.content) + facts.unknown_weights + bool(changes.gone)
    return (
        is_elsewhere,
        False,
        facts.other_limit,
        unseen,
        len(changes.drift),
        has_moved,
        changes.folder,
    )
