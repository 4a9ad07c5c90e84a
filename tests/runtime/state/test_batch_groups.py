"""The ranks that share a batch are found from torch's own layouts, and their batch counts once."""

import pytest
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, DistributedSampler

from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.seeding.batch_groups import BatchGroup, batch_group_of

pytestmark = pytest.mark.slow
RANK, WORLD_SIZE = 5, 8


@pytest.fixture
def model():
    dist.init_process_group("fake", rank=RANK, world_size=WORLD_SIZE, store=FakeStore())
    yield nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    dist.destroy_process_group()


def mesh_of(**sizes):
    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def split(model, mesh):
    parallelize_module(model[0], mesh, ColwiseParallel(), src_data_rank=None)


@pytest.mark.parametrize(
    ("sizes", "sharded", "expected"),
    [
        ({"dp": 8}, (), BatchGroup(5)),
        ({"dp": 8}, ("dp",), BatchGroup(5)),
        ({"copies": 2, "dp": 4}, ("copies", "dp"), BatchGroup(5)),
        ({"dp": 8, "tp": 1}, ("dp",), BatchGroup(5)),
        ({"tp": 8}, (), BatchGroup(0, 8)),
        ({"dp": 2, "tp": 4}, (), BatchGroup(1, 4)),
        ({"dp": 4, "tp": 2}, ("dp",), BatchGroup(2, 2)),
        ({"dp": 1, "tp": 8}, ("dp",), BatchGroup(0, 8)),
        ({"copies": 2, "dp": 2, "tp": 2}, ("copies", "dp"), BatchGroup(2, 2)),
        ({"tp": 2, "dp": 4}, (), BatchGroup(1, 2, 4)),
    ],
)
def test_the_group_follows_the_meshes(model, sizes, sharded, expected):
    mesh = mesh_of(**sizes)
    if "tp" in sizes:
        split(model, mesh["tp"])
    if sharded:
        fully_shard(model, mesh=mesh[sharded])
    assert batch_group_of([model], RANK, WORLD_SIZE) == expected


def test_expert_parallel_ranks_do_not_share_a_batch(model):
    experts = mesh_of(dp=2, ep=4)
    split(model, experts["ep"])
    fully_shard(model[0], mesh=experts["dp"])
    fully_shard(model, mesh=mesh_of(all=8))
    assert batch_group_of([model], RANK, WORLD_SIZE) == BatchGroup(RANK)


@pytest.mark.parametrize(
    ("shards", "groups", "samples"), [(1, 1, 3), (1, 2, 6), (2, 2, 6), (4, 2, 12)]
)
def test_a_groups_batch_counts_once(shards, groups, samples):
    loader = DataLoader(range(99), 3, sampler=DistributedSampler(range(99), shards, 0))
    assert open_data(loader, None, 0, world_size=4).global_batch(groups) == samples
