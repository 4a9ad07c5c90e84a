"""Whether the state at a boundary can still be kept when its rank is inside the next step."""

from __future__ import annotations

import pytest
import torch

import ftrain
from ftrain.checkpoint.formats import codec
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.runtime.state.run_state import Boundary


def boundary(changes: Changes, *, counted: bool) -> tuple[Boundary, torch.Tensor]:
    lazy = StateTensor.whole("weight", torch.ones(3), "all")
    other = torch.ones(3)
    tensors = lazy, StateTensor.whole("other", other.detach(), "all", changes)
    return Boundary.now(7, tensors, b"", -1, counted), other


def test_what_only_an_optimizer_changes_stands_until_it_does() -> None:
    found, _ = boundary(Changes.IN_STEP, counted=False)
    assert found.stands(7, inside=True)
    assert found.stands(8, inside=False)


@pytest.mark.parametrize("changes", [Changes.ANYTIME, Changes.NEVER])
def test_what_the_script_may_change_is_looked_at(changes: Changes) -> None:
    found, _ = boundary(changes, counted=False)
    assert found.stands(7, inside=False)
    assert not found.stands(7, inside=True)
    found, other = boundary(changes, counted=True)
    assert found.stands(7, inside=True)
    other.mul_(2)
    assert not found.stands(7, inside=True)


def test_a_later_write_to_an_optimizers_tensor_is_named() -> None:
    found, other = boundary(Changes.IN_STEP, counted=False)
    assert found.written() == ""
    other[1] = 2
    assert found.written() == "other"


def test_tensors_of_inference_count_nothing() -> None:
    with torch.inference_mode():
        tensor = StateTensor.whole("ema", torch.ones(3), "all", Changes.ANYTIME)
    assert Boundary.now(7, (tensor,), b"", -1, True).stands(7, inside=True)


def test_large_buffers_are_packed_only_when_saved_and_as_of_their_boundary(tmp_path, monkeypatch):
    def start():
        model = torch.nn.Linear(2, 2)
        model.register_buffer("queue", torch.zeros(100_000))
        optimizer = torch.optim.SGD(model.parameters())
        return model, optimizer, ftrain.Session(model=model, optimizer=optimizer, total_steps=9)

    def pack(*args):
        sizes.append(len(encoded := real_pack(*args)))
        return encoded

    sizes, real_pack = [], codec.pack
    monkeypatch.setattr(codec, "pack", pack)
    monkeypatch.chdir(tmp_path)
    model, optimizer, session = start()
    with session:
        for step in range(5):
            session.begin_step()
            model.queue += 1
            optimizer.step()
            session.end_step()
            if step == 0:
                sizes.clear()
        assert not sizes
        model.queue.zero_()
    model, _, session = start()
    with session:
        assert session.step == 5
        assert model.queue.eq(5).all()
