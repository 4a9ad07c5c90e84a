"""The rest of an epoch over a ``datasets`` stream that ``split_dataset_by_node`` has split.

Such a stream still holds all shards, so any rank can read what an earlier rank would have read.
The streams of the ranks that began the epoch are its *lanes*.  After a resize the lanes are merged
into *groups*, as many as the greatest common divisor of all the epoch's numbers of ranks.  The
ranks of a group all read its lanes in turn, and each keeps its share of the samples.  They see the
same end, so they take the same number of steps.  Each DataLoader worker has lanes of its own.
"""

from __future__ import annotations

import importlib
import math
import warnings
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.libraries.base import defined_in
from ftrain.runtime.state.data.libraries.huggingface import nested_iterables, recognize
from ftrain.runtime.state.data.repeats import repeat_notice

LANES = "lanes"  # the only key of a Rest's state


class SplitStream:
    """A loader over such a stream.  Its :attr:`record` describes the epoch so far:

    ``layouts``: the ranks, batch size and first batch of each part of the epoch.  ``groups``: how
    many there were before the first layout.  ``cursors``: where the lanes stood then, encoded and
    by worker; None: at their start.
    """

    def __init__(self, loader: DataLoader[Any], rank: int, ranks: int, by_shards: bool) -> None:
        self.loader, self._rank = loader, rank
        self._layout = [ranks, loader.batch_size or 1]
        # Ranks that take turns by example have all read one stream.
        lanes = ranks if by_shards else 1
        self.fresh: dict[str, Any] = {
            "source": [_shards(loader.dataset), loader.num_workers],
            "lanes": lanes,
            "groups": lanes,
            "cursors": None,
            "layouts": [[*self._layout, 0]],
        }

    def continues(self, record: Mapping[str, Any] | None) -> bool:
        """Whether the epoch of ``record`` read the same shards with as many workers."""
        return record is not None and record["source"] == self.fresh["source"]

    def resumed(self, record: Mapping[str, Any], index: int, *, anew: bool) -> dict[str, Any]:
        """``record`` at batch ``index``, with a new layout if today's differs, or if ``anew``."""
        layouts = record["layouts"]
        if anew or layouts[-1][:2] != self._layout:
            layouts = [*layouts, [*self._layout, index]]
        return {**record, "layouts": layouts}

    def rest(self, record: Mapping[str, Any]) -> Rest | None:
        """What to read in place of the stream; None if the epoch has had only one layout."""
        resized = len(record["layouts"]) > 1
        return Rest(self.loader.dataset, record, self._rank) if resized else None


def split_stream(loader: Any, world_size: int) -> SplitStream | None:
    """The split stream of ``loader``; None for other data.  A single rank need not split it."""
    dataset: Any = loader.dataset if isinstance(loader, DataLoader) else None
    if recognize(dataset) is None or not defined_in(dataset, "__iter__", "datasets"):
        return None
    nested = nested_iterables(dataset._ex_iterable)
    # A take() or skip() after the split counts per rank, so its number may follow the world size.
    per_rank = not all(getattr(one, "split_when_sharding", True) for one in nested)
    split = getattr(dataset, "_distributed", None)
    if per_rank or dataset._starting_state_dict or (split is None and world_size > 1):
        return None
    if split is None:
        return SplitStream(loader, 0, 1, True)
    strategy = getattr(split, "strategy", "auto")
    divides = _shards(dataset) % split.world_size == 0
    by_shards = strategy == "shards" or (strategy == "auto" and divides)
    return SplitStream(loader, split.rank, split.world_size, by_shards)


def lane_cursors(state: Mapping[str, Any]) -> list[dict[int, Any]] | None:
    """By worker, the cursor of each lane that a rank's saved position reads; None if unknown."""
    record, last = state["split"], (state.get("recorded") or {}).get("last")
    ranks, _, since = record["layouts"][-1]
    if not last or state["index"] == since or state["at"] != state["index"]:
        return None
    found = _dataset_states(last["after"], record["source"][1])
    if not found or not all(found):
        return None
    if len(record["layouts"]) > 1:
        return [dict(one[LANES]) for one in found]
    by_shards = record["lanes"] == ranks and ranks in (1, state["place"][1])
    return [{state["place"][0] % ranks: one} for one in found] if by_shards else None


def _dataset_states(states: Mapping[str, bytes], workers: int) -> list[Any]:
    """The stream's state in each worker, from those of a loader's parts."""
    if "data" not in states:
        own = None if workers else states.get("data.dataset")
        return [own and decode_tree(own)]
    loader = decode_tree(states["data"])  # torchdata's
    if not workers:
        return [loader.get("dataset_state")]
    if loader.get("_steps_since_snapshot") != 0:
        return []
    snapshots = loader["_snapshot"]["_worker_snapshots"]
    return [snapshots[f"worker_{worker}"]["dataset_state"] for worker in range(workers)]


def at_cursors(
    record: Mapping[str, Any], index: int, ranks: Sequence[list[dict[int, Any]]]
) -> dict[str, Any]:
    """``record`` at batch ``index``, beginning at the :func:`lane_cursors` of all ``ranks``."""
    cursors = [
        {lane: cursor for rank in worker for lane, cursor in rank.items()}
        for worker in zip(*ranks, strict=True)
    ]
    layout = [*record["layouts"][-1][:2], index]
    groups = _groups(record, len(record["layouts"]))
    return {**record, "groups": groups, "cursors": encode_tree(cursors), "layouts": [layout]}


