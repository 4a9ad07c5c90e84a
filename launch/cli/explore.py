"""The arguments of ``ftrain explore``, and its progress on the terminal."""

from __future__ import annotations

import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from ftrain.comms.environment import default_run_dir
from ftrain.comms.errors import ConfigError, RunDirectoryError, UsageError
from ftrain.comms.files.paths import require_local_path
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FaultConfig, FtrainConfig
from ftrain.launch.cli.durations import seconds
from ftrain.launch.exploration.explorer import Explorer, Settings
from ftrain.launch.reporting.exploration import FOUND, NONE_FOUND
from ftrain.launch.supervisor.options import LaunchRequest, Parser, parse_launch
from ftrain.launch.supervisor.scratch import check_scratch_launch
from ftrain.recovery.injection.injector import check_host
from ftrain.recovery.protocol.exploration.probes import INJECTABLE

REPORT_FILE = "report.html"
_EXIT_CODES = {NONE_FOUND: 0, FOUND: 1}
_EXIT_INCONCLUSIVE, _EXIT_INTERRUPTED = 3, 130
_PIPED_EVERY_S = 30.0


def explore_command(tokens: Sequence[str]) -> int:
    """Search a job for cascading failures; returns the exit code."""
    parser = Parser(
        prog="ftrain explore",
        usage="ftrain explore [options] -- [launch options] train.py [its arguments]",
        description="Search for failures that sustain themselves. Runs the job many times in"
        " scratch directories, injects one fault at a time, and looks for cycles in the effects.",
        epilog="Exit codes: 0 nothing found, 1 something confirmed, 2 wrong command line,"
        " 3 inconclusive, 130 interrupted.",
        allow_abbrev=False,
    )
    option = parser.add_argument
    option("--budget", default="10m", metavar="TIME", help="time limit, such as 2h (default: 10m)")
    option("--out", metavar="DIR", help="a new directory for the result (./ftrain-explore/...)")
    option("--faults", metavar="A,B", help=f"inject only these of {', '.join(INJECTABLE)}")
    option("--settle", metavar="TIME", help="a job has recovered after so long without a fault")
    option("--json", action="store_true", help="print the result as JSON")
    split = tokens.index("--") if "--" in tokens else len(tokens)
    found, unknown = parser.parse_known_args(tokens[:split])
    if unknown or not tokens[split + 1 :]:
        what = f"{unknown[0]} is no option of ftrain explore" if unknown else "no script"
        raise UsageError(
            f"{what}: give the arguments of ftrain launch after --, as in"
            " ftrain explore --budget 10m -- --local-nodes 2 train.py"
        )
    request = parse_launch(tokens[split + 1 :])
    config = resolve(request.overrides, request.user_config)
    check_scratch_launch("explore", request, config)
    if config.fleet.numbers:
        raise UsageError("ftrain explore takes one job: leave out --replica-groups and --join")
    settings = Settings(
        request=request,
        config=config,
        faults=_faults(found.faults, config),
        budget_s=seconds("--budget", found.budget),
        settle_s=0.0 if found.settle is None else seconds("--settle", found.settle),
        directory=_new_directory(found.out, request, config),
    )
    return _explore(settings, as_json=found.json)


def _explore(settings: Settings, *, as_json: bool) -> int:
    from ftrain.launch.reporting.export import exploration_page

    terminal, directory = _Terminal(), settings.directory
    terminal.show(f"ftrain: exploring for up to {settings.budget_s:g} s in {directory}")
    try:
        explorer = Explorer(settings, terminal.show, terminal.progress)
        result = explorer.save(interrupted=_is_interrupted(explorer.run))
    except OSError as error:
        if isinstance(error, BrokenPipeError):
            raise
        raise RunDirectoryError(f"the search in {directory} can't go on: {error}") from None
    finally:
        terminal.progress("")
    exploration_page.write(result, directory / REPORT_FILE)
    print(result.encode().decode() if as_json else f"{result}\nreport: {directory / REPORT_FILE}")
    if result.interrupted:
        return _EXIT_INTERRUPTED
    return _EXIT_CODES.get(result.verdict, _EXIT_INCONCLUSIVE)


