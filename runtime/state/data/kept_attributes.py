"""Attributes of datasets and samplers that the script has passed to ``ftrain.keep``.

The training loop may change them in mid-epoch.  A replay therefore sets each earlier value before
the item that first saw it, and the restored values at its end.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.user.kept import KEPT

_CHANGES_MAX = 1000  # an epoch's changes are part of every snapshot
_CHANGES_BYTES_MAX = 1 << 20
_Change = dict[str, tuple[bytes, bool]]  # by name: the value, and whether it was written in place


class KeptAttributes:
    """The kept attributes of ``parts``, named by attribute path."""

    def __init__(self, parts: Mapping[str, Any]) -> None:
        self._parts = parts
        self._copied = tuple(
            f"{name}.{key}."
            for name, part in parts.items()
            if isinstance(part, DataLoader) and vars(part).get("num_workers")
            for key in ("dataset", "collate_fn")
        )
        self.in_workers: list[str] = []  # worker processes copy these when they start
        self.in_rank: list[str] = []

    def save(self) -> dict[str, bytes]:
        """Look for kept attributes, also containers that a kept variable refers to; encode them."""
        held = set(KEPT.held())
        names = [
            f"{name}.{key}"
            for name, part in (self._parts.items() if held else ())
            for key, value in getattr(part, "__dict__", {}).items()
            if (id(part), key) in KEPT.names or (type(value) in (list, dict) and id(value) in held)
            if (id(part), key) not in KEPT.ignored
        ]
        self.in_workers = [name for name in names if name.startswith(self._copied)]
        self.in_rank = [name for name in names if name not in self.in_workers]
        return {name: self.encoded(name) for name in names}

    def restore(self, saved: Mapping[str, bytes]) -> None:
        """Load what :meth:`save` returned."""
        for name, encoded in saved.items():
            if self.encoded(name) != encoded:  # a tensor may be a view of the dataset
                is_array = isinstance(self.get(name), torch.Tensor | np.ndarray)
                self.set(name, encoded, in_place=not is_array)

    def get(self, name: str) -> Any:
        """The live value; None if there is none."""
        path, _, key = name.rpartition(".")
        return getattr(self._parts.get(path), key, None)

    def encoded(self, name: str) -> bytes:
        """The live value, or its ``state_dict()``."""
        value = self.get(name)
        return encode_tree(value.state_dict() if _has_state(value) else value)

    def set(self, name: str, encoded: bytes, *, in_place: bool) -> None:
        """Load what :meth:`encoded` returned."""
        path, _, key = name.rpartition(".")
        live, value = self.get(name), decode_tree(encoded, KEPT.device)
        if _has_state(live):
            live.load_state_dict(value)
        elif path in self._parts:
            filled = HeldValue(live, deep=False).refill(live, value) if in_place else value
            setattr(self._parts[path], key, filled)


class KeptChanges:
    """What the script has changed between the draws from one iterator, by the next item's number.

    The iterator may hold a reference to a value, so a replay has to tell an assignment from a
    write in place.
    """

    def __init__(self, kept: KeptAttributes, record: bytes | None = None) -> None:
        self._kept = kept
        self._changes: dict[int, _Change] = decode_tree(record) if record else {}
        self._encoded = record  # of _changes, if there are any
        self._seen: dict[str, tuple[Any, bytes]] = {}
        self._overflowed = False

    def record(self, number: int) -> bytes | None:
        """All changes, with those that item ``number``, the next one, will see."""
        change = self._find()
        return encode_tree(self._changes | {number: change}) if change else self._encoded

    def look(self) -> None:
        """Take the live values as the baseline: a replay repeats the iterator's own changes."""
        kept = self._kept
        self._seen = {name: (kept.get(name), kept.encoded(name)) for name in kept.in_rank}

    def before_draw(self, number: int) -> None:
        """Repeat the change that is recorded for this item, or record a new one."""
        if number in self._changes:
            self.repeat(number)
        elif change := self._find():
            self._changes[number] = change
            self._shorten()

    def repeat(self, number: int) -> None:
        """Make the change that is recorded for this item, if there is one."""
        for name, (encoded, in_place) in self._changes.get(number, {}).items():
            self._kept.set(name, encoded, in_place=in_place)

    def repeat_before(self, number: int) -> None:
        """Make the changes that were recorded for earlier items."""
        for earlier in self._changes:
            if earlier < number:
                self.repeat(earlier)

    def end_replay(self, number: int) -> None:
        """Make the change that no item has seen yet; item ``number`` will record it again."""
        self.repeat(number)
        self._changes = {item: one for item, one in self._changes.items() if item < number}
        self._encoded = encode_tree(self._changes) if self._changes else None

    def _find(self) -> _Change:
        return {
            name: (now, self._kept.get(name) is value)
            for name, (value, encoded) in self._seen.items()
            if (now := self._kept.encoded(name)) != encoded
        }

    def _shorten(self) -> None:
        """Over the limits, the oldest change is merged into the next."""
        changes = self._changes
        self._encoded = encode_tree(changes)
        if len(changes) < 2 or (
            len(changes) <= _CHANGES_MAX and len(self._encoded) <= _CHANGES_BYTES_MAX
        ):
            return
        oldest = changes.pop(next(iter(changes)))
        following = next(iter(changes))
        changes[following] = oldest | changes[following]
        self._encoded = encode_tree(changes)
        if not self._overflowed:
            self._overflowed = True
            warnings.warn(
                f"{', '.join(oldest)} has changed too often in this epoch to save every value, so "
                "a restart that replays the epoch may draw other batches: change it less often, "
                "or give the stream or sampler a state_dict() with its position",
                stacklevel=1,
            )


def _has_state(value: object) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")
