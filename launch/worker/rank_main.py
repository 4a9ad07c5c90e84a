"""Run a user's script in a forked rank as ``python script.py`` or ``python -m module`` would.

What differs from the real thing: the interpreter is warm, an uncaught exception is described in a
file for the agent instead of on the terminal (which shows it once for all ranks), and a rank that
has failed does not finalize its interpreter.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import importlib
import json
import os
import sys
import time
import traceback
import types
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NoReturn

import msgspec

import ftrain
from ftrain.comms.environment import RankContext, launch_context, rank_environment, variable
from ftrain.comms.errors import (
    LaunchRefusedError,
    MemoryShortError,
    NewStartError,
    NoSnapshotsError,
    NumericsError,
    ResizeError,
    RestoreError,
    RunDirectoryError,
    StartedOverError,
    StateError,
    SuspectError,
    UsageError,
)
from ftrain.comms.files.atomic_file import owner_only
from ftrain.comms.files.disk_faults import obey_disk_faults
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.error_classes import ErrorClass, classify, classify_exception
from ftrain.comms.protocol.messages import FailedUpdate, StartRequest
from ftrain.launch.common.checkpoints.own_checkpoints import require_same_files, resume_arguments
from ftrain.launch.common.processes.command_channel import LOCAL_RANK
from ftrain.launch.common.processes.shared_segments import mark_segments
from ftrain.launch.worker.agent_link import AgentLink
from ftrain.launch.worker.debugger import connect_debugger
from ftrain.launch.worker.program import BOOTSTRAP_FILES, Program, execute
from ftrain.launch.worker.shutdown import exit_process, flush_standard_streams
from ftrain.launch.worker.start_errors import (
    describe_refusal,
    quiet_argparse,
    restarts_worth_trying,
    show_caught_usage,
)
from ftrain.launch.worker.warm_up import warm_up
from ftrain.runtime import entry
from ftrain.runtime.base.failures import can_pass, causes, cuda_error, failed_samples, record_errors
from ftrain.runtime.base.notices import show_python_warnings_once
from ftrain.runtime.extensions.trackers.hooks import follow_trackers
from ftrain.runtime.step.monitor.allow_idle import allow_idle

_OWN_FILES = os.path.dirname(ftrain.__file__ or "") + os.sep
# What comes back however often the script is started: nothing but the user can fix it.
_MISTAKES = (UsageError, StateError, RunDirectoryError, MemoryShortError)
_BOOTSTRAP_FILES = (__file__, *BOOTSTRAP_FILES)
_DEBUGGER_FILES = tuple(
    str(Path(contextlib.__file__).with_name(f"{name}.py")) for name in ("pdb", "bdb", "contextlib")
)
_CUDA_ERROR_EXIT_S = 2.0  # below the shortest hang timeout


def run(program: Program, error_file: str) -> NoReturn:
    """Run the program as ``__main__`` and end the process with its exit code."""
    local_rank, rank_pid = variable("LOCAL_RANK"), os.getpid()
    argv = tuple(word.replace(LOCAL_RANK, local_rank) for word in program.argv)
    program = replace(program, argv=argv)
    record_errors()
    mark_segments(os.getppid())
    context = launch_context()
    link = AgentLink(context.agent_socket if context else "", error_file, describe)
    connect_debugger()
    quiet_argparse()
    rerun, attach = None, context is not None and context.config.launch.attach
    if context is not None and context.formation.warm_up:
        if attach:
            _watch_trainers(program)
        program, context, rerun = warm_up(program, context, link)
    if context is not None:
        obey_disk_faults(Path(context.run_dir, "state"))
        follow_trackers(context)
        show_python_warnings_once()
        if context.formation.write_refusal:
            importlib.import_module("ftrain.launch.worker.refused_steps")  # imports torch
    entry.before_script(context, link if context and context.agent_socket else None, rerun)
    if context is not None:
        entry.watch_inputs(context, program.argv[1:])
        program = replace(program, argv=(*program.argv, *_resume_arguments(context, link)))
    if attach and rerun is None:
        _watch_trainers(program)
    # Mapped now, because the script may close the descriptor.
    page = TelemetryPage(context.telemetry_fd if context is not None else -1)
    code = _run_attached(program, link) if attach else _run_guarded(program, link)
    if code and link.on_trial:
        error = read_error_file(link.error_file).line or f"exit code {code}"
        if classify(error) is not ErrorClass.PEER:
            link.restart(f"its script fails with {error}")
    if code == 0:
        entry.after_success(page)
        page[Word.SUCCEEDED_PID] = os.getpid()  # a fork of the script may come here too
    if context is not None and context.config.launch.preload:
        gc.unfreeze()  # so that the files which those modules opened are found
    show_caught_usage()

    def on_finalize() -> None:
        if os.getpid() == rank_pid:
            page[Word.FINALIZING_PID] = rank_pid

    exit_process(code, on_finalize)


def _resume_arguments(context: RankContext, link: AgentLink) -> tuple[str, ...]:
    launch, formation, rank = context.config.launch, context.formation, rank_environment().rank
    has_hosts = launch.resume_from and launch.nnodes > 1 and not launch.local_nodes
    if has_hosts and any(place.first_rank == rank for place in formation.places):
        try:
            with allow_idle():
                require_same_files(launch, formation.own_checkpoint, formation.matched_ns)
        except UsageError as error:
            link.fail(error.with_traceback(None))
    return resume_arguments(launch, formation.own_checkpoint) if formation.own_checkpoint else ()


def _watch_trainers(program: Program) -> None:
    from ftrain.runtime.integrations.automatic import watch_trainers  # imports torch

    name, path = program.argv[0], Path(program.argv[0]).resolve()
    directory = os.getcwd() if program.module else str(path.parent)
    sys.path.insert(0, directory)  # ftrain.attach() would find an adapter there too
    watch_trainers(name if program.module else Path(name).stem)
    sys.path.remove(directory)


def _run_attached(program: Program, link: AgentLink) -> int:
    from ftrain.launch.worker.launcher_guard import guard_launchers, refused_child  # imports torch
    from ftrain.runtime.integrations.automatic import report_end

    guard_launchers(words := ["-m"] * program.module + list(program.argv))
    code = _run_guarded(program, link)
    if (error := refused_child(words)) is not None:
        describe(error, link.error_file)
        return 1
    if not code or read_error_file(link.error_file).kind != "usage":  # that has its own advice
        report_end(failed=code != 0)
    return code


def _run_guarded(program: Program, link: AgentLink) -> int:
    try:
        execute(program)
    except SystemExit as ended:
        code = _exit_code(ended)
        if code:
            cause = _cause(ended)
            if cause is not ended:
                describe(cause, link.error_file)
            elif (restarts := restarts_worth_trying(ended)) is not None:
                head, usage = describe_refusal(ended)
                more = {"restarts": restarts, "transient": can_pass(ended)}
                if not _write_record(link.error_file, head, "exception", usage, **more):
                    sys.stderr.write(usage)
            else:
                _describe_exit(ended, link.error_file)
            _linger(cause)
        return code or _saved(link.error_file, ended)
    except BaseException as error:  # the root of the process: nothing may get past it
        cause = _cause(error)
        describe(error, link.error_file, cause)  # first: NCCL's watchdog may abort at any moment
        _linger(cause)
        if sys.excepthook is not sys.__excepthook__ and not _only_prints(sys.excepthook):
            with contextlib.suppress(Exception, SystemExit):  # the user's own hook
                sys.excepthook(type(error), error, _without_bootstrap(error.__traceback__))
        return 1
    return _saved(link.error_file)


def _cause(error: BaseException) -> BaseException:
    """The error that decides how the job continues, which a wrapper such as Hydra may hide."""
    if (found := cuda_error(error)) is not None:
        return found
    for one in causes(error):
        decides = isinstance(one, (*_MISTAKES, SuspectError, NumericsError))
        if decides or classify_exception(one) is not ErrorClass.OTHER:
            return one
    return entry.numerics_error(raised=True) or error


def _saved(error_file: str, ended: SystemExit | None = None) -> int:
    """The exit code of a script that ended well: not 0 if its end is lost."""
    if entry.numerics_error() is None:
        entry.save_last_step(ended)
    if (error := entry.numerics_error()) is not None:
        describe(error, error_file)
        return 1
    why = entry.unsaved()
    if why:
        _write_record(error_file, why, "unsaved", "")
    return 1 if why else 0


def _linger(error: BaseException) -> None:
    """Let the script's Session finish its capture before this process and its tensors go.

    After a CUDA error nothing can be copied, and cleanup may wait for the GPU for ever.
    """
    if classify_exception(error) is ErrorClass.DEVICE:
        # This timer needs no GIL, and shows where the cleanup was.
        faulthandler.dump_traceback_later(_CUDA_ERROR_EXIT_S, exit=True, file=2)
    else:
        with contextlib.suppress(Exception):  # the script's own error is the one to report
            entry.after_error(error)


def _exit_code(ended: SystemExit) -> int:
    if ended.code is None:
        return 0
    if isinstance(ended.code, int):
        return ended.code & 0xFF
    sys.stderr.write(f"{ended.code}\n")
    return 1


def describe(error: BaseException, error_file: str, cause: BaseException | None = None) -> None:
    """Write the error file, in the form that torchelastic uses, so that its readers work too."""
    trimmed = _without_bootstrap(error.__traceback__)
    text = "".join(traceback.format_exception(type(error), error, trimmed))
    transient = can_pass(error)
    error = error if cause is None else cause
    head = _head(error)
    kind, step, origin = "exception", -1, False
    if isinstance(error, RestoreError):
        kind, head = "restore", str(error)
    elif isinstance(error, NoSnapshotsError):
        kind, head = "memory", str(error)
    elif isinstance(error, NewStartError):
        kind, head = "new_start", str(error)
    elif isinstance(error, StartedOverError):
        kind, head = "started_over", str(error)
    elif isinstance(error, ResizeError):
        kind, head = "resize", str(error)
    elif isinstance(error, LaunchRefusedError):
        kind, head = "usage", str(error)
    elif isinstance(error, _MISTAKES):
        kind, head = "usage", f"{error}{_place(_without_bootstrap(error.__traceback__))}"
    elif isinstance(error, SuspectError):
        kind, head, step = "loss", str(error), error.step
    elif isinstance(error, NumericsError):
        kind, head, step, origin = error.kind, str(error), error.step, error.origin
    elif full_disk := entry.full_disk(error):
        head = f"{head}; {full_disk}"
    elif damage := entry.resize_damage(error):
        kind, head = "resize", f"{damage} ({head})"
    update = None
    if kind == "exception" or isinstance(error, NumericsError):
        # This may ask a trainer that has shut down.  The script's own error is the one to report.
        with contextlib.suppress(Exception):
            step, update = entry.failed_update(None if kind == "exception" else step)
    more = {"step": step, "origin": origin, "update": msgspec.to_builtins(update)}
    if kind == "exception":
        more["samples"] = failed_samples(error)
        more["restarts"] = restarts_worth_trying(error)
        more["transient"] = transient
    elif isinstance(error, NewStartError):
        more["request"] = msgspec.to_builtins(error.request)
    elif isinstance(error, LaunchRefusedError):
        more["refused"] = True
    if not _write_record(error_file, head, kind, text, **more):
        sys.stderr.write(text)  # better twice on the terminal than nowhere


def describe_own_error(error: BaseException, error_file: str) -> None:
    """Report an error from ftrain's code around the script, which may be in :func:`describe`."""
    try:
        describe(error, error_file)
    except BaseException as later:  # its context is `error`, and the script's error before that
        # The interpreter's own hook still prints if nothing can be imported.
        sys.stderr = sys.__stderr__
        sys.__excepthook__(type(later), later, later.__traceback__)
        flush_standard_streams()


