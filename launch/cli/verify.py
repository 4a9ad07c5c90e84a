"""``ftrain verify``: does a script resume exactly?  Two undisturbed runs are compared with
one that takes no snapshots, and with one with kills."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import msgspec

from ftrain.comms.environment import VERIFY_VARIABLE, VerifyPlan, inherited_environment
from ftrain.comms.errors import UsageError
from ftrain.comms.host.process import python_command
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.supervisor.options import LaunchRequest, Parser, parse_launch
from ftrain.launch.supervisor.scratch import check_scratch_launch, scratch_arguments
from ftrain.recovery.protocol.divergence import (
    BEGAN_FILE,
    READS_FILE,
    Component,
    Difference,
    TraceRecord,
    differences,
    kill_steps,
)

STEPS = 30
_PROGRESS_S = 5.0
_STOP_S = 3.0  # for an interrupted launch to end by itself
_LOG_LINES = 25
_FILES_NAMED = 3
# If these agree between two undisturbed runs, whatever else differs (a timer) is not compared.
_ESSENTIAL = {Component.BATCH, Component.HYPERPARAMETER, Component.TENSOR, Component.STEPS}

_SEED = (
    "Seed torch, random and numpy before creating the model and the data. On a GPU also call "
    "torch.use_deterministic_algorithms(True). `ftrain doctor SCRIPT` lists more causes."
)
_UNSAVED = (
    "The step depends on something that is not saved, such as a prefetched batch, a counter, or a "
    "generator or iterator of your own. Keep it in session.state, or pass it to Session."
)
_REMEDIES = {
    Component.BATCH: "The data has state that is not saved. Give the dataset or sampler "
    "state_dict() and load_state_dict(), or derive its order from set_epoch().",
    Component.RNG: "The script draws random numbers outside a step, or once per process inside "
    "one. Move the first kind into a step, and the second before the loop.",
    Component.HYPERPARAMETER: "Pass the scheduler to Session, or compute the value from "
    "session.step.",
    Component.OBJECT: "Check that its state_dict() holds everything that changes, and that "
    "load_state_dict() restores all of it.",
    Component.USER: "Initialise it with session.state.setdefault(), and compute it only from "
    "values that are saved.",
    Component.STEPS: "The loop ends on a counter that is not saved. Use session.step, "
    "session.batch_index or session.state.",
}
_SIDE_EFFECT = (
    "Taking a snapshot changes the training. Check that the state_dict() of each registered "
    "object, dataset and loader, and each get_extra_state(), only reads: it must not step, draw "
    "random numbers, advance an iterator or reset a value."
)
_OWN_CHECKPOINTS = (
    "The program resumes by itself from its output directory. Delete what these runs have written "
    "there, and verify with its own checkpoints turned off, for example with --save_strategy no."
)
_OVERWRITTEN = (
    "The script changes it outside a step. Initialise or load weights before creating the Session."
)


@dataclass(frozen=True, slots=True)
class VerifyResult:
    """The outcome of :func:`verify`; ``--json`` prints these fields."""

    verdict: Literal["exact", "differs", "nondeterministic", "inconclusive", "failed"]
    message: str
    remedy: str = ""
    difference: Difference | None = None
    steps: int = 0
    resumed_at: tuple[int, ...] = ()
    ignored: tuple[str, ...] = ()
    directory: str = ""  # the scratch runs, if they were kept
    unsaved: tuple[str, ...] = ()  # values that carry over between steps and are in no snapshot

    @property
    def exact(self) -> bool:
        """Whether the killed run equalled the undisturbed one."""
        return self.verdict == "exact"

    def __str__(self) -> str:
        lines = [f"{self.verdict}: {self.message}", self.remedy]
        if self.unsaved:
            lines.append(
                f"Warning: no snapshot holds {', '.join(self.unsaved)}, so a restart at another "
                "step may change the results. `ftrain launch` shows the line that saves them."
            )
        if self.ignored:
            lines.append(f"Not compared, because it varies by itself: {', '.join(self.ignored)}")
        if self.directory:
            lines.append(f"The runs are kept in {self.directory}")
        return "\n".join(filter(None, lines))


def verify_command(tokens: Sequence[str]) -> int:
    """The command line; returns 0 if the script resumes exactly, else 1."""
    parser = Parser(
        prog="ftrain verify",
        usage="ftrain verify [--steps N] [--json] [--keep] [launch options] train.py [arguments]",
        description="Check that a script resumes exactly: run its first steps twice undisturbed, "
        "once without snapshots and once with killed ranks, in scratch run directories, and "
        "compare every step.",
        epilog="Exit codes: 0 exact, 1 anything else, 2 wrong command line.",
    )
    steps_help = f"steps to compare in each run (default: {STEPS})"
    parser.add_argument("--steps", type=int, default=STEPS, metavar="N", help=steps_help)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--keep", action="store_true", help="keep the scratch run directories")
    own, rest = _split(tokens)
    found = parser.parse_args(own)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the launch, and clean up
    result = verify(
        rest,
        steps=found.steps,
        keep=found.keep,
        progress=lambda text: print(text, file=sys.stderr),
    )
    print(msgspec.json.encode(result).decode() if found.json else result)
    return 0 if result.exact else 1


def _split(tokens: Sequence[str]) -> tuple[list[str], list[str]]:
    """Our own options, wherever they stand before the script, and the launch's command line."""
    own: list[str] = []
    launch: list[str] = []
    rest = list(tokens)
    while rest:
        ours = rest[0].partition("=")[0] in ("--steps", "--json", "--keep", "-h", "--help")
        if ours and not parse_launch(launch).argv:
            count = 2 if rest[0] == "--steps" else 1
            own += rest[:count]
            del rest[:count]
        else:
            launch.append(rest.pop(0))
    return own, launch


