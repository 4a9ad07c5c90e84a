"""A resize in the middle of an epoch over Hugging Face datasets that are split by rank."""

import warnings
from collections import Counter

import datasets
import pytest
import torch
from accelerate import PartialState
from accelerate.data_loader import prepare_data_loader
from datasets.distributed import split_dataset_by_node
from resized_ranks import Job
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.wrapped import WrappedPosition

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
]
ALL = list(range(240))
READ = []


def table():
    return datasets.Dataset.from_dict({"id": ALL})


TABLES = {
    "by node": lambda r, w: split_dataset_by_node(table(), r, w),
    "shuffled": lambda r, w: split_dataset_by_node(table().shuffle(seed=1), r, w),
    "strided": lambda r, w: table().shard(w, r, contiguous=False),
    "mapped": lambda r, w: table().shard(w, r).map(lambda row: {"twice": 2 * row["id"]}),
}


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("split", TABLES)
def test_a_table_loses_no_row(split, shuffle):
    job = Job(lambda r, w: DataLoader(TABLES[split](r, w), 4, shuffle=shuffle), 2).run(6)
    job.restart(1).run(3)
    saved = job.saved()
    before = list(job.seen)
    assert sorted(job.finish()) == ALL
    assert job.warnings == []
    seen = before + job.restart(3, saved).finish()
    assert set(seen) == set(ALL)
    repeats = len(seen) - len(ALL)
    assert [f"repeats {repeats} samples" in one for one in job.warnings] == [True] * bool(repeats)
    assert job.notes == []


def rows(files):
    for file in files:
        for one in file:
            READ.append(one)
            yield {"id": one}


def files(count):
    shards = [tuple(ALL[240 * n // count : 240 * (n + 1) // count]) for n in range(count)]
    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": shards})


STREAMS = {
    "4 shards": lambda: table().to_iterable_dataset(num_shards=4),
    "3 shards": lambda: table().to_iterable_dataset(num_shards=3),
    "12 files": lambda: files(12).map(lambda row: {"twice": 2 * row["id"]}).with_format("torch"),
    "shuffled": lambda: files(12).shuffle(seed=1, buffer_size=10),
}


def loaders(stream, kind=DataLoader, **options):
    return lambda r, w: kind(split_dataset_by_node(stream(), r, w), 4, **options)


@pytest.mark.parametrize("worlds", [(2, 1, 3), (4, 2, 4), (1, 3, 2)])
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("stream", STREAMS)
def test_a_stream_uses_each_row_once(stream, kind, worlds):
    job = Job(loaders(STREAMS[stream], kind), worlds[0])
    job.finish()  # the second epoch has another order of shards
    job.run(3).restart(worlds[1]).run(2).restart().run(1).restart(worlds[2]).restart().run(2)
    assert sorted(job.restart().finish()) == ALL
    assert job.warnings == job.notes == []
    assert sorted(job.finish()) == ALL


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("stream", ["3 shards", "12 files"])
def test_workers_use_each_row_once(stream, kind, persistent):
    make = loaders(STREAMS[stream], kind, num_workers=2, persistent_workers=persistent)
    job = Job(make, 2).run(7).restart(1).run(5).restart().run(2).restart(2).run(1)
    assert sorted(job.finish()) == ALL
    assert job.warnings == []
    assert sorted(job.finish()) == ALL


def test_a_worker_that_had_ended_counts_what_the_others_repeat():
    job = Job(loaders(lambda: files(3), num_workers=2), 1).run(50)  # one worker has 20 batches
    saved = job.saved()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the workers inherit it
        seen = job.restart(2).finish()
    assert set(seen) == set(ALL)
    assert len(seen) == 240 + 20
    with pytest.raises(UserWarning, match="repeats 20 samples"):
        job.restart(2, saved).finish()


def test_the_last_step_is_padded_so_that_all_ranks_take_it():
    job = Job(loaders(STREAMS["4 shards"]), 2).run(5).restart(7)
    counts = Counter(job.finish())
    assert set(counts) == set(ALL)
    assert counts.total() == 40 + 203


def test_one_rank_need_not_split_the_stream():
    def make(rank, world):
        return DataLoader(
            split_dataset_by_node(files(4), rank, world) if world > 1 else files(4), 4
        )

    assert sorted(Job(make, 1).run(4).restart(2).run(3).restart(1).finish()) == ALL


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_cursors_spare_the_files_that_are_done(kind):
    job = Job(loaders(lambda: files(12), kind), 2).run(17)  # three files each, and 8 rows
    READ.clear()
    job.restart(1).run(1).restart().run(1).restart(3).run(1)
    assert min(READ) == 120
    assert sorted(job.finish()) == ALL


def test_a_shuffle_buffer_that_cursors_omit_is_reported(monkeypatch):
    monkeypatch.setattr(replay, "RELOADED_MAX", 3)
    job = Job(loaders(STREAMS["shuffled"], StatefulDataLoader), 2).run(7).restart(1)
    assert ["omits its shuffle buffer" in one for one in job.warnings] == [True]
    assert set(Counter(job.finish()).values()) == {1}


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize(
    "split",
    [
        lambda r, w: files(12).shard(w, r),
        lambda r, w: split_dataset_by_node(files(12), r, w).take(240 // w),
    ],
    ids=["shard", "take"],
)
def test_a_stream_that_can_not_be_rebuilt_starts_again(split, kind):
    job = Job(lambda r, w: kind(split(r, w), 4), 2).run(7).restart(3).run(2).restart()
    assert sorted(job.finish()[56:]) == ALL
    assert ["repeats up to 56 samples" in one for one in job.warnings] == [True]


def test_a_trainers_position_continues_a_split_stream():
    def opened(rank, world):
        loader = loaders(STREAMS["4 shards"])(rank, world)
        return WrappedPosition(loader, loader, None, rank, world, 4)

    before = [opened(rank, 2) for rank in range(2)]
    seen = [int(row) for one in before for _ in range(7) for row in one.next()["id"]]
    after = opened(0, 1)
    after.load(decode_tree(encode_tree(before[0].state())))
    assert after.offset == 14
    seen += [int(row) for _ in range(46) for row in after.next_in_epoch()["id"]]
    assert sorted(seen) == ALL


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("sizes", [(2, 1, 1, 3), (1, 2, 3, 3), (3, 2, 2, 1)])
def test_accelerates_shuffled_loader_uses_each_sample_once(sizes, workers, recwarn, request):
    """Accelerate seeds the order in another way with one rank."""
    PartialState(cpu=True)
    request.addfinalizer(PartialState._reset_state)
    seen, state = [], None
    for number, ranks in enumerate(sizes):
        for rank in reversed(range(ranks)):
            torch.manual_seed(number)
            loader = DataLoader(ALL, 2, shuffle=True, num_workers=workers)
            loader = prepare_data_loader(loader, num_processes=ranks, process_index=rank)
            position = WrappedPosition(loader, loader.base_dataloader, None, rank, ranks, 2)
            position.prefetches = True
            if state is not None:
                position.load(decode_tree(state))
            for _ in range(30 // ranks):
                seen += position.next_in_epoch().tolist()
        state = encode_tree(position.state())
    assert sorted(seen) == ALL != seen
    assert not [one for one in recwarn if "samples" in str(one.message)]
