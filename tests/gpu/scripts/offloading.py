"""The ways in which scripts free the GPU memory of their state for a while."""

import time
import weakref
from contextlib import contextmanager

import torch


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor)


def moments(optimizer):
    """Where each is kept: the dictionary and the key."""
    return [(state, key) for state in optimizer.state.values() for key in state if key != "step"]


def watch(tensors):
    """Returns a function that waits until their storages are freed."""
    storages = [weakref.ref(local(tensor).untyped_storage()) for tensor in tensors]

    def wait():
        deadline = time.monotonic() + 30
        while alive := [storage().nbytes() for storage in storages if storage() is not None]:
            assert time.monotonic() < deadline, f"storages of {alive} bytes are kept alive"
            time.sleep(0.01)

    return wait


@contextmanager
def moved(optimizer, model=None):
    """On the host in this block, by ``Module.to`` and by replacing the optimizer's tensors."""

    def move(device):
        if model is not None:
            model.to(device)
        for state, key in moments(optimizer):
            state[key] = state[key].to(device)

    parameters = [] if model is None else model.parameters()
    wait_until_freed = watch([*parameters, *(state[key] for state, key in moments(optimizer))])
    move("cpu")
    wait_until_freed()
    yield
    move("cuda")


@contextmanager
def resized(tensors):
    """Their storages have the size 0 in this block, and other tensors overwrite the memory."""
    storages = {local(tensor).untyped_storage() for tensor in tensors}
    copies = [(storage, storage.cpu()) for storage in storages]
    for storage in storages:
        storage.resize_(0)
    others = [torch.full((len(c),), 255, dtype=torch.uint8, device="cuda") for _, c in copies]
    yield
    for storage, copy in copies:
        storage.resize_(len(copy)).copy_(copy)
    del others
