"""``bucket.json``, which says that a checkpoint directory's run has its checkpoints in a bucket."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.checkpoint.file_io.directory import explained, make_folders, replace_file
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import CheckpointConfig

BUCKET_FILE = "bucket.json"


@dataclass(frozen=True, slots=True)
class InBucket:
    """The content of the file.  Reports use it, so that they need no credentials."""

    place: str  # without secrets
    step: int = -1  # of the newest checkpoint that this host knows of; -1: none

    def require_empty(self) -> None:
        """For a launch that does not find the run in a bucket: refuse to start over or go back."""
        if self.step >= 0:
            raise RunDirectoryError(
                f"this run's checkpoints, up to step {self.step}, are only in {self.place}, and "
                "this launch does not find them: check checkpoint.remote, or start another run "
                "with a new --run-dir"
            )


def direct_retention(config: CheckpointConfig) -> tuple[int, int]:
    """``keep_last`` and ``keep_every`` for direct uploads: what the disk or the bucket keeps."""
    last = max(config.keep_last, config.remote_keep_last)
    every = min(filter(None, (config.keep_every, config.remote_keep_every)), default=0)
    return last, every


def read_in_bucket(directory: Path) -> InBucket | None:
    """The file in a checkpoint directory; None if the run's checkpoints are in the directory."""
    with suppress(OSError, *BAD_INPUT):
        return msgspec.json.decode((directory / BUCKET_FILE).read_bytes(), type=InBucket)
    return None


def write_in_bucket(directory: Path, content: InBucket | None) -> None:
    """Replace the file, or delete it for None; raises ``RunDirectoryError``."""
    with explained(directory, 0):
        if content is None:
            (directory / BUCKET_FILE).unlink(missing_ok=True)
        else:
            make_folders(directory)
            replace_file(directory / BUCKET_FILE, msgspec.json.encode(content))
