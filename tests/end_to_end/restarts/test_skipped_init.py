"""Under ``ftrain launch``, a restart initializes only the weights that it needs."""

import pytest
from framework_runs import FRAMEWORKS
from initial_weights_runs import ALL, EMBEDDING, REPLICATED, SUMMED, TEACHER, fills

pytestmark = pytest.mark.end_to_end


def test_ddp_and_fsdp2_initialize_only_what_is_read_or_not_restored(tmp_path):
    found = fills(tmp_path, "unread", kills=(3, 6))
    assert found[:4] == [ALL, ALL, [SUMMED, TEACHER], [SUMMED, TEACHER]]
    # From its third attempt on the script reads a broadcast weight, which rank 1 then lacks.
    assert found[5:] == [None, ALL, ALL]
    assert "needs initial weights" in (tmp_path / "run" / "events.jsonl").read_text()


def test_the_source_of_a_broadcast_initializes_what_another_rank_reads(tmp_path):
    source, other = fills(tmp_path, "copied")[2:]
    assert (source, other) == ([EMBEDDING, REPLICATED, SUMMED, TEACHER], [SUMMED, TEACHER])


def test_trainer_initializes_nothing(tmp_path, warm_imports):
    with warm_imports(*FRAMEWORKS):
        found = fills(tmp_path, "trainer")
    assert [bool(one) for one in found] == [True, True, False, False]
