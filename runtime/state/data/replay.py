"""Records an iterator over a sampler or a stream, so that another process can rebuild it.

A ``state_dict`` may be a cursor into the epoch or only describe the epoch, and nothing says which.
So a resume draws the last consumed item again, from the state just before it or from the start of
the epoch, and keeps the iterator that reproduces the item's digest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar

from ftrain.runtime.state.data.kept_attributes import KeptChanges
from ftrain.runtime.state.data.parts import DataParts, Encoded
from ftrain.runtime.state.values.digests import replay_digests

_LOGGED_DRAWS = 16  # RNG states kept for draws from a generator that training uses too
RELOADED_MAX = 1000  # batches loaded again when a stream's cursor does not reproduce its batch
_END = object()


class RecordedIterator:
    """Iterates ``source()`` unchanged.  Call :meth:`start` or :meth:`resume` first.

    Args:
        ahead: how many items the consumer prefetches.
        cheap: up to how many items a replay from the start is preferred to a cursor.
        shortcuts: False: resume by one replay from the start, and never from a cursor.
        log_all: keep the RNG state of the newest draws even if a full replay would reproduce it.
    """

    discarded: ClassVar[int] = 0  # by all fast-forwards of this process

    def __init__(
        self,
        source: Callable[[], Iterator[Any]],
        parts: DataParts,
        *,
        ahead: int = 0,
        cheap: float = 0,
        shortcuts: bool = True,
        log_all: bool = False,
    ) -> None:
        self._shortcuts, self._log_all = shortcuts, log_all
        self._source, self._parts, self._ahead, self._cheap = source, parts, ahead, cheap
        self._iterator: Iterator[Any] = iter(())
        self._count = 0
        self._ended = False
        self._start: dict[str, Encoded] = {}
        self._first = 0  # the item that follows _start
        self._expected: Encoded = {}  # generators, as a replay would have them now
        self._log: dict[int, Encoded] = {}  # by item: generators that others had advanced
        self._draws: dict[int, dict[str, Any]] = {}  # the newest, by item
        self._first_random: Encoded = {}  # generators for the next draw alone
        self._kept = KeptChanges(parts.kept)

    def start(self, count: int = 0) -> None:
        """Begin to iterate; the source's first item has the number ``count``."""
        self._start = self._parts.save()
        self._first = count
        self._open(count)

    def restart(self, record: Mapping[str, Any]) -> None:
        """Begin with the order of a recorded iteration, whose items were batched differently."""
        self._parts.restore(record["start"])
        self._parts.set_random(record["log"].get(0, {}))
        self.start()

    def record(self, consumed: int) -> dict[str, Any]:
        """What :meth:`resume` needs to continue after ``consumed`` items."""
        return {
            "start": self._start,
            "first": self._first,
            "log": dict(self._log),
            "consumed": consumed,
            "last": self._draws.get(consumed - 1),
            "kept": self._kept.record(self._count + self._ended),
        }

    def resume(self, record: Mapping[str, Any]) -> bool:
        """Continue a recorded iteration; False if its last item could not be reproduced."""
        self._adopt(record)
        count, last = record["consumed"], record["last"]
        if last is None or not self._shortcuts:
            return self._from_start(count, last)
        replays: list[Callable[[int, Mapping[str, Any]], bool]] = [self._from_start]
        if self._parts.stateful:
            replays.append(self._after_reset)
        if self._parts.collective:  # one attempt, which the count alone decides
            far = last["after"] and count > RELOADED_MAX
            reproduced = (self._from_cursor if far else self._from_start)(count, last)
            self._draws[count - 1] = last
            return reproduced
        if not last["after"]:
            attempts = replays
        elif self._parts.reason("inexact"):  # one batch could match by chance
            attempts = replays if count <= RELOADED_MAX else []
        elif count <= self._cheap:
            attempts = [*replays, self._from_cursor]
        else:
            attempts = [self._from_cursor, *(replays if count <= RELOADED_MAX else ())]
        reproduced = any(attempt(count, last) for attempt in attempts)
        if not reproduced and last["after"]:
            self._reopen(count, last["after"])
        elif not reproduced and len(attempts) > 1:
            self._from_start(count, last)
        self._draws[count - 1] = last
        return reproduced

    def end_replay(self) -> None:
        """The consumer has prefetched: later draws use the live generators."""
        drawn = self._count + self._ended
        self._log = {item: states for item, states in self._log.items() if item < drawn}
        self._kept.end_replay(drawn)

    def skip_to(self, count: int) -> None:
        """Discard items until ``count`` are drawn."""
        while self._count < count - 1 and not self._ended:
            if self._count in self._log:
                self._parts.set_random(self._log[self._count])
            self._kept.repeat(self._count)
            self._ended = next(self._iterator, _END) is _END
            self._parts.after_draw()
            self._count += not self._ended
            RecordedIterator.discarded += 1
        if self._count < count:
            self._expected = self._parts.random()
            self._kept.look()
            next(self, None)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self._ended:
            raise StopIteration
        parts, number = self._parts, self._count
        if self._first_random:
            with parts.keeping_random():
                parts.set_random(self._first_random)
                self._first_random = {}
                return next(self)
        self._kept.before_draw(number)
        parts.set_random(self._log.get(number, {}))
        random, before = parts.random(), parts.states()
        item = next(self._iterator, _END)
        parts.after_draw()
        self._kept.look()
        used = self._log_random(random)
        if item is _END:
            self._ended = True
            raise StopIteration
        after = parts.states()
        if after == before:
            before, after, used = {}, {}, {}
        draw = {"before": before, "after": after, "random": used}
        values, objects = replay_digests(item)
        self._draws[number] = {"digest": values, "objects": objects, **draw}
        self._draws.pop(number - self._ahead - 2, None)
        self._count += 1
        return item

    def _adopt(self, record: Mapping[str, Any]) -> None:
        self._start, self._first, self._log = record["start"], record["first"], dict(record["log"])
        self._kept = KeptChanges(self._parts.kept, record.get("kept"))

    def _log_random(self, before: Encoded) -> Encoded:
        """Returns the earlier state of the generators that the newest draw has used."""
        now = self._parts.random()
        used = {name: state for name, state in before.items() if now.get(name, state) != state}
        expected = {} if self._log_all else self._expected
        if moved := {name: one for name, one in used.items() if one != expected.get(name)}:
            self._log[self._count] = self._log.get(self._count, {}) | moved
            if len(self._log) > _LOGGED_DRAWS + self._ahead:
                del self._log[sorted(self._log)[1]]  # the first one often decides the order
        self._expected.update((name, now[name]) for name in used)
        return used

    def _open(self, count: int) -> None:
        self._iterator = self._source()
        self._count, self._ended, self._draws = count, False, {}
        self._expected = self._parts.random()
        self._kept.look()

    def _reopen(self, count: int, states: Encoded) -> None:
        self._iterator = iter(())  # a generator's cleanup must not run after the restore
        starts = {k: one for k, one in self._start["states"].items() if k in self._parts.libraries}
        self._parts.restore({**self._start, "states": starts | states})
        self._kept.repeat_before(count)
        self._open(count)

    def _from_start(self, count: int, last: Mapping[str, Any] | None) -> bool:
        self._reopen(self._first, self._start["states"])
        self.skip_to(count)
        return last is None or self._reproduced(count, last)

    def _after_reset(self, count: int, last: Mapping[str, Any]) -> bool:
        """Replay for a cursor that every new iterator resets, unless it was just loaded."""
        self._reopen(self._first, self._start["states"])
        next(self._iterator, None)
        self._reopen(self._first, {})
        self.skip_to(count)
        return self._reproduced(count, last)

    def _from_cursor(self, count: int, last: Mapping[str, Any]) -> bool:
        try:
            self._reopen(count - 1, last["before"])
        except StopIteration:  # the loader has skipped past its end
            return False
        self._parts.set_random(last["random"])
        self.skip_to(count)
        return self._reproduced(count, last)

    def _reproduced(self, count: int, last: Mapping[str, Any]) -> bool:
        draw, states = self._draws.get(count - 1), self._parts.states(loaders=False)
        return (
            draw is not None
            and draw["digest"] == last["digest"]
            and last.get("objects") in (None, draw["objects"])  # earlier releases stored none
            and all(
                states.get(name, state) == state
                for name, state in last["after"].items()
                # A loader's state has bookkeeping that differs after a load.
                if state != last["before"][name] and not self._parts.has_stateful_loader
            )
        )


def digest(item: Any) -> int:
    """A hash of the numbers and text in a batch.  Tensors on a GPU count by their shape only."""
    values, objects = replay_digests(item)
    return values ^ objects
