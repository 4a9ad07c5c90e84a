"""A resumed run says that its dataset has changed, or starts the data anew if it is asked to."""

from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset, random_split

import ftrain
from ftrain.comms.errors import ConfigError
from ftrain.runtime.state.data.dataset_summary import summarize
from ftrain.runtime.state.data.dataset_watch import DatasetWatch, difference
from ftrain.runtime.state.data.opening import open_data

pytestmark = pytest.mark.slow


def train(folder, data, total, stage=0, **objects):
    """The samples of the steps up to ``total``."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    config = {
        "launch": {"run_dir": str(folder), "run": "continue"},
        "checkpoint": {"data_stage": stage},
    }
    seen = []
    with ftrain.Session(
        model=model, optimizer=optimizer, data=data, total_steps=total, config=config, **objects
    ) as session:
        for _, batch in session.steps():
            seen += batch.tolist()
            model(batch[:, None].float()).sum().backward()
            optimizer.step()
    assert optimizer.state[model.weight]["step"] == total
    return seen


def loader(*limits):
    generator = torch.Generator().manual_seed(0)
    return DataLoader(torch.arange(*limits), batch_size=4, shuffle=True, generator=generator)


def test_a_change_is_announced_once(tmp_path, capsys):
    train(tmp_path, loader(20), 1)
    train(tmp_path, loader(20), 2)
    assert "the dataset" not in capsys.readouterr().err
    train(tmp_path, loader(100, 140), 3)
    said = capsys.readouterr().err
    assert "the dataset has changed: it has 40 samples, and had 20" in said
    assert "checkpoint.data_stage=1" in said
    train(tmp_path, loader(100, 140), 4)
    assert "the dataset" not in capsys.readouterr().err


def test_a_higher_stage_starts_the_data_anew_once(tmp_path, capsys):
    train(tmp_path, loader(20), 7)
    seen = train(tmp_path, loader(100, 140), 10, stage=1)
    assert "the data starts anew at step 7" in capsys.readouterr().err
    seen += train(tmp_path, loader(100, 140), 12, stage=1)
    seen += train(tmp_path, loader(100, 140), 14)
    seen += train(tmp_path, loader(100, 140), 17, stage=1)
    assert seen == torch.cat(list(loader(100, 140))).tolist()
    assert "the data" not in capsys.readouterr().err


class Cursor:
    def __init__(self, first):
        self.first, self.at = first, 0

    def __iter__(self):
        while True:
            self.at += 1
            yield torch.tensor([self.first + self.at])

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def test_a_registered_stream_starts_anew_too(tmp_path):
    train(tmp_path, stream := Cursor(0), 3, stream=stream)
    stream = Cursor(100)
    assert train(tmp_path, stream, 5, stage=1, stream=stream) == [101, 102]


def test_a_new_stage_without_data_is_refused():
    watch = DatasetWatch(open_data(None, None, 0), {}, 1)
    with pytest.raises(ConfigError, match=r"data_stage=1 needs Session\(data="):
        watch.load({"step": 3}, print)


def test_an_unseeded_split_of_a_released_version_is_announced(tmp_path, capsys):
    def split(seed):
        torch.manual_seed(2**40 + seed)  # as from the operating system
        return DataLoader(random_split(range(40), [32, 8])[0], batch_size=4)

    with mock.patch.object(DatasetWatch, "state", return_value=None):  # as a release stored it
        train(tmp_path, split(1), 1)
        train(tmp_path, split(1), 2)
    assert "the dataset" not in capsys.readouterr().err
    train(tmp_path, split(2), 3)
    assert "may have been split differently" in capsys.readouterr().err


class Own(Dataset):
    def __init__(self, samples, **attributes):
        vars(self).update(attributes, samples=samples)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        raise AssertionError("no sample is loaded")


def mapped(number, folder):
    (np.arange(500, dtype=np.uint16) * (1 + number)).tofile(folder / "tokens.bin")
    return Own(np.memmap(folder / "tokens.bin", np.uint16, "r"))


def table(number, _):
    import datasets

    return datasets.Dataset.from_dict({"text": [f"{number} {row}" for row in range(50)]})


DATASETS = {
    "tensors": lambda n, _: TensorDataset(torch.zeros(50), torch.arange(150).view(3, 50).t() + n),
    "split": lambda n, _: Subset(range(90), np.random.default_rng(n).permutation(90)[:50].tolist()),
    "concatenated": lambda n, _: ConcatDataset([Own([1, 2]), Own([{"ids": [n]}] * 9)]),
    "files": lambda n, folder: Own([(f"{folder}/{n}-{row}.png", row) for row in range(50)]),
    "mapped": mapped,
    "table": table,
    "shuffled table": lambda n, _: table(0, _).shuffle(seed=n),
}


@pytest.mark.parametrize(
    "kind", [pytest.param(k, marks=[pytest.mark.slow] * ("table" in k)) for k in DATASETS]
)
def test_other_samples_of_the_same_number_are_noticed(kind, tmp_path):
    def summary(number, name):
        (tmp_path / name).mkdir()
        return summarize(DataLoader(DATASETS[kind](number, tmp_path / name)))

    first = summary(0, "first")
    assert difference(first, summary(0, "moved")) == ""
    assert "samples are other ones" in difference(first, summary(1, "other"))


def test_the_saved_copy_of_a_shuffled_table_is_no_change(tmp_path):
    """axolotl trains on the one at first, and on the other after a restart."""
    import datasets

    (shuffled := table(0, None).shuffle(seed=0)).save_to_disk(tmp_path)
    first, copy = summarize(DataLoader(shuffled)), datasets.load_from_disk(tmp_path)
    assert difference(first, summarize(DataLoader(copy))) == ""
    assert "in another order" in difference(first, summarize(DataLoader(copy.shuffle(seed=1))))
    del first["rows"]  # as an earlier release has stored it
    assert difference(first, summarize(DataLoader(shuffled))) == ""


def test_settings_and_counters_are_no_change():
    def summary(number):
        others = {"loads": torch.tensor([number]), "pid": number, "log": SimpleNamespace(a=number)}
        return summarize(DataLoader(Own(range(9), **others), batch_size=number))

    assert summary(1) == summary(2) != {}
    assert summarize(range(9)) == summarize(Cursor(0)) == {}
