"""What the agent and the coordinator both know about a rank's logs and tracebacks."""

from __future__ import annotations

import re
from pathlib import Path

from ftrain.comms.job import JobSpec

_OWN_FRAME = re.compile(r'^  File ".*/ftrain/runtime/.*\n(?:    .*\n)*', re.MULTILINE)


def rank_log_directory(job: JobSpec, generation: int, rank: int) -> Path:
    """The directory of a rank's logs and error file, in torchrun's layout."""
    logs = Path(job.config.launch.log_dir or Path(job.run_dir, "logs"))
    return logs / job.run_id / f"attempt_{generation}" / str(rank)


def without_own_frames(traceback: str) -> str:
    """A traceback for comparison: ftrain calls a trainer from another line when it resumes."""
    return _OWN_FRAME.sub("", traceback)
