"""A map-style dataset's error names its sample, and the data can go on without that batch."""

import gc
import os
import random
import traceback
import weakref

import datasets
import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, default_collate
from torchdata.stateful_dataloader import StatefulDataLoader

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.base.failures import failed_samples
from ftrain.runtime.integrations.accelerate import open_prepared
from ftrain.runtime.state.data.dataset_summary import summarize
from ftrain.runtime.state.data.dataset_watch import difference
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.data.skips import Skips
from ftrain.runtime.state.data.wrapped import WrappedPosition

pytestmark = pytest.mark.slow
WORKERS = pytest.mark.parametrize("workers", [0, 1])


class Files(Dataset):
    def __init__(self, *bad, length=24):
        self.bad, self.length, self.loads = set(bad), length, []

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.loads.append(index)
        if index in self.bad:
            raise ValueError(f"can't read {object()}") from KeyError("header")
        return index


class Batched(Files):
    def __getitems__(self, indices):
        assert type(indices) is list
        return [self[index] for index in reversed(indices)][::-1]


class Once(Files):
    def __getitem__(self, index):
        try:
            return super().__getitem__(index)
        finally:
            self.bad.discard(index)


class BatchedOnce(Once, Batched):
    pass


class Noisy(Files):
    def __getitem__(self, index):
        return torch.rand(()) / 4 + super().__getitem__(index)


def table(bad):
    def decode(rows):
        return {"row": [Files(bad)[row] for row in rows["row"]]}

    return datasets.Dataset.from_dict({"row": list(range(24))}).with_transform(decode)


def own(loader):
    return open_data(loader, None, os.getpid())


def prepared(loader, rank=0, ranks=1):
    loader = prepare_data_loader(
        loader, torch.device("cpu"), ranks, rank, put_on_device=True, dispatch_batches=False
    )
    return open_prepared(loader, None, rank, ranks)


def first_error(position):
    """The error, and the batch at which it was raised."""
    try:
        while True:
            position.next_in_epoch()
    except ValueError as error:
        # The frames hold the iterator, whose workers would otherwise live until a collection.
        traceback.clear_frames(error.__traceback__)
        return error, position.index
    finally:
        position.discard(same_epoch=False)


def without_failed(position, count):
    """The next batches, as skipped steps draw them."""
    batches = (Skips(position).draw(position.next, discard=True) for _ in range(count))
    return [None if batch is None else batch.tolist() for batch in batches]


@WORKERS
@pytest.mark.parametrize("opened", [own, prepared])
@pytest.mark.parametrize(
    ("dataset", "batch", "named"),
    [
        (lambda: Files(0), 0, "sample at index 0 of Files"),
        (lambda: Files(11, 13), 2, "sample at index 11 of Files"),
        (lambda: Once(9), 2, "sample at index 9 of Once"),
        (lambda: Batched(8), 2, "sample at index 8 of Batched"),
        (lambda: BatchedOnce(9), 2, "samples at indices 8, 9, 10, 11 of BatchedOnce"),
        (lambda: table(23), 5, "sample at index 23 of Dataset"),
        (
            lambda: Subset(Once(14), range(23, 0, -1)),
            2,
            "sample at index 9 of Subset (index 14 of Once)",
        ),
        (
            lambda: Subset(Subset(ConcatDataset([range(5), Files(3)]), range(2, 20)), range(1, 9)),
            1,
            "sample at index 5 of Subset (index 3 of Files)",
        ),
    ],
    ids=["first", "last", "once", "getitems", "getitems once", "table", "subset", "nested"],
)
def test_the_sample_is_named_at_its_own_batch(opened, workers, dataset, batch, named):
    error, index = first_error(opened(DataLoader(dataset(), 4, num_workers=workers)))
    assert (failed_samples(error), index) == (f"the {named}", batch)


