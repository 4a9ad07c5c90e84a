"""A command's RUN_DIR: its default, and what it can't be."""

from __future__ import annotations

import sys
from pathlib import Path

from ftrain.comms.environment import default_run_dir
from ftrain.comms.errors import UsageError
from ftrain.comms.files.paths import require_local_path

RUN_DIR_HELP = "the run directory (default: the one in ./ftrain-runs that was launched last)"
_NO_URI = (
    "name the run directory on one of the job's hosts. An object store has only checkpoints and"
    " records, which `ftrain status URI` and `ftrain checkpoints list URI` show"
)


def require_run_dir(run_dir: str) -> None:
    """Raises ConfigError for a URI, with what to do instead."""
    require_local_path("RUN_DIR", run_dir, _NO_URI)


def given_or_newest(run_dir: str | None) -> str:
    """``run_dir``, or the default, which is named on standard error.

    Raises UsageError and ConfigError.
    """
    if run_dir is not None:
        require_run_dir(run_dir)
        return run_dir
    runs = Path(default_run_dir("")).parent
    jobs = [*runs.glob("*/job.json"), *runs.glob("*/group-*/job.json")]
    if not jobs:
        raise UsageError(f"there is no run in ./{runs.name}: name the run directory")
    newest = max(jobs, key=lambda job: job.stat().st_mtime_ns)
    run_dir = f"{runs.name}/{newest.relative_to(runs).parts[0]}"
    print(f"ftrain: showing {run_dir}", file=sys.stderr)
    return run_dir
