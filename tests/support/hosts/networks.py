"""The benchmarks' emulated networks, for tests: they take root."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import pytest
from locations import ROOT


@contextmanager
def benchmark(name: str) -> Iterator[ModuleType]:
    """Import a module that uses the benchmarks' networks; skips where they are not allowed."""
    folder = str(ROOT / "benchmarks")
    sys.path.insert(0, folder)
    try:
        networks = importlib.import_module("wan_net")
        try:
            with networks.Wan(1):
                pass
        except (networks.NotAllowedError, FileNotFoundError) as error:  # not root, or no iproute2
            pytest.skip(str(error))
        yield importlib.import_module(name)
    finally:
        sys.path.remove(folder)
