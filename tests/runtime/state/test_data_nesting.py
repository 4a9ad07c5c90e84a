"""What the property test leaves out: workers, refusals, replica groups, runs stored by 0.1.0."""

import gc
import itertools
import os
import random

import pytest
import torch
from data_samples import SIZE, CountingRows, CursorStream, OwnRng, Rows, Stream, generator, weighted
from torch.utils.data import DataLoader, DistributedSampler, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from ftrain import SessionError
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.opening import open_data

pytestmark = pytest.mark.filterwarnings("ignore:.*(set_vital|is an IterableDataset)")


@pytest.fixture(autouse=True)
def same_seed():
    torch.manual_seed(7)


def position(data, state=None, seed=None, **place):
    opened = open_data(data, seed, os.getpid(), **place)
    if state is not None:
        opened.load(decode_tree(encode_tree(state)))
    return opened


def draw(opened, count):
    return [opened.next().tolist() for _ in range(count)]


def prepare(worker):
    dataset = get_worker_info().dataset
    assert type(dataset) is Rows
    dataset.offset = lambda: 100


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"batch_size": None}, {"in_order": False}])
def test_the_script_and_its_workers_see_their_own_objects(options):
    loader = DataLoader(Rows(), num_workers=1, worker_init_fn=prepare, **options)
    before, expected = dict(vars(loader)), [batch.tolist() for batch in loader]
    opened = position(loader)
    assert draw(opened, SIZE) == expected
    assert vars(loader) == before


def test_state_that_workers_would_lose_is_refused():
    with pytest.raises(SessionError, match=r"CursorStream.*StatefulDataLoader"):
        position(DataLoader(CursorStream(), num_workers=1, persistent_workers=True))
    opened = position(DataLoader(CountingRows(), num_workers=1))
    with pytest.raises(SessionError, match=r"CountingRows.*StatefulDataLoader"):
        opened.next()
    opened._iterator._shutdown_workers()  # the traceback refers to the iterator
    del opened
    gc.collect()


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_a_stream_with_a_cursor_reloads_one_batch(kind):
    first, stream = position(kind(CursorStream(), 2)), CursorStream()
    draw(first, 5)
    assert draw(position(kind(stream, 2), first.state()), 1) == [[11, 12]]
    assert stream.loaded == 4


def test_a_stream_that_cannot_be_replayed_says_so():
    class Unseeded(Stream):
        def items(self):
            return [random.SystemRandom().random() for _ in range(SIZE)]

    first = position(DataLoader(Unseeded()))
    draw(first, 3)
    with pytest.warns(UserWarning, match="could not reproduce batch 2 of epoch 0"):
        position(DataLoader(Unseeded()), first.state()).next()


def test_a_generator_continues_across_epochs_and_restarts():
    state, seen = None, []
    for step in range(8):
        opened = position((number for number in itertools.count()), state)
        opened.enter_epoch()
        seen.append(opened.next_in_epoch())
        if step % 3 == 2:
            opened.next_epoch()
        state = opened.state()
    assert seen == list(range(8))


@pytest.mark.parametrize(
    "options",
    [
        lambda: {"shuffle": True},
        lambda: {"shuffle": True, "generator": generator()},
        lambda: {"sampler": weighted()},
        lambda: {"sampler": OwnRng()},
    ],
)
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_plain_pytorchs_order_survives_other_batch_sizes(kind, options):
    expected = [int(sample) for sample in kind(Rows(), **options())]
    state, seen = None, []
    for size in (2, 3, 3, 1, 5):
        torch.manual_seed(7)
        opened = position(kind(Rows(), size, **options()), state)
        seen += opened.next().tolist()
        state = opened.state()
    assert seen == expected


def test_a_new_rank_keeps_its_own_generator():
    def rank(number, world_size, state=None):
        loader = DataLoader(Rows(), 4, sampler=weighted(generator(number)))
        return position(loader, state, rank=number, world_size=world_size)

    first = rank(0, 1)
    draw(first, 1)
    state = first.state()
    assert draw(rank(1, 2, state), 6) == draw(rank(1, 2), 7)[1:]
    assert draw(rank(0, 2, state), 6) == draw(first, 6)


class Shard(CursorStream):
    def __init__(self, group):
        self.group = group

    def items(self):
        return (100 * self.group + item for item in super().items())

    def state_dict(self):
        return {"count": self.count, "group": self.group}

    def load_state_dict(self, state):
        vars(self).update(state)


@pytest.mark.parametrize(
    "make",
    [
        lambda group: DataLoader(Rows(), 3, sampler=weighted(generator(group))),
        lambda group: DataLoader(Rows(), 2, sampler=DistributedSampler(Rows(), 2, group)),
        lambda group: StatefulDataLoader(Shard(group), 3),
        lambda group: (torch.tensor([group, number]) for number in itertools.count()),
    ],
)
@pytest.mark.parametrize(("own", "donors"), [(0, 0), (0, 2), (2, 2), (2, 3), (2, 7)])
def test_a_replica_group_takes_its_donors_position_and_keeps_its_own_data(make, own, donors):
    def member(group, batches, state=None):
        opened = position(make(group), state)
        opened.join_group(group)
        draw(opened, batches)
        return opened

    back = member(1, 0, member(1, own).state())
    back.load_from_peer(member(0, donors).state())
    assert draw(back, 8) == draw(member(1, donors), 8)


# Release 0.1.0 with seed 7 and batches of 3, after batch 1 of epoch 1: its order and what followed.
RELEASED = {
    ("shuffle", 0): (
        {"length": 14, "shuffle": 7699163827997972227},
        [[8, 7, 1], [11, 6, 10], [0, 4]],
    ),
    ("shuffle", 1): (
        {"length": 14, "shuffle": 7699163827997972227},
        [[12, 5, 7], [13, 4, 1], [9, 0]],
    ),
    ("weighted", 0): (None, [[7, 4, 2], [7, 13, 4], [0, 10]]),
    ("weighted", 1): (None, [[8, 12, 10], [10, 10, 4], [11, 13]]),
}


@pytest.mark.slow
@pytest.mark.parametrize(("sampler", "workers"), RELEASED)
def test_an_epoch_that_the_release_began_ends_in_its_order(sampler, workers):
    order, batches = RELEASED[sampler, workers]
    dealt = {"world": 1, "batch": 3, "since": 0, "start": 0, "order": order, "consumed": 6}
    state = {"epoch": 1, "index": 2, "seed": 7, "random": None, "dealt": dealt}
    for batch in batches:
        options = {"shuffle": True} if sampler == "shuffle" else {"sampler": weighted()}
        loader = DataLoader(Rows(), 3, num_workers=workers, **options)
        opened = position(loader, state)
        assert draw(opened, 1) == [batch]
        state = opened.state()
    torch.manual_seed(3)
    following = draw(opened, 5)
    torch.manual_seed(3)
    assert following == [batch.tolist() for batch in DataLoader(Rows(), 3, **options)]
