"""Decides which ranks have equal generators after a change of the ranks or the layout.

Generators appear only as digests.  Ranks are in one *class* if the set-up has left a generator
equal on them, and the saved run gives no reason to keep them apart.  A class keeps the state that
its ranks have restored, if that is one state and no earlier class keeps it.  Otherwise it gets a
new seed, so no rank repeats numbers that it or another has drawn.

A generator may have several saved states, such as at the step boundary and at the epoch's start.
Each has a *key*, ``"TIME:GENERATOR"``, and is decided by itself.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence

import msgspec
import xxhash
from msgspec.structs import replace

from ftrain.runtime.state.data.saved_generators import MISSING
from ftrain.runtime.state.random_state import mix
from ftrain.runtime.state.seeding.batch_groups import BatchGroup


class Pattern(msgspec.Struct, frozen=True):
    """What training has done to a generator, apart from drawing.  None: no saved run has shown it.

    A script may seed its ranks after its set-up, in each epoch for example.
    """

    # Ranks that the set-up had seeded differently have become equal, so the set-up does not count.
    ignores_set_up: bool = False
    # Ranks that it had seeded alike have come apart: those of different batch groups, or of one.
    apart_across_groups: bool | None = None
    apart_within_groups: bool | None = None


class Rank(msgspec.Struct, frozen=True):
    """A saved rank, or a new one with the states that it has restored from saved rank ``source``.

    Releases up to 0.6.0 saved neither ``group`` nor ``set_up``.
    """

    source: int
    group: BatchGroup | None
    set_up: dict[str, int]  # by generator
    states: dict[str, int]  # by key
    splits_columns: bool = False  # has a shard that begins beyond its tensor's first column


class Decision(msgspec.Struct):
    """What one new rank does."""

    seeds: dict[str, int] = {}  # by key; it keeps the other states
    patterns: dict[str, Pattern] = {}  # by key; to be saved
    alike: dict[str, str] = {}  # by key: ranks with the same label drew alike before the change


def decide(
    ranks: Sequence[Rank],
    saved: Sequence[Rank],
    saved_size: int,
    known: Mapping[str, Pattern],
    step: int,
) -> Sequence[Decision | None]:
    """The decision for each of the new ``ranks``; None if neither they nor the layout have changed.

    ``saved``: those of the ``saved_size`` ranks that could be read, in their order.  ``known``:
    what earlier changes have found, since a run on one rank shows nothing.
    """
    same_kind = _is_same_kind(ranks, saved)
    if same_kind and saved_size == len(ranks):
        return [None] * len(ranks)
    if same_kind and saved[0].group is None:
        saved = _as_set_up_now(saved, ranks)
    decisions = [Decision() for _ in ranks]
    for key in sorted({key for rank in ranks for key in rank.states}):
        pattern = _pattern(key, saved, known.get(key, Pattern()))
        classes = _classes(key, ranks, pattern, same_kind=same_kind)
        seeds = _seeds(key, ranks, classes, step)
        labels = _alike(key, ranks, saved, classes)
        for decision, seed, label in zip(decisions, seeds, labels, strict=True):
            decision.patterns[key] = pattern
            if seed is not None:
                decision.seeds[key] = seed
            if label:
                decision.alike[key] = label
    return decisions


def _generator_of(key: str) -> str:
    """The name of the generator that has the state ``key``."""
    return key.partition(":")[2]


def _is_same_kind(ranks: Sequence[Rank], saved: Sequence[Rank]) -> bool:
    now, before = ranks[0].group, saved[0].group
    if now is not None and before is not None:
        return now.kind == before.kind
    # An older run shows only whether it had tensor parallelism: FSDP2 shards by rows.
    return any(one.splits_columns for one in ranks) == any(one.splits_columns for one in saved)


def _places(ranks: Sequence[Rank]) -> list[tuple[int, int]]:
    """Each rank's batch group, and its place in that group."""
    seen: Counter[int] = Counter()
    places = []
    for rank in ranks:
        number = rank.group.number if rank.group else rank.source
        places.append((number, seen[number]))
        seen[number] += 1
    return places


def _as_set_up_now(saved: Sequence[Rank], ranks: Sequence[Rank]) -> list[Rank]:
    """An older run's ranks, with the groups and the set-up of those that continue them."""
    successors = {rank.source: rank for rank in reversed(ranks)}
    return [
        replace(one, group=successors[one.source].group, set_up=successors[one.source].set_up)
        for one in saved
        if one.source in successors
    ]


