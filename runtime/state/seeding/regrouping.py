"""Observes a rank's generators, and regroups them after a change of the ranks or the layout.

The ranks meet when their loop starts, and not when the Session is made: a script may seed its ranks
in between, and a trainer makes its loader only then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.boxes import Placement
from ftrain.runtime.base.patching.catalog import RESIZE_CHECK
from ftrain.runtime.base.patching.switches import contained, is_on
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.saved_generators import NOW, at_time, saved_digests
from ftrain.runtime.state.random_state import (
    generator_digest,
    is_generator,
    random_digests,
    random_state,
    reseeded,
    seed_generator,
)
from ftrain.runtime.state.seeding.batch_groups import BatchGroup
from ftrain.runtime.state.seeding.rules import Decision, Pattern, Rank, decide
from ftrain.runtime.state.user.kept import KEPT

STATE_KEY = "seeding"
REGROUPING = "regrouping"  # the key under which a restore adds a Regrouping to the saved state
_EPOCH = "epoch"  # the time of the state with which session.epochs() began the epoch

_Random = dict[str, Any]
_Decider = Callable[[list[bytes]], list[bytes]]


class Record(msgspec.Struct, frozen=True):
    """What a snapshot says about a rank's generators, besides their states."""

    group: BatchGroup
    set_up: dict[str, int] = {}  # digests at the start of this process's loop
    patterns: dict[str, Pattern] = {}
    differs_in_group: bool = False  # since a change, and unlike before it


class _Offer(msgspec.Struct, frozen=True):
    own: Rank
    saved: list[Rank]


@dataclass(frozen=True, slots=True)
class Regrouping:
    """What a restore has found, if the ranks or the layout may have changed.

    ``distribute`` takes this rank's value, and returns its part of what a function makes of all
    ranks' values.
    """

    restored: Rank  # the saved rank whose state this rank has got
    saved: Sequence[Rank]  # this rank's share of all saved ranks
    saved_size: int
    step: int
    splits_columns: bool
    distribute: Callable[[bytes, _Decider], bytes]

    @classmethod
    def of(
        cls,
        small: Mapping[str, Any],
        saved: Sequence[Rank],
        splits_columns: bool,
        distribute: Callable[[bytes, _Decider], bytes],
    ) -> Regrouping:
        """The regrouping for a rank that has restored ``small``."""
        size, step = small["world"][1], small["step"]
        return cls(saved_rank(small), saved, size, step, splits_columns, distribute)


@dataclass(slots=True)
class Change:
    """What the first steps after a regrouping should show."""

    alike: dict[str, str] = field(default_factory=dict)  # see :class:`Decision`; by generator
    epoch: int = 0
    samples: bytes = b""  # of that epoch; see data/epoch_samples.py


def record_of(small: Mapping[str, Any]) -> Record | None:
    """The record in a saved state; None for one of a release that saved none."""
    return msgspec.msgpack.decode(small[STATE_KEY], type=Record) if STATE_KEY in small else None


def may_regroup(small: Mapping[str, Any], group: BatchGroup, world_size: int) -> bool:
    """Whether the ranks have to compare their generators.  All of them come to the same answer."""
    if "world" not in small:  # only a model and its optimizer were saved
        return False
    if small["world"][1] != world_size:
        return True
    record = record_of(small)
    return world_size > 1 and (record is None or record.group.kind != group.kind)


def splits_columns(places: Iterable[Placement]) -> bool:
    """See :attr:`Rank.splits_columns`."""
    return any(any(place.origin[1:]) for place in places)


def saved_rank(small: Mapping[str, Any], places: Iterable[Placement] = ()) -> Rank:
    """The digests of a saved rank's generators; ``places``: of the tensors that it saved."""
    record = record_of(small)
    held = _held_generators(small.get("session.state", {}), small.get("kept", {}))
    states = saved_digests(small["data"])
    states |= _digests(small["random"], small.get("epoch_random"), held)
    return Rank(
        small["world"][0],
        record.group if record else None,
        record.set_up if record else {},
        states,
        splits_columns(places),
    )


