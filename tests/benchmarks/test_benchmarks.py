"""The benchmarks' arithmetic, and that their jobs never outlive them."""

from __future__ import annotations

import argparse
import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

FOLDER = Path(__file__).resolve().parents[2] / "benchmarks"

# A job that steps for ever, and starts anew when one of its "ranks" is killed.
JOB = """
import json, os, subprocess, sys, time
RANK = '''
import json, os, sys, time
epoch, pid = int(sys.argv[1]), os.getpid()
with open("steps/rank0.jsonl", "a", buffering=1) as file:
    for step in range(1000000):
        record = dict(step=step, t_ns=time.monotonic_ns(), epoch=epoch, pid=pid)
        file.write(json.dumps(record) + chr(10))
        time.sleep(0.01)
'''
os.mkdir("steps")
for epoch in range(100):
    subprocess.run([sys.executable, "-c", RANK, str(epoch)])
"""


@pytest.fixture(scope="module")
def benchmarks() -> Iterator[dict[str, ModuleType]]:
    """The benchmarks as modules; they import each other as scripts do."""
    sys.path.insert(0, str(FOLDER))
    import common
    import overhead
    import restart

    yield {"common": common, "restart": restart, "overhead": overhead}
    sys.path.remove(str(FOLDER))


def record(step: int, t_s: float, epoch: int = 0, rank: int = 0) -> dict[str, int]:
    """A step record."""
    return {"step": step, "t_ns": int(t_s * 1e9), "epoch": epoch, "rank": rank}


def test_median_step_skips_restarts(benchmarks: dict[str, ModuleType]) -> None:
    """Only consecutive steps of one start of one rank count."""
    records = [record(0, 0), record(0, 0.5, rank=1), record(1, 1), record(2, 3)]
    records += [record(2, 60, epoch=1), record(3, 61, epoch=1)]
    assert benchmarks["common"].median_step_s(records) == 1.0


def test_completed_looks_at_the_newest_start(benchmarks: dict[str, ModuleType]) -> None:
    """Every rank has to be there."""
    completed = benchmarks["restart"].completed
    records = [record(0, 0), record(0, 0, rank=1), record(1, 1)]
    assert completed(records, 0, 2, 1)
    assert not completed(records, 0, 2, 2)
    assert not completed(records, 1, 2, 1)
    assert not completed([*records, record(1, 5, epoch=1)], 1, 2, 1)
    assert completed([*records, record(1, 5, 1), record(1, 5, 1, rank=1)], 1, 2, 1)


@pytest.mark.slow
def test_a_kill_is_measured_and_the_job_ended(
    benchmarks: dict[str, ModuleType], tmp_path: Path
) -> None:
    """A real job, a real SIGKILL; the leak check sees to it that nothing is left."""
    restart = benchmarks["restart"]

    def pid_of(launch: object, rank: int) -> int | None:
        lines = (tmp_path / "steps" / f"rank{rank}.jsonl").read_text().splitlines()
        return int(json.loads(lines[-1])["pid"])

    arm = restart.Arm("fake", lambda *_: [], {}, pid_of)
    args = argparse.Namespace(ranks=1, patience_s=20)
    with benchmarks["common"].launched([sys.executable, "-c", JOB], tmp_path) as launch:
        kills = [restart.kill_once(launch, arm, "0.5m", args, random.Random(0)) for _ in range(2)]
    assert [kill.first for kill in kills] == [True, False]
    assert all(kill.at_once for kill in kills)
    assert all(0 < kill.pause_s < args.patience_s for kill in kills)
    assert all(kill.recomputed > 5 for kill in kills)  # this job begins at 0 again
    assert launch.process.returncode is not None


def test_a_job_that_ends_early_is_said(benchmarks: dict[str, ModuleType], tmp_path: Path) -> None:
    """With the end of its output."""
    common = benchmarks["common"]
    command = [sys.executable, "-c", "print('no such thing'); raise SystemExit(3)"]
    with (
        common.launched(command, tmp_path) as launch,
        pytest.raises(common.LaunchError, match=r"(?s)ended with 3.*no such thing"),
    ):
        launch.wait_for(lambda records: False, 20)


def test_overhead_arithmetic(benchmarks: dict[str, ModuleType]) -> None:
    """Steps of 0.1 s, and at every tenth a snapshot that blocks and commits two steps later."""

    def rank(blocking_s: float) -> dict[str, object]:
        rows = [
            {
                "step": step,
                "left_s": step * 0.1 + -(-step // 10) * 0.03,
                "boundary_s": 0.001 + blocking_s * (step % 10 == 0),
                "kept_step": step // 10 * 10,
                "committed_step": (step - 2) // 10 * 10 + 1,
                "parity_step": 1,
                "protection_ns": -(-step // 10) * blocking_s * 1e9,
            }
            for step in range(10, 41)
        ]
        return {"rows": rows, "copy_s": 0.016, "every": 10, "parity_every": 50, "ppm": 25000}

    found = benchmarks["overhead"].summary([rank(0.01), rank(0.02)], plain_s=0.1)
    assert found["slowdown_percent"] == pytest.approx(3)
    assert found["reported_percent"] == pytest.approx(100 * 0.06 / 3.03)
    assert found["blocking_ratio"] == pytest.approx(1.25)
    assert (found["rank_risk_s"], found["node_risk_s"]) == pytest.approx((1.1, 4))
