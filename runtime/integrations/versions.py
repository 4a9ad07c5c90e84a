"""The versions of each framework that are tested, and what an older one must have."""

from __future__ import annotations

import re
import sys

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.catalog import Feature, missing

SUPPORTED = {
    "transformers": ((5, 3), (6,)),
    "accelerate": ((1, 10), (2,)),
    "trl": ((0, 24), (2,)),
    "deepspeed": ((0, 18, 4), (0, 21)),
    "lightning": ((2, 5), (3,)),
    "pytorch_lightning": ((2, 5), (3,)),
    "torchtitan": ((0, 4), (0, 6)),
}
"""By package: the first version that is tested, and the first later one that is not."""

_ENGINE = "deepspeed.runtime.engine:DeepSpeedEngine"
_INCREMENT = "loops.progress:_BatchProgress.increment_by"
# The interfaces that ftrain uses and that older versions lack, written as in patching/catalog.py.
_NEEDED: dict[str, tuple[str, ...]] = {
    "transformers": ("transformers.trainer:Trainer._run_epoch",),
    "accelerate": ("accelerate.data_loader:DataLoaderAdapter",),
    "trl": (),
    "deepspeed": (f"{_ENGINE}.autotp_size", f"{_ENGINE}#torch_autocast_z0_gradscaler"),
    "lightning": (f"lightning.pytorch.{_INCREMENT}",),
    "pytorch_lightning": (f"pytorch_lightning.{_INCREMENT}",),
    "torchtitan": ("torchtitan.trainer:Trainer#engine",),
}

_NUMBERS = r"\d+(?:\.\d+)*"


def require_version(package: str) -> None:
    """:func:`check_version` for a package in :data:`SUPPORTED`."""
    check_version(requirement(package))


def check_version(tested: str) -> None:
    """Warn if the package's version is outside the range ``tested``.

    Raises SessionError for an older one that lacks an interface that ftrain needs.  ftrain can't
    know what another package's adapter needs, so there every older version is refused.
    """
    package, first, end = parse_requirement(tested)
    version = _version_of(package)
    found = re.match(_NUMBERS, version)
    if found is not None and first <= _numbers(found[0]) < end:
        return
    relation = "newer than"
    if found is None or _numbers(found[0]) < first:
        relation = "older than" if found else "not among"
        if package not in SUPPORTED or tested != requirement(package):
            raise SessionError(f"{package} {version} is not supported: pip install '{tested}'")
        if names := missing(Feature(package, _NEEDED[package])):
            raise SessionError(
                f"{package} {version} is not supported: it has no {', '.join(names)}, which ftrain "
                f"needs. pip install '{tested}'"
            )
    environment = rank_environment()
    checked = environment.context is not None and environment.config.recovery.check != "off"
    safeguard = "Each restart is checked" if checked else "Restarts are not checked in this run"
    notice(
        f"{package} {version} is {relation} the tested versions ({tested}), so some of its "
        f"state may not be saved. {safeguard}; run `ftrain verify` before a long run"
    )


def requirement(package: str) -> str:
    """The tested range, as pip takes it."""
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
