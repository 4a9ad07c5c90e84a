"""Restores to a GPU: views of one buffer, any layout, and the check of the live tensors."""

from dataclasses import replace

import pytest
import torch
from test_placing import as_file, as_views, images, layout, whole_tensors

from ftrain.checkpoint.device import use_devices_of
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import RestoreCheckError
from ftrain.runtime.state.loading.placement import Target
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.step.restore.restoration import Restoration


def assert_equal(live, wanted):
    for found, expected in zip(live, wanted, strict=True):
        assert torch.equal(found.tensor.cpu(), expected.tensor), found.name


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64])
@pytest.mark.parametrize("saved_dim", [None, 0, 1])
def test_views_of_a_flat_buffer_are_restored_in_any_layout(tmp_path, dtype, saved_dim):
    in_memory = images(dtype, saved_dim, 3)
    files = [as_file(tmp_path / f"{n}.seg", image) for n, image in enumerate(in_memory)]
    for sources, dim, world in ((in_memory, None, 1), (files, 0, 2), (in_memory, 1, 2)):
        wanted = layout(whole_tensors(dtype), dim, world, world - 1)
        live, flat = as_views(wanted, "cuda")
        Restoration(sources, readers=3).fill(live)
        assert_equal(live, wanted)
        assert flat[:3].tolist() == flat[-3:].tolist() == [7] * 3
    for file in files:
        file.close()


def test_views_that_are_not_contiguous_are_restored():
    wanted = layout(whole_tensors(torch.float32), None, 1, 0)
    wide = [torch.zeros(*t.tensor.shape, 2, device="cuda") for t in wanted]
    live = [replace(t, tensor=both[..., 1]) for t, both in zip(wanted, wide, strict=True)]
    Restoration(images(torch.float32, 0, 2), readers=2).fill(live)
    assert_equal(live, wanted)
    assert not any(both[..., 0].any() for both in wide)


def test_a_write_to_the_wrong_place_fails_the_restore(monkeypatch):
    """An offset that counts from the storage puts every view at the start of its buffer."""
    put = Target.put

    def from_the_storage(target, source, first, copy, staging):
        moved = replace(copy, target=copy.target - target.live.storage_offset())
        put(target, source, first, moved, staging)

    monkeypatch.setattr(Target, "put", from_the_storage)
    live, _ = as_views(layout(whole_tensors(torch.float32), None, 1, 0), "cuda")
    with pytest.raises(RestoreCheckError, match="on cuda:0 does not hold the saved values"):
        Restoration(images(torch.float32, None, 1)).fill(live)


@pytest.mark.gpus(2, shared=False)
def test_a_rank_that_moves_to_another_gpu_keeps_its_random_numbers():
    try:
        use_devices_of([("w", torch.zeros(1, device="cuda:1"))])
        torch.manual_seed(5)
        torch.rand(100, device="cuda:1")
        saved = encode_tree(random_state())
        expected = torch.rand(100, device="cuda:1").cpu()
        use_devices_of([("w", torch.zeros(1, device="cuda:0"))])
        set_random_state(decode_tree(saved))
        assert torch.equal(torch.rand(100, device="cuda:0").cpu(), expected)
    finally:
        use_devices_of([])