def _is_interrupted(run: Callable[[], None]) -> bool:
    """Call ``run``. A stop signal ends it, but none can end the cleanup or the report after it."""
    armed = True

    def interrupt(*_: object) -> None:
        nonlocal armed
        if armed:
            armed = False
            raise KeyboardInterrupt

    def interrupt_again(lost: sys.UnraisableHookArgs) -> None:
        """Python discards an exception that a signal raises inside a finalizer."""
        nonlocal armed
        if lost.exc_type is not KeyboardInterrupt:
            usual_hook(lost)
            return
        armed = True
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.05)

    usual_hook, sys.unraisablehook = sys.unraisablehook, interrupt_again
    try:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, interrupt)
        run()
        armed = False
    except KeyboardInterrupt:
        return True
    finally:
        sys.unraisablehook = usual_hook
    return False


def _faults(text: str | None, config: FtrainConfig) -> list[str]:
    if text is None:
        return [name for name in INJECTABLE if not _why_not(name, config)]
    names = list(dict.fromkeys(name.strip() for name in text.split(",")))
    for name in names:
        if name not in INJECTABLE:
            raise UsageError(f"--faults: '{name}' is none of {', '.join(INJECTABLE)}")
        if why := _why_not(name, config):
            raise UsageError(f"--faults: {name} can't be injected: {why}")
    return names


def _why_not(name: str, config: FtrainConfig) -> str:
    if "snapshot_manager" in name and not config.snapshot.enabled:
        return "snapshot=off starts no snapshot manager"
    if name.endswith("_disk") and not config.checkpoint.enabled:
        return "checkpoint=off writes nothing"
    if name.endswith("_link") and config.launch.local_nodes < 2:
        return "a job of one node has no link"
    try:
        check_host([FaultConfig(kind=INJECTABLE[name].kind)], config.launch)
    except ConfigError as error:
        return str(error)
    return ""


def _new_directory(given: str | None, request: LaunchRequest, config: FtrainConfig) -> Path:
    name = request.argv[0] if request.module else Path(request.argv[0]).stem
    default = f"ftrain-explore/{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    if given == "":
        raise UsageError("--out needs the path of a new directory")
    require_local_path("--out", given or "", "copy the result there afterwards")
    path = Path(given or default).expanduser().resolve()
    remote = config.checkpoint.remote
    for what, place in (
        ("run directory", config.launch.run_dir or default_run_dir(name)),
        ("checkpoint directory", config.checkpoint.dir),
        ("object store", remote.removeprefix("file://") if remote.startswith("file://") else ""),
    ):
        if place and path.is_relative_to(Path(place).expanduser().resolve()):
            raise UsageError(f"{path} is in the job's {what}: choose another with --out")
    try:
        path.mkdir(parents=True, exist_ok=True)
        if any(path.iterdir()):
            raise UsageError(f"{path} is not empty: choose a new directory with --out")
        (path / "trials").mkdir()  # fails for the second of two searches
    except OSError as error:
        raise UsageError(
            f"{path} can't be created ({error.strerror}): choose another with --out"
        ) from None
    return path


class _Terminal:
    """Standard error: one line that is rewritten, or a line now and then if it is no terminal."""

    def __init__(self) -> None:
        self._in_place = sys.stderr.isatty()
        self._shown_s = time.monotonic()

    def show(self, line: str) -> None:
        self.progress("")
        print(line, file=sys.stderr, flush=True)
        self._shown_s = time.monotonic()

    def progress(self, text: str) -> None:
        if self._in_place:
            width = shutil.get_terminal_size().columns - 1
            print(f"\r\x1b[K{text[:width]}", end="", file=sys.stderr, flush=True)
        elif text and time.monotonic() - self._shown_s > _PIPED_EVERY_S:
            self.show(f"      {text}")
