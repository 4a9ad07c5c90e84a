"""A restart does not initialize the weights that it moves to a GPU and then restores."""

import pytest
from initial_weights_runs import ALL, SUMMED, TEACHER, fills

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.end_to_end
def test_ddp_and_fsdp2_initialize_only_what_is_read_or_not_restored(tmp_path):
    found = fills(tmp_path, "unread", device="cuda")
    assert found == [ALL, ALL, [SUMMED, TEACHER], [SUMMED, TEACHER]]
