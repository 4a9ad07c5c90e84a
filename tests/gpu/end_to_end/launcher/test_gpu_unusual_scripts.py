"""A script that does unusual but legal things needs no more GPU memory than under torchrun."""

import pytest
from unusual_runs import compare


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_unusual_behaviours_give_the_same_results_and_memory_use_as_under_torchrun(tmp_path):
    # The default schedule depends on timing, and each behaviour has to meet a snapshot.
    compare(tmp_path, "cuda", "snapshot.every_steps=1", "snapshot.overhead_max=1")
