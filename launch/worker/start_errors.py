"""Recognizes errors in a script's arguments and imports, which few restarts or none can fix."""

from __future__ import annotations

import io
import sys
import traceback
from argparse import ArgumentError, ArgumentParser
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from typing import Any

from ftrain.comms.environment import rank_environment
from ftrain.runtime.base.failures import causes
from ftrain.runtime.base.patching.catalog import ARGUMENT_ERRORS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.rank_process import has_session

_ARGUMENT_ERRORS = {  # by package and class
    ("hydra", "ConfigCompositionException"),
    ("hydra", "OverrideParseException"),
    ("click", "UsageError"),
}
_PARSERS = ("argparse", "transformers.hf_argparser")  # modules
_unshown: list[str] = []


class RefusedArguments(SystemExit):
    """argparse's exit, with the text that it would have printed in every rank."""

    def __init__(self, code: Any, usage: str) -> None:
        super().__init__(code)
        self.usage = usage


@guarded(ARGUMENT_ERRORS)
def quiet_argparse() -> None:
    """Have only the first rank print ``--help``, and leave usage errors to the coordinator."""
    patches = Patches(ARGUMENT_ERRORS)
    patches.wrap(ArgumentParser, "error", _refuse)
    patches.wrap(ArgumentParser, "print_help", _print_once)


def _refuse(error: Callable[..., None], parser: ArgumentParser, message: str) -> None:
    if isinstance(sys.stderr, io.StringIO):  # the script captures the message
        return error(parser, message)
    try:
        with redirect_stderr(io.StringIO()) as usage:
            error(parser, message)
    except SystemExit as ended:
        raise RefusedArguments(ended.code, usage.getvalue()) from ended.__context__
    finally:
        _unshown.append(usage.getvalue())


def _print_once(print_help: Callable[..., None], parser: ArgumentParser, file: Any = None) -> None:
    if file is not None or isinstance(sys.stdout, io.StringIO) or rank_environment().rank == 0:
        print_help(parser, file)


def show_caught_usage() -> None:
    """The script has ended: print the usage errors that it has caught itself."""
    if _unshown:
        with suppress(OSError, ValueError):  # it may have closed the stream
            sys.stderr.write("".join(_unshown))


def restarts_worth_trying(error: BaseException) -> int | None:
    """How many restarts may help after this error; None: as many as after any other.

    Every start has the same arguments.  An import, a file that an argument names, or the script's
    own check of an argument may fail once because of the file system.
    """
    if has_session():
        return None
    chain = list(causes(error))
    if any(map(_is_argument_error, chain)):
        return int(any(isinstance(one, OSError) for one in chain))
    return 1 if isinstance(error, (ImportError, SyntaxError, RefusedArguments)) else None


def describe_refusal(ended: SystemExit) -> tuple[str, str]:
    """One line about refused arguments, and the text that the rank has not printed."""
    if isinstance(ended, RefusedArguments):
        _unshown.remove(ended.usage)
        return f"an argument error: {ended.usage.rpartition(': error: ')[2].strip()}", ended.usage
    error = next(filter(_is_argument_error, causes(ended)))
    return f"an argument error: {' '.join(str(error).split())}", ""


def _is_argument_error(error: BaseException) -> bool:
    kinds = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(error).__mro__}
    if kinds & _ARGUMENT_ERRORS or isinstance(error, ArgumentError):
        return True
    frames = traceback.walk_tb(error.__traceback__)
    names = (str(frame.f_globals.get("__name__")) for frame, _ in frames)
    modules = [name for name in names if not name.startswith("ftrain.")]
    parsed = bool(modules) and modules[-1] in _PARSERS
    return parsed and isinstance(error, (ValueError, RefusedArguments))
