"""The rates of one GPU's link and of its host, which limit a snapshot and a restore.

``python one_gpu_rates.py BYTES`` prints one JSON object in GB/s. ``one_gpu.py`` runs it.
"""

from __future__ import annotations

import json
import mmap
import sys
import time
from collections.abc import Callable
from statistics import median

import torch
import xxhash

from ftrain.checkpoint.device import PageLock

ROUNDS = 3


def measure(nbytes: int) -> dict[str, float]:
    """Pinning happens once, and each other figure is a median."""
    on_gpu = torch.randint(256, (nbytes,), dtype=torch.uint8, device="cuda")
    other = torch.empty_like(on_gpu)
    memory = memoryview(mmap.mmap(-1, nbytes))  # shared, as a snapshot's is
    on_host = torch.frombuffer(memory, dtype=torch.uint8)
    locks = []

    def rate(work: Callable[[], object]) -> float:
        torch.cuda.synchronize()
        began_s = time.perf_counter()
        work()
        torch.cuda.synchronize()
        return nbytes / (time.perf_counter() - began_s) / 1e9

    rates = {"allocate and pin": rate(lambda: locks.append(PageLock(memory)))}
    if locks[0].refusal:
        raise SystemExit(f"the driver refused to pin {nbytes} bytes: CUDA error {locks[0].refusal}")
    works: dict[str, Callable[[], object]] = {
        "from the GPU": lambda: on_host.copy_(on_gpu, non_blocking=True),
        "to the GPU": lambda: on_gpu.copy_(on_host, non_blocking=True),
        "within the GPU": lambda: other.copy_(on_gpu),
        "hash on one core": lambda: xxhash.xxh3_128_digest(memory),
    }
    rates |= {name: median(rate(work) for _ in range(ROUNDS)) for name, work in works.items()}
    locks[0].release()
    return rates


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
