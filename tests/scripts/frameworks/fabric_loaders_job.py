"""Fabric on one device: its loaders in a resumed run, and what a Session refuses."""

import os
import sys
from contextlib import ExitStack, chdir
from unittest import mock

import pytest
import torch
from lightning.fabric import Fabric, strategies
from lightning.fabric.plugins import MixedPrecision
from torch.utils import data
from torchdata.stateful_dataloader import StatefulDataLoader

import ftrain
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.runtime import adapters
from ftrain.runtime.integrations import fabric as adapter
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.models import modules

ROWS = torch.arange(28.0).view(14, 2) / 28
DONE = {}  # steps, by run directory


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


LOADERS = {
    "shuffled": lambda: data.DataLoader(ROWS, 2, shuffle=True),
    "distributed": lambda: data.DataLoader(ROWS, 2, sampler=data.DistributedSampler(ROWS, 1, 0)),
    "weighted": lambda: data.DataLoader(ROWS, 2, sampler=data.WeightedRandomSampler([1] * 14, 14)),
    "stream": lambda: data.DataLoader(Stream(), 2),
    "stateful stream": lambda: StatefulDataLoader(Stream(), 2),
}


def build(kind, **options):
    torch.manual_seed(0)
    fabric = Fabric(accelerator="cpu", devices=1, **options)
    layers = torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Dropout(0.1)
    model = torch.nn.Sequential(*layers)
    model, optimizer = fabric.setup(model, torch.optim.Adam(model.parameters(), 0.1))
    loader = fabric.setup_dataloaders(LOADERS[kind]())
    return fabric, {"model": model, "optimizer": optimizer, "data": loader}


def train(kind, total, run_dir=None, **options):
    """The weights after ``total`` steps; without ``run_dir``, of Fabric alone."""
    fabric, parts = build(kind, **options)
    model, optimizer, loader = parts.values()
    with ExitStack() as stack:
        steps = zip(range(total), (batch for _ in range(9) for batch in loader), strict=False)
        if run_dir:
            os.makedirs(run_dir, exist_ok=True)
            stack.enter_context(chdir(run_dir))
            session = stack.enter_context(ftrain.Session(**parts, total_steps=total))
            assert session.step == DONE.get(run_dir, 0)
            steps, DONE[run_dir] = session.steps(), total
        for _, batch in steps:
            fabric.backward((model(batch) - batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    return [one.tolist() for one in model.state_dict().values()]


def as_released(*arguments, **options):
    """Version 0.1.0 had no adapter, and kept the wrapper in the tensors' names."""
    names = modules._WRAPPERS - {"_forward_module", "_original_module"}
    no_adapter = mock.patch.object(adapters, "_registered", [])
    with no_adapter, mock.patch.object(modules, "_WRAPPERS", names):
        train(*arguments, **options)


def first_format(position, state=DataPosition.state):
    """The first builds of 0.1.0 saved only the random state at the start of the epoch."""
    saved = state(position)
    random = saved["began"] and {k: decode_tree(v) for k, v in saved["began"]["random"].items()}
    return {key: saved[key] for key in ("epoch", "index", "seed", "dealt")} | {"random": random}


def scaled():
    return {"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 4.0))}


for kind in LOADERS:
    expected = train(kind, 17)
    for name, begin in (("today", train), ("released", as_released)):
        begin(kind, 10, f"{name} {kind}")
        assert train(kind, 17, f"{name} {kind}") == expected, (name, kind)
for kind in ("shuffled", "weighted"):
    with mock.patch.object(DataPosition, "state", first_format):
        as_released(kind, 10, f"first {kind}")
    assert train(kind, 17, f"first {kind}") == train(kind, 17), kind
print("no warning so far", file=sys.stderr)

as_released("shuffled", 3, "scaled", **scaled())
assert train("shuffled", 5, "scaled", **scaled()) == train("shuffled", 5, **scaled())

fabric, parts = build("distributed")
parts["data"]._device = torch.device("meta")
with ftrain.Session(**parts) as session:
    epochs = session.epochs(2)
    next(epochs)
    list(parts["data"])
    with pytest.warns(UserWarning, match="iterates its training loader outside"):
        assert session.begin_step()
    assert session.batch.is_meta

launched = mock.patch.object(adapter, "rank_environment", return_value=mock.Mock(world_size=2))
for strategy, text in [
    (object.__new__(strategies.XLAStrategy), "XLAStrategy is not supported"),
    (mock.Mock(launcher=strategies.launchers._MultiProcessingLauncher(None)), "ddp_spawn"),
    (fabric.strategy, "uses 1 process.*2 were launched"),
]:
    parts["model"]._strategy = strategy
    with launched, pytest.raises(ftrain.SessionError, match=text):
        ftrain.Session(**parts)
