"""What a rank's set-up tells later attempts of the same launch, on any host."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import NoReturn

import msgspec
import torch

from ftrain.comms.files.handoff import Handoff

_OFF = "init-off"  # no rank skips anything
_BROADCAST = "init-broadcast"  # some rank needs the values that DDP broadcasts
_RECEIVER = "init-receiver-"  # this rank has watched what became of those values
_UNFINISHED = b"unfinished"


class Record:
    """The generator's state after each fill, by the call and the state before it.

    That is a pure function, so an entry is valid even if the script has changed.

    Args:
        files: shared by all ranks.
        fail: ends the rank with an error, which restarts the job.
    """

    def __init__(self, files: Handoff, rank: int, fail: Callable[[Exception], NoReturn]) -> None:
        self._files, self._rank, self._fail = files, rank, fail
        self._name = f"init-fills-{rank}"
        self.has_received = False  # a broadcast has overwritten a tracked weight
        self._earlier: dict[bytes, bytes] = {}
        self._states: dict[bytes, bytes] = {}  # of this attempt
        self._written: set[str] = set()

    def open(self) -> bool:
        """Load it; returns False if skipping is off.  Unless :meth:`close` follows, it is off from
        the next attempt on: skipping may be what has ended this one."""
        data = self._files.read(self._name)
        if data == _UNFINISHED:
            self.unsafe()
        if data == _UNFINISHED or self._files.read(_OFF) is not None:
            return False
        if data is not None:
            self._earlier = msgspec.msgpack.decode(data, type=dict[bytes, bytes])
        return self._files.write(self._name, _UNFINISHED)

    def close(self) -> None:
        """Store the fills of this attempt."""
        self._files.write(self._name, msgspec.msgpack.encode(self._states))
        if self.has_received and not self._written:
            self._files.write(f"{_RECEIVER}{self._rank}", b"1")

    def state_after(self, call: str, before: torch.Tensor) -> torch.Tensor | None:
        """The RNG state after ``call``; None if no earlier attempt made it from ``before``."""
        key = _key(call, before)
        if (after := self._earlier.get(key)) is None:
            return None
        self._states[key] = after
        return torch.frombuffer(bytearray(after), dtype=torch.uint8)

    def add(self, call: str, before: torch.Tensor, after: torch.Tensor) -> None:
        """A fill has run."""
        self._states[_key(call, before)] = after.numpy().tobytes()

    def may_skip_broadcast(self, ranks: Iterable[int]) -> bool:
        """Whether each of the other ``ranks`` has done without the initial weights before."""
        names = set(self._files.names("init-"))
        receivers = {f"{_RECEIVER}{rank}" for rank in ranks if rank != self._rank}
        return receivers <= names and names.isdisjoint((_OFF, _BROADCAST))

    def broadcast_needed(self) -> None:
        """This rank reads or keeps values from a broadcast."""
        self._flag(_BROADCAST)

    def unsafe(self) -> None:
        """Something that ftrain doesn't intercept accesses initial weights."""
        self._flag(_OFF)

    def turn_off(self) -> bool:
        """Like :meth:`unsafe`; returns whether skipping was on until now, and no longer is."""
        return self._files.read(_OFF) is None and self._files.write(_OFF, b"1")

    def restart(self) -> NoReturn:
        """This rank needs values that it can't compute, such as those of another rank."""
        self.unsafe()
        self._fail(
            RuntimeError(
                "unlike earlier attempts, the set-up needs initial weights that this restart has "
                "skipped: ftrain initializes them from now on (recovery.skip_init)"
            )
        )

    def _flag(self, name: str) -> None:
        if name not in self._written:
            self._written.add(name)
            self._files.write(name, b"1")


def _key(call: str, state: torch.Tensor) -> bytes:
    platform = f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()}"
    return hashlib.sha256(f"{platform} {call}".encode() + state.numpy().tobytes()).digest()
