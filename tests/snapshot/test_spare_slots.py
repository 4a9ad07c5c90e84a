"""The slots that an idle spare allocates beforehand."""

import os

import pytest

from ftrain.comms.files.handoff import Handoff
from ftrain.snapshot.memory import Budget
from ftrain.snapshot.spare_slots import SpareSlots

MIB = 1 << 20


@pytest.fixture
def budget():
    return Budget(share_max=0.5, slots=3, taken_bytes=0)


@pytest.fixture
def spare(tmp_path, budget):
    slots = SpareSlots(str(tmp_path / "handoff"), budget)
    yield slots
    slots.release()


def announce(tmp_path, content):
    Handoff(str(tmp_path / "handoff")).write("slot-sizes", str(content).encode())


def test_a_spare_follows_the_sizes_until_it_has_ranks(tmp_path, budget, spare):
    for sizes in ([MIB], [2 * MIB, 2 * MIB]):
        announce(tmp_path, sizes)
        spare.prepare()
        assert budget.spare_bytes == sum(sizes)
    spare.stop()
    announce(tmp_path, [3 * MIB])
    spare.prepare()
    with open(spare.take(MIB), "rb") as smaller:
        assert smaller.read() == bytes(MIB)
    with open(spare.take(3 * MIB), "rb") as larger:
        assert os.fstat(larger.fileno()).st_blocks * 512 == 2 * MIB
    assert (spare.take(MIB), budget.spare_bytes) == (None, 0)


def test_a_spare_allocates_only_what_is_readable_and_fits(tmp_path, budget, spare):
    announce(tmp_path, "damaged")
    spare.prepare()
    assert budget.spare_bytes == 0
    announce(tmp_path, [MIB, 1 << 50])
    spare.prepare()
    assert budget.spare_bytes == MIB
