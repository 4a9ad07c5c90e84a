"""Finds a host's devices and measures its rates.  It is a process, because a GPU may hang it."""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from ftrain.checkpoint import device
from ftrain.checkpoint.file_io.files import LocalFile, NewFile
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.pinning import PIECE_BYTES
from ftrain.comms.errors import MemoryShortError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.host.host_memory import available_memory_bytes
from ftrain.configs.schema import SnapshotConfig
from ftrain.launch.selftest.hardware import read_hardware
from ftrain.launch.selftest.pinned_exit import PinningProcess
from ftrain.launch.selftest.results import Host
from ftrain.snapshot.memory import Region

_CHUNK_BYTES = SnapshotConfig().chunk_bytes
_BYTES = 128 << 20
_CHUNKS = [slice(start, start + _CHUNK_BYTES) for start in range(0, _BYTES, _CHUNK_BYTES)]
_REPEATS = 3
_PINNED_BYTES_MAX = 16 << 30  # enough for unpinning to outweigh the rest of an exit
_PINNED_SHARE_MAX = 1 / 16  # of the free memory


def _rate(work: Callable[[], object], repeats: int = 1) -> float:
    times_s = []
    for _ in range(repeats):
        began_s = time.perf_counter()
        work()
        times_s.append(time.perf_counter() - began_s)
    return _BYTES / statistics.median(times_s)


def _copy_rate(data: torch.Tensor, slot: memoryview, place: torch.device) -> tuple[float, bool]:
    """The rate from ``place`` into ``slot``, and whether the driver refused to pin that."""
    gpus = [place] if place.type == "cuda" else []
    for gpu in gpus:
        device.use_in_thread(gpu)
    source, target = data.to(place), torch.frombuffer(slot, dtype=torch.uint8)
    target.zero_()

    def copy() -> None:
        for chunk in _CHUNKS:
            target[chunk].copy_(source[chunk], non_blocking=True)
        device.StreamEvents(gpus).synchronize()

    lock = device.PageLock(slot, gpus)
    try:
        rate, refused = _rate(copy, _REPEATS), bool(gpus) and not target.is_pinned()
    finally:
        lock.release()
    if digest_of(slot) != digest_of(data.numpy().data):
        sys.exit(f"a copy from {place} differs from its source: check that device")
    return rate, refused


def _disk_rates(slot: memoryview, path: Path) -> tuple[float, float]:
    """The rates of a synced write and of a read.  Raises OSError."""

    def write() -> None:
        with NewFile(path, _BYTES) as file:
            for chunk in _CHUNKS:
                file.write_at(chunk.start, slot[chunk])
            file.sync()

    written, write_rate = digest_of(slot), _rate(write)
    with path.open("rb") as cached:
        os.posix_fadvise(cached.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    np.frombuffer(slot, np.uint8).fill(0)
    file = LocalFile(path)
    try:
        read_rate = _rate(lambda: file.read_into(0, [slot]))
    finally:
        file.close()
        path.unlink()
    if digest_of(slot) != written:
        sys.exit(f"a file in {path.parent} was read back with other bytes: check that file system")
    return write_rate, read_rate


def _with_pinned_exit(host: Host, process: PinningProcess) -> Host:
    nbytes = min(_PINNED_BYTES_MAX, int(available_memory_bytes() * _PINNED_SHARE_MAX))
    nbytes = max(PIECE_BYTES, nbytes - nbytes % PIECE_BYTES)
    try:
        return replace(host, pinned_exit=process.time_exit(nbytes))
    except (MemoryShortError, OSError) as error:
        warning = f"an exit with pinned memory could not be timed: {error}"
        return replace(host, warnings=(*host.warnings, warning))


def main() -> None:
    """Complete a file that holds a :class:`Host`, step by step: the next step may crash."""
    parser = argparse.ArgumentParser()
    parser.add_argument("file", type=Path)
    parser.add_argument("--gpus", type=int, help="measure only the first so many")
    parser.add_argument("--disk", type=Path, help="the checkpoint directory")
    options = parser.parse_args()
    with closing(PinningProcess()) as pinning:
        _probe(options, pinning)


def _probe(options: argparse.Namespace, pinning: PinningProcess) -> None:
    def saved(host: Host) -> Host:
        write_atomically(options.file, msgspec.json.encode(host), options.file.with_suffix(".new"))
        return host

    host = msgspec.json.decode(options.file.read_bytes(), type=Host)
    hardware, warnings = read_hardware(options.gpus)  # first: it may explain why CUDA fails
    host = saved(replace(host, hardware=hardware, warnings=tuple(warnings)))
    versions = {**host.versions, "torch": str(torch.__version__), **device.library_versions()}
    host = saved(replace(host, versions=versions))
    gpus = device.gpu_names()
    host = saved(replace(host, gpus=gpus, backend="nccl" if gpus else "gloo"))

    torch.set_num_threads(1)  # as a snapshot's copy
    data = torch.frombuffer(bytearray(np.random.default_rng(0).bytes(_BYTES)), dtype=torch.uint8)
    slot = Region.create("ftrain-selftest", _BYTES).view
    places = [torch.device("cuda", index) for index in range(len(gpus))][: options.gpus]
    copies = [_copy_rate(data, slot, place) for place in places or [torch.device("cpu")]]
    if any(refused for _, refused in copies):
        warning = "the driver refused to pin snapshot memory, so copies from the GPUs are slow"
        host = replace(host, warnings=(*host.warnings, warning))
    hash_rate = _rate(lambda: [digest_of(slot[chunk]) for chunk in _CHUNKS], _REPEATS)
    host = saved(replace(host, rates=replace(host.rates, copy=min(copies)[0], hash=hash_rate)))
    if options.disk is not None:
        try:
            options.disk.mkdir(parents=True, exist_ok=True)
            write, read = _disk_rates(slot, options.disk / f"rates-{host.node}")
        except OSError as error:
            sys.exit(f"the checkpoint directory can't be used ({error}): set checkpoint.dir")
        host = saved(replace(host, rates=replace(host.rates, disk_write=write, disk_read=read)))
    if gpus:
        saved(_with_pinned_exit(host, pinning))


if __name__ == "__main__":
    main()
