"""The versions of each framework that the adapters are written for."""

from __future__ import annotations

import re
import sys

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError
from ftrain.runtime.integrations.notices import notice

SUPPORTED = {
    "transformers": ((5, 3), (6,)),
    "accelerate": ((1, 10), (2,)),
    "trl": ((1, 20), (2,)),
    "deepspeed": ((0, 19), (0, 21)),
    "lightning": ((2, 5), (3,)),
    "pytorch_lightning": ((2, 5), (3,)),
    "torchtitan": ((0, 4), (0, 5)),
}
"""By package: the first version that is supported, and the first later one that is not tested."""

_NUMBERS = r"\d+(?:\.\d+)*"


def require_version(package: str) -> None:
    """:func:`check_version` for a package in :data:`SUPPORTED`."""
    check_version(requirement(package))


def check_version(tested: str) -> None:
    """Raise SessionError if the package is older than the range ``tested``; warn if it is newer."""
    package, first, end = parse_requirement(tested)
    version = _version_of(package)
    found = re.match(_NUMBERS, version)
    if found is None or _numbers(found[0]) < first:
        raise SessionError(f"{package} {version} is not supported: pip install '{tested}'")
    if _numbers(found[0]) >= end:
        environment = rank_environment()
        checked = environment.context is not None and environment.config.recovery.check != "off"
        safeguard = "Each restart is checked" if checked else "Restarts are not checked in this run"
        notice(
            f"{package} {version} is newer than the tested versions ({tested}), so some of its "
            f"state may not be saved. {safeguard}; run `ftrain verify` before a long run"
        )


def requirement(package: str) -> str:
    """The supported range, as pip takes it."""
    first, end = (".".join(map(str, version)) for version in SUPPORTED[package])
    return f"{package}>={first},<{end}"


def parse_requirement(text: str) -> tuple[str, tuple[int, ...], tuple[int, ...]]:
    """The package and the two ends of its range; raises SessionError."""
    found = re.fullmatch(rf"([\w.-]+)>=({_NUMBERS}),<({_NUMBERS})", str(text).replace(" ", ""))
    if found is None:
        raise SessionError(f"{text!r} is not a range of versions: write it like 'acme>=1.2,<2'")
    return found[1], _numbers(found[2]), _numbers(found[3])


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.sub(r"(\.0+)+$", "", version).split(".")))  # 2.0 equals 2


def _version_of(package: str) -> str:
    if (version := getattr(sys.modules.get(package), "__version__", None)) is not None:
        return str(version)
    from importlib import metadata  # slow to import

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "of an unknown version"
