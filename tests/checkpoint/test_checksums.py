"""The checksums that guard copies from a GPU, computed on host tensors."""

import random
from itertools import pairwise

import numpy as np
import pytest
import torch

from ftrain.checkpoint.capture.checksums import SummedPiece, checksum, checksums, short_checksum
from ftrain.checkpoint.weak_tensor import WeakTensor

ROW_BYTES = 4072


def random_bytes(count, seed):
    return torch.from_numpy(np.random.default_rng(seed).integers(256, size=count, dtype=np.uint8))


def pieces_of(tensor, first, size):
    """As chunks of ``size`` cut a tensor that has ``first`` bytes in its first one."""
    weak, cuts = WeakTensor(tensor), [0, *range(first, tensor.nbytes, size), tensor.nbytes]
    ranges = [(start, stop - start) for start, stop in pairwise(cuts)]
    return [SummedPiece(weak, *one) for one in ranges], ranges


def swap(data, first, second, length):
    one, other = data[first : first + length], data[second : second + length]
    kept = one.clone()
    one.copy_(other)
    other.copy_(kept)


@pytest.mark.parametrize("seed", range(4))
def test_a_swap_of_two_ranges_is_noticed_at_any_distance(seed):
    """Half of the distances and lengths line up with the checksum's rows."""
    draw = random.Random(seed)
    offset = draw.randrange(8)
    data = random_bytes(offset + draw.randrange(100_000, 400_000), seed)[offset:]
    pieces, _ = pieces_of(data, draw.randrange(1, 40_000), 40_960)
    ways = lambda: checksums(pieces), lambda: short_checksum(pieces), lambda: checksum(data)
    before = [way() for way in ways]
    for _ in range(250):
        unit = draw.choice([1, 8, ROW_BYTES, ROW_BYTES])
        distance = unit * max(1, int((len(data) / 2 / unit) ** draw.random()))
        length = draw.choice([distance, int(distance ** draw.random())])
        first = draw.randrange(len(data) - distance - length + 1)
        ranges = first, first + distance, length
        is_same = data[first:][:length].equal(data[first + distance :][:length])
        swap(data, *ranges)
        for way, expected in zip(ways, before, strict=True):
            assert way().equal(expected) == is_same, ranges
        swap(data, *ranges)


def test_a_swap_of_two_rows_is_noticed_in_a_checksum_that_was_shortened():
    weight = torch.randn(9000, 1018)  # its rows are the checksum's
    before = checksum(weight)
    assert len(before) <= 16 * 1024
    for row in (1, 509, 1018, 8999):
        weight[[0, row]] = weight[[row, 0]]
        assert not checksum(weight).equal(before), row
        weight[[0, row]] = weight[[row, 0]]
    assert checksum(weight).equal(before)


@pytest.mark.parametrize("size", [4096, 20_480, 20_484])
@pytest.mark.parametrize("kind", ["aligned", "unaligned", "transposed"])
def test_the_host_gets_the_same_checksums_from_a_copy(kind, size):
    data = random_bytes(200_003, 0)
    tensor = {"aligned": data, "unaligned": data[3:], "transposed": data[:-3].view(400, -1).t()}
    pieces, ranges = pieces_of(tensor[kind], 17_001, size)
    copy = tensor[kind].contiguous().view(-1).numpy().data
    found = [one.of_copy(copy[a : a + n]) for one, (a, n) in zip(pieces, ranges, strict=True)]
    assert b"".join(found) == bytes(checksums(pieces).numpy())
    assert list(map(len, found)) == [one.nbytes for one in pieces]


def test_a_tensors_whole_chunks_share_their_kernels(monkeypatch):
    pieces, _ = pieces_of(random_bytes(20 * 65_536, 0), 30_000, 65_536)
    sums = []
    monkeypatch.setattr(torch.Tensor, "sum", lambda *given: sums.append(1) or torch.sum(*given))
    checksums(pieces)
    assert (len(pieces), len(sums)) == (21, 6)  # two each for the first, the last and the rest
