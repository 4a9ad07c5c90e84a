"""Recognizes errors in a script's arguments and imports, which few restarts or none can fix."""

from __future__ import annotations

import functools
import io
import sys
import traceback
from argparse import ArgumentError, ArgumentParser
from contextlib import redirect_stderr, suppress
from typing import Any

from ftrain.comms.environment import rank_environment
from ftrain.runtime import entry
from ftrain.runtime.failures import causes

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


def quiet_argparse() -> None:
    """Have only the first rank print ``--help``, and leave usage errors to the coordinator."""
    error, print_help = ArgumentParser.error, ArgumentParser.print_help

    @functools.wraps(error)
    def refuse(parser: ArgumentParser, message: str) -> None:
        try:
            with redirect_stderr(io.StringIO()) as usage:
                error(parser, message)
        except SystemExit as ended:
            raise RefusedArguments(ended.code, usage.getvalue()) from ended.__context__
        finally:
            _unshown.append(usage.getvalue())

    @functools.wraps(print_help)
    def print_once(parser: ArgumentParser, file: Any = None) -> None:
        if file is not None or rank_environment().rank == 0:
            print_help(parser, file)

    ArgumentParser.error = refuse  # type: ignore[method-assign, assignment]
    ArgumentParser.print_help = print_once  # type: ignore[method-assign, assignment]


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
    if entry.has_session():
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
    modules = [m for frame, _ in frames if (m := frame.f_globals.get("__name__")) != __name__]
    parsed = bool(modules) and modules[-1] in _PARSERS
    return parsed and isinstance(error, (ValueError, RefusedArguments))
