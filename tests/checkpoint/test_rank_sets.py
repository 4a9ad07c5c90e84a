"""Names of sets of ranks."""

from itertools import combinations, product

import numpy as np
import pytest

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.checkpoint.formats.segment import footer_of
from ftrain.checkpoint.protocol.rank_sets import current_key, key_of, ranks_of
from ftrain.comms.protocol.messages import Share, VersionId


def test_every_small_set_has_a_name_of_its_own():
    for count in range(1, 14):
        for ranks in combinations(range(13), count):
            assert ranks_of(key_of(reversed(ranks))) == list(ranks)


@pytest.mark.parametrize("shape", [(1024, 8), (16, 64, 8), (4, 16, 16, 8), (3, 5, 7, 11)])
def test_every_slice_of_a_mesh_has_a_short_name(shape):
    mesh = np.arange(np.prod(shape)).reshape(shape)
    for index in product(*[(slice(None), 0, size - 1) for size in shape]):
        ranks = np.ravel(mesh[index]).tolist()
        assert ranks_of(key_of(ranks)) == ranks
        assert len(key_of(ranks)) < 48


@pytest.mark.parametrize(
    ("ranks", "key"),
    [
        ([5], "5"),
        ([0, 1], "0,1"),
        (range(4), "0-3"),
        ([1, 3, 5], "1,3,5"),
        (range(1, 8192, 8), "1-8185:8"),
    ],
)
def test_spelling(ranks, key):
    assert key_of(ranks) == current_key(key) == key


def test_lists_in_files_of_the_release_get_their_present_name():
    ranks = range(1, 64, 4)
    listed = ",".join(map(str, ranks))
    segment = Segment("w", "uint8", (4,), listed, 0, 4, Placement.whole((4,), listed))
    plan = ImagePlan((segment,), (Share(listed, 0, 0, 1),), 0, 4096)
    identity = ImageIdentity("run", "", VersionId(1, 1), 1, 64, 0, 0)
    read = footer_of(identity, plan, -1, 0, ()).plan()
    assert {read.shares[0].key, read.segments[0].share, read.segments[0].place.owner} == {"1-61:4"}