def verify(
    command: Sequence[str | os.PathLike[str]],
    *,
    steps: int = STEPS,
    keep: bool = False,
    progress: Callable[[str], None] = lambda text: None,
) -> VerifyResult:
    """Check whether a script resumes exactly.

    Args:
        command: what follows ``ftrain launch``: options, the script and its arguments.
        steps: after so many steps each run is ended.
        keep: keep the scratch run directories.
        progress: receives lines of progress.

    Raises UsageError for a wrong command line.
    """
    if isinstance(command, str | os.PathLike):
        raise UsageError(f"give the command as a list of words, such as [{str(command)!r}]")
    request = parse_launch([os.fspath(word) for word in command])
    config = resolve(request.overrides, request.user_config)
    _check(request, config, steps)
    scratch = Path(tempfile.mkdtemp(prefix="ftrain-verify-"))
    try:
        result = _compare(_Runs(request, config, scratch, steps, progress))
        found = scratch.glob("run1/run/state/unsaved/*")
        names = {name for path in found for name in path.read_text("utf-8", "replace").split()}
        result = replace(result, unsaved=tuple(sorted(names)))
    except _LaunchFailed as error:
        result = VerifyResult("failed", str(error))
    finally:
        if not keep:
            shutil.rmtree(scratch, ignore_errors=True)
    return replace(result, directory=str(scratch)) if keep else result


def _check(request: LaunchRequest, config: FtrainConfig, steps: int) -> None:
    check_scratch_launch("verify", request, config)
    if steps < 3:
        raise UsageError(f"--steps {steps} leaves no room for a kill: give at least 3")
    if config.fleet.numbers:
        raise UsageError(
            "a lost replica group changes the others' average, so such runs can't be compared: "
            "verify one group, without --replica-groups or --join"
        )


def _compare(runs: _Runs) -> VerifyResult:
    reference = runs.launch(1)
    steps = max((record.step + record.after for record in reference), default=0)
    kills = kill_steps(reference)
    if not kills:
        return VerifyResult(
            "inconclusive",
            f"the script made {steps} steps of an ftrain.Session",
            "Train at least 3 steps in session.steps(), or with begin_step() and end_step(); for "
            "an unchanged program with a trainer, add --attach. "
            "If warm-up steps come before the Session, raise --steps above their number.",
            steps=steps,
        )
    second = runs.launch(2, first_run_ns=(runs.began_ns(1), time.time_ns()))
    files = runs.output_read(2)
    read = files and f"read {files}, which the first had written, and "
    if _first_step(second) > _first_step(reference):
        message = f"the second run {read}left out steps that the first had trained"
        return VerifyResult("inconclusive", message, _OWN_CHECKPOINTS, steps=steps)
    noise = list(differences(reference, second))
    if first := next((one for one in noise if one.component in _ESSENTIAL), None):
        if read:
            message = f"the second run {read}{_describe(first)}"
            return VerifyResult("inconclusive", message, _OWN_CHECKPOINTS, first, steps)
        causes = (one for one in noise if one.component is Component.RNG and first.after)
        first = next((one for one in causes if one.step == first.step), first)
        message = f"between two undisturbed runs {_describe(first)}"
        return VerifyResult("nondeterministic", message, _SEED, first, steps)
    ignored = tuple(sorted({one.subject for one in noise}))
    bare = runs.launch(3, captures=False)
    effects = [one for one in differences(reference, bare) if one.subject not in ignored]
    if any(one.component is not Component.RNG for one in effects):
        message = f"in a run without snapshots {_describe(effects[0])}"
        return VerifyResult("differs", message, _SIDE_EFFECT, effects[0], steps, (), ignored)
    killed = runs.launch(4, kills)
    resumed = tuple(sorted({record.resumed_at for record in killed} - {0}))
    message = f"{steps} steps agree bit for bit, with restarts at {', '.join(map(str, resumed))}"
    result = VerifyResult("exact", message, "", None, steps, resumed, ignored)
    found = (one for one in differences(reference, killed) if one.subject not in ignored)
    if first := next(found, None):
        remedy = _REMEDIES.get(first.component, _UNSAVED if first.after else _OVERWRITTEN)
        message = f"in the run with kills {_describe(first)}"
        return replace(result, verdict="differs", message=message, remedy=remedy, difference=first)
    if not resumed:
        message = "every restart began at step 0, so no snapshot was tested"
        remedy = "Raise --steps above a few optimizer steps, and pass Session that optimizer."
        return replace(result, verdict="inconclusive", message=message, remedy=remedy)
    return result


