"""The overhead budget with slow copies and slow pinning."""

import pytest
from budget_runs import require_undisturbed_weights

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.end_to_end
def test_a_rank_and_a_node_are_lost_while_the_interval_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("EMULATED_GPU_COPY_BYTES_PER_S", "3e6")
    monkeypatch.setenv("EMULATED_GPU_PIN_BYTES_PER_S", "1e6")
    require_undisturbed_weights(tmp_path)