def _groups(record: Mapping[str, Any], layouts: int) -> int:
    """The number of groups after the first ``layouts``."""
    return math.gcd(record["groups"], *(one[0] for one in record["layouts"][:layouts]))


class _Lane:
    """One earlier rank's stream, from ``cursor`` on."""

    def __init__(self, dataset: Any, number: int, lanes: int, cursor: Any) -> None:
        self.number, self._cursor, self._begun = number, cursor, False
        stream: Any = object.__new__(type(dataset))  # copy() would share the attributes
        vars(stream).update(vars(dataset), _distributed=None)
        options = {"strategy": "shards"} if _shards(dataset) % lanes else {}
        split = importlib.import_module("datasets.distributed").split_dataset_by_node
        self._stream = split(stream, number, lanes, **options)
        self._stream.set_epoch(dataset.epoch)
        if cursor is not None:
            self._stream.load_state_dict(cursor)
        self._samples = iter(self._stream)

    def __next__(self) -> Any:
        self._begun = True
        return next(self._samples)

    def cursor(self) -> Any:
        return self._stream.state_dict() if self._begun else self._cursor


def _in_turn(lanes: deque[_Lane]) -> Iterator[Any]:
    """A sample of each lane in turn.  ``lanes`` keeps those that have not ended, the next first."""
    while lanes:
        try:
            sample = next(lanes[0])
        except StopIteration:
            lanes.popleft()
        else:
            lanes.rotate(-1)
            yield sample


class Rest(IterableDataset[Any]):
    """A rank's samples under the last layout of ``record``.  Its state is a cursor."""

    def __init__(self, dataset: Any, record: Mapping[str, Any], rank: int) -> None:
        self.dataset, self._record, self._rank = dataset, dict(record), rank
        self._lanes: deque[_Lane] | None = None
        self._loaded: Mapping[str, Any] | None = None

    def __getattr__(self, name: str) -> Any:
        """A ``worker_init_fn`` may use the stream's public attributes."""
        if name.startswith("_") or name == "dataset":
            raise AttributeError(name)
        return getattr(self.dataset, name)

    def state_dict(self) -> Mapping[str, Any] | None:
        """The cursor of each lane that has not ended; None before the first sample."""
        if self._lanes is None:
            return self._loaded
        return {LANES: [[lane.number, lane.cursor()] for lane in self._lanes]}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Have the next iterator begin at ``state``."""
        self._lanes, self._loaded = None, state

    def __iter__(self) -> Iterator[Any]:
        layouts = self._record["layouts"]
        groups = _groups(self._record, len(layouts))
        place, group = divmod(self._rank, groups)
        if self._loaded is None:
            lanes = self._group(len(layouts), group)
        else:
            lanes = self._open(self._loaded[LANES])
        self._lanes, self._loaded = lanes, None
        samples = _in_turn(lanes)
        while turn := list(islice(samples, layouts[-1][0] // groups)):
            yield turn[place % len(turn)]  # the last turn is padded, as by DistributedSampler

    def _open(self, cursors: Sequence[Sequence[Any]]) -> deque[_Lane]:
        lanes = self._record["lanes"]
        return deque(_Lane(self.dataset, number, lanes, cursor) for number, cursor in cursors)

    def _group(self, layouts: int, group: int) -> deque[_Lane]:
        """The lanes of a group, at the start of the last of the first ``layouts``."""
        record, groups = self._record, _groups(self._record, layouts)
        if layouts == 1:
            cursors = dict.fromkeys(range(record["lanes"]))
            if record["cursors"] is not None:
                cursors = decode_tree(record["cursors"])[_worker()]
            return self._open([one for one in sorted(cursors.items()) if one[0] % groups == group])
        lanes: deque[_Lane] = deque()
        for earlier in range(group, _groups(record, layouts - 1), groups):
            part = self._group(layouts - 1, earlier)
            self._skip_used(part, layouts - 1, report=self._rank == group)
            lanes += part
        return lanes

    def _skip_used(self, lanes: deque[_Lane], layouts: int, *, report: bool) -> None:
        """Read what a group has used under the last of the first ``layouts``."""
        record = self._record
        (ranks, batch, since), (_, _, until) = record["layouts"][layouts - 1 : layouts + 1]
        shards, workers = record["source"]
        # Workers deliver in turn, apart from those that have no shard.
        active = max(1, min(workers, math.ceil(shards / record["lanes"])))
        if _worker() >= active:
            return
        step = batch * ranks // _groups(record, layouts)
        used = len(range(_worker(), until - since, active)) * step
        missing = used - sum(1 for _ in islice(_in_turn(lanes), used))
        if report and active > 1 and missing >= step:  # the other workers have taken its turns
            cause = f"DataLoader worker {_worker()} had run out of data before the resize"
            warnings.warn(repeat_notice(missing // step * step, cause), stacklevel=1)


def _shards(dataset: Any) -> int:
    """The shards of all ranks together."""
    return int(dataset._ex_iterable.num_shards)


def _worker() -> int:
    info = get_worker_info()
    return info.id if info else 0
