"""What the ordinary scripts share.  Each writes its results below ``out/``.

A script takes the argument ``plain`` or ``ftrain``.  With ``ftrain``, it has a Session if its
loop is one that users port.  All files must be equal either way.
"""

import ctypes
import hashlib
import json
import os
import random
import sys
from pathlib import Path

import numpy as np
import torch

RANK = int(os.environ["RANK"])
HAS_SESSION = sys.argv[1] == "ftrain"
OUT = Path("out").absolute()


def path(name):
    (OUT / name).parent.mkdir(parents=True, exist_ok=True)
    return OUT / name


def write(name, value):
    path(f"{name}-{RANK}.json").write_text(json.dumps(value))


def write_weights(name, tensors):
    whole = (one.full_tensor() if hasattr(one, "full_tensor") else one for one in tensors)
    write(name, [hashlib.sha256(one.detach().numpy().tobytes()).hexdigest() for one in whole])


class Augmented(torch.utils.data.Dataset):
    """Samples, each with what an augmentation would draw from torch, NumPy and Python."""

    def __init__(self, samples):
        self.rows = torch.randn(samples, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        draws = {
            "torch": torch.rand(()).item(),
            "numpy": np.random.rand(),
            "python": random.random(),
        }
        return self.rows[index], draws


def record_draws(draws):
    with path(f"draws/{RANK}.jsonl").open("a") as file:
        print(json.dumps({name: values.tolist() for name, values in draws.items()}), file=file)


def batches(loader, model, optimizer, epochs, **more):
    """The batches of all epochs, in a plain loop or in a Session's."""
    if HAS_SESSION:
        import ftrain

        total = epochs * len(loader)
        session = ftrain.Session(
            model=model, optimizer=optimizer, data=loader, total_steps=total, **more
        )
        return session.steps()
    return enumerate(_epochs(loader, epochs))


def _epochs(loader, epochs):
    for epoch in range(epochs):
        loader.sampler.set_epoch(epoch)
        yield from loader


class NativeFile:
    """A file that C's stdio buffers until it is closed, or until ``exit()``, as with HDF5."""

    def __init__(self, name):
        self._libc = libc = ctypes.CDLL(None)
        libc.fopen.restype = ctypes.c_void_p
        self._file = ctypes.c_void_p(libc.fopen(bytes(path(f"{name}-{RANK}.txt")), b"w"))

    def write(self, text):
        self._libc.fputs(text.encode(), self._file)
