"""The random numbers in a loader's workers, against those of a plain DataLoader."""

import itertools
import os
import random
import time
from functools import partial

import numpy as np
import pytest
import torch
from augmented_data import (
    BATCHES,
    GENERATORS,
    KINDS,
    Augmented,
    draw,
    end_workers,
    make_data,
    open_position,
    restore,
    save,
    seed_by,
)
from seeded_ranks import GLOBAL_SEEDERS, Layout, Rank, partition, run_ranks
from torch.utils.data import DistributedSampler, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from ftrain.runtime.state.random_state import seed_everything

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*is an IterableDataset"),
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
    pytest.mark.filterwarnings("ignore:.set_vital. is deprecated"),
    pytest.mark.filterwarnings("error:.*could not reproduce"),
]
LIFETIMES = (False, True)  # whether the workers are persistent
CARRIED = ("session", "trainer")


def cases(names, every, *chosen):
    """Each case forks many workers, so only the ``chosen`` ones are in CI, and the others soak."""
    every = list(every)
    assert set(chosen) <= set(every)
    slow, soak = pytest.mark.slow, pytest.mark.soak
    listed = [pytest.param(*case, marks=slow if case in chosen else soak) for case in every]
    return pytest.mark.parametrize(names, listed)


@pytest.fixture(autouse=True)
def no_workers_left():
    yield
    end_workers()


def seed_one(generator, number, worker):
    if generator == "own":
        get_worker_info().dataset.rng = np.random.default_rng([number, worker])
    else:
        GLOBAL_SEEDERS[generator](100 * number + worker)


def seed_from_the_clock(worker):
    seed_by(time.time_ns() + os.getpid(), worker)


def as_trainer(rank):
    from transformers.trainer_utils import seed_worker

    return {"worker_init_fn": partial(seed_worker, num_workers=2, rank=rank)}


def as_lightning(rank):
    from lightning.fabric.utilities.seed import pl_worker_init_function

    return {"worker_init_fn": partial(pl_worker_init_function, rank=rank)}


def in_the_rank(rank):
    seed_everything(rank)
    return {}


def numpy_in_the_rank(rank):
    np.random.seed(rank)  # torch seeds the workers' NumPy from its own generator
    return {}


def with_generator(seed):
    return {"generator": torch.Generator().manual_seed(seed)}


def generator_despite_the_rank(rank):
    return in_the_rank(rank) | with_generator(5)


