"""The digest of datasets follows their content, and says what it leaves out."""

import argparse
import dataclasses
import os
import random
import shutil
import sqlite3
import threading

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, TensorDataset
from transformers import BatchEncoding

from ftrain.runtime.state.data import content
from ftrain.runtime.state.data.content import digest_content


class Holder(Dataset):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __getitem__(self, index):
        pytest.fail("the user's code ran")

    def __len__(self):
        pytest.fail("the user's code ran")

    def __getattr__(self, name):
        pytest.fail("the user's code ran")


class Stream(IterableDataset):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __iter__(self):
        pytest.fail("the user's code ran")


@dataclasses.dataclass(slots=True)
class Example:
    output: str
    rank: int = 0


def read(dataset):
    return digest_content([dataset, None], budget_s=600)


def complete(dataset):
    found = read(dataset)
    assert found.uncompared == ""
    assert found.digest
    return found.digest


def table(labels):
    return datasets.Dataset.from_dict(
        {
            "label": labels,
            "text": [None if n % 7 == 0 else "é" * (n % 5) for n in labels],
            "tokens": [None if n % 11 == 0 else list(range(n % 4)) for n in labels],
            "turns": [[{"raw": bytes(n % 3), "good": n % 2 == 0}] for n in labels],
        }
    )


def write_files(folder, last=b"last"):
    folder.mkdir(parents=True)
    paths = [folder / f"{number}.png" for number in range(6)]
    for number, path in enumerate(paths):
        path.write_bytes(last if number == 5 else bytes([number]))
    return [str(path) for path in paths]


def images(paths):
    return datasets.Dataset.from_dict({"image": paths}).cast_column("image", datasets.Image())


HOLDERS = {
    "arrow": table,
    "dataset_dict": lambda v: datasets.DatasetDict(train=table(v)),
    "pyarrow": lambda v: pa.table({"a": pa.array(map(str, v)).dictionary_encode()}),
    "arrow_map": lambda v: pa.array([[("k", n)] for n in v], pa.map_(pa.string(), pa.int8())),
    "arrow_2d": lambda v: datasets.Dataset.from_dict(
        {"a": [[[n, 1]] for n in v]}, datasets.Features(a=datasets.Array2D((1, 2), "int32"))
    ),
    "list": list,
    "dicts": lambda v: [{"rank": n, "text": "a"} for n in v],
    "records": lambda v: [Example(str(n)) for n in v],
    "bf16": lambda v: TensorDataset(torch.tensor([v, v], dtype=torch.bfloat16).T),
    "strided": lambda v: np.array([v, v]).T,
    "objects": lambda v: np.array([[n] if n % 2 else str(n) for n in v], dtype=object),
    "strings": lambda v: np.array(v).astype(str),
    "frame": lambda v: Holder(frame=pd.DataFrame({"a": 1.5, "b": [str(n) for n in v]})),
    "categories": lambda v: pd.Series(v, dtype="category"),
    "encoding": lambda v: Holder(encodings=BatchEncoding({"input_ids": [[n] for n in v]})),
    "subset": lambda v: Subset(list(range(200)), v),
    "concat": lambda v: ConcatDataset([table([1]), table(v)]),
    "stream": lambda v: Stream(rows=v),
    **{
        name: lambda v, name=name: Holder(**{name: v})
        for name in ("dialogs", "accounts", "states", "processed", "outputs", "time")
    },
}


@pytest.mark.parametrize("kind", HOLDERS)
def test_one_value_and_the_order_count(kind):
    make = HOLDERS[kind]
    values = list(range(100))
    digest = complete(make(values))
    assert complete(make(list(values))) == digest
    assert complete(make([*values[:37], 101, *values[38:]])) != digest
    assert complete(make(values[::-1])) != digest


@pytest.mark.parametrize("kind", ["arrow", "bf16", "strided"])
def test_the_size_of_pieces_does_not_count(kind, monkeypatch):
    dataset = HOLDERS[kind](list(range(100)))
    digest = complete(dataset)
    monkeypatch.setattr(content, "_PIECE_BYTES", 130)
    assert complete(dataset) == digest


