"""Finds the error behind a script's failure, also when a wrapper has caught or replaced it."""

from __future__ import annotations

import functools
import traceback
from collections.abc import Callable, Iterator, Sequence

from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.protocol.error_classes import ErrorClass, classify_exception
from ftrain.runtime.base.transient_errors import Raised, is_transient
from ftrain.runtime.script.frames import local_variables

# These packages connect a rank with the job's own processes, which only a restart brings back.
_TALK_WITHIN_THE_JOB = ("multiprocessing.", "ftrain.", "torch.distributed.")
_last: FtrainError | None = None
_recording = False
_SAMPLES = "_ftrain_samples"  # an attribute of an exception


def record_errors() -> None:
    """Turn :func:`recorded` on in this process.  A recorded error keeps its frames alive."""
    global _recording
    _recording = True


def recorded[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Remember the function's error until the next recorded call.

    ``sys.exit(main())``, where ``main`` catches an error and returns 1, leaves no other trace.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        global _last
        _last = None
        try:
            return function(*args, **kwargs)
        except FtrainError as error:
            _last = error if _recording else None
            raise

    return call


def cuda_error(error: BaseException) -> BaseException | None:
    """The first CUDA error that led to ``error``.

    Once a kernel has failed, so does every later call, and ftrain or the script may have taken
    that for something else, such as a damaged checkpoint.
    """
    chain = causes(error, stop_at=UsageError)
    found = [one for one in chain if classify_exception(one) is ErrorClass.DEVICE]
    return found[-1] if found else None


def note_samples(error: BaseException, samples: str) -> None:
    """Record that ``error`` came from loading ``samples``.  Its text does not change."""
    vars(error)[_SAMPLES] = samples


def failed_samples(error: BaseException) -> str:
    """The samples whose loading has led to ``error``, in words; "" if it has another origin."""
    return next((vars(one)[_SAMPLES] for one in causes(error) if _SAMPLES in vars(one)), "")


def can_pass(error: BaseException, outer: Sequence[BaseException] = ()) -> bool:
    """Whether ``error`` comes from something that can pass by itself, such as a server's outage.

    ``outer`` has the errors that have led here, since a chain may be a cycle.
    """
    chain: list[BaseException] = []
    one: BaseException | None = error
    while one is not None and not any(one is known for known in (*outer, *chain)):
        if members := _members(one):
            if all(can_pass(member, (*outer, *chain, one)) for member in members):
                return True
            break
        lost_contact = isinstance(one, ConnectionError | TimeoutError)
        if lost_contact and _raised_in(one).startswith(_TALK_WITHIN_THE_JOB):
            return False
        chain.append(one)
        one = one.__cause__ or one.__context__
    return is_transient([_raised(one) for one in chain])


def _members(error: BaseException) -> list[BaseException]:
    """The errors of a group, or those of the ranks in torch's CheckpointException."""
    if isinstance(error, BaseExceptionGroup):
        return list(error.exceptions)
    if type(error).__module__ == "torch.distributed.checkpoint.api":
        return [one for one, _ in getattr(error, "failures", {}).values()]
    return []


def _raised_in(error: BaseException) -> str:
    """The module that has raised ``error``."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return str(frames[-1].f_globals.get("__name__")) if frames else ""


def _raised(error: BaseException) -> Raised:
    try:
        message = str(error)
    except Exception:  # a script's own __str__ may raise anything
        message = ""
    types = tuple(f"{kind.__module__}.{kind.__name__}" for kind in type(error).__mro__)
    return Raised(types, message, explicit=error.__cause__ is not None)


def causes(error: BaseException, stop_at: type = FtrainError) -> Iterator[BaseException]:
    """``error`` and what led to it, outermost first; a ``stop_at`` error is not looked behind."""
    waiting: list[BaseException | None] = [error]
    if isinstance(error, SystemExit) and error.__context__ is None:
        waiting.append(_kept_by_click(error) or _last)
    seen = set()
    while waiting:
        one = waiting.pop(0)
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        if isinstance(one, BaseExceptionGroup):
            waiting += one.exceptions
        if not isinstance(one, stop_at):
            waiting.append(one.__cause__ or one.__context__)


def _kept_by_click(ended: SystemExit) -> BaseException | None:
    """Click 8.5 exits after its ``except`` block, and keeps only the error's ``show`` method."""
    for frame, _ in traceback.walk_tb(ended.__traceback__):
        if frame.f_globals.get("__name__") == "click.core":
            error = getattr(local_variables(frame).get("report"), "__self__", None)
            if isinstance(error, BaseException):
                return error
    return None
