"""The fingerprints of the steps after a rank's snapshots, and the result of its restart check.

They follow the telemetry page in its memory file, which the agent keeps across restarts, so a rank
finds what its predecessor on the node has written.  A step writes no file and waits for nobody.
Each record's first word is set last: a record that a kill interrupts counts as absent.
"""

from __future__ import annotations

import math
import mmap
import os
import struct
from dataclasses import astuple, dataclass, replace

import msgspec

from ftrain.comms.monitoring.telemetry import FILE_BYTES, PAGE_BYTES, STEP_RECORDS_AT
from ftrain.comms.protocol.messages import RestartCheck, VersionId

STEPS_KEPT = 1 << 16
SAMPLE_SMALL_BYTES_MAX = 2 * 1024 * 1024
_STATES_KEPT = 8  # samples; an older step has only its digests
_RESULT_BYTES = 20 * 1024
_TAG = struct.Struct("<q")  # a length, or a step plus one; 0: no record
_STEP = struct.Struct("<5q?Qd3Q")  # after the tag: the writer, and a StepFingerprint's fields
_STATE = struct.Struct("<5qQ3q")  # after the tag: writer, layout, serial number, two lengths
_STEP_BYTES = _TAG.size + -(-_STEP.size // _TAG.size) * _TAG.size
_STATES_AT = _RESULT_BYTES + STEPS_KEPT * _STEP_BYTES
_STATE_BYTES = (STEP_RECORDS_AT - PAGE_BYTES - _STATES_AT) // _STATES_KEPT // 4096 * 4096


@dataclass(slots=True)
class StepFingerprint:
    """What a step was given and what it computed.  Digests are 0 while they are unknown."""

    step: int
    skipped: bool = False
    batch: int = 0
    loss: float = math.nan  # NaN: none was logged
    layout: int = 0  # of the state after the step; the digests below need equal layouts
    tensors: int = 0  # of its snapshot
    sampled: int = 0  # of a sample of its live tensors


@dataclass(frozen=True, slots=True)
class StateSample:
    """Enough of the state at boundary ``step`` to say where and by how much another differs."""

    step: int
    layout: int
    words: bytes  # a few of each tensor
    small: bytes  # the encoded non-sharded state; empty if it is too large


@dataclass(frozen=True, slots=True)
class Writer:
    """The rank that writes records, and the snapshot that its generation began with."""

    rank: int
    world_size: int
    epoch: int
    origin_epoch: int  # 0: the script's initial state
    origin_step: int

    @classmethod
    def of(cls, rank: int, world_size: int, epoch: int, origin: VersionId | None) -> Writer:
        """Describe a writer; ``origin`` is None for a generation that restored nothing."""
        return cls(rank, world_size, epoch, *(astuple(origin) if origin else (0, 0)))

    def repeats(self, other: Writer) -> bool:
        """Whether ``other`` has trained on from the state that this rank begins with."""
        origin = self.origin_epoch, self.origin_step
        same_start = (other.origin_epoch, other.origin_step) == origin
        same_rank = (other.rank, other.world_size) == (self.rank, self.world_size)
        return same_rank and (same_start or other.epoch == self.origin_epoch)


class FingerprintLog:
    """A rank's fingerprint records.  It reads only those that ``writer`` repeats."""

    def __init__(self, telemetry_fd: int, writer: Writer) -> None:
        self._map = mmap.mmap(telemetry_fd, FILE_BYTES - PAGE_BYTES, offset=PAGE_BYTES)
        self._writer, self._signature = writer, astuple(writer)
        self._serial = max(self._state_header(slot)[1][6] for slot in range(_STATES_KEPT))

    def hide_until_restored(self) -> None:
        """Mark new records as suspect: they count only once this generation's state is restored."""
        self._signature = astuple(replace(self._writer, origin_epoch=-1))

    def close(self) -> None:
        """Unmap the records; they stay for the next rank."""
        self._map.close()

    def put_step(self, one: StepFingerprint) -> None:
        """Write a step's record, or write it again with more fields."""
        at = _RESULT_BYTES + one.step % STEPS_KEPT * _STEP_BYTES
        values = one.skipped, one.batch, one.loss, one.layout, one.tensors, one.sampled
        self._put(at, one.step + 1, _STEP.pack(*self._signature, *values))

    def step(self, step: int) -> StepFingerprint | None:
        """The record of an earlier run of ``step``."""
        at = _RESULT_BYTES + step % STEPS_KEPT * _STEP_BYTES
        fields = _STEP.unpack_from(self._map, at + _TAG.size)
        if self._tag(at) != step + 1 or not self._writer.repeats(Writer(*fields[:5])):
            return None
        return StepFingerprint(step, *fields[5:])

    def put_state(self, one: StateSample) -> None:
        """Replace the oldest sample."""
        self._serial += 1
        lengths = len(one.words), len(one.small)
        assert _TAG.size + _STATE.size + sum(lengths) <= _STATE_BYTES
        header = _STATE.pack(*self._signature, one.layout, self._serial, *lengths)
        at = _STATES_AT + self._serial % _STATES_KEPT * _STATE_BYTES
        self._put(at, one.step + 1, header, one.words, one.small)

    def states(self, first: int) -> dict[int, StateSample]:
        """The samples of earlier runs from boundary ``first`` on, by boundary."""
        found = {}
        headers = [self._state_header(slot) for slot in range(_STATES_KEPT)]
        for at, (*writer, layout, _, words, small) in sorted(headers, key=lambda one: one[1][6]):
            step, start = self._tag(at) - 1, at + _TAG.size + _STATE.size
            if step >= first and self._writer.repeats(Writer(*writer)):
                data = self._map[start : start + words + small]
                found[step] = StateSample(step, layout, data[:words], data[words:])
        return found

    def put_result(self, check: RestartCheck) -> None:
        """Store the result of the restart check for :func:`read_result`."""
        encoded = msgspec.msgpack.encode(check)
        assert len(encoded) <= _RESULT_BYTES - _TAG.size
        self._put(0, len(encoded), encoded)

    def _state_header(self, slot: int) -> tuple[int, tuple[int, ...]]:
        at = _STATES_AT + slot * _STATE_BYTES
        return at, _STATE.unpack_from(self._map, at + _TAG.size)

    def _tag(self, at: int) -> int:
        return int(_TAG.unpack_from(self._map, at)[0])

    def _put(self, at: int, tag: int, *parts: bytes) -> None:
        _TAG.pack_into(self._map, at, 0)
        end = at + _TAG.size
        for part in parts:
            self._map[end : end + len(part)] = part
            end += len(part)
        _TAG.pack_into(self._map, at, tag)


def read_result(telemetry_fd: int, epoch: int) -> RestartCheck | None:
    """For the agent: the rank's result in generation ``epoch``, once there is one."""
    data = os.pread(telemetry_fd, _RESULT_BYTES, PAGE_BYTES)
    encoded = data[_TAG.size :][: _TAG.unpack_from(data)[0]]
    try:
        check = msgspec.msgpack.decode(encoded, type=RestartCheck)
    except msgspec.DecodeError, UnicodeDecodeError:  # none yet, or it is being written
        return None
    return check if check.epoch == epoch else None
