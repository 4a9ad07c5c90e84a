"""A resize in the middle of an epoch over data that the script splits by rank."""

import random
import re
from collections import Counter
from itertools import islice

import numpy as np
import pytest
import torch
from resized_ranks import Job
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Sampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    get_worker_info,
)

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import replay

ROWS = 240
ALL = list(range(ROWS))


class Computed(Dataset):
    """It holds nothing that tells its samples."""

    def __init__(self, first=0, step=1, length=ROWS):
        self.first, self.step, self.length = first, step, length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.first + index * self.step


class Columns(Dataset):
    def __init__(self, ids):
        self.columns = {"id": np.array(ids), "label": [0] * len(ids)}

    def __len__(self):
        return len(self.columns["id"])

    def __getitem__(self, index):
        return self.columns["id"][index]


def part(rank, world, rows=ROWS):
    return slice(rows * rank // world, rows * (rank + 1) // world)


SHUFFLED = random.Random(0).sample(ALL, ROWS)
SPLITS = {
    "subset": lambda r, w: Subset(Computed(), range(r, ROWS, w)),
    "subset if several": lambda r, w: Subset(ALL, range(r, ROWS, w)) if w > 1 else ALL,
    "subset of a permutation": lambda r, w: Subset(Computed(), SHUFFLED[r::w]),
    "list": lambda r, w: ALL[r::w],
    "contiguous list": lambda r, w: ALL[part(r, w)],
    "tensor": lambda r, w: torch.arange(ROWS).chunk(w)[r],
    "columns": lambda r, w: Columns(ALL[r::w]),
}


def loaders(split, **options):
    return lambda rank, world: DataLoader(split(rank, world), 4, **options)


def announced(job):
    """The number of repeated samples in each warning."""
    found = [re.match(r"this epoch repeats (?:up to )?(\d+) sample", one) for one in job.warnings]
    return [int(one[1]) for one in found]


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("split", SPLITS)
def test_a_single_rank_uses_each_remaining_sample_once(split, shuffle):
    job = Job(loaders(SPLITS[split], shuffle=shuffle), 3).run(7).restart(1)
    assert sorted(job.finish()) == ALL
    assert job.warnings == job.notes == []
    assert sorted(job.finish()) == ALL


@pytest.mark.slow
@pytest.mark.parametrize("worlds", [(2, 1, 3), (1, 4, 2), (4, 3, 5, 2)])
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("split", SPLITS)
def test_no_sample_is_lost_and_the_repeated_ones_are_counted(split, shuffle, worlds):
    job = Job(loaders(SPLITS[split], shuffle=shuffle), worlds[0]).run(5)
    for world in worlds[1:-1]:
        job.restart(world).run(2).restart().run(1)
    drawn, job.warnings = len(job.seen), []
    unused = ROWS - len(set(job.seen))
    seen = job.restart(worlds[-1]).finish()
    assert set(seen) == set(ALL)
    assert len(seen) - drawn - unused == sum(announced(job))
    assert len(seen) - drawn <= ROWS
    assert job.notes == []


def test_strided_shards_in_order_continue_exactly_at_every_size():
    job = Job(loaders(SPLITS["subset"]), 2).run(6).restart(1).run(3).restart(3)
    assert sorted(job.finish()) == ALL
    assert job.warnings == job.notes == []


@pytest.mark.parametrize("steps", [0, 3, 15])
def test_a_restart_after_the_resize_changes_nothing(steps):
    job = Job(loaders(SPLITS["contiguous list"], shuffle=True), 2).run(9).restart(3).run(steps)
    saved, job.seen, job.warnings = job.saved(), [], []
    assert job.finish() == job.restart(saved=saved).finish()
    assert job.warnings == job.notes == []


def test_a_second_resize_before_any_step_and_another_batch_size():
    job = Job(loaders(SPLITS["contiguous list"], shuffle=True), 2).run(9).restart(3).restart(1)
    job.run(2).make = lambda rank, world: DataLoader(ALL, 7, shuffle=True)
    assert sorted(job.restart().finish()) == ALL


def test_shards_of_unequal_length_get_equally_many_steps():
    job = Job(lambda r, w: DataLoader(ALL[:230][r::w], 1), 2).run(10).restart(3)
    assert set(job.finish()) == set(ALL[:230])
    assert job.notes == []


def test_large_shards_are_handled_in_chunks():
    def make(rank, world):
        return DataLoader(range(90_000)[part(rank, world, 90_000)], 5000, shuffle=True)

    job = Job(make, 2).run(4).restart(1).run(5).restart().run(1).restart(3).restart(1)
    assert sorted(job.finish()) == list(range(90_000))


def test_ranks_that_share_a_shard_keep_sharing_it():
    def make(rank, world):
        generator = torch.Generator().manual_seed(0)
        return DataLoader(ALL[rank // 2 :: world // 2], 4, shuffle=True, generator=generator)

    job = Job(make, 4).run(5).restart(2)
    assert Counter(job.finish()) == dict.fromkeys(ALL, 2)
    assert job.warnings == job.notes == []


def test_a_list_of_batches_continues_exactly():
    batches = [ALL[start : start + 4] for start in range(0, ROWS, 4)]
    job = Job(lambda r, w: batches[part(r, w, 60)], 2).run(7).restart(1).run(2).restart()
    assert sorted(job.finish()) == ALL
    assert job.warnings == job.notes == []


@pytest.mark.slow
def test_workers_load_the_remaining_samples():
    make = loaders(SPLITS["tensor"], shuffle=True, num_workers=2, persistent_workers=True)
    job = Job(make, 2).run(7).restart(1).run(4).restart()
    assert sorted(job.finish()) == sorted(job.finish()) == ALL


UNKNOWN = {
    "computed": loaders(lambda r, w: Computed(r, w, ROWS // w)),
    "files": loaders(lambda r, w: [i for i in ALL if i // 20 % w == r], shuffle=True),
    "sampler": lambda r, w: DataLoader(ALL, 4, sampler=SubsetRandomSampler(ALL[r::w])),
}


@pytest.mark.parametrize("world", [1, 3])
@pytest.mark.parametrize("kind", UNKNOWN)
def test_an_unknown_split_starts_the_epoch_again(kind, world):
    job = Job(UNKNOWN[kind], 2).run(5).restart(world).run(2).restart()
    assert sorted(job.finish()[40:]) == ALL
    assert announced(job) == [40]
    assert "the script splits its dataset by rank" in job.warnings[0]
    assert job.notes == []


def test_a_state_of_an_earlier_release_starts_the_epoch_again():
    job = Job(loaders(SPLITS["list"]), 2).run(5)
    saved = [decode_tree(one) for one in job.saved()]
    for one in saved:
        del one["dataset"]["shard"], one["data"]["split"], one["data"]["remainder"]
        del one["data"]["dealt"]["wraps"]
    assert sorted(job.restart(1, [encode_tree(one) for one in saved]).finish()[40:]) == ALL
    assert announced(job) == [40]
    assert job.notes == []


@pytest.mark.parametrize("make", [loaders(SPLITS["list"]), UNKNOWN["files"]])
def test_a_resize_at_the_end_of_an_epoch_repeats_nothing(make):
    job = Job(make, 2).run(30).restart(3)
    assert sorted(job.finish()) == ALL
    assert sorted(job.restart(1).finish()) == ALL
    assert job.warnings == []


def test_a_dataset_that_has_grown_is_still_reported():
    job = Job(loaders(SPLITS["list"]), 2).run(5)
    job.make = loaders(lambda r, w: list(range(300))[r::w])
    assert sorted(job.restart(1).finish()) == list(range(300))
    said = "has changed: all ranks together have 300 samples, and had 240"
    assert [said in one for one in job.notes] == [True]


@pytest.mark.parametrize("steps", [0, 5])
def test_as_many_other_samples_are_still_reported(steps):
    job = Job(loaders(SPLITS["list"]), 2).run(steps)
    job.make = loaders(lambda r, w: list(range(1000, 1240))[r::w])
    assert set(job.restart(3).finish()) >= set(range(1000, 1240))
    assert ["or are other ones" in one for one in job.notes + job.warnings] == [True]


def test_a_whole_dataset_that_has_halved_is_not_taken_for_a_shard():
    job = Job(loaders(lambda r, w: ALL[: ROWS // w]), 1).run(5).restart(2)
    assert ["has changed: it has 120 samples, and had 240" in one for one in job.notes] == [True]


@pytest.mark.parametrize(("world", "lost"), [(1, 60), (3, 20)])
def test_ranks_with_datasets_of_their_own_go_on_and_count_the_loss(world, lost):
    job = Job(loaders(lambda r, w: ALL[80 * r : 80 * r + 80]), 2).run(5).restart(world)
    assert len(set(job.finish())) == 80 * max(2, world) - lost
    assert [one.split(":")[0] for one in job.warnings] == [
        f"{lost} samples of this epoch are left out"
    ]


def test_a_distributed_sampler_is_resharded_as_without_a_split():
    def make(rank, world):
        data = TensorDataset(torch.arange(ROWS), torch.randn(ROWS))  # differs between the ranks
        sampler = DistributedSampler(data, world, rank)
        return DataLoader(data, 4, sampler=sampler, collate_fn=lambda rows: [r[0] for r in rows])

    job = Job(make, 2).run(6).restart(1).run(3).restart(3)
    assert sorted(job.finish()) == ALL
    assert job.warnings == []


class Stream(IterableDataset):
    def __init__(self, select):
        self.select = select

    def __iter__(self):
        worker = get_worker_info()
        ids = self.select()
        return iter(ids[worker.id :: worker.num_workers] if worker else ids)


class Own(Sampler):
    def __init__(self, select):
        self.select = select

    def __iter__(self):
        return iter(self.select())


def stream(select, **options):
    return lambda r, w: DataLoader(Stream(lambda: select(r, w)), 4, **options)


def sampler(select):
    return lambda r, w: DataLoader(ALL, 4, sampler=Own(lambda: select(r, w)))


def by_sample(rank, world):
    return SHUFFLED[rank::world]


def by_batch(rank, world):
    return [one for index, one in enumerate(SHUFFLED) if index // 4 % world == rank]


def by_file(rank, world):
    return [one for one in ALL if one // 20 % world == rank]


@pytest.mark.parametrize("select", [by_sample, by_batch])
@pytest.mark.parametrize("data", [stream, sampler])
def test_ranks_that_take_turns_continue_after_the_used_samples(data, select):
    job = Job(data(select), 2).run(6).restart(1).run(2).restart().run(1).restart(3)
    assert sorted(job.finish()) == ALL
    assert job.warnings == job.notes == []


def test_samples_that_fill_no_step_are_repeated_and_counted():
    job = Job(stream(by_sample), 2).run(5).restart(3)
    assert sorted(job.finish()) == sorted(ALL + SHUFFLED[36:40])
    assert announced(job) == [4]


def test_a_sampler_with_drop_last_continues_at_a_whole_step():
    def make(rank, world):
        return DataLoader(ALL, 4, sampler=Own(lambda: by_sample(rank, world)), drop_last=True)

    job = Job(make, 2).run(5).restart(3)
    assert sorted(job.finish()) == sorted(ALL + SHUFFLED[36:40])
    assert announced(job) == [4]


@pytest.mark.parametrize("world", [1, 3])
@pytest.mark.parametrize("data", [stream, sampler])
def test_a_split_by_files_starts_again(data, world):
    job = Job(data(by_file), 2).run(7).restart(world).run(2).restart()
    assert sorted(job.finish()[56:]) == ALL
    assert announced(job) == [56]
    assert "splits them by rank" in job.warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 2, 17])
@pytest.mark.parametrize(
    "make",
    [
        stream(by_file),
        sampler(by_file),
        pytest.param(stream(by_file, num_workers=2), marks=pytest.mark.slow),
    ],
)
def test_far_into_an_epoch_its_beginning_comes_last(make, steps, monkeypatch):
    monkeypatch.setattr(replay, "RELOADED_MAX", 3)
    job = Job(make, 2).run(7).restart(3).run(steps).restart()
    seen = job.finish()[56:]
    assert sorted(seen) == ALL
    assert seen[:4] == next(islice(make(0, 3), 4, None)).tolist()
    assert announced(job) == [56]
    assert sorted(job.finish()) == ALL


def test_another_batch_size_keeps_the_beginning_for_last(monkeypatch):
    monkeypatch.setattr(replay, "RELOADED_MAX", 3)
    job = Job(sampler(by_file), 2).run(7).restart(3).run(2)
    job.make = lambda r, w: DataLoader(ALL, 5, sampler=Own(lambda: by_file(r, w)))
    assert sorted(job.restart().finish()[80:]) == ALL
    assert announced(job) == [56, 80]


class Reshuffled(IterableDataset):
    """Each iterator has another order."""

    def __init__(self, ids):
        self.ids, self.random = tuple(ids), random.Random(1)

    def __iter__(self):
        yield from self.random.sample(self.ids, len(self.ids))


def test_the_beginning_is_read_in_the_same_order_as_the_rest(monkeypatch):
    monkeypatch.setattr(replay, "RELOADED_MAX", 3)
    job = Job(lambda r, w: DataLoader(Reshuffled(by_file(r, w)), 4), 2).run(7).restart(3)
    assert sorted(job.finish()[56:]) == ALL


def test_a_resize_between_the_epochs_of_a_stream_says_nothing():
    job = Job(stream(by_file), 2)
    job.finish()
    assert sorted(job.restart(3).finish()) == ALL
    assert job.warnings == []


def test_a_generator_is_not_read_twice():
    def make(rank, world):
        ids = by_sample(rank, world)
        return (ids[start : start + 4] for start in range(0, len(ids), 4))

    job = Job(make, 2).run(6).restart(1)
    assert sorted(job.finish()) == ALL
    assert ["may be drawn again or be left out" in one for one in job.warnings] == [True]
