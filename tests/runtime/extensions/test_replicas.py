"""Gradients in buckets, and samples that are leased to replica groups which come and go."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from ftrain.comms.errors import PeerLostError
from ftrain.runtime.extensions.replicas.buckets import Bucket, make_buckets
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.member import FleetMember
from ftrain.runtime.extensions.replicas.place import matching_settings_of
from ftrain.runtime.state.data.loader_position import LoaderPosition
from ftrain.runtime.step.batch import Batch

SAMPLES, BATCH = 97, 3


def parameters(*sizes: int, dtype: torch.dtype = torch.float32) -> list[torch.Tensor]:
    return [torch.randn(size, dtype=dtype).requires_grad_() for size in sizes]


def test_buckets_hold_every_parameter_once_last_ones_first() -> None:
    tensors = parameters(1000, 10, 2000, 5)
    frozen = torch.zeros(7)
    buckets = make_buckets([*tensors, frozen], 2, bucket_bytes=8100)
    held = [parameter for bucket in buckets for parameter in bucket.parameters]
    assert [id(parameter) for parameter in held] == [id(tensor) for tensor in reversed(tensors)]
    assert len(buckets) == 2
    assert [bucket.metadata.numel() for bucket in buckets] == [0, 2 + 4]


def test_words_travel_in_a_bucket_of_their_own_where_the_last_one_is_of_half_precision() -> None:
    buckets = make_buckets(parameters(4, 4, dtype=torch.bfloat16), 2)
    assert [len(bucket.parameters) for bucket in buckets] == [2, 0]
    assert buckets[-1].flat.dtype is torch.float32
    assert buckets[-1].metadata.numel() == 2 + 2


def test_an_average_leaves_gradients_alone_until_it_is_known() -> None:
    first, second, third = parameters(3, 4, 2)
    first.grad, second.grad = torch.full((3,), 6.0), None
    bucket = Bucket([first, second, third])
    for _ in range(2):  # an average that was undone is packed again
        bucket.pack({})
        assert bucket.flat.tolist() == [6.0] * 3 + [0.0] * 6
        bucket.flat.fill_(8.0)  # what others added
        assert first.grad.tolist() == [6.0] * 3
    bucket.unpack(4, [True, True, False])
    assert first.grad.tolist() == [2.0] * 3
    assert second.grad is not None
    assert second.grad.tolist() == [2.0] * 4  # another one had a gradient
    assert third.grad is None  # nobody had


def test_ranks_that_do_not_meet_leave_nothing_open() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)  # type: ignore[attr-defined]
    store.set("ftrain/fleet/address1", "127.0.0.1:1")  # where nobody is
    place = FleetPlace(
        "127.0.0.1:1", "run", bytes(32), group=0, ranks=2, store=f"127.0.0.1:{store.port}"
    )
    with pytest.raises(PeerLostError):
        FleetMember(place, parameters(3))


class Groups:
    """Replica groups that draw samples, each as its own Session would have it."""

    def __init__(self, shuffle: bool, drop_last: bool) -> None:
        self.shuffle, self.drop_last = shuffle, drop_last
        self.positions: dict[int, LoaderPosition] = {}
        self.members: tuple[int, ...] = ()  # who took part in the newest average

    def position(self) -> LoaderPosition:
        loader = DataLoader(
            TensorDataset(torch.arange(SAMPLES)),
            batch_size=BATCH,
            shuffle=self.shuffle,
            drop_last=self.drop_last,
        )
        return LoaderPosition(loader, 11, 0)

    def come(self, group: int) -> None:
        fresh = self.position()
        if self.positions:
            fresh.load(next(iter(self.positions.values())).state())
        self.positions[group] = fresh

    def step(self, lost: set[int]) -> tuple[int, list[int]]:
        """Epoch and samples averaged; ``lost`` were there at the beginning, and not at the end."""
        before = self.members or tuple(self.positions)
        drawn: dict[int, list[int]] = {}
        epoch = -1
        for group, position in self.positions.items():  # who has come since draws in vain
            place = before.index(group) if group in before else 0
            position.shard_batches(len(before), place, len(before))
            drawn[group] = position.next()[0].tolist()
            epoch = position.epoch
        for group in lost:
            del self.positions[group]
        gone = tuple((n, 0) for n, group in enumerate(before) if group not in self.positions)
        if gone:
            for position in self.positions.values():
                assert position.give_back(gone)
        self.members = tuple(self.positions)
        return epoch, [s for group in before if group in self.positions for s in drawn[group]]


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.parametrize("drop_last", [True, False])
def test_every_sample_of_an_epoch_is_averaged_once_whoever_comes_and_goes(
    shuffle: bool, drop_last: bool
) -> None:
    for seed in range(25):
        rng = random.Random(seed)
        groups = Groups(shuffle, drop_last)
        next_group = rng.randint(1, 4)
        for group in range(next_group):
            groups.come(group)
        taken: Counter[int] = Counter()
        largest = 1
        while True:
            present = list(groups.positions)
            lost = {rng.choice(present)} if len(present) > 1 and rng.random() < 0.15 else set()
            largest = max(largest, len(present))
            epoch, samples = groups.step(lost)
            if epoch > 0:
                break
            taken.update(samples)
            if rng.random() < 0.15 and len(groups.positions) < 5:
                groups.come(next_group)
                next_group += 1
        rest = (largest + 1) * BATCH  # made to divide at the end
        if drop_last:
            assert max(taken.values()) == 1
            assert len(taken) > SAMPLES - rest
        else:
            assert len(taken) == SAMPLES, f"seed {seed}: {SAMPLES - len(taken)} were left out"
            assert sum(taken.values()) < SAMPLES + 2 * rest


def test_two_groups_draw_apart_and_in_the_same_order_as_one() -> None:
    groups = Groups(shuffle=True, drop_last=True)
    groups.come(0)
    _, alone = groups.step(set())
    both = Groups(shuffle=True, drop_last=True)
    both.come(0)
    both.come(1)
    _, first = both.step(set())
    assert first[:BATCH] == alone
    assert len(set(first)) == 2 * BATCH


def test_many_optimizers_are_told_in_few_words() -> None:
    tensors = parameters(*[1] * 200)
    optimizers = {str(n): torch.optim.AdamW([one]) for n, one in enumerate(tensors)}
    settings = dict(matching_settings_of(Batch(), optimizers, tensors, {}))
    assert settings["the optimizer"] == "200 AdamW"


def test_groups_that_would_shard_another_epoch_are_found() -> None:
    found = Groups(shuffle=True, drop_last=False).position().matching_settings()
    assert found == {"the batch size": BATCH, "the number of samples": SAMPLES}