def test_the_layout_of_a_table_does_not_count(tmp_path):
    whole = table(list(range(100)))
    joined = datasets.concatenate_datasets([whole.select(range(33)), whole.select(range(33, 100))])
    assert complete(joined) == complete(whole.with_format("torch")) == complete(whole)
    shuffled = joined.shuffle(seed=0)
    shuffled.save_to_disk(tmp_path / "saved", num_shards=3)
    assert complete(datasets.load_from_disk(tmp_path / "saved")) == complete(shuffled)
    assert complete(shuffled) != complete(whole)
    assert complete(whole.select([3, 3, 1])) == complete(table([3, 3, 1]))


@pytest.mark.parametrize(
    "make",
    [
        images,
        lambda paths: datasets.Dataset.from_dict({"file": paths}),
        lambda paths: Holder(samples=[(path, 0) for path in paths]),
        lambda paths: Holder(root=os.path.dirname(paths[0]), names=["0.png"]),
        lambda paths: Holder(args=argparse.Namespace(data_dir=os.path.dirname(paths[0]))),
        lambda paths: Stream(pattern=os.path.dirname(paths[0]) + "/*.png"),
        lambda paths: Holder(tokens=np.memmap(paths[5], mode="r").repeat(2)),
    ],
)
def test_files_count_by_content(make, tmp_path):
    digest = complete(make(write_files(tmp_path / "first")))
    assert complete(make(write_files(tmp_path / "staged"))) == digest
    assert complete(make(write_files(tmp_path / "edited", b"lost"))) != digest


def test_embedded_images_equal_their_files(tmp_path):
    dataset = images(write_files(tmp_path / "images"))
    digest = complete(dataset)
    dataset.save_to_disk(tmp_path / "saved")
    shutil.rmtree(tmp_path / "images")
    assert complete(datasets.load_from_disk(tmp_path / "saved")) == digest


def test_the_process_and_its_tools_do_not_count():
    def make(number):
        return Holder(
            rows=list(range(10)),
            words=set([0, 8, 16][:: 1 - 2 * number]),
            rank=number,
            world_size=number + 1,
            _epoch=number,
            _shm_prefix_int=number,
            rng=random.Random(number),
            generator=torch.Generator().manual_seed(number),
            numpy_rng=np.random.default_rng(number),
            lock=threading.Lock(),
            transform=lambda sample: sample,
            args=argparse.Namespace(logging_steps=number),
        )

    assert complete(make(0)) == complete(make(1))


def test_what_the_run_writes_does_not_count(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path / "data")

    def make(output):
        return Holder(root="data", output_dir=output, log_file="a.txt", path=".", plot_dir="plots")

    before = read(make("out-1"))
    for folder in ("out-1", "plots", "data/checkpoints"):
        write_files(tmp_path / folder)
    for file in ("a.txt", "data/train.log"):
        (tmp_path / file).write_text("loss 1.0")
    assert read(make("out-2")).digest == before.digest
    assert "the files in ." in before.uncompared


def test_what_cannot_be_read_is_named():
    assert "stream" in read(Stream(seed=1)).uncompared
    assert "stream" in read(table([1]).to_iterable_dataset()).uncompared
    assert "computes" in read(Holder(size=10, mean=[0.5] * 3)).uncompared
    assert "address" in read(Holder(ids=list(range(9)), source="s3://bucket/a")).uncompared
    assert "not found" in read(Holder(names=["absent.png"] * 9)).uncompared
    connection = sqlite3.connect(":memory:")
    assert "sqlite3" in read(Holder(ids=list(range(9)), database=connection)).uncompared
    connection.close()


@pytest.mark.parametrize("limit", ["_BYTES_MAX", "_FILES_MAX"])
def test_labels_count_when_the_files_are_too_large(limit, tmp_path, monkeypatch):
    monkeypatch.setattr(content, limit, 3)
    found = read([(path, 0) for path in write_files(tmp_path / "first")])
    staged = write_files(tmp_path / "staged")
    assert "files" in found.uncompared
    assert read([(path, 0) for path in staged]) == found
    assert read([(path, 1) for path in staged]).digest != found.digest


def test_huge_parts_are_not_read(monkeypatch):
    assert "GB" in read(torch.zeros(1).expand(10**11)).uncompared
    assert "too many" in read([{"a": 1, "b": 2, "c": 3}] * 400_000).uncompared
    monkeypatch.setattr(content, "_BYTES_MAX", 10)
    assert read(table([1, 2, 3])).digest == ""


def test_there_is_no_digest_after_a_timeout_or_an_error():
    late = digest_content([[1, 2]], budget_s=0)
    broken = table([1])
    broken._data = None
    for found in (late, read(broken)):
        assert found.digest == ""
        assert found.uncompared
