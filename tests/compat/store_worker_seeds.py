"""Stores positions in loaders with workers, and what they draw next, with the ftrain on the path.

    PYTHONPATH=CHECKOUT_OF_A_RELEASE:tests/runtime/state python tests/compat/store_worker_seeds.py \
        tests/compat/releases/COMMIT/worker_seeds.xz

Never regenerate a file with newer code.
"""

import itertools
import lzma
import sys
from functools import partial
from pathlib import Path

from augmented_data import BATCHES, KINDS, draw, make_data, open_position, save, seed_by

from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.runtime.state.random_state import seed_everything

CASES = list(itertools.product(KINDS, ("fresh", "persistent")))


def opened(kind, lifetime):
    """The position of rank 1 of 2."""
    seed_everything(0)
    options = {"persistent_workers": lifetime == "persistent", "shuffle": kind != "stream"}
    data = make_data(kind, worker_init_fn=partial(seed_by, 1), **options)
    return open_position(kind, data, None, 1, 2)


def main():
    stored = {}
    for case in CASES:
        position = opened(*case)
        draw(position, BATCHES + 5)
        stored["-".join(case)] = {"saved": save(position), "next": draw(position, 2 * BATCHES)}
    Path(sys.argv[1]).write_bytes(lzma.compress(encode_tree(stored)))


if __name__ == "__main__":
    main()
