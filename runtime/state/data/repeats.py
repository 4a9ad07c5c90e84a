"""The warnings about samples that a resize repeats."""

from __future__ import annotations


def repeat_notice(samples: int, cause: str, *, bound: bool = False) -> str:
    """The warning after a resize that repeats so many ``samples``, or at most so many."""
    count = f"{samples} sample{'s' * (samples != 1)}"
    return f"this epoch repeats {'up to ' * bound}{count}, and leaves out none: {cause}"


def whole_step_notice(samples: int, layouts: str) -> str:
    """The warning about used ``samples`` that fill no step under the second of two ``layouts``."""
    return repeat_notice(samples, f"it continues at the nearest whole step, because {layouts}")