def _pattern(key: str, saved: Sequence[Rank], known: Pattern) -> Pattern:
    """Compare the saved ranks' states with how they were seeded."""
    old = [
        (rank.set_up.get(_generator_of(key)), rank.states[key], number, place)
        for rank, (number, place) in zip(saved, _places(saved), strict=True)
        if rank.group is not None and rank.states.get(key, MISSING) != MISSING
    ]
    pairs = {(set_up, state) for set_up, state, *_ in old}
    ignores_set_up = known.ignores_set_up or len({state for _, state in pairs}) < len(pairs)
    by_group: dict[Hashable, list[int]] = defaultdict(list)
    by_place: dict[Hashable, list[int]] = defaultdict(list)
    for set_up, state, number, place in old:
        seeded = None if ignores_set_up else set_up
        by_group[seeded, number].append(state)
        by_place[seeded, place].append(state)
    across = [not _all_equal(states) for states in by_place.values() if len(states) > 1]
    within = [not _all_equal(states) for states in by_group.values() if len(states) > 1]
    return Pattern(
        ignores_set_up,
        any(across) if across else known.apart_across_groups,
        # One group may differ only because a logger on rank 0 has drawn numbers.
        all(within) if within else known.apart_within_groups,
    )


def _classes(key: str, ranks: Sequence[Rank], pattern: Pattern, *, same_kind: bool) -> list[int]:
    """Each rank's class, as the number of one of its ranks."""
    within_groups = pattern.apart_within_groups
    across_groups = pattern.apart_across_groups
    if across_groups is None:
        across_groups = within_groups
    # With the same kind of layout, the first rank that has a saved rank's state continues it.
    first_with = {rank.source: index for index, rank in reversed(list(enumerate(ranks)))}
    successors = set(first_with.values()) if same_kind else set()
    places = _places(ranks)
    class_of_state: dict[Hashable, int] = {}
    class_of_role: dict[Hashable, int] = {}
    classes = [0] * len(ranks)
    # Successors come first, so that an added rank can join the class of one.
    for index in sorted(range(len(ranks)), key=lambda index: index not in successors):
        rank = ranks[index]
        number, place = places[index]
        seeded = None if pattern.ignores_set_up else rank.set_up.get(_generator_of(key))
        role = seeded, number if across_groups else None, place if within_groups else None
        if index in successors:
            classes[index] = class_of_state.setdefault((seeded, rank.states.get(key)), index)
            class_of_role.setdefault(role, classes[index])
        else:
            classes[index] = class_of_role.setdefault(role, index)
    return classes


def _seeds(key: str, ranks: Sequence[Rank], classes: Sequence[int], step: int) -> list[int | None]:
    """Each rank's new seed; None if it keeps its state."""
    held: dict[int, set[int]] = defaultdict(set)
    for rank, first in zip(ranks, classes, strict=True):
        if key in rank.states:
            held[first].add(rank.states[key])
    # The step counts too: a state may be unchanged since the last time that it gave a seed.
    base = mix(_hash(key), step, *sorted(set().union(*held.values())))
    kept = {MISSING}
    seeds: dict[int, int] = {}
    for first, states in sorted(held.items()):
        if len(states) == 1 and kept.isdisjoint(states):
            kept |= states
        else:
            seeds[first] = mix(base, first)
    return [
        seeds.get(first) if key in rank.states else None
        for rank, first in zip(ranks, classes, strict=True)
    ]


def _alike(
    key: str, ranks: Sequence[Rank], saved: Sequence[Rank], classes: Sequence[int]
) -> list[str]:
    """Labels for the ranks that should draw alike, going by the saved run; "" for the others."""
    generator = _generator_of(key)
    old = [one for one in saved if one.states.get(key, MISSING) != MISSING]
    if all(one.states[key] == one.set_up.get(generator) for one in old):  # never used
        return [""] * len(ranks)
    groups: dict[int, list[int]] = defaultdict(list)
    for rank, (number, _) in zip(old, _places(old), strict=True):
        groups[number].append(rank.states[key])
    if len(groups) > 1 and _all_equal(one.states[key] for one in old):
        return ["all"] * len(ranks)
    if all(len(states) > 1 and _all_equal(states) for states in groups.values()):
        return [f"group {number}" for number, _ in _places(ranks)]
    shared = Counter(one.states[key] for one in old)
    return [
        f"class {first}" if shared[ranks[first].states.get(key, -1)] > 1 else ""
        for first in classes
    ]


def _all_equal(states: Iterable[int]) -> bool:
    return len(set(states)) == 1


def _hash(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode())
