"""A script that does unusual but legal things gets the same results as under torchrun."""

import pytest
from unusual_runs import compare


@pytest.mark.end_to_end
def test_unusual_behaviours_give_the_same_results_as_under_torchrun(tmp_path):
    compare(tmp_path, "cpu")
