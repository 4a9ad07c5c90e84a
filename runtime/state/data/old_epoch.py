"""Finishes an epoch that ftrain 0.1.0 began, in the sample order that 0.1.0 gave it.

Such an *old epoch* comes from a checkpoint that 0.1.0 saved in mid-epoch.  Its saved data position
can't be rewritten in the current format, because the epoch ran by other rules:

- ``set_epoch`` was called on a loader's samplers only, and workers were not told the epoch.
- A loader's generators were replaced by seeded ones, and all replica groups had the same seed.
  The states of the data's generators were not saved.
- Data with a ``state_dict`` was resumed from that alone, without a replay.
- A loader that started workers drew one order without using it.

A ``DataPosition`` keeps an :class:`OldEpoch` until that epoch ends.  Meanwhile its saved state has
``old_epoch`` set, so that another restart applies the same rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader

from ftrain.runtime.state.data.parts import has_state
from ftrain.runtime.state.data.sampling import Order, ResumableSampler, skipped


@dataclass(frozen=True, slots=True)
class OldEpoch:
    """An epoch that version 0.1.0 began, with the methods that continue it by 0.1.0's rules.

    Args:
        uses_own_state: whether the epoch is resumed from ``data.state_dict()``, without a replay.
        random: the state of the global random generators at the start of the epoch.
    """

    uses_own_state: bool
    random: dict[str, Any] | None

    @classmethod
    def of(cls, state: Mapping[str, Any], data: Any) -> OldEpoch | None:
        """Returns an ``OldEpoch`` if the saved position ``state`` is in an old epoch, or else None.

        ``data`` is the script's loader or iterable.
        """
        if not _is_old(state):
            return None
        return cls(has_old_own_state(state, data), state.get("random"))

    def own_progress(self, data: Any) -> dict[str, Any]:
        """Returns what to save for an old epoch that is resumed from ``data.state_dict()``.

        The key ``own`` has that ``state_dict``.  The key ``random`` has the state of the global
        random generators at the epoch's start.
        """
        return {"own": data.state_dict(), "random": self.random}

    def resume_own_state(self, data: Any, saved: Mapping[str, Any], index: int) -> Iterator[Any]:
        """Loads ``saved["own"]`` into ``data``, and returns an iterator at batch ``index``.

        ``saved`` is the saved data position.  If it is from an earlier batch than ``index``, the
        batches in between are drawn and dropped.
        """
        data.load_state_dict(saved["own"])
        return skipped(iter(data), index - saved["at"])

    def set_epoch(self, sampler: ResumableSampler, epoch: int) -> None:
        """Calls ``set_epoch(epoch)`` on the script's samplers in ``sampler``, outermost first.

        ``sampler`` is ftrain's wrapper around the loader's sampler.  Nothing is called if the epoch
        is resumed from the data's ``state_dict``.
        """
        if self.uses_own_state:
            return
        for script_sampler in sampler.chain:
            if hasattr(script_sampler, "set_epoch"):
                script_sampler.set_epoch(epoch)


def has_old_own_state(state: Mapping[str, Any], data: Any) -> bool:
    """Returns whether ``data`` must be resumed from its ``state_dict`` alone, as in 0.1.0.

    That is so if the saved position ``state`` is in an old epoch and holds such a ``state_dict``,
    and ``data`` can load it.
    """
    return "own" in state and _is_old(state) and has_state(data)


def draw_unused_order(
    loader: DataLoader[Any],
    sampler: ResumableSampler,
    order: Order | None,
    saved: Mapping[str, Any],
    epoch: int,
) -> bool:
    """Draws and discards one shuffle of the sampler, as 0.1.0 did when a loader started workers.

    That brings the sampler's random generator to the state that it had under 0.1.0.  ``order`` is
    the sample order recorded in the saved position ``saved``, or None if it is unknown.

    - If the loader started no workers in ``epoch``, it draws nothing and returns False.
    - If ``order`` is None, it draws and returns False.
    - If ``order`` is the generator's first shuffle, and the epoch was not divided among the ranks
      anew, it draws and returns True.  The caller must then replace ``order`` by the next shuffle.
    - Otherwise it draws nothing and returns False.
    """
    started_workers = loader.num_workers and not (loader.persistent_workers and epoch)
    if not started_workers:
        return False
    if order is None:
        next(iter(sampler.inner), None)
        return False
    dealt = saved.get("dealt", {})
    # A resharded epoch was read in the saved order, and not from the sampler.
    if dealt.get("start") or dealt.get("round"):
        return False
    generator = getattr(sampler.chain[-1], "generator", None)
    if generator is None or generator.initial_seed() != order.shuffle:
        return False
    next(iter(sampler.inner), None)
    return True


def _is_old(state: Mapping[str, Any]) -> bool:
    # Version 0.1.0 did not write "old_epoch".  An epoch without a batch has not begun.
    return bool(state["index"] > 0 and state.get("old_epoch", True))
