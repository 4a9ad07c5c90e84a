"""Which optional features are on, and how an error in one of them is kept from the script."""

from __future__ import annotations

import functools
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import NumericsError, UsageError
from ftrain.comms.protocol.error_classes import ErrorClass, classify_exception
from ftrain.recovery.injection.faults import InjectedFault
from ftrain.runtime.base.patching.catalog import Feature

_P = ParamSpec("_P")
_R = TypeVar("_R")
_Call = Callable[..., Any]

failed: set[str] = set()  # keys; such a feature stays off in this process
on_failure: dict[str, Callable[[], None]] = {}  # by key: what must happen at once
_off: set[str] = set()


def disable(keys: Iterable[str]) -> None:
    """Apply ``launch.disabled_features``."""
    global _off
    _off = {*keys, *failed}


def is_on(feature: Feature) -> bool:
    """Whether the feature is on, which a required feature always is."""
    return feature.key not in _off


@contextmanager
def contained(feature: Feature) -> Iterator[None]:
    """An error of an optional feature's own ends the block, and turns the feature off."""
    try:
        yield
    except Exception as error:  # the script must not see it
        if not _absorb(feature, error):
            raise


def guarded(feature: Feature) -> Callable[[Callable[_P, _R]], Callable[_P, _R | None]]:
    """Decorates a way into a feature's code.  If the feature fails or is off, it returns None."""

    def decorate(function: Callable[_P, _R]) -> Callable[_P, _R | None]:
        @functools.wraps(function)
        def call(*args: _P.args, **kwargs: _P.kwargs) -> _R | None:
            try:
                return None if feature.key in _off else function(*args, **kwargs)
            except Exception as error:  # the script must not see it
                if not _absorb(feature, error):
                    raise
            return None

        return with_own_code(call) if feature.key else function

    return decorate


def shielded(feature: Feature, around: _Call) -> _Call:
    """Guard ``around(original, ...)``: if an optional feature fails, the caller still gets the
    result or the error of ``original``, which is not called a second time."""

    def call(original: _Call, /, *args: Any, **kwargs: Any) -> Any:
        if feature.key in _off:
            return original(*args, **kwargs)
        outcome: list[Any] = []  # the original's result and error

        def watched(*args: Any, **kwargs: Any) -> Any:
            try:
                result = original(*args, **kwargs)
            except BaseException as error:  # passed on
                outcome[:] = None, error
                raise
            outcome[:] = result, None
            return result

        try:
            try:
                return around(watched, *args, **kwargs)
            except Exception as error:  # the script must see only the original's
                if (outcome and error is outcome[1]) or not _absorb(feature, error):
                    raise
            if outcome and outcome[1] is not None:
                raise outcome[1]
            return outcome[0] if outcome else original(*args, **kwargs)
        finally:
            outcome.clear()  # an error refers to this frame, and the cycle would keep tensors alive

    return with_own_code(call) if feature.key else around


def with_own_code[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Give a closure its own code object, by which ``torch.compile`` keys graphs and decisions."""
    function.__code__ = function.__code__.replace()
    return function


def _absorb(feature: Feature, error: Exception) -> bool:
    """Turn an optional feature off if ``error`` is its own.  False: the error has to be raised."""
    if not feature.key or _is_for_the_script(error):
        return False
    if feature.key not in failed:
        failed.add(feature.key)
        _off.add(feature.key)
        with suppress(OSError, ValueError):  # the script may have closed the stream
            _warn(feature, error)
        if feature.key in on_failure:
            on_failure.pop(feature.key)()
    return True


def _is_for_the_script(error: Exception) -> bool:
    """Whether ``error`` is a finding, a job failure, or from a signal handler of the script."""
    if isinstance(error, NumericsError | UsageError | InjectedFault):
        return True
    if classify_exception(error) in (ErrorClass.PEER, ErrorClass.DEVICE):
        return True
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    functions = [getattr(one, "func", one) for one in handlers if callable(one)]  # of a partial
    functions += [type(one).__call__ for one in functions]
    codes = [getattr(one, "__code__", None) for one in functions]
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def _warn(feature: Feature, error: Exception) -> None:
    """Warn of a failed feature: per generation, only the rank that creates the traceback file."""
    environment, details = rank_environment(), ""
    if (context := environment.context) is not None:
        path = Path(context.run_dir, "state", f"failed-{feature.key}-{context.epoch}.txt")
        try:
            with path.open("x", errors="replace") as file:
                traceback.print_exception(error, file=file)
            details = f"; traceback in {path}"
        except FileExistsError:
            return
        except OSError:
            pass
    summary = traceback.format_exception_only(error)[0].strip().partition("\n")[0]
    sys.stderr.write(
        f"ftrain: the optional feature {feature.key} has failed on rank {environment.rank} and is "
        f"turned off ({summary}{details}). Training continues, but {feature.without}. "
        f"launch.disabled_features=[{feature.key}] turns it off from the start\n"
    )
