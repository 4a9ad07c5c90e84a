"""What a launch does about an earlier one: it tells the user of changes, and protects its files."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.files import strict_path
from ftrain.comms.job import JobSpec
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.validation.arguments import difference_text


def changed_arguments(job: JobSpec) -> list[str]:
    """A note if there is a checkpoint to resume, and the last launch had other arguments.

    Only the ranks know whether they resume it, and say so later.

    The arguments are in ``job.json``, which only its owner can read: call this before replacing it.
    """
    checkpoint = job.config.checkpoint
    with suppress(OSError, ValueError, LookupError, TypeError):  # a new run
        before = json.loads(Path(job.run_dir, "job.json").read_bytes())["argv"]
        changes = difference_text(before[1:], job.argv[1:])
        if changes and checkpoint.enabled and DurableStore(checkpoint.dir).survey().versions:
            return [f"the script's arguments differ from the last launch: {changes}"]
    return []


def close_earlier_leaks(run_dir: Path) -> None:
    """Releases up to 0.7.0 have let all users read the copies of W&B's configuration."""
    with suppress(OSError):
        for path in strict_path.glob(run_dir, "trackers/*/*.id"):
            with suppress(OSError):  # another user's
                if path.stat().st_mode & 0o077 and path.read_bytes().startswith(b'{"'):
                    path.chmod(0o600)


def changed_size(job: JobSpec, world_size: int, former_world_size: int) -> list[str]:
    """A note if the run was saved by another number of ranks than ``world_size``.

    The last launch, with ``former_world_size`` ranks, may have been refused.  So it counts only if
    the run's checkpoints are elsewhere, as with direct uploads.
    """
    saved_size = former_world_size
    with suppress(OSError, ValueError):
        versions = DurableStore(job.config.checkpoint.dir).survey().versions
        if versions and versions[0].step:  # that of step 0 may have imported weights
            saved_size = versions[0].world_size
    if saved_size == world_size:
        return []
    ranks = count_text(saved_size, "rank")
    return [f"{job.run_dir} was saved by {ranks}: resharding to {world_size}"]


def new_run_advice(job: JobSpec) -> str:
    """How to train from step 0.  A replica group needs other places to resume from."""
    if not job.config.fleet.coordinator:
        return "to train from step 0, launch with --new"
    checkpoint = job.config.checkpoint
    places = ["--run-dir"]
    if checkpoint.dir and not Path(checkpoint.dir).is_relative_to(job.run_dir):
        places.append("checkpoint.dir")
    if checkpoint.remote:
        places.append("checkpoint.remote")
    return f"to start a new run, give another {' and '.join(places)}"
