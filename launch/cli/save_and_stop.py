"""``ftrain save`` and ``ftrain stop``: put a request into a run directory, and wait for the result.

``launch/common/run_files/user_requests.py`` describes the files.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import briefly, off_loop
from ftrain.launch.cli.durations import seconds
from ftrain.launch.cli.newest_run import require_run_dir
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.common.run_files.status_file import Presence, Status, read_status_file
from ftrain.launch.common.run_files.user_requests import (
    Action,
    UserAnswer,
    UserRequest,
    requests_folder,
)
from ftrain.launch.common.run_files.waits import read_waits
from ftrain.launch.reporting.hosts import fleet_coordinator_up, read_hosts
from ftrain.launch.supervisor.options import Parser

_DESCRIPTIONS = {
    "save": "Have a running job write a checkpoint and upload it, and wait for that.",
    "stop": "Have a running job save and stop, and wait for that. No scheduler brings it back.",
}
_POLL_S = 0.2
# A launch shows no sign of life for a moment between the stages of its start.
_ABSENT_S = 3.0
# An NFS client may take a minute to notice a new file.
_UNANSWERED_S = 150.0
# A host that has just been lost still looks alive, so the next one is asked after this time.
_TURN_S = 6.0
_EXIT_S = 10.0
_SIGNAL_ADVICE = "SIGUSR1 to `ftrain launch` saves and stops too"


def request_command(action: Action, tokens: Sequence[str]) -> int:
    """Run either command; returns the exit code."""
    parser = Parser(prog=f"ftrain {action}", description=_DESCRIPTIONS[action])
    parser.add_argument("run_dir", metavar="RUN_DIR", help="the run directory")
    parser.add_argument(
        "--timeout", default="30m", metavar="TIME", help="how long to wait (default: 30m)"
    )
    found = parser.parse_args(tokens)
    if not found.run_dir:
        raise RunDirectoryError("RUN_DIR is empty: name the job's run directory")
    require_run_dir(found.run_dir)
    return asyncio.run(_request(action, Path(found.run_dir), seconds("--timeout", found.timeout)))


async def _request(action: Action, run_dir: Path, timeout_s: float) -> int:
    """All file operations run in threads, so the timeout also ends a stalled one."""
    exchanges: list[_Exchange] = []
    try:
        async with asyncio.timeout(timeout_s):
            exchanges = await off_loop(_exchanges, action, run_dir)
            results = await asyncio.gather(*(exchange.run() for exchange in exchanges))
    except TimeoutError:
        taken = any(exchange.taken for exchange in exchanges)
        state = "goes on with the request" if taken else "has not answered"
        raise FtrainError(
            f"no result within {timeout_s:g} s (--timeout), and the job {state}: see its output,"
            f" and `ftrain status {run_dir}`"
        ) from None
    finally:
        for exchange in exchanges:
            briefly(exchange.withdraw, None)
    return 0 if all(results) else 1


def _exchanges(action: Action, run_dir: Path) -> list[_Exchange]:
    """One for a job.  A fleet has one for each running group, and for a stop each launch too."""
    deadline_s = time.monotonic() + _ABSENT_S
    while True:
        if _is_running(run_dir):
            return [_Exchange(run_dir, UserRequest(action))]
        groups = [group for group in group_directories(run_dir) if _is_running(group)]
        request = UserRequest(action, groups=tuple(group.name for group in groups))
        fleets = sorted(run_dir.glob("fleet*/"))
        launches = [one for one in fleets if action == "stop" and fleet_coordinator_up(one)]
        if groups or launches:
            return [_Exchange(one, request, f"{one.name}: ") for one in (*groups, *launches)]
        if time.monotonic() > deadline_s:
            if not (fleets or strict_path.is_dir(run_dir / "state")):
                read_run_record(run_dir)  # raises an error that says what the path is instead
            raise RunDirectoryError(
                f"no job runs in {run_dir}, or none of its hosts reports there: see"
                f" `ftrain status {run_dir}`. Cancel a queued job with its scheduler"
            )
        time.sleep(_POLL_S)  # another host's files have no event to wait for


def _live_nodes(directory: Path) -> list[int]:
    """The node ranks of the hosts that take part in the job, beginning with the one that leads."""
    alive = [host.content for host in read_hosts(directory) if host.presence is Presence.ALIVE]
    members = [host for host in alive if host.exit_code is None]
    members.sort(key=lambda host: host.coordinator_up is None)
    return [host.node_rank for host in members]


def _is_running(directory: Path) -> bool:
    return bool(_live_nodes(directory) or read_waits(directory))


class _Exchange:
    """One request in one directory, and its answers."""

    def __init__(self, directory: Path, request: UserRequest, label: str = "") -> None:
        self.taken = False
        self._directory = directory
        self._folder = requests_folder(directory)
        self._request = request
        self._label = label
        self._id = os.urandom(8).hex()
        self._beats = itertools.count()
        self._shown = ""
        self._stops_a_start = False
        self._alive_s = time.monotonic()  # when a launch was last seen
        self._offered_s = self._alive_s  # since when a host could have answered

    async def run(self) -> bool:
        """Print the progress and the result; returns whether that is a success."""
        while (result := await off_loop(self._poll)) is None:
            await asyncio.sleep(_POLL_S)
        # The user's next command may be a launch, which needs this one's locks.
        deadline_s = time.monotonic() + _EXIT_S
        while result.exits and time.monotonic() < deadline_s and await off_loop(self._lives_here):
            await asyncio.sleep(_POLL_S)
        await off_loop(self.withdraw)
        if result.succeeded:
            print(f"{self._label}{result.text}")
        else:
            self._show(result.text)
        return bool(result.succeeded)

    def withdraw(self) -> None:
        """Delete the request and its answers."""
        with suppress(OSError):
            (self._folder / f"{self._id}.request").unlink(missing_ok=True)
            for path in self._folder.glob(f"{self._id}.*"):
                path.unlink(missing_ok=True)

    def _poll(self) -> UserAnswer | None:
        answers = self._answers()
        if any(one.presence is not Presence.ALIVE for one in answers):
            # It may have given its last answer, and exited, after its file was read.
            answers = self._answers()
        if not answers:
            return self._offer()
        self.taken = True
        self._stops_a_start |= self._request.action == "stop" and self._request.node is None
        pending = [one for one in answers if one.content.succeeded is None]
        # Hosts that have not met yet leave one by one.
        if not pending and self._stops_a_start and _is_running(self._directory):
            return self._offer()
        if not pending:
            return min((one.content for one in answers), key=lambda one: bool(one.succeeded))
        if pending[0].presence is not Presence.ALIVE:
            return self._failure(f"the launch on {pending[0].host} was lost before it had a result")
        self._show(pending[0].content.text)
        with suppress(OSError):  # only other hosts still need the request
            self._write()
        return None

    def _offer(self) -> UserAnswer | None:
        """No launch has answered yet."""
        now_s = time.monotonic()
        nodes = _live_nodes(self._directory)
        turn = int((now_s - self._offered_s) / _TURN_S)
        node = nodes[turn % len(nodes)] if nodes else None
        waits = read_waits(self._directory)
        if node is not None or waits or fleet_coordinator_up(self._directory):
            self._alive_s = now_s
        elif now_s - self._alive_s > _EXIT_S:
            return self._failure("the job has ended, or was lost, without an answer")
        if node is None and waits:
            self._offered_s = now_s
            self._show(f"the launch is waiting for {waits[0].what}")
        if now_s - self._offered_s > _UNANSWERED_S:
            return self._failure(
                "the job does not answer: it may be suspended, run an earlier release of ftrain, or"
                f" use the original of this directory. {_SIGNAL_ADVICE}"
            )
        self._request = replace(self._request, node=node)
        try:
            self._write()
        except FileNotFoundError:
            self._show("waiting for the launch to take requests")
        except OSError as error:
            raise RunDirectoryError(
                f"{self._folder} can't be written ({error.strerror}): run the command as the job's"
                f" user, or make room. {_SIGNAL_ADVICE}"
            ) from None
        return None

    def _write(self) -> None:
        request = replace(self._request, beat=next(self._beats))
        write_atomically(self._folder / f"{self._id}.request", msgspec.json.encode(request))

    def _answers(self) -> list[Status[UserAnswer]]:
        paths = sorted(self._folder.glob(f"{self._id}.*.answer"))
        return list(filter(None, (read_status_file(path, UserAnswer) for path in paths)))

    def _lives_here(self) -> bool:
        return any(one.local and one.presence is Presence.ALIVE for one in self._answers())

    def _failure(self, text: str) -> UserAnswer:
        return UserAnswer(f"{text}; see `ftrain status`", succeeded=False)

    def _show(self, text: str) -> None:
        if text != self._shown:
            self._shown = text
            sys.stderr.write(f"ftrain: {self._label}{text}\n")
