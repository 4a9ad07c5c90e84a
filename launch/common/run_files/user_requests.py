"""The files through which ``ftrain save`` and ``ftrain stop`` talk to a running launch.

Files need no route to the job, which a login node may lack, and reach no job in another directory.
The command keeps rewriting its request, and a launch obeys only a request that it has seen change.
So a killed command's file never stops a later job, whatever the hosts' clocks say.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from ftrain.comms.files import strict_path
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.run_files.status_file import StatusFile

# The cause of a StopRequest, and the kind of the notice that tells all supervisors of it.
USER_STOP = "ftrain stop"
POLL_S = 0.25
_CLOSE_S = 5.0

Action = Literal["save", "stop"]


@dataclass(frozen=True, slots=True)
class UserRequest:
    """The content of a request's file."""

    action: Action
    beat: int = 0
    node: int | None = None  # the host that is to answer; None: no host has joined a job yet
    groups: tuple[str, ...] = ()  # the directories of the replica groups that are asked too


@dataclass(frozen=True, slots=True)
class UserAnswer:
    """The content of an answer's status file."""

    text: str
    succeeded: bool | None = None  # None: another answer follows
    exits: bool = False  # the launch ends after this answer


def requests_folder(directory: Path) -> Path:
    """It has ``ID.request``, and ``ID.*.answer`` from each launch that answers."""
    return directory / ".requests"


class Reply:
    """One launch's answers to one request."""

    def __init__(self, directory: Path, request_id: str) -> None:
        folder = requests_folder(directory)
        self._request = folder / f"{request_id}.request"
        self._answer = UserAnswer("")
        self._file = StatusFile(
            folder / f"{request_id}.{os.urandom(4).hex()}.answer", self._content
        )

    def tell(self, text: str) -> None:
        """Say what the request waits for."""
        self._answer = UserAnswer(text)
        self._file.changed()

    def end(self, answer: UserAnswer) -> None:
        """Give the last answer.  Blocks for a few seconds at most."""
        self._answer = answer
        self._file.changed()
        self._file.close(_CLOSE_S)

    def _content(self) -> UserAnswer | None:
        return self._answer if strict_path.exists(self._request) else None


class Inbox:
    """A launch's view of the requests in its directory."""

    def __init__(self, directory: Path) -> None:
        self._folder = requests_folder(directory)
        self._has_folder = False
        self._beats: dict[str, int] = {}

    def read(self) -> dict[str, UserRequest]:
        """The requests, by id, that were rewritten since the previous call.  Blocks."""
        live = {}
        for path in self._paths():
            with suppress(OSError, *BAD_INPUT):
                request = msgspec.json.decode(path.read_bytes(), type=UserRequest)
                if self._beats.get(path.stem, request.beat) != request.beat:
                    live[path.stem] = request
                self._beats[path.stem] = request.beat
        return live

    def _paths(self) -> list[Path]:
        try:
            # The launch creates the folder, because it could not answer in one of root's.
            if not self._has_folder:
                self._folder.mkdir(exist_ok=True)
                self._has_folder = True
            names = os.listdir(self._folder)
            return [self._folder / name for name in names if name.endswith(".request")]
        except OSError:
            return []