def _describe_exit(ended: SystemExit, error_file: str) -> None:
    """Record why the script exits: its message, or the exception that it or a wrapper caught."""
    if os.path.exists(error_file):  # torchelastic's @record has written it
        return
    if not isinstance(ended.code, int):
        head = f'the message "{ended.code}"'
        _write_record(error_file, head, "exit", "", transient=can_pass(ended))
    elif caught := [one for one in causes(ended) if not _is_exit(one)]:
        error = caught[0]
        text = "".join(traceback.format_exception(error))
        more = {"samples": failed_samples(error), "transient": can_pass(error)}
        _write_record(error_file, _head(error), "exit", text, **more)


def _is_exit(error: BaseException) -> bool:
    """Click and Typer have an ``Exit`` of their own, which they turn into a SystemExit."""
    return isinstance(error, SystemExit) or type(error).__name__ == "Exit"


def _head(error: BaseException) -> str:
    """The error's type and message."""
    summary = traceback.TracebackException(type(error), error, None)
    summary.__notes__ = None  # else the last note would be taken for the message
    return list(summary.format_exception_only())[-1].strip()


def _write_record(error_file: str, head: str, kind: str, text: str, **more: object) -> bool:
    extra = {"py_callstack": text, "timestamp": str(int(time.time())), "kind": kind, **more}
    record = {"message": {"message": head, "extraInfo": extra}}
    try:
        fresh = f"{error_file}.new"
        with open(fresh, "w", encoding="utf-8", errors="replace", opener=owner_only) as file:
            json.dump(record, file)
        os.replace(fresh, error_file)
    except OSError:
        return False
    return True