@pytest.mark.parametrize(("rank", "bad", "batch"), [(0, 9, 1), (1, 21, 2)])
def test_a_rank_names_the_index_in_the_whole_dataset(rank, bad, batch):
    error, index = first_error(prepared(DataLoader(Files(9, 21), 4), rank, 2))
    assert (failed_samples(error), index) == (f"the sample at index {bad} of Files", batch)


@WORKERS
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize(
    "opened",
    [
        lambda **given: own(DataLoader(Files(9), batch_size=None, **given)),
        lambda **given: own(StatefulDataLoader(Files(9), 4, **given)),
        lambda **given: own(Pairs(DataLoader(Files(), 4), DataLoader(Files(9), 4, **given))),
    ],
    ids=["unbatched", "torchdata", "two loaders"],
)
def test_other_loaders_name_the_sample_too(opened, workers):
    error, _ = first_error(opened(num_workers=workers))
    assert failed_samples(error) == "the sample at index 9 of Files"


class Pairs:
    def __init__(self, *loaders):
        self.loaders = loaders

    def __iter__(self):
        return zip(*self.loaders, strict=True)


@WORKERS
@pytest.mark.parametrize("opened", [own, prepared])
def test_the_error_is_the_one_that_torch_raises(opened, workers):
    def outline(error):
        lines = [line.partition("<object")[0] for line in str(error).splitlines()]
        text = [line for line in lines if not line.startswith(" ")]  # without a worker's frames
        return type(error), text, repr(error.__cause__), getattr(error, "__notes__", None)

    iterator = iter(DataLoader(Batched(5), 4, num_workers=workers))
    with pytest.raises(ValueError, match="can't read") as plain:
        list(iterator)
    assert len(list(iterator)) == 4  # which ends its workers
    error, _ = first_error(opened(DataLoader(Batched(5), 4, num_workers=workers)))
    assert outline(error) == outline(plain.value)


def test_an_error_of_the_collate_function_names_a_sample_only_if_that_causes_it():
    def decoding(rows):
        return default_collate([Files(6)[row] for row in rows])

    def pairing(rows):
        if len(rows) % 2:
            raise ValueError("mixup needs an even batch")
        return rows

    def stacking(rows):
        if 7 in rows and len(rows) > 1:
            raise ValueError("the sizes differ")
        return rows

    def named(collate):
        return failed_samples(first_error(own(DataLoader(range(11), 4, collate_fn=collate)))[0])

    assert named(decoding) == "the sample at index 6 of range"
    assert named(pairing) == "the samples at indices 8, 9, 10 of range"
    assert named(stacking) == "the samples at indices 4, 5, 6, 7 of range"


def test_an_unavailable_source_is_asked_only_a_few_more_times():
    dataset = Batched(*range(100), length=100)
    error, _ = first_error(own(DataLoader(dataset, 70)))
    assert failed_samples(error).endswith("62, 63 and 6 more of Batched")
    assert dataset.loads == [69, 0, 1, 2]


def test_the_search_for_the_sample_draws_no_random_numbers():
    class Augmented(Batched):
        def __getitem__(self, index):
            return random.random() + super().__getitem__(index)

    random.seed(0)
    iterator, expected = iter(DataLoader(Augmented(6), 4)), []
    for _ in range(3):
        try:
            expected.append(next(iterator).tolist())
        except ValueError:
            expected.append(None)
    random.seed(0)
    assert without_failed(own(DataLoader(Augmented(6), 4)), 3) == expected


def test_an_error_that_the_script_has_replaced_still_names_the_sample():
    error, _ = first_error(own(DataLoader(Files(9), 4)))
    outer = RuntimeError("training failed")
    assert not failed_samples(outer)
    outer.__cause__ = error
    assert failed_samples(outer) == "the sample at index 9 of Files"


