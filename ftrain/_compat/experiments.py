"""The functions with which version 0.4.0 judged a saved state, in terms of today's rules."""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.runtime.extensions.experiment.facts import Changes, Facts, Folder, Situation
from ftrain.runtime.extensions.experiment.place import folder_change
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.rules import Match, Verdict, decide, nearest


def judge(saved: Record, now: Identity, changes: Changes, situation: Situation) -> Verdict:
    """What becomes of the ``saved`` state."""
    facts = Facts(saved, now, changes, situation)
    return Verdict.OTHER if facts.of_other_trainer else decide(facts).verdict


def best_match(matches: Sequence[Match], now: Identity) -> Match | None:
    """The one that decides."""
    facts = nearest([one.facts for one in matches])
    return next((one for one in matches if one.facts is facts), None)


def is_extended(saved: Identity, now: Identity) -> bool:
    """Whether a limit was raised, or replaced by one of another kind."""
    pairs = zip(saved.limits, now.limits, strict=False)
    return any(old != new and (old is None or new is None or new > old) for old, new in pairs)


def stands_in(changes: Changes, situation: Situation) -> bool:
    """Whether a run that trains no more would pass for training on other data or weights."""
    facts = Facts(Record(identity=Identity()), Identity(), changes, situation)
    return bool(changes.data) or facts.loaded_weights or facts.unknown_weights


def is_same_output(saved: Identity, now: Identity) -> bool:
    """Whether the output folder is the same, even if moved or with another time stamp."""
    return folder_change(saved, now)[0] <= Folder.TIME
