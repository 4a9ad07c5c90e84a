"""A rank writes a checkpoint straight from its GPU when snapshots have lapsed."""

import pytest
from lapse_runs import break_snapshots, endless, stop_and_resume


@pytest.mark.end_to_end
def test_a_stop_during_a_lapse_saves_the_newest_update(tmp_path):
    # The rank took that update's snapshot before it heard of the lapse.
    with endless(tmp_path, "cuda", "snapshot.every_steps=1") as launch:
        break_snapshots(launch)
        stop_and_resume(launch, "cuda", ranks=1)
