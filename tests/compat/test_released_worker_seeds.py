"""A stored run's loader workers go on with the numbers that its release would have drawn."""

import lzma

import pytest
from augmented_data import BATCHES, draw, end_workers, restore, save
from store_run import RELEASES
from store_worker_seeds import CASES, opened

from ftrain.checkpoint.formats.codec import decode_tree


@pytest.fixture(autouse=True)
def no_workers_left():
    yield
    end_workers()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is an IterableDataset", "error:.*could not reproduce")
@pytest.mark.parametrize("case", CASES, ids="-".join)
@pytest.mark.parametrize(
    "path", sorted(RELEASES.glob("*/worker_seeds.xz")), ids=lambda path: path.parent.name
)
def test_the_numbers_continue_through_later_epochs_and_restarts(path, case):
    stored = decode_tree(lzma.decompress(path.read_bytes()))["-".join(case)]
    position = restore(opened(*case), stored["saved"])
    found, saved = draw(position, 4), save(position)
    assert found + draw(restore(opened(*case), saved), 2 * BATCHES - 4) == stored["next"]
