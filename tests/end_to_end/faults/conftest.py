import pytest
from small_runs import losses, run


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory):
    """The small job's first 40 losses on two ranks without a fault, by rank."""
    run_dir = tmp_path_factory.mktemp("undisturbed") / "run"
    run(run_dir, ["--nproc-per-node", "2"], ["--steps", "40"])
    return losses(run_dir)
