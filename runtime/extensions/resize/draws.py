"""Checks what the ranks draw in their first steps on other ranks or another layout.

The ranks compare digests through the process group's store, so a rank that takes other steps than
the rest blocks nobody for long.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from ftrain.recovery.protocol.resize_effect import UPDATES
from ftrain.runtime.base.patching.catalog import RESIZE_CHECK
from ftrain.runtime.base.process_group import group_store
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.extensions.resize import wording
from ftrain.runtime.state.data.epoch_samples import missing_share
from ftrain.runtime.state.seeding.regrouping import Change
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer

_TIMEOUT_S = 10.0
_POLL_S = 0.01


@observer(Order.PROGRESS + 4, RESIZE_CHECK)
class DrawCheck(StepObserver):
    """Warns if ranks that drew alike now differ, or if their samples don't add up to an epoch."""

    _updates = 0

    def step_counted(self) -> None:
        """Compare after an update.  That is before the replicas' digests of this step."""
        seeding = self._run.seeding
        store, _ = group_store()
        if seeding.change is None or store is None:
            self._mute("step_counted")
            return
        if not self._lifecycle.stepped:
            return
        change = seeding.change
        self._updates += 1
        if self._updates == UPDATES:
            seeding.change = None
        with suppress(RuntimeError):  # the store is gone, which ends the generation
            if self._updates == 1:
                self._add_up_samples(store, change)
            self._compare_generators(store, change)
            if seeding.record.group.size > 1:
                self._learn_of_groups(store)

    def _add_up_samples(self, store: Any, change: Change) -> None:
        """The last rank to arrive has them all."""
        training = self._run.training
        keys = [self._key(f"samples{rank}") for rank in range(training.world_size)]
        store.set(keys[training.rank], change.samples)
        if store.add(self._key("samples"), 1) < training.world_size:
            return
        if share := missing_share([bytes(one) for one in store.multi_get(keys)]):
            _warn(wording.missing_samples(change.epoch, share))

    def _compare_generators(self, store: Any, change: Change) -> None:
        """Each rank compares itself with the first to arrive of those that should be equal."""
        seeding, rank = self._run.seeding, self._run.training.rank
        digests = seeding.live_digests(self._lifecycle.skips.source())
        for name in sorted(change.alike.keys() & digests.keys()):
            label = change.alike[name]
            in_group = f"{label} in batch group {seeding.record.group.number}"
            if self._differing_rank(store, name, in_group, digests[name]) is not None:
                store.set(self._key("differs in group"), "1")
            other = self._differing_rank(store, name, label, digests[name])
            if other is not None and store.add(self._key("warned"), 1) == 1:
                _warn(wording.unequal_draws(name, *sorted((rank, other))))

    def _learn_of_groups(self, store: Any) -> None:
        """One group that differs makes the replicas of all groups drift, through the gradients.
        So each rank has to know of it before it sends a digest of its replicas."""
        arrived = self._key(f"{self._updates}/arrived")
        deadline_s = time.monotonic() + _TIMEOUT_S
        count = store.add(arrived, 1)
        while count < self._run.training.world_size and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)  # the store's own wait logs an error when it times out
            count = store.add(arrived, 0)
        if store.check([self._key("differs in group")]):
            self._run.seeding.update(differs_in_group=True)

    def _differing_rank(self, store: Any, name: str, label: str, digest: int) -> int | None:
        own = f"{self._run.training.rank} {digest}"
        first = store.compare_set(self._key(f"{self._updates}/{name}/{label}"), "", own)
        rank, first_digest = map(int, first.split())
        return None if first_digest == digest else rank

    def _key(self, name: str) -> str:
        """A program's next trainer has the same generation, and another offset."""
        return f"ftrain/draws/{self._generation.backend.epoch}/{self._run.step_offset}/{name}"


def _warn(text: str) -> None:
    if (link := launcher()) is not None:
        link.report_resize(f"ftrain: {text}", None)
    else:
        note(text)
