"""The data position in a loader from ``fabric.setup_dataloaders()``.

Fabric's wrapper moves batches to the device, and sets the sampler's epoch to the number of times
that it was iterated.  The position does both itself and iterates the DataLoader inside, which
therefore resumes, reshards and rolls back like any other.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from ftrain.runtime.state.data.loader_position import LoaderPosition, follows_its_sampler
from ftrain.runtime.state.data.parts import has_state
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.sampling import Stretch
from ftrain.runtime.state.data.stream_positions import StatefulPosition
from ftrain.runtime.state.random_state import set_random_state

_KEY = "fabric_passes"


class _InWrapper(DataPosition):
    """What the wrapper adds to a position of any kind."""

    _wrapper: Any
    _move: Callable[[Any, torch.device], Any]
    _samplers: list[Any]  # that Fabric calls set_epoch on
    _earlier: int | None = None  # passes before the first epoch; None until that has begun
    _expected: int | None = None  # the wrapper's count, unless the script iterates it as well

    def attach(self, wrapper: Any, move: Callable[[Any, torch.device], Any]) -> None:
        self._wrapper, self._move = wrapper, move
        found = (self.data.sampler, getattr(self.data.batch_sampler, "sampler", None))
        self._samplers = [one for one in found if callable(getattr(one, "set_epoch", None))]

    def state(self) -> dict[str, Any]:
        return {**super().state(), _KEY: self._earlier_passes()}

    def load(self, state: dict[str, Any]) -> None:
        self._earlier = state.get(_KEY)
        if _KEY not in state and state["index"] and "dealt" in state:
            state = self._from_wrapper(state)
        super().load(state)

    def _from_wrapper(self, state: dict[str, Any]) -> dict[str, Any]:
        """Version 0.1.0 iterated the wrapper, and counted its batches instead of samples."""
        dealt, size = state["dealt"], self.resharder.fresh(self.epoch).batch
        samples = {"batch": size, **{key: dealt[key] * size for key in ("start", "consumed")}}
        return {**state, "dealt": dealt | samples}

    def _earlier_passes(self) -> int:
        return self._wrapper._num_iter_calls if self._earlier is None else self._earlier

    def _prepare(self) -> None:
        self._earlier = self._earlier_passes()
        if self._expected is None:
            self._expected = self._wrapper._num_iter_calls
        super()._prepare()

    def _set_epoch(self) -> None:
        super()._set_epoch()
        self._set_sampler_epoch()

    def _set_sampler_epoch(self) -> None:
        for sampler in self._samplers:
            sampler.set_epoch(self._earlier_passes() + self.epoch)

    def _open(self) -> None:
        iterated_by_script = self._wrapper._num_iter_calls != self._expected
        if iterated_by_script and self._samplers and not self.resharder.rank:
            warnings.warn(
                "the script iterates its training loader outside the Session's steps. Fabric would "
                "count that as an epoch and ftrain does not, so samples are shuffled differently "
                "than without ftrain: set up a second loader for that pass",
                stacklevel=2,
            )
        self._set_sampler_epoch()  # Fabric overrides the script's own call, too
        self._wrapper._num_iter_calls = self._expected = self._earlier_passes() + self.epoch + 1
        super()._open()

    def _draw(self) -> Any:
        batch, device = super()._draw(), self._wrapper.device
        return batch if device is None else self._move(batch, device)


class _SamplerPosition(_InWrapper, LoaderPosition):
    def _from_wrapper(self, state: dict[str, Any]) -> dict[str, Any]:
        """Convert 0.1.0's state.  It lacks the order, which follows from how the epoch began."""
        state, parts = super()._from_wrapper(state), self._parts
        began = state.get("began")
        self.epoch = state["epoch"]
        with parts.keeping_random():
            if not began and state.get("random"):  # its first builds saved nothing else
                set_random_state(state["random"])
                began = {**parts.save(loaders=False), "running": []}
            if began:
                parts.set_random(began["random"])
                if not began["running"]:  # a new iterator first draws its workers' seed
                    torch.empty((), dtype=torch.int64).random_(generator=self.loader.generator)
                began = began | {"random": parts.random()}
            self._set_sampler_epoch()
            stretch = replace(
                Stretch.of(state["dealt"]), order=self.resharder.fresh(self.epoch).order
            )
        dealt = state["dealt"] | stretch.record()
        return {**state, "began": began, "recorded": None, "dealt": dealt, "old_epoch": False}


class _StatefulPosition(_InWrapper, StatefulPosition):
    pass


def open_loader(
    wrapper: Any,
    move: Callable[[Any, torch.device], Any],
    seed: int | None,
    rank: int,
    world_size: int,
) -> DataPosition:
    """The position in Fabric's ``wrapper``; ``move`` puts a batch on a device."""
    loader = wrapper._dataloader
    position: type[_InWrapper] = _InWrapper
    if follows_its_sampler(loader):
        position = _SamplerPosition
    elif has_state(loader):
        position = _StatefulPosition
    opened = position(loader, seed, rank=rank, world_size=world_size, rank_pid=os.getpid())
    opened.attach(wrapper, move)
    return opened
