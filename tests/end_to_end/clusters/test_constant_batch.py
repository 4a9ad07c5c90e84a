"""``launch.global_accumulation``: resized jobs train as one process with the global batch does."""

import pytest
from elastic_job import sizes
from framework_runs import libraries_for, start_python
from launching import launched, rows, wait_for
from locations import SCRIPTS
from test_elastic import OPTIONS, node_down

from ftrain.recovery.injection.coordinator_hold import let_go

SOURCE = (SCRIPTS / "pytorch/constant_batch_job.py").read_text()


def start(folder, monkeypatch, kind, nodes, total, epochs, *tokens):
    """A launch that loses node 1 in its second epoch."""
    for name, value in {"KIND": kind, "TOTAL": total, "EPOCHS": epochs}.items():
        monkeypatch.setenv(name, str(value))
    (folder / f"slow-{nodes[-1]}").touch()
    tokens += (f"--local-nodes={nodes}", f"launch.global_accumulation={total}", *OPTIONS)
    tokens += ("launch.last_call_s=2", "launch.threads_per_rank=1", node_down(1, 8))
    return launched(folder, SOURCE, *tokens)


def worlds(folder):
    return [row["world"] for row in rows(folder / "steps.jsonl") if "step" in row]


def require_reference(folder, launch):
    """Each step, also one that was repeated, has the weights and epoch of the plain run's."""
    for complaint in (
        "may be drawn again",
        "this epoch repeats",
        "could not reproduce",
        "may differ",
    ):
        assert complaint not in launch.shown
    with start_python(folder, "plain") as plain:
        assert plain.wait(200) == 0
    found, wanted = rows(folder / "steps.jsonl"), rows(folder / "plain.jsonl")
    assert {row.get("validated") for row in found} == {row.get("validated") for row in wanted}
    by_step = {row["step"]: row for row in wanted if "step" in row}
    assert {row["step"] for row in found if "step" in row} == set(by_step)
    for row in (row for row in found if "step" in row):
        assert row["epoch"] == by_step[row["step"]]["epoch"]
        assert row["weights"] == pytest.approx(by_step[row["step"]]["weights"], abs=1e-10)


@pytest.mark.end_to_end
def test_three_nodes_then_two_then_three_follow_one_process(tmp_path, monkeypatch):
    (tmp_path / "slow-2").touch()
    with start(tmp_path, monkeypatch, "session", "2:3", 6, 8) as launch:
        wait_for(lambda: worlds(tmp_path).count(2) >= 6, 150)  # across an epoch's end
        let_go(launch.run_dir, 1)
        wait_for(lambda: worlds(tmp_path)[-1] == 3, 150)
        for path in tmp_path.glob("slow-*"):
            path.unlink()
        assert launch.wait() == 0
        assert sizes(tmp_path)[-2:] == [(3, 2), (2, 3)]
        assert "3 at 2 nodes, 2 at 3 nodes" in launch.shown
        assert "2 instead of 3, and gradient accumulation keeps the global batch" in launch.shown
        assert "the global batch is 12 samples (was 12)" in launch.shown
        assert not launch.events("rate_jump")
        require_reference(tmp_path, launch)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("kind", "nodes", "total", "smaller"),
    [("huggingface", "2:3", 6, 2), ("streaming", "2:3", 6, 2), ("lightning", "1:3", 3, 1)],
)
def test_a_resized_trainer_follows_one_process(
    tmp_path, monkeypatch, warm_imports, kind, nodes, total, smaller
):
    with (
        warm_imports(*libraries_for(kind)),
        start(tmp_path, monkeypatch, kind, nodes, total, 4, "--attach") as launch,
    ):
        assert launch.wait(280) == 0
        assert sizes(tmp_path)[-1] == (3, smaller)
        assert set(worlds(tmp_path)) == {3, smaller}
        assert ("the job will not run on 2 nodes" in launch.shown) == (smaller == 1)
        require_reference(tmp_path, launch)
