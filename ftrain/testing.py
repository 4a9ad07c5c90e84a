"""Helpers for the tests of your own training scripts and adapters."""

from __future__ import annotations

import os

from ftrain.launch.cli.conformance import assert_adapter_conforms
from ftrain.launch.cli.verify import STEPS, VerifyResult, verify

__all__ = ["VerifyResult", "assert_adapter_conforms", "assert_resumes_exactly", "verify"]


def assert_resumes_exactly(*command: str | os.PathLike[str], steps: int = STEPS) -> VerifyResult:
    """Fail unless ``ftrain verify`` finds the script exact.

    ``command`` is what follows ``ftrain launch``::

        assert_resumes_exactly("--nproc-per-node=2", "train.py", "--size=tiny")
    """
    __tracebackhide__ = True  # pytest shows the caller's line
    result = verify(command, steps=steps)
    if not result.exact:
        raise AssertionError(str(result))
    return result
