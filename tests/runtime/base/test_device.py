"""Accelerators whose state ftrain can't save are refused by name."""

import types

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode

import ftrain
from ftrain.comms.errors import SessionError


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return torch.nn.Linear(2, 2)


def open_session(model):
    return ftrain.Session(model=model, optimizer=torch.optim.SGD(model.parameters()))


@pytest.mark.parametrize("kind", ["mps", "xla"])
def test_a_tensor_on_another_accelerator_is_refused(model, kind):
    scale = FakeTensor(FakeTensorMode(), torch.ones(2, device="meta"), torch.device(kind, 0))
    model.register_buffer("scale", scale)
    with pytest.raises(SessionError, match=f"model.scale is on {kind}:0, .* of {kind} devices"):
        open_session(model)


def test_offloaded_weights_do_not_hide_another_accelerator(model, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("xpu"))
    monkeypatch.setattr(torch, "xpu", types.SimpleNamespace(is_initialized=lambda: True))
    with pytest.raises(SessionError, match=r"the script uses torch\.xpu"):
        open_session(model)
