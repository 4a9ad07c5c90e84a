"""The position inside an iterator that prefetches, against a plain loop over that iterator."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.wrapped import WrappedPosition


class Noisy:
    """Its samples draw from the global generator and from one of its own."""

    def __init__(self):
        self.generator, self.loads = torch.Generator().manual_seed(1), []

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.loads.append(index)
        return index + torch.rand(()) / 4 + torch.rand((), generator=self.generator) / 4


class Cursor(torch.utils.data.IterableDataset):
    def __init__(self):
        self.at, self.loads = 0, []

    def __iter__(self):
        while self.at < 40:
            self.at += 1
            self.loads.append(self.at)
            yield self.at
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


class Prefetcher:
    def __init__(self, kind=Noisy, **options):
        self.loader = DataLoader(kind(), 2, **options)

    def __iter__(self):
        batches = iter(self.loader)
        current = next(batches)
        for following in batches:
            yield current
            current = following
        yield current


def position_in(data, rank=0, world_size=1):
    position = WrappedPosition(data, data.loader, None, rank, world_size, 2)
    position.prefetches = True
    return position


def train(batch):
    return (batch + torch.rand(()) / 4).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("done", [1, 3, 4, 5, 19, 20, 21, 37])
@pytest.mark.parametrize("options", [{"shuffle": True}, {"kind": Cursor}])
def test_a_resume_is_exact_and_loads_few_batches(done, options):
    torch.manual_seed(0)
    data = Prefetcher(**options)
    expected = [train(batch) for _ in range(3) for batch in data]

    torch.manual_seed(0)
    position = position_in(Prefetcher(**options))
    found = [train(position.next()) for _ in range(done)]
    saved, random = encode_tree(position.state()), torch.get_rng_state()

    torch.manual_seed(5)
    data = Prefetcher(**options)
    position = position_in(data)
    position.load(decode_tree(saved))
    torch.set_rng_state(random)
    position.open()
    assert len(data.loader.dataset.loads) <= 4 * 2
    assert found + [train(position.next()) for _ in range(60 - done)] == expected


def test_an_epoch_that_the_first_release_began_can_be_saved_again():
    position = position_in(Prefetcher(lambda: range(40)))
    for _ in range(3):
        position.next()
    state = position.state()
    released = {key: state[key] for key in ("epoch", "index", "seed", "dealt")} | {"random": None}

    for expected in ([6, 7], [8, 9]):
        position = position_in(Prefetcher(lambda: range(40)))
        position.load(released)
        assert position.next().tolist() == expected
        released = decode_tree(encode_tree(position.state()))


def test_another_number_of_ranks_continues_at_a_whole_step():
    def opened(rank, world_size):
        sampler = DistributedSampler(range(40), world_size, rank)
        sampler.set_epoch(3)
        position = position_in(Prefetcher(sampler=sampler), rank, world_size)
        position.sets_epoch, position.multiple = False, 4
        return position

    before = opened(0, 2)
    for _ in range(3):  # 12 samples on both ranks
        before.next()
    after = opened(0, 1)
    with pytest.warns(UserWarning, match="repeats 4 samples.*nearest whole step"):
        after.load(decode_tree(encode_tree(before.state())))
    assert after.offset == 4
    order = list(after.data.loader.sampler)
    assert [int(one) for _ in range(16) for one in after.next_in_epoch()] == order[8:]


class Augmented:
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.rand(())


@pytest.mark.slow
def test_workers_draw_new_numbers_on_more_ranks():
    def opened(world_size):
        sampler = DistributedSampler(range(16), world_size, 0)
        return position_in(Prefetcher(Augmented, sampler=sampler, num_workers=1), 0, world_size)

    before = opened(1)
    numbers = [before.next() for _ in range(4)]
    after = opened(2)
    after.load(decode_tree(encode_tree(before.state())))
    numbers += [after.next() for _ in range(2)]
    for position in before, after:
        position.discard(same_epoch=False)
    assert len(set(torch.cat(numbers).tolist())) == 12


def test_a_resize_at_a_whole_step_says_nothing():
    def opened(world_size):
        sampler = DistributedSampler(range(40), world_size, 0)
        return position_in(Prefetcher(sampler=sampler), 0, world_size)

    before, after = opened(2), opened(1)
    for _ in range(3):
        before.next()
    after.load(decode_tree(encode_tree(before.state())))
    assert after.offset == 6


class Listed(torch.utils.data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


@pytest.mark.parametrize("kind", [list, Listed])
def test_data_that_the_script_splits_starts_again(kind):
    def opened(world_size):
        loader = DataLoader(kind(range(40 // world_size)), 2)
        return WrappedPosition(loader, loader, None, 0, world_size, 2)

    before, after = opened(1), opened(2)
    for _ in range(3):
        before.next()
    with pytest.warns(UserWarning, match="repeats up to 6 samples, and leaves out none"):
        after.load(decode_tree(encode_tree(before.state())))
    assert after.offset == 0
    assert [int(one) for _ in range(10) for one in after.next_in_epoch()] == list(range(20))


def test_a_state_of_an_earlier_release_is_not_taken_for_exact():
    def opened(world_size):
        loader = DataLoader(range(40 // world_size), 2)
        return WrappedPosition(loader, loader, None, 0, world_size, 2)

    before = opened(2)
    before.next()
    state = before.state()
    del state["drawing"]
    with pytest.warns(UserWarning, match="may be drawn again or be left out: up to 4"):
        opened(1).load(decode_tree(encode_tree(state)))
