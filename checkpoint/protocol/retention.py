"""Which durable versions to keep: pure, told only their names."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ftrain.comms.errors import UsageError

VersionKey = tuple[int, int]  # (fence, step)


@dataclass(frozen=True, slots=True)
class Retention:
    """Keep the newest ``last`` versions, by fence and then by step, and for good the first one of
    every ``every`` steps (0: none).  Also keep the newest at or before each step in ``pins``.

    With ``highest``, keep the highest step too.  It is not the newest one if a replica group has
    taken older state from its fleet.  A rollback or a rewind takes it out of the history instead.

    Raises ``UsageError`` when ``last`` is below 1 or ``every`` below 0.
    """

    last: int
    every: int = 0
    pins: tuple[int, ...] = ()
    highest: bool = False

    def __post_init__(self) -> None:
        """A run never gives up its last version."""
        if self.last < 1:
            raise UsageError(f"checkpoint.keep_last={self.last} keeps nothing: use 1 or more")
        if self.every < 0:
            raise UsageError(f"checkpoint.keep_every={self.every} steps: use 0 or more")

    @classmethod
    def of_job(cls, last: int, every: int = 0, pins: tuple[int, ...] = ()) -> Retention:
        """The policy of a job that deletes checkpoints without being asked."""
        return cls(last, every, pins, highest=True)

    def kept(self, versions: Iterable[VersionKey]) -> frozenset[VersionKey]:
        """The checkpoints to keep, among the history's complete ``versions``."""
        ordered = sorted(set(versions))
        kept = set(ordered[-self.last :])
        if self.highest and ordered:
            kept.add(max(reversed(ordered), key=lambda version: version[1]))
        if self.every:
            firsts: dict[int, VersionKey] = {}
            for version in sorted(ordered, key=lambda version: version[1]):
                firsts.setdefault(version[1] // self.every, version)
            kept |= set(firsts.values())
        for pin in self.pins:
            kept.update([version for version in ordered if version[1] <= pin][-1:])
        return frozenset(kept)

    def kept_unsound(
        self, sound: Iterable[VersionKey], unsound: Iterable[VersionKey]
    ) -> frozenset[VersionKey]:
        """The ``unsound`` versions that stay for inspection: those among the newest of all."""
        unsound = frozenset(unsound)
        return unsound.intersection(sorted(unsound.union(sound))[-self.last :])

    def retired(self, versions: Iterable[VersionKey]) -> frozenset[VersionKey]:
        """The checkpoints among ``versions`` that may be deleted."""
        versions = frozenset(versions)
        return versions - self.kept(versions)

    def satisfied(self, versions: Iterable[VersionKey]) -> bool:
        """Whether there are as many as are to be kept."""
        return len(set(versions)) >= self.last

    def remaining(
        self, history: Iterable[VersionKey], hidden: Iterable[VersionKey]
    ) -> frozenset[VersionKey]:
        """All checkpoints to keep: the ``hidden`` ones stay until ``history`` has enough."""
        history = frozenset(history)
        kept = self.kept(history)
        return kept if self.satisfied(history) else kept | frozenset(hidden)
