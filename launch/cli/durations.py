"""Parses an option's time, such as ``10m``."""

from __future__ import annotations

import math
import re

from ftrain.comms.errors import UsageError

_UNITS_S = {"": 1, "s": 1, "m": 60, "h": 3600}


def seconds(option: str, text: str) -> float:
    """The time in seconds.  Raises a UsageError that names ``option``."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([smh]?)", text, re.ASCII)
    if found is None or not 0 < float(found[1]) < math.inf:
        raise UsageError(f"{option} needs a time above 0 such as 90s, 10m or 2h, not '{text}'")
    return float(found[1]) * _UNITS_S[found[2]]
