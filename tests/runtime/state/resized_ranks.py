"""The data of all ranks of a job, in one process, through resizes and restarts."""

import os
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.dataset_watch import DatasetWatch
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.data.resize import RESIZE, Resize


class Job:
    """``make(rank, world_size)`` is the script's data.  A batch is a list or tensor of ids, or has
    one as its "id"."""

    def __init__(self, make, world_size):
        self.make, self.seen, self.warnings, self.notes = make, [], [], []
        self._open(world_size)

    def _open(self, world_size):
        self.positions, self._watches = [], []
        for rank in range(world_size):
            torch.manual_seed(100 * world_size + rank)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about slow restarts
                data = self.make(rank, world_size)
                position = open_data(data, None, os.getpid(), rank=rank, world_size=world_size)
            self.positions.append(position)
            self._watches.append(DatasetWatch(position, {}, 0))

    def saved(self):
        size = len(self.positions)
        return [
            encode_tree({"data": one.state(), "dataset": watch.state(), "world": [rank, size]})
            for rank, (one, watch) in enumerate(zip(self.positions, self._watches, strict=True))
        ]

    def restart(self, world_size=None, saved=None):
        """Load the state into new ranks.  They run one at a time, since they share the RNG."""
        saved = saved or self.saved()
        size = world_size or len(saved)
        self._open(size)
        turn, met, values = threading.Lock(), threading.Barrier(size, timeout=60), [b""] * size

        def load(rank):
            def exchange(value):
                values[rank] = value
                turn.release()
                try:
                    met.wait()
                    found = values[::-1]
                    met.wait()
                finally:
                    turn.acquire()
                return found

            small = decode_tree(saved[rank % len(saved)])
            if size != len(saved):
                others = [decode_tree(one) for one in saved[rank::size]]
                small[RESIZE] = Resize(rank, size, others, exchange)
            with turn:
                try:
                    self._watches[rank].load(small, self.notes.append if not rank else len)
                except Exception:
                    met.abort()
                    raise

        with warnings.catch_warnings(record=True) as said, ThreadPoolExecutor(size) as pool:
            warnings.simplefilter("always")
            errors = [one.exception() for one in [pool.submit(load, r) for r in range(size)]]
        for error in errors:
            if error and not isinstance(error, threading.BrokenBarrierError):
                raise error
        assert not any(errors)
        self.warnings += [str(one.message) for one in said]
        return self

    def step(self):
        """Draw a batch on each rank; False at the epoch's end, which all must reach together."""
        batches = []
        for position in self.positions:
            try:
                batch = position.next_in_epoch()
            except StopIteration:
                continue
            batch = batch["id"] if isinstance(batch, dict) else batch
            batches.append([int(one) for one in batch])
        assert len(batches) in (0, len(self.positions))
        self.seen += [one for batch in batches for one in batch]
        return bool(batches)

    def run(self, steps):
        for _ in range(steps):
            assert self.step()
        return self

    def finish(self):
        """The samples of the whole epoch."""
        while self.step():
            pass
        seen, self.seen = self.seen, []
        for position in self.positions:
            position.next_epoch()
        return seen
