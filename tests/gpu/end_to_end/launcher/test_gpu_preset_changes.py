"""On a GPU too, a rank under a preset differs from one under torchrun by what patches.md lists."""

import pytest
import torch
from preset_inventories import check, under_preset, under_torchrun

pytestmark = [pytest.mark.end_to_end, pytest.mark.gpus(2, shared=False)]
pytestmark += [pytest.mark.skipif(torch.__version__ < "2.16", reason="the list is for torch 2.16")]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), "cuda")


@pytest.mark.parametrize("preset", ["watch", "core"])
def test_a_rank_has_the_listed_changes_without_a_session_and_with_one(tmp_path, plain, preset):
    loops = ("plain", "session")
    check(plain, under_preset(tmp_path, preset, "cuda", loops), preset, "cuda", loops)
