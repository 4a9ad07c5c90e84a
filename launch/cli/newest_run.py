"""The run that a command means when it is given no run directory."""

from __future__ import annotations

import sys
from pathlib import Path

from ftrain.comms.environment import default_run_dir
from ftrain.comms.errors import UsageError

RUN_DIR_HELP = "the run directory (default: the one in ./ftrain-runs that was launched last)"


def given_or_newest(run_dir: str | None) -> str:
    """``run_dir``, or the default, which is named on standard error. Raises UsageError."""
    if run_dir is not None:
        return run_dir
    runs = Path(default_run_dir("")).parent
    jobs = [*runs.glob("*/job.json"), *runs.glob("*/group-*/job.json")]
    if not jobs:
        raise UsageError(f"there is no run in ./{runs.name}: name the run directory")
    newest = max(jobs, key=lambda job: job.stat().st_mtime_ns)
    run_dir = f"{runs.name}/{newest.relative_to(runs).parts[0]}"
    print(f"ftrain: showing {run_dir}", file=sys.stderr)
    return run_dir
