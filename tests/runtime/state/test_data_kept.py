"""Kept attributes of datasets and samplers, which the loop changes in mid-epoch."""

import itertools
import os
import random

import pytest
import torch
from torch.utils import data

import ftrain
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import kept_attributes
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.user.kept import KEPT

pytestmark = pytest.mark.filterwarnings("ignore:the DataLoader's dataset is an IterableDataset")
STEPS = 30  # an epoch has 12


class Mixture:
    """Each source has a cursor that nothing saves, so a replay needs every earlier weight."""

    def __init__(self, weights=list):
        self.weights, self.rng = weights([0.5, 0.5]), random.Random(0)

    def __iter__(self):
        cursors, weights = [0, 100], self.weights
        for _ in range(24):
            source = int(self.rng.random() > self.read(weights)[0])
            cursors[source] += 1
            yield cursors[source]

    def read(self, first):
        return self.weights


class Stream(Mixture, data.IterableDataset):
    pass


class Holding(Stream):
    def read(self, first):
        return first


class Cursor(Stream):
    count = 0

    def __iter__(self):
        while True:
            self.count += 1
            yield self.count + self.weights[0]

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class Scaled(data.Dataset):
    def __init__(self):
        self.weights = [0.5, 0.5]

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return index + self.weights[0]


def as_dataset(owner, **options):
    return owner, data.DataLoader(owner, 2, **options)


def as_sampler(owner, **options):
    return owner, data.DataLoader(range(200), 2, sampler=owner, **options)


def change(owner, step, in_place):
    if step % 3 != 1:
        return
    new = [(float(owner.weights[0]) + 0.37) % 1, 0.5]
    new = torch.tensor(new) if isinstance(owner.weights, torch.Tensor) else new
    if in_place:
        owner.weights[:] = new
    else:
        owner.weights = new


@pytest.fixture(autouse=True)
def _forget_kept():
    yield
    KEPT.clear()


def check(make, in_place, restarts, opened=None, variable=False):
    owner, loader = make()
    expected = []
    for step, batch in zip(
        range(STEPS), (b for _ in itertools.count() for b in loader), strict=False
    ):
        expected.append(batch.tolist())
        change(owner, step, in_place)
    drawn, saved = [], None
    for first, end in itertools.pairwise([0, *restarts, STEPS]):
        KEPT.clear()
        restarted, new_loader = make()
        position = opened(new_loader) if opened else open_data(new_loader, None, os.getpid())
        weights = restarted.weights
        if variable:
            ftrain.keep(lambda: weights)  # noqa: B023
        else:
            ftrain.keep(restarted, "weights")
        if saved is not None:
            state, kept = decode_tree(saved)
            KEPT.load(kept, torch.device("cpu"))
            position.load(state)
        KEPT.start(resumed=saved is not None)
        for step in range(first, end):
            drawn.append(position.next().tolist())
            change(restarted, step, in_place)
        saved = encode_tree([position.state(), KEPT.state()])
        position.discard(same_epoch=False)
    assert drawn == expected
    assert list(restarted.weights) == list(owner.weights)


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        lambda: as_dataset(Stream()),
        lambda: as_dataset(Stream(torch.tensor)),
        lambda: as_dataset(Holding()),
        lambda: as_dataset(Holding(torch.tensor)),
        lambda: as_dataset(Cursor()),
        lambda: as_dataset(Scaled()),
        lambda: as_sampler(Mixture()),
    ],
)
def test_a_restart_at_any_step_draws_the_same_batches(make, in_place):
    check(make, in_place, range(1, STEPS))


def test_a_kept_variable_that_the_dataset_refers_to():
    check(lambda: as_dataset(Stream()), True, range(1, STEPS), variable=True)


def test_a_sampler_behind_a_frameworks_iterator():
    def opened(loader):
        return WrappedPosition(loader, loader, None, 0, 1, 2)

    check(lambda: as_sampler(Mixture()), False, range(1, STEPS), opened)


@pytest.mark.slow
def test_a_sampler_that_workers_prefetch_from():
    check(lambda: as_sampler(Mixture(), num_workers=1), False, [5, 9, 11, 20])


@pytest.mark.slow
# Python warns of a fork beside pytest's threads, and pytest.warns repeats what it does not match.
@pytest.mark.parametrize("kind", [Stream, Scaled])
def test_workers_get_the_value_of_the_epochs_start(kind):
    with pytest.warns(UserWarning, match="data.dataset.weights of this process"):
        check(lambda: as_dataset(kind(), num_workers=1), False, [8, 20])


def test_too_many_changes_are_reported_and_a_cursor_needs_none(monkeypatch):
    monkeypatch.setattr(kept_attributes, "_CHANGES_MAX", 2)
    with pytest.warns(UserWarning, match="data.dataset.weights has changed too often"):
        check(lambda: as_dataset(Cursor()), False, [20, 25])
