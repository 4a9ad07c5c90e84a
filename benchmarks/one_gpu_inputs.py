"""Turns the results of ``one_gpu.py`` into inputs of ``when_it_pays.py``.

The eager runs count. What copies state is scaled to the state of one of the job's GPUs.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from when_it_pays import Figures

_ARMS = ("torchrun", "ftrain", "every-step")
_COST_S_MIN = 0.001  # a difference of two series can be negative, and no interval suits a cost of 0


def measured_inputs(path: Path) -> tuple[str, dict[str, Callable[[Figures], float]]]:
    """The GPU's name, and a function for each input. Raises ValueError for an unusable file."""
    try:
        results = json.loads(path.read_bytes())
        eager = {one["arm"]: one for one in results["records"] if one["mode"] == "eager"}
        return results["machine"]["cuda"], _inputs(*(eager[arm] for arm in _ARMS))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"--measured: {path} has no eager run of each arm ({type(error).__name__}: {error}). "
            "Name a file that benchmarks/one_gpu.py has written"
        ) from error


def _inputs(
    torchrun: dict[str, Any], ftrain: dict[str, Any], every_step: dict[str, Any]
) -> dict[str, Callable[[Figures], float]]:
    state_gb = ftrain["state_gb"]
    quiet_s = ftrain["steps"]["median_s"]
    step_cost_s = max(0.0, quiet_s - torchrun["steps"]["median_s"])
    # One GPU says nothing of NCCL's start on thousands, so only the time that ftrain saves is used.
    saved_s = _setup_s(torchrun) - _setup_s(ftrain)

    def scaled(seconds: float) -> Callable[[Figures], float]:
        return lambda job: max(_COST_S_MIN, seconds * job.gpu_state_gb / state_gb)

    return {
        "setup_s": lambda job: max(0.0, job.restart_s - job.load_s - saved_s),
        "restore_s": scaled(ftrain["restart"]["parts_s"]["restore"]),
        "save_s": scaled(torchrun["save"]["lost_s"]),
        "snapshot_s": scaled(every_step["steps"]["mean_s"] - quiet_s),
        "step_cost_s": lambda job: step_cost_s,
    }


def _setup_s(record: dict[str, Any]) -> float:
    return record["restart"]["total_s"] - record["restart"]["parts_s"]["restore"]
