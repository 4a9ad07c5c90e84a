"""What a job or a fleet waits for, as a value that state machines and processes return."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import Transfer, TransferKind

# A link between two snapshot managers counts as cut once a restore has waited this long for it.
CUT_S = 20.0

_SAMPLE_EVERY_S = 0.5
_MEASURE_S = 2.0  # before a rate is reported
_LONG_S = 5.0  # transfers that take less are not reported
_RATE_WINDOW_S = 15.0


@dataclass(frozen=True, slots=True)
class Wait:
    """One reason why nothing goes on at this moment."""

    name: (
        str  # the same for as long as the wait lasts; docs/reference/troubleshooting.md lists them
    )
    what: str  # follows "waiting for"
    left_s: float = math.inf  # until the deadline
    key: str = ""  # the setting that gives the deadline, or would
    limit: str = ""  # in words, if the deadline is not a point in time
    routine: bool = False  # healthy jobs have it too, so it is shown later and only once
    transfer: Transfer | None = None  # the one that will end last
    node: int = -1  # of that transfer

    def with_slowest(self, transfers: Mapping[int, Transfer]) -> Wait:
        """This wait, with the one of the nodes' ``transfers`` that will end last."""
        node = max(transfers, key=lambda node: transfers[node].left_s, default=-1)
        return replace(self, transfer=transfers.get(node), node=node)


class TransferMeter:
    """Turns a count of bytes that is sampled regularly into a :class:`Transfer`."""

    def __init__(self, kind: TransferKind) -> None:
        self._kind = kind
        self._samples: deque[tuple[float, int]] = deque()  # time, bytes
        self._transfer: Transfer | None = None

    def sample(self, done_bytes: int, total_bytes: int, now_s: float) -> Transfer | None:
        """The transfer, from when it turns out to be long until it is complete."""
        samples = self._samples
        if done_bytes >= total_bytes or (samples and done_bytes < samples[-1][1]):
            samples.clear()
            self._transfer = None
        elif not samples or now_s >= samples[-1][0] + _SAMPLE_EVERY_S:
            samples.append((now_s, done_bytes))
            while len(samples) > 1 and samples[1][0] <= now_s - _RATE_WINDOW_S:
                samples.popleft()
            if (span_s := now_s - samples[0][0]) >= _MEASURE_S:
                rate = (done_bytes - samples[0][1]) / span_s
                transfer = Transfer(self._kind, done_bytes, total_bytes, rate)
                if self._transfer or span_s + (transfer.left_s if rate else 0) >= _LONG_S:
                    self._transfer = transfer
        return self._transfer


def stall_limit(seconds: float) -> str:
    """The :attr:`Wait.limit` of work that may take any time as long as it advances."""
    return f"up to {seconds:g} s without progress"