# Each is called after all ranks have set one seed, and returns the loader's options.
HABITS = {
    "one seed": lambda rank: {},
    "in the rank": in_the_rank,
    "numpy in the rank": numpy_in_the_rank,
    "generator": with_generator,
    "one generator": generator_despite_the_rank,
    "worker_init_fn": lambda rank: {"worker_init_fn": partial(seed_by, rank)},
    "tensor parallel": lambda rank: {"worker_init_fn": partial(seed_by, rank // 2)},
    "trainer": as_trainer,
    "lightning": as_lightning,
    **{
        f"only {name}": lambda rank, name=name: {"worker_init_fn": partial(seed_one, name, rank)}
        for name in GENERATORS
    },
}


def script(kind, habit, rank=0, **options):
    seed_everything(0)
    return make_data(kind, **HABITS[habit](rank) | options)


def plain(data, count):
    return list(itertools.islice((batch for _ in itertools.count() for batch in data), count))


def alike(ranks):
    """For each batch and generator, the sets of ranks that have drawn one number."""
    return [
        list(map(partition, zip(*batches, strict=True))) for batches in zip(*ranks, strict=True)
    ]


def is_new(before, after):
    """Whether the global generators have drawn no number twice."""
    numbers = [number for batch in before + after for number in batch[:3]]
    return len(set(numbers)) == len(numbers)


@cases(
    "habit, kind, persistent",
    itertools.product(HABITS, CARRIED, LIFETIMES),
    ("worker_init_fn", "session", False),
    ("only numpy", "session", True),
    ("generator", "session", True),
    ("tensor parallel", "trainer", False),
    ("trainer", "trainer", True),
    ("lightning", "trainer", True),
)
def test_a_map_style_loader_draws_the_numbers_of_plain_pytorch(habit, kind, persistent):
    make = partial(script, kind, habit, 3, shuffle=True, persistent_workers=persistent)
    expected = plain(make(), 2 * BATCHES)
    assert draw(open_position(kind, make(), None, 3, 4), 2 * BATCHES) == expected


@cases(
    "kind, habit",
    [
        *itertools.product(["stream"], ["one seed", "generator", "tensor parallel"]),
        *itertools.product(["wrapper"], [f"only {name}" for name in GENERATORS]),
    ],
    ("stream", "tensor parallel"),
    ("wrapper", "only own"),
)
def test_persistent_workers_that_are_replayed_are_alike_as_in_plain_pytorch(kind, habit):
    make = partial(script, kind, habit, persistent_workers=True)
    expected = [plain(make(rank), 3 * BATCHES) for rank in range(3)]
    found = [draw(open_position(kind, make(rank), None, rank, 3), 3 * BATCHES) for rank in range(3)]
    assert found[2][:BATCHES] == expected[2][:BATCHES]
    assert alike(found) == alike(expected)
    assert is_new([], found[2])


@pytest.mark.parametrize("kind", CARRIED)
def test_without_workers_the_ranks_generators_draw(kind):
    expected = plain(script(kind, "in the rank", 1, workers=0), 2 * BATCHES)
    position = open_position(kind, script(kind, "in the rank", 1, workers=0), None, 1, 2)
    assert draw(position, 2 * BATCHES) == expected


@pytest.mark.slow
def test_the_ranks_of_an_unseeded_script_differ():
    found = []
    for rank in range(2):
        torch.seed()
        found.append(draw(open_position("session", make_data("session"), None, rank, 2), 3))
    assert is_new(*found)


@pytest.mark.slow
@pytest.mark.parametrize("by_rank", [False, True])
def test_a_sessions_seed_replaces_the_ranks_own_but_not_the_worker_init_fn(by_rank):
    found = []
    for rank in range(2):
        seed_everything(rank)
        data = make_data("session", worker_init_fn=partial(seed_by, rank * by_rank))
        found.append(draw(open_position("session", data, 7, rank, 2), BATCHES + 2))
    assert is_new(*found) if by_rank else found[0] == found[1]


@cases(
    "kind, persistent",
    itertools.product([*KINDS, "stateful"], LIFETIMES),
    ("session", True),
    ("trainer", True),
)
def test_a_run_that_restarts_again_and_again_draws_the_same_numbers(kind, persistent):
    options = {"loader": StatefulDataLoader} if kind == "stateful" else {}
    options |= {"workers": 3, "persistent_workers": persistent, "shuffle": kind != "stream"}

    def opened():
        return open_position(kind, script(kind, "worker_init_fn", 1, **options), None, 1, 2)

    expected, found, position = draw(opened(), 3 * BATCHES), [], opened()
    # Before each worker has had a batch, after that, and at both sides of an epoch's end.
    for done in (1, 2, 5, BATCHES, BATCHES + 1, 2 * BATCHES - 1, 2 * BATCHES):
        found += draw(position, done - len(found))
        if done == 2 * BATCHES:
            with pytest.raises(StopIteration):
                position.next_in_epoch()
            position.next_epoch()
        saved = save(position)
        position = restore(opened(), saved)
    assert found + draw(position, BATCHES) == expected


@cases("method", [("forkserver",), ("spawn",)], ("forkserver",))
def test_workers_that_are_not_forked_continue_the_plain_numbers(method):
    make = partial(script, "session", "worker_init_fn", 1)
    expected = plain(make(), BATCHES)
    position = open_position("session", make())
    found, saved = draw(position, 1), save(position)
    position = restore(open_position("session", make(multiprocessing_context=method)), saved)
    assert found + draw(position, BATCHES - 1) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "loaded_again"), [("session", 0), ("trainer", 4)])
def test_a_resume_loads_no_more_batches_later_in_the_epoch(kind, loaded_again, monkeypatch):
    monkeypatch.setattr(Augmented, "__len__", lambda _: 50)
    expected = plain(script(kind, "one seed"), 50)
    position = open_position(kind, script(kind, "one seed"))
    found, saved = draw(position, 40), save(position)
    data = script(kind, "one seed")
    assert found + draw(restore(open_position(kind, data), saved), 10) == expected
    assert getattr(data, "loader", data).dataset.loads.sum() == 10 + loaded_again


@cases("kind, persistent", itertools.product(CARRIED, LIFETIMES), ("trainer", False))
def test_a_rollback_in_the_same_process_repeats_the_numbers(kind, persistent):
    position = open_position(kind, script(kind, "worker_init_fn", persistent_workers=persistent))
    for _ in range(2):
        draw(position, 1)
        saved, expected = save(position), draw(position, BATCHES)
        position.discard(same_epoch=False)
        assert draw(restore(position, saved), BATCHES) == expected


@pytest.mark.slow
def test_persistent_workers_resume_in_epochs_that_end_before_each_has_had_a_batch():
    def run(restart):
        make = partial(script, "session", "one seed", workers=3, persistent_workers=True)
        position = open_position("session", make())
        found = draw(position, 1)
        if restart:
            saved = save(position)
            position = restore(open_position("session", make()), saved)
        found += draw(position, 1)
        position.next_epoch()
        return found + draw(position, BATCHES)

    assert run(restart=True) == run(restart=False)
    assert is_new([], run(restart=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "persistent", "done", "exact"),
    [
        ("session", False, 3, BATCHES - 3),  # the next epoch's workers read the clock again
        ("trainer", False, 2, BATCHES - 2),
        ("session", True, 3, 2 * BATCHES),
        ("stream", True, BATCHES + 3, 2 * BATCHES),
    ],
)
def test_workers_that_are_seeded_from_the_clock_continue(kind, persistent, done, exact):
    options = {"worker_init_fn": seed_from_the_clock, "persistent_workers": persistent}
    position = open_position(kind, make_data(kind, **options))
    draw(position, done)
    saved, expected = save(position), draw(position, exact)
    assert draw(restore(open_position(kind, make_data(kind, **options)), saved), exact) == expected