@pytest.mark.parametrize(
    "options", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}], ids=str
)
def test_a_prepared_loader_goes_on_without_its_failed_batches(options):
    position = prepared(DataLoader(Files(0, 9, 23), 4, **options))
    epoch = [None, [4, 5, 6, 7], None, [12, 13, 14, 15], [16, 17, 18, 19], None]
    assert without_failed(position, 12) == epoch * 2
    # The script's own pass gets no stand-in.
    with pytest.raises(ValueError, match="can't read") as raised:
        list(position.data)
    traceback.clear_frames(raised.tb)
    position.discard(same_epoch=False)


def test_a_script_that_catches_the_error_gets_the_next_batch():
    position = prepared(DataLoader(Files(1), 4))
    with pytest.raises(ValueError, match="can't read"):
        position.next()
    assert (position.next().tolist(), position.index) == ([4, 5, 6, 7], 2)


def test_a_loader_that_works_on_its_batches_gets_no_stand_in():
    class Doubling(DataLoader):
        def __iter__(self):
            return map(torch.Tensor.tolist, super().__iter__())

    loader = Doubling(Files(1), 4)
    skips = Skips(WrappedPosition(loader, loader, None, 0, 1, 4))
    with pytest.raises(ValueError, match="can't read") as raised:
        skips.draw(skips.source().next, discard=True)
    assert failed_samples(raised.value) == "the sample at index 1 of Files"
    assert skips.raised_in(0) is None


def resumed(position, dataset, *, changed=False):
    saved, generator = encode_tree(position.state()), torch.get_rng_state()
    torch.manual_seed(5)
    position = prepared(DataLoader(dataset, 4))
    position.dataset_changed = changed
    position.load(decode_tree(saved))
    torch.set_rng_state(generator)
    position.open()
    return position


@pytest.mark.parametrize("done", range(1, 9))
def test_a_resume_is_exact_around_failed_batches(done):
    torch.manual_seed(0)
    expected = without_failed(prepared(DataLoader(Noisy(1, 14, 23), 4)), 14)
    torch.manual_seed(0)
    position = prepared(DataLoader(Noisy(1, 14, 23), 4))
    found = without_failed(position, done)
    assert found + without_failed(resumed(position, Noisy(1, 14, 23)), 14 - done) == expected


def test_a_resume_does_not_mind_that_a_skipped_sample_was_repaired():
    position = prepared(DataLoader(Files(1, 14), 4))
    without_failed(position, 4)
    assert resumed(position, Files()).next().tolist() == [16, 17, 18, 19]


def test_a_resume_raises_the_error_of_a_batch_that_was_loaded_before():
    position = prepared(DataLoader(Files(), 4))
    without_failed(position, 4)
    with pytest.raises(ValueError, match="can't read"):
        resumed(position, Files(14))


def test_a_changed_dataset_is_not_blamed_on_a_seed_and_replays_no_error():
    position = prepared(DataLoader(Files(), 4))
    without_failed(position, 4)
    other = Subset(Files(2), range(1, 24))
    with pytest.warns(UserWarning, match="could not reproduce batch 3"):
        resumed(position, Subset(Files(), range(1, 24)))
    position = resumed(position, other, changed=True)
    assert position.next().tolist() == [17, 18, 19, 20]
    assert resumed(position, other).next().tolist() == [21, 22, 23]


def test_a_prepared_loaders_samples_are_counted_once():
    def summary(length):
        return summarize(prepared(DataLoader(Files(length=length), 4)).data)

    released = {"samples": 640, "digest": summary(320)["digest"]}  # as releases have stored it
    assert not difference(released, summary(320))
    for saved in (summary(320), released):
        assert difference(saved, summary(319)) == "has changed: it has 319 samples, and had 320"


def test_an_epochs_fetcher_is_freed_without_the_garbage_collector():
    position = own(DataLoader(Files(), 4))
    position.next()
    fetcher = weakref.ref(position._iterator._dataset_fetcher)
    gc.disable()
    try:
        position.next_epoch()
        assert fetcher() is None
    finally:
        gc.enable()
