"""Claims, which keep a job out of a directory that was deleted or that another job has taken over.

A job's claim is an empty folder in the directory, and the job changes the directory only through
the path ``<directory>/<claim>/..``.  Once the claim is gone, the kernel refuses each such
operation, however long the process has stalled since it last checked.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ftrain.checkpoint.file_io.directory import CLAIM_SUFFIX, explained, make_folders, names_in
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path

POLL_S = 0.1
DECISION_S_MAX = 20.0  # for the job to decide what a missing claim means


@dataclass(frozen=True, slots=True)
class Claim:
    """The claim of one launch in one directory."""

    directory: Path
    launch: str

    @property
    def folder(self) -> Path:
        """The folder that stands for the claim."""
        return self.directory / f"{self.launch}{CLAIM_SUFFIX}"

    @property
    def path(self) -> Path:
        """A path to the directory that works only while the claim exists."""
        return self.folder / ".."

    def add(self) -> None:
        """Create the claim, and the directory if necessary; raises OSError."""
        make_folders(self.folder)

    def exists(self) -> bool:
        """Whether the claim exists; raises OSError if the file system can't tell."""
        return strict_path.exists(self.folder)

    def others(self) -> list[str]:
        """The names of the other claims in the directory; raises OSError."""
        names = (name for name in names_in(self.directory) if name.endswith(CLAIM_SUFFIX))
        return [name for name in names if name != self.folder.name]

    def take_over(self) -> None:
        """Remove the other claims, unless this one is gone itself; raises OSError."""
        for name in self.others():
            with suppress(FileNotFoundError):
                (self.path / name).rmdir()

    def rescues(self) -> list[Claim]:
        """Where the job may save once this claim is lost: beside the directory's parent, beside
        the directory, or inside it."""
        name, directory = f"rescued-{self.launch}", self.directory
        beside = [one.parent / f"{one.name}.{name}" for one in (directory.parent, directory)]
        return [Claim(place, self.launch) for place in (*beside, directory / name)]

    def find(self) -> Claim | None:
        """This claim or the one in its rescue directory, whichever exists; raises OSError."""
        if self.exists():
            return self
        for rescue in self.rescues():
            # A listing, because a network file system may have cached that the name is absent.
            with suppress(NotADirectoryError, PermissionError):
                if rescue.directory.name in names_in(rescue.directory.parent) and rescue.exists():
                    return rescue
        return None

    def await_found(self) -> Claim:
        """:meth:`find`, waiting while the job decides on a missing claim; ``RunDirectoryError``."""
        deadline_s = time.monotonic() + DECISION_S_MAX
        with explained(self.directory, 0):
            while (found := self.find()) is None:
                if time.monotonic() > deadline_s:
                    raise self.missing()
                time.sleep(POLL_S)  # another process decides, perhaps on another host
        return found

    def missing(self) -> RunDirectoryError:
        """The error for an operation that needs the claim."""
        return RunDirectoryError(
            f"{self.folder} is missing, so this job may not write to {self.directory}: check that "
            "the directory is mounted, has room, and was not deleted or taken over by another job"
        )


def claim_of(directory: str | os.PathLike[str], launch: str) -> Claim | None:
    """The claim of a launch; None without a launch."""
    return Claim(Path(directory), launch) if launch else None
