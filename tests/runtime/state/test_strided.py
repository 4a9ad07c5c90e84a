"""The boxes of a ``_StridedShard``, against the shards that torch itself cuts."""

import math
import random
from itertools import product

import pytest
import torch
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from ftrain.runtime.state.tensors.strided import strided_shard


def cut(tensor, placement, ranks, rank):
    if placement.is_replicate():
        return tensor
    return placement._split_tensor(tensor, ranks, with_padding=False)[0][rank]


def assert_is_shard(expected, whole, placements, mesh, coordinate):
    shape, place = strided_shard(tuple(whole.shape), placements, mesh, coordinate)
    assert shape == expected.shape
    found = torch.full(shape, -1)
    for in_shard, box in place.region(shape).parts() if expected.numel() else ():
        found[slices(in_shard)] = whole[slices(box)]
    assert torch.equal(found, expected)


def slices(box):
    return tuple(slice(at, at + size) for at, size in zip(box.origin, box.shape, strict=True))


def numbered(shape):
    return torch.arange(math.prod(shape)).view(shape)


def test_a_strided_placement_beside_any_others():
    chance = random.Random(0)
    for _ in range(150):
        whole = numbered((chance.randint(1, 13), chance.randint(1, 9)))
        others = [Replicate(), Shard(0), Shard(1)]
        placements = chance.choices(others, k=chance.randint(0, 2))
        placements.append(_StridedShard(chance.randrange(2), split_factor=chance.randint(2, 3)))
        chance.shuffle(placements)
        mesh = [chance.randint(1, 3) for _ in placements]
        for coordinate in product(*map(range, mesh)):
            shard = whole
            for placement, ranks, rank in zip(placements, mesh, coordinate, strict=True):
                shard = cut(shard, placement, ranks, rank)
            assert_is_shard(shard, whole, placements, mesh, coordinate)


@pytest.mark.parametrize(("dp", "tp", "groups"), list(product((1, 2, 3), (2, 4), (2, 3))))
def test_fsdp_cuts_the_packed_shard_although_its_placement_comes_first(dp, tp, groups):
    whole = numbered((48, 2))
    packed = _StridedShard(0, split_factor=groups)
    placements = _StridedShard(0, split_factor=tp), packed
    for coordinate in product(range(dp), range(tp)):
        shard = cut(cut(whole, packed, tp, coordinate[1]), Shard(0), dp, coordinate[0])
        assert_is_shard(shard, whole, placements, (dp, tp), coordinate)
