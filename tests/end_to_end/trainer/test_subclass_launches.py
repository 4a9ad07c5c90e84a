"""A Trainer subclass gets its attributes back after a kill."""

import pytest
from framework_runs import FRAMEWORKS, killed, plain

JOB = "subclass_job.py"


@pytest.mark.end_to_end
def test_kills_change_nothing_and_a_resize_drops_the_batches(tmp_path, warm_imports):
    with warm_imports(*FRAMEWORKS):
        expected = plain(tmp_path / "plain", JOB)
        run, kills = tmp_path / "killed", [["step", 5], ["step", 11]]
        assert killed(run, JOB, kills, snapshots=["snapshot.every_steps=3"]) == expected
        (log,) = run.glob("launch-*.err")
        assert "no snapshot" not in log.read_text()
        newest = max(path for path in (run / "run/checkpoints").iterdir() if path.is_dir())
        assert sum(one.stat().st_size for one in newest.iterdir()) < 1_000_000  # no teacher
        log.unlink()
        (found,) = killed(run, JOB, [], ranks=1, steps=14)
    assert (found["count"], found["history"]) == (14, list(range(1, 15)))
    (log,) = run.glob("launch-*.err")
    assert "Distiller.recent held each rank's batches" in log.read_text()
