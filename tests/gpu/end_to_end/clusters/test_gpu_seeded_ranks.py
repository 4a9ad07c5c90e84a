"""A tensor-parallel group's GPUs draw equal dropout masks on other ranks and layouts."""

import pytest
from launching import launched
from seeded_runs import SOURCE, layouts, require_groups_as_seeded


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_groups_come_from_two_ranks_and_from_fsdp2(tmp_path):
    stations = [(2, 2), (4, 2), (4, 1), (4, 2)]
    for number, (ranks, tensor_parallel) in enumerate(stations, start=1):
        arguments = ["cuda", str(tensor_parallel), str(2 * number)]
        tokens = f"--nproc-per-node={ranks}", "--continue"
        with launched(tmp_path, SOURCE, *tokens, arguments=arguments) as launch:
            assert launch.wait(280) == 0
            assert not launch.events("unequal_draws")
    assert layouts(tmp_path) == [one for one in stations for _ in range(2)]
    require_groups_as_seeded(tmp_path)
