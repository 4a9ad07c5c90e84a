"""A snapshot with newly non-finite values is never sealed."""

import math
from contextlib import closing

import pytest
import torch
from capture_samples import CHUNK_BYTES, Finish, Memory, capturing, identity, share_of, unfinished

from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.formats.dtypes import ITEM_BYTES
from ftrain.checkpoint.formats.header import ImageState
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.non_finite_scan import Worst, worst_in
from ftrain.checkpoint.tensors import Changes, StateTensor, tensor_view
from ftrain.comms.protocol.messages import VersionId


def expected(values):
    values = values.double()
    return Worst.NAN if values.isnan().any() else Worst(int(values.isinf().any()))


@pytest.mark.parametrize("name", [name for name in ITEM_BYTES if "float" in name])
def test_the_scan_agrees_with_torch(name):
    size, dtype = ITEM_BYTES[name], getattr(torch, name)
    # Every sign and exponent, each with the lowest, the next and the highest mantissa.
    bits = min(12, 8 * size)
    shift = 8 * size - bits
    patterns = {(high << shift) | low for high in range(1 << bits) for low in (0, 1, 2**shift - 1)}
    raw = bytearray(b"".join(pattern.to_bytes(size, "little") for pattern in sorted(patterns)))
    values = torch.frombuffer(raw, dtype=dtype).double()
    wanted = (2 * values.isnan() + values.isinf()).tolist()
    found = [worst_in(memoryview(raw)[at : at + size], name) for at in range(0, len(raw), size)]
    assert found == wanted
    assert worst_in(memoryview(raw), name) is Worst.NAN


@pytest.mark.parametrize("value", [1j, complex(-1, math.inf), complex(math.nan, -1)])
def test_both_parts_of_complex_numbers_are_scanned(value):
    values = torch.tensor([1, value, -1])
    assert worst_in(tensor_view(values), "complex64") is expected(torch.view_as_real(values))


def make_state(changes=Changes.IN_STEP):
    tensors = {
        "model/mask": torch.tensor([0, -math.inf, 0]),
        "optimizer/model/mask/slow": torch.zeros(3),
        "model/counts": torch.full((5,), -1),  # the bits of a NaN
        "model/weight": torch.ones(100_000, dtype=torch.bfloat16),
    }
    state = tuple(StateTensor.whole(name, one, "0,1", changes) for name, one in tensors.items())
    return tensors, state


@pytest.fixture
def memory():
    found = Memory()
    yield found
    found.close()


@pytest.fixture
def engine(memory):
    with capturing(memory, lambda key: share_of(0), CHUNK_BYTES, []) as found:
        yield found


def capture(engine, state, step):
    engine.start(VersionId(1, step), state, b"")
    assert engine.drain(10)


@pytest.mark.parametrize("changes", Changes)
@pytest.mark.parametrize(("name", "value"), [("model/weight", -math.inf), ("model/mask", math.nan)])
def test_only_new_non_finite_values_end_the_snapshots(engine, memory, changes, name, value):
    tensors, state = make_state(changes)
    engine.require_finite(check := FiniteCheck(state))
    capture(engine, state, 1)
    tensors["optimizer/model/mask/slow"].copy_(tensors["model/mask"])
    capture(engine, state, 2)
    assert (check.alarm, check.first_bad(state)) == (None, None)
    tensors[name][2] = value
    capture(engine, state, 3)
    assert check.alarm == (3, check.first_bad(state))
    assert check.alarm[1].name == name
    tensors[name][2] = 0
    capture(engine, state, 4)
    assert [version.step for version, _ in memory.handed_in] == [1, 2]
    assert engine.statistics().skipped == 0


def test_a_survivor_does_not_seal_a_dead_ranks_non_finite_part(engine, memory):
    tensors, state = make_state()
    engine.require_finite(FiniteCheck(state))
    tensors["model/weight"][-1] = math.nan
    capture(engine, state, 1)
    assert len(memory.handed_in) == 1  # its own part is sound
    buffer = unfinished(1, state, VersionId(1, 1))
    assert memory.ask(Finish(VersionId(1, 1), 1, buffer)) is None
    assert ImageReader(buffer).state is ImageState.WRITING


def test_a_frozen_block_is_checked_when_it_is_replaced(memory):
    average = torch.ones(1 << 20)
    state = (StateTensor.whole("ema/weight", average, "0,1", Changes.NEVER),)
    engine = CaptureEngine(
        memory,
        identity,
        lambda key: share_of(0),
        rank=0,
        chunk_bytes=CHUNK_BYTES,
        open_block=lambda nbytes, fresh: memoryview(bytearray(nbytes)),
    )
    with closing(engine):
        engine.require_finite(check := FiniteCheck(state))
        capture(engine, state, 1)
        average[0] = math.nan
        for step in (2, 3):  # a slow change detector costs the first of them
            capture(engine, state, step)
    assert check.alarm[1].name == "ema/weight"
    assert [version.step for version, _ in memory.handed_in] == [1]
