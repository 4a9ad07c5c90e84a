"""A pytest plugin that lets a test import any module in tests/ by its file's name."""

import sys

from locations import TESTS

# These are not for pytest's process: most have a sitecustomize.py, or are programs of their own.
NOT_IMPORTED = (
    "compat/releases",
    "gpu/emulator",
    "gpu/torchtitan_site",
    "scripts/overload",
    "tools",
    "warm_start",
)
MODULES = sorted(
    path
    for path in TESTS.rglob("*.py")
    if path.name != "conftest.py"
    and not any(path.is_relative_to(TESTS / folder) for folder in NOT_IMPORTED)
)

sys.path.extend(sorted({str(path.parent) for path in MODULES} - set(sys.path)))
