"""The stages of a WebDataset pipeline that decide its order.  None of them has a ``state_dict``."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch.utils.data import get_worker_info

from ftrain.runtime.state.data.libraries.base import LibraryState, defined_in
from ftrain.runtime.state.random_state import mix

_UNREPEATABLE = {
    "resampled_": "wds.resampled() seeds itself from the system: use wds.ResampledShards",
    "DirectoryShardList": "a DirectoryShardList takes whichever file is there: list the shards",
}


def recognize(part: Any) -> LibraryState | None:
    """The state of ``part``, if it is a pipeline or a stage of this library."""
    ours = any(defined_in(part, name, "webdataset") for name in ("__iter__", "__call__", "run"))
    return _Stage(part) if ours and not hasattr(part, "state_dict") else None


@dataclass
class _Seeds:
    """Gives a stage another seed in each epoch, worker and pass over its input."""

    base: int = 0
    epoch: int = 0
    passes: int = 0

    def __call__(self) -> int:
        self.passes += 1
        worker = get_worker_info()
        return mix(self.base, self.epoch, self.passes, worker.seed if worker else 0)


class _SeededShuffle:
    """Replaces the function of a ``shuffle`` stage that has no seed."""

    def __init__(self, shuffle: Callable[..., Any]) -> None:
        self.shuffle, self.seeds = shuffle, _Seeds()
        self.__name__ = shuffle.__name__

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        return self.shuffle(*arguments, **named | {"rng": random.Random(self.seeds())})


class _Stage(LibraryState):
    slow = "WebDataset has no position to save; with_epoch() makes the epochs shorter"

    def __init__(self, part: Any) -> None:
        super().__init__(part)
        self._name = getattr(getattr(part, "f", None), "__name__", type(part).__name__)
        self.unrepeatable = _UNREPEATABLE.get(self._name, "")
        self._first_count = self._start()["count"]
        if isinstance(rng := getattr(part, "kw", {}).get("rng"), random.Random):
            part.rng = rng  # where DataParts looks for generators

    @property
    def _seeds(self) -> _Seeds | None:
        stage = self.part
        found = getattr(getattr(stage, "f", None), "seeds", getattr(stage, "worker_seed", None))
        return found if isinstance(found, _Seeds) else None

    def seed(self, seed: int, epoch: int) -> None:
        stage = self.part
        if self._name == "_shuffle" and self._seeds is None:
            if len(stage.args) <= 2 and stage.kw.get("rng") is stage.kw.get("seed") is None:
                stage.f = _SeededShuffle(stage.f)
        elif getattr(stage, "deterministic", None) is False:  # ResampledShards
            stage.deterministic, stage.worker_seed = True, _Seeds()
        if (seeds := self._seeds) is not None:
            seeds.base, seeds.epoch = seed, epoch

    def restart_in_worker(self, epoch: int, first_epoch: int) -> None:
        if self._first_count is not None:  # the rank's copy has not counted the workers' passes
            self.part.epoch = self._first_count + epoch
        if (seeds := self._seeds) is not None:
            seeds.epoch, seeds.passes = epoch, 0
        if hasattr(self.part, "set_epoch"):
            self.part.set_epoch(epoch)

    def _start(self) -> Any:
        # detshuffle and ResampledShards seed each pass over their input from this count.
        count, seeds = getattr(self.part, "epoch", None), self._seeds
        return {"count": count if type(count) is int else None, "passes": seeds and seeds.passes}

    def _load(self, state: Any) -> None:
        if state["count"] is not None:
            self.part.epoch = state["count"]
        if (seeds := self._seeds) is not None:
            seeds.passes = state["passes"] or 0
