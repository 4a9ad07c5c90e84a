"""The arguments of ``ftrain report``.  A format's libraries are imported when it is asked for."""

from __future__ import annotations

import importlib
import io
import json
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr
from pathlib import Path

from ftrain.comms.errors import UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.files.paths import require_local_path
from ftrain.launch.cli.newest_run import RUN_DIR_HELP, given_or_newest
from ftrain.launch.common.output.revealing import revealed_output
from ftrain.launch.reporting.anonymous import anonymous_text
from ftrain.launch.reporting.exploration import RESULT_FILE, read_exploration
from ftrain.launch.reporting.report import show_report
from ftrain.launch.supervisor.options import Parser

_FORMATS = {  # flag: module in reporting/export, metavar, help
    "html": ("page", "FILE", "write a self-contained page with charts"),
    "parquet": (
        "parquet",
        "DIR",
        "write steps, logged values, incidents, verdicts and events as tables",
    ),
    "trace": ("trace", "FILE", "write a JSON trace for Perfetto"),
    "tensorboard": ("tensorboard", "DIR", "write TensorBoard scalars; needs ftrain[tensorboard]"),
}
_RUN_FILES = (
    "run.json",
    "job.json",
    "*.jsonl",
    "lock",
    "*.seg",
    "state/*",
    "fleet*/*",
    RESULT_FILE,
)


def report_command(tokens: Sequence[str]) -> int:
    """Print or export the report of a run; returns the exit code."""
    parser = Parser(prog="ftrain report", description="Summarize a run's failures and recoveries.")
    parser.add_argument("run_dir", nargs="?", metavar="RUN_DIR", help=RUN_DIR_HELP)
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    parser.add_argument(
        "--anonymous",
        action="store_true",
        help="print only counts, times, versions and kinds of verdict, for a bug report",
    )
    for flag, (_, metavar, text) in _FORMATS.items():
        parser.add_argument(f"--{flag}", metavar=metavar, help=text)
    found = parser.parse_args(tokens)
    if found.anonymous:
        formats = [flag for flag in _FORMATS if getattr(found, flag) is not None]
        return _report_anonymously(found.run_dir, ["json"] if found.json else formats)
    found.run_dir = given_or_newest(found.run_dir)
    run_dir = Path(found.run_dir)
    targets = {
        flag: _target(flag, value, run_dir)
        for flag in _FORMATS
        if (value := getattr(found, flag)) is not None
    }
    if "html" in targets and targets["html"] == targets.get("trace"):
        raise UsageError(f"--html and --trace both name {targets['html']}: choose two files")
    if strict_path.is_file(run_dir / RESULT_FILE):
        return _report_exploration(run_dir, targets, as_json=found.json)
    if not targets and not found.json:
        with revealed_output(found.run_dir, as_json=False):
            return show_report(found.run_dir)
    from ftrain.launch.reporting.history import RunHistory

    run = RunHistory(run_dir)
    for flag, path in targets.items():
        module = importlib.import_module(f"ftrain.launch.reporting.export.{_FORMATS[flag][0]}")
        module.write(run, path)
        print(f"ftrain: wrote {path}", file=sys.stderr)
    if found.json:
        print(json.dumps(run.as_json(), indent=2))
    return 0


def _report_anonymously(given: str | None, formats: Sequence[str]) -> int:
    if formats:
        raise UsageError(
            f"--anonymous can't be combined with --{formats[0]}, whose output has the run's names"
            " and messages: leave one of them out"
        )
    with redirect_stderr(io.StringIO()):  # the default's name has that of the script
        run_dir = Path(given_or_newest(given))
    if strict_path.is_file(run_dir / RESULT_FILE):
        raise _needs_a_run("anonymous", run_dir)
    print(anonymous_text(run_dir))
    return 0


def _needs_a_run(flag: str, directory: Path) -> UsageError:
    return UsageError(
        f"--{flag} needs a run, and {directory} is a search: name one of its trials, such"
        f" as {directory / 'trials/1/run'}"
    )


def _report_exploration(directory: Path, targets: dict[str, Path], *, as_json: bool) -> int:
    from ftrain.launch.reporting.export import exploration_page

    if other := targets.keys() - {"html"}:
        raise _needs_a_run(min(other), directory)
    result = read_exploration(directory)
    if targets:
        exploration_page.write(result, targets["html"])
        print(f"ftrain: wrote {targets['html']}", file=sys.stderr)
    if as_json or not targets:
        print(result.encode().decode() if as_json else result)
    return 0


def _target(flag: str, value: str, run_dir: Path) -> Path:
    """Check an output path before the run is read, which can take a while."""
    require_local_path(f"--{flag}", value, "copy the result there afterwards")
    path, directory = Path(os.path.expanduser(value)), _FORMATS[flag][1] == "DIR"
    if not value or (os.path.exists(path) and strict_path.is_dir(path) != directory):
        kind = "directory" if directory else "file"
        raise UsageError(f"--{flag} needs the path of a {kind}, and '{value}' is not one")
    if os.path.isfile(path) and path.resolve().is_relative_to(run_dir.resolve()):
        inside = path.resolve().relative_to(run_dir.resolve())
        if "checkpoints" in inside.parts or any(map(inside.match, _RUN_FILES)):
            raise UsageError(f"--{flag} would overwrite the run's {inside}: choose another name")
    return path
