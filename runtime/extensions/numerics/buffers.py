"""Warns of buffers that turn NaN, which does not show in training, only in evaluation."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host, gpus_of
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.catalog import NAN_ORIGIN
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.state.models.modules import buffers_of

_SEARCH_EVERY = 16  # checks; in a large model, finding the buffers takes longer than a check


class BufferWatch:
    """Warns of NaN that is new since the first :meth:`start`.  Inf is normal (min/max buffers)."""

    def __init__(self, models: Mapping[str, torch.nn.Module], warn: Callable[[str], None]) -> None:
        self._models, self._warn = models, warn
        self._known: set[str] | None = None
        self._pending: list[tuple[list[str], torch.Tensor]] = []
        self._arrived, self._step = StreamEvents(()), 0
        self._holders: dict[str, list[tuple[str, torch.nn.Module]]] = {}  # of buffers, by model
        self._checks = 0
        self.is_pending = False  # poll() may have something to report

    @guarded(NAN_ORIGIN)
    def start(self, step: int, *, search: bool = False) -> None:
        """Begin a check of the buffers at boundary ``step``, without waiting for a GPU.

        ``search``: look for modules with new buffers now.
        """
        by_device: dict[torch.device, dict[str, torch.Tensor]] = {}
        # The first check comes before any forward pass, which may register buffers.
        if search or self._checks % _SEARCH_EVERY == 1 or not self._checks:
            self._holders = {
                name: [pair for pair in model.named_modules() if pair[1]._buffers]
                for name, model in self._models.items()
            }
        self._checks += 1
        for model_name, holders in self._holders.items():
            for name, buffer in buffers_of(holders):
                dense = buffer.layout is torch.strided and not buffer.is_meta and buffer.numel()
                if dense and buffer.is_floating_point() and buffer.element_size() > 1:
                    flags = by_device.setdefault(buffer.device, {})
                    flags[f"{model_name}/{name}"] = buffer.aminmax().max.isnan()  # needs no mask
        stacked = [(list(flags), torch.stack(list(flags.values()))) for flags in by_device.values()]
        self._pending = [(names, copy_to_host(flags)) for names, flags in stacked]
        self._arrived, self._step = StreamEvents(gpus_of(flags for _, flags in stacked)), step
        self.is_pending = bool(stacked)
        if not stacked and self._known is None:
            self._known = set()

    @guarded(NAN_ORIGIN)
    def poll(self, *, wait: bool = False) -> None:
        """Report the check's result, if it has arrived."""
        if not self._pending or not (wait or self._arrived.query()):
            return
        if wait:
            self._arrived.synchronize()
        pending, self._pending = self._pending, []
        self.is_pending = False
        found = [n for names, nan in pending for n, bad in zip(names, nan, strict=True) if bad]
        if self._known is None:
            self._known = set(found)
        if new := [name for name in found if name not in self._known]:
            self._known.update(new)
            others = f" and {len(new) - 1} more" if len(new) > 1 else ""
            self._warn(
                f"the buffer {new[0]}{others} turned NaN before step {own_step(self._step)}: "
                "training continues and saves it, but evaluation may be wrong; look for a batch "
                "with non-finite values"
            )
