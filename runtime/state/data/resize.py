"""Finds out, after a resize, how the script has split its data and what the old ranks have used.

The new ranks compare what they hold with the saved states of all old ranks, and rewrite their own
saved position for the new layout.  Every decision follows from gathered values, so it is the same
on all ranks.  If nothing is known about the split, samples are repeated rather than left out.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.libraries.huggingface_split import at_cursors, lane_cursors
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.repeats import repeat_notice, whole_step_notice
from ftrain.runtime.state.data.sampling import Stretch
from ftrain.runtime.state.data.shard_split import Shards
from ftrain.runtime.state.data.stream_turns import turn_size

RESIZE = "resize"  # the key under which a restore adds a Resize to the saved state


@dataclass(frozen=True, slots=True)
class Resize:
    """This rank's means to examine a resize.

    ``saved``: the non-tensor states of every ``world_size``-th old rank, from its own number on;
    None for one that can't be read.  ``exchange`` returns the values of all ranks, in any order,
    and ``report_progress`` keeps them waiting for this one.
    """

    rank: int
    world_size: int
    saved: Sequence[Mapping[str, Any] | None]
    exchange: Callable[[bytes], list[bytes]]
    report_progress: Callable[[], None] = lambda: None

    def gather(self, value: Any) -> list[Any]:
        """The ``value`` of each rank.  All ranks must call it."""
        values = dict(map(decode_tree, self.exchange(encode_tree([self.rank, value]))))
        return [values[rank] for rank in range(self.world_size)]


def may_be_split(small: Mapping[str, Any]) -> bool:
    """Whether the script of a saved state may have split a Session's data by itself."""
    state = small.get("data", {})
    if "dealt" not in state or state.get("old_epoch", True):  # version 0.1.0 recorded too little
        return False
    has_data = state.get("began") is not None or "samples" in small.get("dataset", {})
    return has_data and not _shards(Stretch.of(state["dealt"]), small["world"][1])


def _shards(stretch: Stretch, world_size: int) -> bool:
    """Whether a DistributedSampler gives each rank other samples."""
    return stretch.order is not None and stretch.world == world_size > 1


def examine(
    resize: Resize, position: DataPosition, small: Mapping[str, Any], summary: Mapping[str, Any]
) -> tuple[dict[str, Any], str | None]:
    """The state for ``position`` to load, and how a split dataset has changed.  All ranks call it.

    The change completes "the dataset ...".  It is None unless a map-style dataset is split.
    """
    state = small["data"]
    offers = resize.gather(_offer(resize, position, small, summary))
    if not all(offers):
        return state, None
    old = sorted((one for offer in offers for one in offer["old"]), key=lambda one: one["rank"])
    new = [offer["new"] for offer in offers]
    change: str | None = None
    edits: dict[str, Any] = {}
    notice = ""
    if shards := Shards.find(old, new):
        edits, notice, change = shards.resume(resize.rank, resize.gather, position, state)
    elif state["index"] and all(one["continues_split"] for one in new):
        edits, notice = _split_stream(old, position, state)
    elif state["index"] and all(one["rereads"] for one in new):
        edits, notice = _other_order(resize, old, position, state)
    if notice and resize.rank == 0:
        warnings.warn(notice, stacklevel=2)
    return state | edits, change


def _offer(
    resize: Resize, position: DataPosition, small: Mapping[str, Any], summary: Mapping[str, Any]
) -> dict[str, Any] | None:
    """What this rank knows of itself and of some old ranks; None: there is nothing to examine."""
    if position.data is None or not position.resharder.examines_resize:
        return None
    if not may_be_split(small) or not all(resize.saved):
        return None
    state = small["data"]
    with position.rehearsing(state) as layout:
        if _shards(layout, resize.world_size):
            return None
    split = position.resharder.split
    new = {
        "dataset": summary,
        "known_order": position.resharder.has_local_order(layout),
        "continues_split": split is not None and split.continues(state.get("split")),
        "rereads": position.resharder.can_reread(layout) and not state["dealt"]["order"],
    }
    return {"new": new, "old": [_old_rank(one) for one in resize.saved if one]}


def _old_rank(small: Mapping[str, Any]) -> dict[str, Any]:
    state, rank = small["data"], small["world"][0]
    remainder = state.get("remainder")
    last = (state.get("recorded") or {}).get("last")
    drew_last = state.get("place") == small["world"]  # else a rank before an earlier resize did
    return {
        "rank": rank,
        "dataset": small.get("dataset", {}),
        "dealt": state.get("dealt"),
        "remainder": remainder and remainder | {"layers": None},  # all ranks have the same
        "digest": last["digest"] if last and drew_last else None,
        "cursors": lane_cursors(state) if state.get("split") else None,
    }


def _split_stream(
    old: Sequence[Mapping[str, Any]], position: DataPosition, state: Mapping[str, Any]
) -> tuple[dict[str, Any], str]:
    """Spare a stream from ``split_dataset_by_node`` the fast-forward, if its cursors are known."""
    cursors, omitted = [one["cursors"] for one in old], position.resharder.omitted_by_cursors
    if not all(cursors) or (omitted and state["index"] <= replay.RELOADED_MAX):
        return {}, ""
    notice = omitted and f"samples of this epoch are left out, as at each restart: {omitted}"
    return {"split": at_cursors(state["split"], state["index"], cursors)}, notice


def _other_order(
    resize: Resize,
    old: Sequence[Mapping[str, Any]],
    position: DataPosition,
    state: Mapping[str, Any],
) -> tuple[dict[str, Any], str]:
    """Continue a stream or a custom sampler, of which only the last batches are known."""
    before, consumed = Stretch.of(state["dealt"]), state["dealt"]["consumed"]
    with position.rehearsing(state) as now:
        if before.world == now.world:
            return {}, ""
        reader = position.resharder.reader(before)
        turn = turn_size(resize, reader, before, consumed, [one["digest"] for one in old])
    step = now.world * now.batch
    if turn:
        unit = now.world if turn == 1 and reader.skips_samples else step
        stretch = before.after(now, state["index"], consumed, unit)
        repeats = (consumed - stretch.start) * reader.samples
        notice = repeats and whole_step_notice(repeats, before.told_from(now))
    else:
        # Far into an epoch, a run that ends before the epoch does should get mostly new samples.
        wraps = consumed > step * replay.RELOADED_MAX
        stretch = replace(now, since=state["index"], start=consumed * wraps, wraps=wraps)
        plan = "reads on from the same place, and its beginning last" if wraps else "starts again"
        cause = (
            f"the number of ranks has changed from {len(old)} to {resize.world_size}, and ftrain "
            f"can't tell how {reader.name} splits them by rank, so each rank {plan}"
        )
        notice = consumed and repeat_notice(consumed * reader.samples, cause, bound=True)
    dealt = stretch.record() | {"consumed": stretch.start}
    return {"dealt": dealt, "split": None}, notice or ""
