"""``ftrain clear-host``: has a run forget a bad host."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from ftrain.comms.errors import RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.launch.cli.newest_run import require_run_dir
from ftrain.launch.common.run_files.bad_hosts import (
    bad_hosts_file,
    read_bad_hosts,
    update_bad_hosts,
)
from ftrain.launch.common.run_files.run_directory import group_directories
from ftrain.launch.supervisor.options import Parser


def clear_host_command(tokens: Sequence[str]) -> int:
    """Parse the arguments and run the command; returns its exit code."""
    parser = Parser(
        prog="ftrain clear-host",
        description="Have a run forget a bad host that was repaired. The job may be running.",
    )
    parser.add_argument("run_dir", metavar="RUN_DIR", help="the run directory")
    parser.add_argument("host", metavar="HOST", help="its name, as ftrain status lists it")
    found = parser.parse_args(tokens)
    require_run_dir(found.run_dir)
    run_dir = Path(found.run_dir)
    directories = group_directories(run_dir) or [run_dir]
    if not any(strict_path.is_dir(one / "state") for one in directories):
        raise RunDirectoryError(f"{run_dir} holds no run: give the launch's --run-dir")
    now_s = time.time()
    files = [read_bad_hosts(directory, _refuse) for directory in directories]
    names = {host.name for file in files for host in file.current(now_s)}
    if found.host not in names:
        known = f"it remembers {', '.join(sorted(names))}" if names else "it remembers none"
        raise UsageError(f"the run in {run_dir} has no bad host {found.host!r}: {known}")
    for directory in directories:
        try:
            update_bad_hosts(directory, lambda stored: stored.without(found.host))
        except OSError as error:
            path = bad_hosts_file(directory)
            raise RunDirectoryError(f"{path} can't be written: {error.strerror}") from None
    print(f"ftrain: the run no longer remembers {found.host} as a bad host")
    return 0


def _refuse(problem: str) -> None:
    raise RunDirectoryError(problem)