def _first_step(records: Sequence[TraceRecord]) -> int:
    return min((record.step for record in records), default=sys.maxsize)


def _describe(found: Difference) -> str:
    when = "end" if found.after else "start"
    return f"{found.subject} first differs at the {when} of step {found.step}, on rank {found.rank}"


class _LaunchFailed(Exception):
    """One of the runs did not end with exit code 0."""


@dataclass(frozen=True, slots=True)
class _Runs:
    """Launches the script, each time in a directory of its own."""

    request: LaunchRequest
    config: FtrainConfig
    scratch: Path
    steps: int
    progress: Callable[[str], None]

    def launch(
        self,
        number: int,
        kills: tuple[int, ...] = (),
        *,
        captures: bool = True,
        first_run_ns: tuple[int, int] = (0, 0),
    ) -> list[TraceRecord]:
        kind = f"kills at steps {', '.join(map(str, kills))}" if kills else "undisturbed"
        title = f"run {number} of 4 ({kind if captures else 'without snapshots'})"
        self.progress(title)
        folder = self._folder(number)
        folder.mkdir()
        plan = VerifyPlan(str(folder), self.steps, kills, captures, first_run_ns)
        with (folder / "launch.log").open("wb") as log:
            process = subprocess.Popen(
                self._command(folder, len(kills)),
                env={
                    **inherited_environment(),
                    VERIFY_VARIABLE: msgspec.json.encode(plan).decode(),
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        try:
            while not _ended(process, _PROGRESS_S):
                done = max((r.step + r.after for r in _read(folder, "rank0.jsonl")), default=0)
                self.progress(f"  step {done} of at most {self.steps}")
        finally:
            process.terminate()
            if not _ended(process, _STOP_S):
                process.kill()
                process.wait()
        if process.returncode:
            lines = (folder / "launch.log").read_text(errors="replace").splitlines()
            head = f"{title} ended with exit code {process.returncode}:"
            raise _LaunchFailed("\n  ".join([head, *lines[-_LOG_LINES:]]))
        return _read(folder, "rank*.jsonl")

    def began_ns(self, number: int) -> int:
        """When a run began its first step, by the clock that gives files their times."""
        return (self._folder(number) / BEGAN_FILE).stat().st_mtime_ns

    def output_read(self, number: int) -> str:
        """The first run's files that a run has read before its first step, in words, or ""."""
        try:
            found = (self._folder(number) / READS_FILE).read_bytes()
        except FileNotFoundError:
            return ""
        paths = list(dict.fromkeys(found.decode(errors="replace").split("\0")[:-1]))
        more = len(paths) - _FILES_NAMED
        return ", ".join(paths[:_FILES_NAMED]) + f" and {more} more" * (more > 0)

    def _folder(self, number: int) -> Path:
        return self.scratch / f"run{number}"

    def _command(self, folder: Path, kills: int) -> list[str]:
        """Nothing of the user's real run is read or written, and every step has a snapshot."""
        config = replace(
            self.config,
            launch=replace(self.config.launch, max_restarts=kills),
            snapshot=replace(self.config.snapshot, enabled=True, every_steps=1),
            recovery=replace(self.config.recovery, check="off"),  # it would restore another step
        )
        arguments = scratch_arguments(self.request, config, folder / "run")
        return [*python_command(), "-m", "ftrain.launch.cli", "launch", *arguments]


def _ended(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    return process.returncode is not None


def _read(folder: Path, pattern: str) -> list[TraceRecord]:
    records = []
    for path in sorted(folder.glob(pattern)):
        for line in path.read_bytes().splitlines():
            with contextlib.suppress(msgspec.DecodeError):  # torn by a kill, and written again
                records.append(msgspec.json.decode(line, type=TraceRecord))
    return records
