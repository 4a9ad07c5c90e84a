"""``stream_positions_job.py LIBRARY [CASE...]``: writes its files here, and reads each case in
a plain loop, and through data positions that each continue the one before with new objects.
The batches and the warnings go to ``positions.json``."""

import gc
import itertools
import json
import multiprocessing
import os
import sys
import traceback
import warnings
from pathlib import Path

import stream_cases as cases
import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.random_state import random_state, seed_everything, set_random_state

EPOCHS = 3
WEIGHTED = {"weights": (0.7, 0.3), "iterate_over_all": False}
LANES = WEIGHTED | {"num_lanes": 2}
# far: every position counts as too far into its epoch for a replay, if there is a cursor.
# limit: the loop breaks out of each epoch after this many batches.
# sets_epoch=False: as under Lightning, nobody calls the dataset's set_epoch.
CASES = {
    "huggingface": {"shuffle": 10, "far": True},
    "huggingface-persistent": {"workers": 2, "persistent": True},
    "huggingface-ordered": {"shuffle": 0, "far": True},
    "huggingface-same_epoch": {"shuffle": 0, "far": True, "sets_epoch": False},
    "huggingface-stateful": {"stateful": True, "sets_epoch": False},
    "huggingface-stateful_workers": {"stateful": True, "workers": 2, "persistent": True},
    "huggingface-stateful_ordered": {"shuffle": 0, "stateful": True, "workers": 2, "far": True},
    "huggingface-stateful_far": {"stateful": True, "far": True},
    "litdata": {"far": True},
    "litdata-break": {"far": True, "limit": 7},
    "litdata-persistent": {"workers": 3, "persistent": True, "far": True},
    "litdata-threads": {"workers": 2, "backend": "thread", "far": True},
    "litdata-noisy": {"workers": 1, "transform": cases.noisy},
    "litdata-torch": {"own_loader": False, "sets_epoch": False},
    "litdata-combined": {"mixed": WEIGHTED, "far": True},
    "litdata-combined_workers": {"mixed": WEIGHTED, "workers": 2, "far": True},
    "litdata-combined_all": {"mixed": {}, "workers": 2, "persistent": True},
    "litdata-combined_threads": {"mixed": WEIGHTED, "workers": 2, "backend": "thread"},
    "litdata-parallel": {"mixed": {"length": 32}, "far": True},
    "litdata-lanes": {"mixed": LANES, "workers": 2, "backend": "thread"},
    "litdata-lanes_far": {"mixed": LANES, "far": True},
    "litdata-resharded": {},
    "mosaic": {"far": True},
    "mosaic-break": {"far": True, "limit": 7},
    "mosaic-noisy": {"workers": 1, "collate": cases.noisy_batch},
    "mosaic-noisy_far": {"workers": 1, "collate": cases.noisy_batch, "far": True},
    "mosaic-torch": {"own_loader": False, "workers": 2, "persistent": True},
    "webdataset": {},
    "webdataset-own_generator": {"order": "own_generator"},
    "webdataset-persistent": {"workers": 2, "persistent": True},
    "webdataset-unseeded": {"order": "unseeded", "workers": 2},
    "webdataset-resampled": {"order": "resampled", "workers": 2, "persistent": True},
    "webdataset-system_seed": {"order": "system_seed"},
}
SEEDED_FROM_THE_CLOCK = ("webdataset-unseeded", "webdataset-resampled")  # no two plain runs agree


class Reader:
    def __init__(self, name, files, far=False, limit=None, sets_epoch=True, **options):
        self._build = lambda: cases.build(name.partition("-")[0], files, **options)
        self._limit, self._sets_epoch = limit, sets_epoch
        replay.RELOADED_MAX = 0 if far else 1000

    def plain(self):
        seed_everything(1)
        loader, seen = self._build(), []
        for epoch in range(EPOCHS):
            if self._sets_epoch:
                cases.set_epoch(loader, epoch)
            batches = itertools.islice(loader, self._limit)
            seen += [[epoch, cases.numbers(batch), torch.rand(1).item()] for batch in batches]
        return seen

    def restarted(self, stops):
        """``stops``: the numbers of batches after which everything is made anew."""
        seen, saved = [], None
        for stop in [*stops, None]:
            saved = self._attempt(seen, saved, stop)
            gc.collect()  # ends the workers
            gc.freeze()  # keeps it short
        return seen

    def _attempt(self, seen, saved, stop):
        seed_everything(1)
        loader = self._build()
        if self._sets_epoch:
            position = open_data(loader, None, os.getpid())
        else:
            position = WrappedPosition(loader, loader, None, 0, 1, 1)
            position.sets_epoch = False
        if saved is not None:
            state, generators = decode_tree(saved)
            position.load(state)
            set_random_state(generators)
        while len(seen) != stop and position.epoch < EPOCHS:
            try:
                if position.index == self._limit:
                    raise StopIteration
                batch = position.next_in_epoch()
            except StopIteration:
                position.next_epoch()
            else:
                seen.append([position.epoch, cases.numbers(batch), torch.rand(1).item()])
        return encode_tree([position.state(), random_state()])


def resharded(files):
    """LitData's first epoch, continued by another number of ranks in other batches."""
    seen, state = [], None
    for world_size, batch_size, batches in ((2, 4, 3), (1, 2, 5), (1, 2, 16)):
        loader = cases.build("litdata", files, batch_size=batch_size)
        position = open_data(loader, None, os.getpid(), world_size=world_size)
        if state is not None:
            position.load(decode_tree(state))
        seen += [x for _ in range(batches) for x in cases.numbers(position.next_in_epoch())]
        state = encode_tree(position.state())
    return {"expected": list(range(cases.SIZE)), "restarted": sorted(seen)}


def run(name, files):
    if name == "litdata-resharded":
        return resharded(files)
    reader = Reader(name, files, **CASES[name])
    expected = reader.restarted([]) if name in SEEDED_FROM_THE_CLOCK else reader.plain()
    epochs = [epoch for epoch, _, _ in expected]
    second, third = epochs.index(1), epochs.index(2)
    # Twice in one epoch, after its last batch, after a first batch, and late in a later epoch.
    stops = [3, 6, second, second + 1, third - 2]
    return {"expected": expected, "restarted": reader.restarted(stops)}


def main():
    torch.multiprocessing.set_start_method("fork", force=True)
    files, results = Path.cwd(), {}
    cases.write_files(sys.argv[1], files)
    gc.freeze()
    for name in sys.argv[2:]:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                results[name] = run(name, files)
            except Exception:  # the other cases have their own tests
                results[name] = {"error": traceback.format_exc()}
        said = {str(one.message) for one in caught if one.category is UserWarning}
        results[name]["said"] = sorted(
            one for one in said if "restart" in one or "reproduce" in one
        )
    (files / "positions.json").write_text(json.dumps(results))


if __name__ == "__main__":
    multiprocessing.set_start_method("fork", force=True)  # the streams can't be pickled
    main()
