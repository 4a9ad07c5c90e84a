"""Sets back what a script has set in its process: variables, loggers, handlers, torch's defaults.

What a library sets while it is imported stays, because no later run imports it again.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import signal
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch

from ftrain.comms.environment import current_environment, replace_environment

# A key is a function with its first arguments, and the value is its last.  None: there is none.
_Values = dict[tuple[Any, ...], Any]
_OF_SYS = ("stdin", "stdout", "stderr", "excepthook")


class Settings:
    """Remembers the process's current settings."""

    def __init__(self) -> None:
        self._values, self._filters = _read(), list(warnings.filters)

    @contextmanager
    def keeping_changes(self) -> Iterator[None]:
        """Exempt the changes of the block, a library's import, from :meth:`restore`."""
        before, filters = _read(), list(warnings.filters)
        try:
            yield
        finally:
            self._values |= _changes(before, _read())
            self._filters[:0] = [one for one in warnings.filters if one not in filters]

    def restore(self) -> None:
        """Restore the remembered settings."""
        for (setter, *arguments), value in _changes(_read(), self._values).items():
            setter(*arguments, value)
        warnings.resetwarnings()
        vars(warnings)["filters"].extend(self._filters)


def _changes(old: _Values, new: _Values) -> _Values:
    return {key: new.get(key) for key in old.keys() | new.keys() if old.get(key) != new.get(key)}


def _read() -> _Values:
    values: _Values = {(_set_variable, name): one for name, one in current_environment().items()}
    values |= {(setattr, sys, name): getattr(sys, name) for name in _OF_SYS}
    values |= {(_set_path, entry): True for entry in sys.path}
    values |= {(_set_signal, number): signal.getsignal(number) for number in signal.valid_signals()}
    values[(os.chdir,)] = os.getcwd()
    values[(_set_start_method,)] = multiprocessing.get_start_method(allow_none=True)
    values[(_set_collector,)] = gc.isenabled()
    if (module := sys.modules.get("omegaconf.basecontainer")) is not None:
        resolvers = getattr(getattr(module, "BaseContainer", None), "_resolvers", {})
        values |= {(_set_resolver, name): one for name, one in resolvers.items()}
    return values | _read_logging() | _read_torch()


def _read_logging() -> _Values:
    values: _Values = {(logging.disable,): logging.root.manager.disable}
    for logger in (logging.root, *list(logging.root.manager.loggerDict.values())):
        if isinstance(logger, logging.Logger):
            values |= {(_set_handler, logger, one): True for one in logger.handlers}
            if (state := (logger.level, logger.propagate, logger.disabled)) != (0, True, False):
                values[_set_logger, logger] = state
    return values


def _read_torch() -> _Values:
    """torch's settings that change results: the script may set them after a part of its set-up."""
    cudnn, device = torch.backends.cudnn, torch.get_default_device()
    values: _Values = {
        (torch.set_default_dtype,): torch.get_default_dtype(),
        (torch.set_default_device,): None if device.type == "cpu" else device,
        (torch.set_grad_enabled,): torch.is_grad_enabled(),
        (torch.set_num_threads,): torch.get_num_threads(),
        (torch.use_deterministic_algorithms,): torch.are_deterministic_algorithms_enabled(),
        (setattr, cudnn, "benchmark"): cudnn.benchmark,
        (setattr, cudnn, "deterministic"): cudnn.deterministic,
    }
    with suppress(RuntimeError):  # after a mix of torch's old and new TF32 settings
        values[(_set_precision,)] = torch.get_float32_matmul_precision()
    return values


def _set_signal(number: int, handler: Any) -> None:
    if handler is not None:  # else native code has installed it
        signal.signal(number, handler)


def _set_variable(name: str, value: str | None) -> None:
    others = {key: one for key, one in current_environment().items() if key != name}
    replace_environment(others if value is None else others | {name: value})


def _set_path(entry: str, present: bool | None) -> None:
    sys.path[:] = [one for one in sys.path if one != entry] + [entry] * bool(present)


def _set_start_method(method: str | None) -> None:
    multiprocessing.set_start_method(method, force=True)


def _set_collector(enabled: bool) -> None:
    gc.enable() if enabled else gc.disable()


def _set_resolver(name: str, resolver: Any) -> None:
    resolvers = sys.modules["omegaconf.basecontainer"].BaseContainer._resolvers
    resolvers.pop(name, None) if resolver is None else resolvers.update({name: resolver})


def _set_handler(logger: logging.Logger, handler: logging.Handler, present: bool | None) -> None:
    logger.addHandler(handler) if present else logger.removeHandler(handler)


def _set_logger(logger: logging.Logger, state: tuple[int, bool, bool] | None) -> None:
    level, logger.propagate, logger.disabled = state or (0, True, False)
    logger.setLevel(level)


def _set_precision(precision: str | None) -> None:
    if precision is not None:
        torch.set_float32_matmul_precision(precision)
