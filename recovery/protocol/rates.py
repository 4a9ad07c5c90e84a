"""Measures the rates of a launch's network and disk from the transfers that it makes anyway."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from statistics import median
from typing import Any

from ftrain.comms.protocol.messages import MeasuredRates
from ftrain.recovery.protocol.planner import Rates

SLOW_REBUILD_S = 120.0  # from here on, the user is warned
_BYTES_MIN = 16 << 20  # a smaller transfer measures latency
_SLOW_BYTES_MIN, _SLOW_S = 4 << 20, 5.0  # unless it takes this long
_STATE_SHARE_MIN = 0.25  # of a node's state; a round with less, as with LoRA, may measure latency
_SAMPLES = 32
_CHANGE_MIN = 0.2  # the coordinator persists every change


class RateMeter:
    """Keeps :attr:`measured` up to date, beginning with what an earlier coordinator has stored.

    The network's rate is that of the fastest recent transfer: training, retries and rate limits
    slow a transfer down, and nothing makes one faster than the link.  The disk's is the median.
    """

    def __init__(self, stored: MeasuredRates) -> None:
        self.measured = stored
        self._samples: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_SAMPLES))

    def parity_round(self, nbytes: int, seconds: float, state_bytes: int) -> None:
        """A node with ``state_bytes`` of state has fetched the inputs of its parity."""
        if nbytes >= _STATE_SHARE_MIN * state_bytes:
            self._add("round_bytes_per_s", nbytes, seconds, max)

    def rebuilt(self, nbytes: int, seconds: float, lost: int) -> None:
        """One of the ``lost`` nodes of a parity group was rebuilt."""
        self._add("rebuild_bytes_per_s", nbytes * lost, seconds, max)

    def fetched(self, nbytes: int, seconds: float) -> None:
        """A node has fetched a snapshot from other nodes."""
        self._add("fetch_bytes_per_s", nbytes, seconds, max)

    def written(self, nbytes: int, seconds: float) -> None:
        """A node has written its part of a checkpoint."""
        self._add("write_bytes_per_s", nbytes, seconds, median)

    def _add(
        self, name: str, nbytes: int, seconds: float, pick: Callable[[Iterable[float]], float]
    ) -> None:
        if nbytes < (_SLOW_BYTES_MIN if seconds >= _SLOW_S else _BYTES_MIN) or seconds <= 0:
            return
        samples, known = self._samples[name], getattr(self.measured, name)
        if known and not samples:
            samples.append(known)
        samples.append(nbytes / seconds)
        if abs((rate := pick(samples)) - known) > _CHANGE_MIN * known:
            change: dict[str, Any] = {name: rate}
            self.measured = replace(self.measured, **change)


def planner_rates(measured: MeasuredRates, node_bytes: int = 0) -> Rates:
    """The rate of each tier.  A checkpoint is assumed to be read as fast as it was written."""
    parity = max(measured.round_bytes_per_s, measured.rebuild_bytes_per_s)
    return Rates(
        parity_bytes_per_s=parity or measured.fetch_bytes_per_s,
        fetch_bytes_per_s=measured.fetch_bytes_per_s or parity,
        durable_bytes_per_s=measured.write_bytes_per_s,
        node_bytes=node_bytes,
    )