@cases("kind", zip(CARRIED), ("trainer",))
def test_another_number_of_workers_draws_new_numbers_and_resumes_exactly(kind):
    def resumed(saved):
        return restore(open_position(kind, script(kind, "one seed", workers=3)), saved)

    position = open_position(kind, script(kind, "one seed"))
    before = draw(position, 3)
    position = resumed(save(position))
    after = draw(position, 1)
    saved, expected = save(position), draw(position, 3)
    assert is_new(before, after + expected)
    assert draw(resumed(saved), 3) == expected


def run_job(kind, habit, layout, saved, count, **options):
    def train(rank, distribute):
        sampler = DistributedSampler(range(BATCHES * 4), layout.world_size, rank)
        order = {} if kind == "stream" else {"sampler": sampler}
        data = script(kind, habit, rank, workers=1, **order | options)
        one = Rank(rank, layout, partial(open_position, kind, data, None))
        one.start(saved, distribute)
        drawn = [one.next() for _ in range(count)], one.save()
        one.run.data.discard(same_epoch=False)  # workers die with the thread that started them
        return drawn

    return zip(*run_ranks(layout.world_size, train), strict=True)


@cases(
    "habit, persistent, kind",
    itertools.product(
        ["one seed", "in the rank", "generator", "one generator", "tensor parallel", "only numpy"],
        LIFETIMES,
        CARRIED,
    ),
    ("generator", False, "session"),
    ("tensor parallel", True, "trainer"),
)
def test_after_a_resize_the_ranks_are_alike_as_in_plain_pytorch(habit, persistent, kind):
    run = partial(run_job, kind, habit, persistent_workers=persistent)
    before, saved = run(Layout(2), [], 10)
    after, _ = run(Layout(4), saved, 3)  # two batches are left of the epoch
    expected = [plain(script(kind, habit, rank, workers=1), 3) for rank in range(4)]
    assert alike(after) == alike(expected)
    assert all(is_new(old, new[:2]) for old in before for new in after)


@pytest.mark.filterwarnings("ignore:samples of this epoch may be drawn again")
@cases("habit", [("numpy in the rank",), ("only python",)], ("numpy in the rank",))
def test_after_a_resize_a_streams_persistent_workers_are_alike_as_in_plain_pytorch(habit):
    run = partial(run_job, "stream", habit, persistent_workers=True)
    _, saved = run(Layout(2), [], BATCHES + 2)
    after, _ = run(Layout(3), saved, 3)
    expected = [plain(script("stream", habit, rank, workers=1), 3) for rank in range(3)]
    assert alike(after) == alike(expected)


def in_group(group):
    seed_everything(0)
    sampler = DistributedSampler(range(4 * BATCHES), 1, 0)
    position = open_position("session", make_data("session", sampler=sampler))
    position.join_group(group)
    position.shard_batches(2, group, 2)
    return position


@pytest.mark.slow
def test_replica_groups_draw_different_numbers_also_from_a_peers_position():
    first, second = in_group(0), in_group(1)
    drawn = draw(first, 3) + draw(second, 1)
    second.load_from_peer(first.state())
    assert is_new(drawn, draw(first, 2 * BATCHES) + draw(second, 2 * BATCHES))


@pytest.mark.slow
def test_a_replica_group_that_has_restored_the_peers_step_keeps_its_own_numbers():
    first, second = in_group(0), in_group(1)
    draw(first, 3), draw(second, 3)
    saved, expected = save(second), draw(second, 3)
    second = restore(in_group(1), saved)
    second.load_from_peer(first.state())
    assert draw(second, 3) == expected


class Unsteady(Augmented):
    def __getitem__(self, index):
        drawn = super().__getitem__(index)
        if index == 2:
            raise ValueError(random.random())
        return drawn


@pytest.mark.slow
@pytest.mark.parametrize("kind", CARRIED)
def test_the_numbers_continue_after_a_batch_that_failed(kind, monkeypatch):
    monkeypatch.setattr("augmented_data.Augmented", Unsteady)
    batches = iter(script("session", "one seed"))
    expected = [next(batches), next(batches)]
    with pytest.raises(ValueError, match="worker"):
        next(batches)
    expected += batches

    position = open_position(kind, script(kind, "one seed"))
    found = draw(position, 2)
    with pytest.raises(ValueError, match="worker"):
        position.next()
    assert position.pass_failed_batch()
    saved = save(position)
    assert found + list(iter(position.next_in_epoch, None)) == expected
    position = restore(open_position(kind, script(kind, "one seed")), saved)
    assert found + draw(position, BATCHES - 3) == expected
