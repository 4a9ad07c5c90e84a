"""Reports a Hydra that can't be imported, as when another package has replaced its antlr4."""

from __future__ import annotations

import importlib

from ftrain.comms.errors import UsageError

_PACKAGES = ("hydra-core", "omegaconf", "antlr4-python3-runtime")


def require_hydra() -> None:
    """Import Hydra and OmegaConf; raises :class:`UsageError` with the command that repairs them."""
    try:
        importlib.import_module("hydra.core.override_parser.overrides_parser")
    except Exception as error:  # antlr4 raises a plain Exception
        found = ", ".join(f"{name} {_version(name)}" for name in _PACKAGES)
        raise UsageError(
            f"Hydra, which reads ftrain's configuration, can't be imported ({error}; {found}). "
            "Hydra 1.3 works only with antlr4 4.9. Hydra 1.4 works with any: "
            "pip install 'hydra-core>=1.4.0rc3,<1.5'"
        ) from error


def _version(package: str) -> str:
    from importlib import metadata  # slow to import

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "is missing"