class Seeding:
    """How the script has seeded this rank.  ``user`` is ``session.state``."""

    def __init__(self, group: BatchGroup, user: Mapping[str, Any]) -> None:
        self.record = Record(group)
        self.encoded = msgspec.msgpack.encode(self.record)  # for snapshots
        self.change: Change | None = None  # until the check takes it
        self._user = user
        self._observed = False
        self._regrouping: Regrouping | None = None  # until the loop starts

    @property
    def is_pending(self) -> bool:
        """Whether the restored generators are yet to be regrouped."""
        return self._regrouping is not None

    def update(self, **fields: Any) -> None:
        """Change what the next snapshots record."""
        self.record = replace(self.record, **fields)
        self.encoded = msgspec.msgpack.encode(self.record)

    def load(self, small: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self._regrouping = small.get(REGROUPING)
        self.change = None
        if (record := record_of(small)) is not None:
            differs = record.differs_in_group and self._regrouping is None
            self.update(patterns=record.patterns, differs_in_group=differs)

    def cancel(self) -> None:
        """All ranks have replaced the restored state by that of another replica group."""
        self._regrouping = None

    def observe(self, position: DataPosition) -> None:
        """The set-up is over, and the restored state is not yet in the global generators."""
        if not self._observed:  # a process that rolls back in place has trained since
            self._observed = True
            set_up = random_digests(random_state())
            # A GPU's generator that is not yet in use will take torch's seed.
            set_up.setdefault("cuda", set_up["torch"])
            self.update(set_up=set_up | position.set_up_digests())

    def regroup_data(self, position: DataPosition) -> None:
        """On all ranks, before ``position`` replays its epoch: regroup the data's generators."""
        if self._regrouping is None or self.change is not None:  # a trainer has called it already
            return
        decision = self._decide(position.restored_digests())
        if decision is None:
            self._regrouping = None
            return
        position.regroup(decision.seeds)
        self.change = Change(at_time(NOW, decision.alike), position.epoch)
        if is_on(RESIZE_CHECK):
            with contained(RESIZE_CHECK):
                self.change.samples = position.epoch_samples()

    def regroup(self, now: _Random, at_epoch: _Random | None) -> tuple[_Random, _Random | None]:
        """On all ranks, after :meth:`regroup_data`: the global generators' states, regrouped.

        The generators that the script keeps are regrouped in place.
        """
        if self._regrouping is None:
            return now, at_epoch
        held = _held_generators(self._user, KEPT.values())
        decision = self._decide(_digests(now, at_epoch, held))
        self._regrouping = None
        assert decision is not None
        assert self.change is not None
        self.change.alike |= at_time(NOW, decision.alike)
        seeds = at_time(NOW, decision.seeds)
        for name in held.keys() & seeds.keys():
            seed_generator(held[name], seeds[name])
        if at_epoch is not None:
            at_epoch = reseeded(at_epoch, at_time(_EPOCH, decision.seeds))
        return reseeded(now, seeds), at_epoch

    def observe_kept(self) -> None:
        """The loop has started, and the script has named the values that it keeps."""
        if found := KEPT.set_up_digests.keys() - self.record.set_up.keys():
            self.update(set_up=self.record.set_up | {k: KEPT.set_up_digests[k] for k in found})

    def live_digests(self, position: DataPosition) -> dict[str, int]:
        """The digests of all of this rank's generators, by name."""
        held = _held_generators(self._user, KEPT.values())
        return at_time(NOW, _digests(random_state(), None, held)) | position.generator_digests()

    def _decide(self, states: dict[str, int]) -> Decision | None:
        """Meet the other ranks; None if the ranks and the layout turn out to be the same."""
        regrouping, record = self._regrouping, self.record
        assert regrouping is not None
        source = regrouping.restored.source
        own = Rank(source, record.group, record.set_up, states, regrouping.splits_columns)
        # A trainer's data is inside its own state, so only the rank that has restored it knows it.
        saved = [*regrouping.saved, replace(regrouping.restored, states=states)]

        def decide_for_all(values: list[bytes]) -> list[bytes]:
            offers = [msgspec.msgpack.decode(value, type=_Offer) for value in values]
            ranks = [offer.own for offer in offers]
            old = _merged(one for offer in offers for one in offer.saved)
            decisions = decide(ranks, old, regrouping.saved_size, record.patterns, regrouping.step)
            return list(map(msgspec.msgpack.encode, decisions))

        reply = regrouping.distribute(msgspec.msgpack.encode(_Offer(own, saved)), decide_for_all)
        decision = msgspec.msgpack.decode(reply, type=Decision | None)
        if decision is not None:
            self.update(patterns=record.patterns | decision.patterns)
        return decision


def _merged(descriptions: Iterable[Rank]) -> list[Rank]:
    """The saved ranks in their order, each with all that the new ranks know of it."""
    found: dict[int, Rank] = {}
    for one in descriptions:
        known = found.get(one.source, one)
        splits = known.splits_columns or one.splits_columns
        found[one.source] = replace(one, states=known.states | one.states, splits_columns=splits)
    return [found[source] for source in sorted(found)]


def _held_generators(user: Mapping[str, Any], kept: Mapping[str, Any]) -> dict[str, Any]:
    """The generators among the values of ``session.state`` and ``ftrain.keep``, by name."""
    values = {f"session.state[{key!r}]": one for key, one in user.items()} | dict(kept)
    return {name: value for name, value in values.items() if is_generator(value)}


def _digests(now: _Random, at_epoch: _Random | None, held: Mapping[str, Any]) -> dict[str, int]:
    found = {f"{NOW}:{name}": one for name, one in random_digests(now).items()}
    found |= {f"{NOW}:{name}": generator_digest(one) for name, one in held.items()}
    if at_epoch is not None:
        found |= {f"{_EPOCH}:{name}": one for name, one in random_digests(at_epoch).items()}
    return found
