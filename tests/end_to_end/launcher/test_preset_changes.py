"""A rank under a preset differs from one under torchrun by what patches.md lists, and no more."""

import pytest
from preset_inventories import check, under_preset, under_torchrun

pytestmark = pytest.mark.end_to_end


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), "cpu")


@pytest.mark.parametrize("preset", ["watch", "core"])
def test_a_rank_has_the_listed_changes_without_a_session_and_with_one(tmp_path, plain, preset):
    loops = ("plain", "session")
    check(plain, under_preset(tmp_path, preset, "cpu", loops), preset, "cpu", loops)


@pytest.mark.parametrize(
    ("preset", "loop"), [("watch", "plain"), ("watch", "session"), ("core", "plain")]
)
def test_a_script_with_one_loop_has_the_listed_changes(tmp_path, plain, preset, loop):
    ranks = under_preset(tmp_path, preset, "cpu", [loop], "checkpoint.every_steps=5")
    check(plain, ranks, preset, "cpu", [loop])


def test_a_restored_rank_has_the_listed_changes(tmp_path, plain):
    fault = ("faults.kind=exit", "faults.rank=1", "faults.at_step=11")
    ranks = under_preset(tmp_path, "core", "cpu", ["session"], *fault, checks="unchecked")
    # Before its Session, a restarted rank leaves out what only a script without one needs.
    restored = [
        [one for one in found if one["attempt"] == 1 and one["point"] in ("session", "end")]
        for found in ranks
    ]
    check(plain, restored, "core", "cpu", ["session"])
