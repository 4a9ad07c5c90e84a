"""Corrects the record of logged values by what the tracker's server has.

A lost machine takes the newest record with it, and the values that W&B had not sent yet.  So the
copy on a new machine may be behind the server, or ahead of it.  In doubt, a value is sent twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import pairwise
from typing import Any

from ftrain.comms.files.background import FileQueue
from ftrain.runtime.extensions.trackers.history import LoggedValues
from ftrain.runtime.extensions.trackers.logged import Logged

_PLACES_MAX = 256
_HISTORY_S = 30.0


class WandbRows:
    """Numbers one run's rows as W&B does.

    ``first_row`` follows the server's last one, and ``next_row`` asks W&B's service; -1: unknown.
    """

    def __init__(self, first_row: int, next_row: Callable[[], int]) -> None:
        self._next_row = next_row
        self._on_server = first_row
        self._row = self._on_server
        self._repeated_row: int | None = None  # while the script repeats rows that the server has
        self._is_compared = False
        self._calls = 0  # that were passed on
        self._is_regular = self._row >= 0  # all rows come from the training thread's calls

    def compare(self, log: LoggedValues, restored_place: int) -> None:
        """Call it before each value of a step.  The places after ``restored_place`` are to come."""
        record = log.record
        is_first = not self._is_compared
        self._is_compared = True
        if not (is_first and self._is_regular and record.rows):
            return
        if record.last_row >= self._on_server:
            arrived = [one for one in record.rows if one[1] < self._on_server]
            place, row = arrived[-1] if arrived else record.rows[0]
            log.forget_from(place)
            record.rows = arrived[:-1]
            record.last_row = row - 1
        else:
            places = [place for place, _ in record.rows]
            place = places[-1] + min((b - a for a, b in pairwise(places)), default=0)
        # Otherwise some of the server's further rows are of steps that are not repeated.
        if place > restored_place:
            self._repeated_row = record.last_row + 1

    def is_on_server(self, record: Logged | None, place: int, step: Any, commit: Any) -> bool:
        """Count a call of ``log``.  It has no ``record`` if it is not in step with training."""
        # Rows may also come from child processes.  Asking takes time, so it gets ever rarer.
        is_checked = self._is_regular and self._calls.bit_count() == 1
        if record is None or (is_checked and self._next_row() != self._row):
            self._is_regular = False
        if record is None or not self._is_regular or not isinstance(step, int | None):
            if record is not None:
                record.rows = []
            return False
        commits = bool(commit or (commit is None and step is None))
        row = max(self._row if self._repeated_row is None else self._repeated_row, step or 0)
        if row < self._on_server:
            self._repeated_row = row + commits
        else:
            row = max(row, self._row)
            self._repeated_row = None
            self._row = row + commits
            self._calls += 1
        if self._is_compared:
            if not record.rows or record.rows[-1][0] < place:
                record.rows = [*record.rows[1 - _PLACES_MAX :], (place, row)]
            record.last_row = row
        return row < self._on_server


class MlflowValues:
    """The values that a reopened run has got since the record was written.

    ``latest`` has the server's last metric of each key, and ``history`` asks for all of one key.
    """

    def __init__(self, latest: Iterable[Any], history: Callable[[str], Sequence[Any]]) -> None:
        self._latest_ms = {metric.key: metric.timestamp for metric in latest}
        self._history = history
        self._unrecorded: defaultdict[tuple[str, int], list[Any]] = defaultdict(list)
        self._single: set[tuple[str, int]] = set()  # the key has one value at that step

    def take(self, record: Logged, key: str, step: Any, value: Any) -> bool:
        """Whether the server has this value.  It then stands for no further call."""
        since_ms = max(record.reset_ms, record.sent_ms.get(key, 0))
        has_times = key in record.sent_ms or key not in record.newest
        if self._latest_ms.pop(key, 0) > since_ms and has_times:
            self._load(key, since_ms)
        if not isinstance(step, int):
            return False
        for metric in self._unrecorded.get((key, step), ()):
            # A step that counts epochs does not identify a value.
            is_same = (key, step) in self._single or metric.value == value
            if is_same and metric.timestamp > record.reset_ms:
                self._unrecorded[key, step].remove(metric)
                record.sent_ms = record.sent_ms | {key: metric.timestamp}
                return True
        return False

    def _load(self, key: str, since_ms: int) -> None:
        answers: list[Sequence[Any]] = []

        def ask() -> None:
            with suppress(Exception):  # each store has its own, and the script made no request
                answers.append(self._history(key))

        thread = FileQueue("ftrain-mlflow")
        thread.submit(partial(copy_context().run, ask))
        thread.close(_HISTORY_S)
        if not answers:
            self._latest_ms.clear()  # the other keys would wait as long
            return
        counts = Counter(metric.step for metric in answers[0])
        for metric in answers[0]:
            if metric.timestamp > since_ms:
                self._unrecorded[key, metric.step].append(metric)
                if counts[metric.step] == 1:
                    self._single.add((key, metric.step))