def _place(trace: types.TracebackType | None) -> str:
    """Where in the user's own files an error of ours came from; some of our code is called by
    torch."""
    torch = getattr(sys.modules.get("torch"), "__path__", ())
    others = _OWN_FILES, *_DEBUGGER_FILES, *(os.path.join(path, "") for path in torch)
    theirs = [
        frame
        for frame in traceback.extract_tb(trace)
        if not frame.filename.startswith(others) and "<frozen" not in frame.filename
    ]
    return f" ({theirs[-1].filename}, line {theirs[-1].lineno})" if theirs else ""


def _only_prints(hook: object) -> bool:
    """The hooks of torch.distributed and Typer would print the traceback again in each rank."""
    return str(getattr(hook, "__module__", "")).startswith(("torch.", "typer."))


def _without_bootstrap(trace: types.TracebackType | None) -> types.TracebackType | None:
    """Drop the frames above the user's script; all of them stay when nothing else is there."""
    rest = trace
    while rest is not None and rest.tb_frame.f_code.co_filename in _BOOTSTRAP_FILES:
        rest = rest.tb_next
    return rest


@dataclass(frozen=True, slots=True)
class RankError:
    """What an error file says; all empty when there is none."""

    line: str = ""  # "ValueError: bad shape"
    traceback: str = ""
    kind: str = "exception"  # of a RankFailure
    step: int = -1  # likewise
    origin: bool = False  # likewise
    update: FailedUpdate | None = None  # likewise
    restarts_max: int | None = None  # likewise
    request: StartRequest | None = None  # likewise
    transient: bool = False  # likewise
    samples: str = field(default="", kw_only=True)  # likewise
    refused: bool = field(default=False, kw_only=True)  # likewise


def read_error_file(path: str) -> RankError:
    """The error that ended a rank."""
    try:
        text = Path(path).read_text(encoding="utf-8")
        # Half a surrogate pair (a file name that is no UTF-8) can't be sent or logged.
        whole = json.dumps(json.loads(text), ensure_ascii=False).encode("utf-8", "replace")
        message = json.loads(whole)["message"]
        if isinstance(message, str):  # torchelastic's form for errors of native code
            return RankError(message, message)
        extra = message["extraInfo"]
        return RankError(
            str(message["message"]),
            str(extra["py_callstack"]),
            str(extra.get("kind", "exception")),
            int(extra.get("step", -1)),
            bool(extra.get("origin")),
            msgspec.convert(extra.get("update"), FailedUpdate | None),
            msgspec.convert(extra.get("restarts"), int | None),
            msgspec.convert(extra.get("request"), StartRequest | None),
            bool(extra.get("transient")),
            samples=str(extra.get("samples", "")),
            refused=bool(extra.get("refused")),
        )
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return RankError()
