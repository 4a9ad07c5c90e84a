"""Refuses text that would silently become a local directory of another meaning."""

from __future__ import annotations

import os
import re

from ftrain.comms.errors import ConfigError

_SCHEME = re.compile(r"^[A-Za-z][A-Za-z0-9+.-]+:/|\w+://")  # pathlib turns :// into :/
_VARIABLE = re.compile(r"(\$[A-Za-z_]\w*|\$\{[^}/]+\}|\$\(\w+\))[^/]*")
_UPLOAD = "to keep checkpoints in an object store, set checkpoint.remote=URI"


def require_local_path(name: str, path: str | os.PathLike[str], advice: str = _UPLOAD) -> None:
    """Raise :class:`ConfigError` if ``path``, the value of ``name``, is a URI or has a shell
    variable in it. A directory that already exists may have a ``$`` in its name."""
    text = os.fspath(path)
    if scheme := _SCHEME.search(text):
        word = scheme[0].partition(":")[0]  # the rest may hold credentials
        stray = os.path.isdir(f"{word}:")
        found = f" (an earlier run wrote to the local folder ./{word}:)" if stray else ""
        raise ConfigError(f"{name} must be a local path, not a {word}:// URI{found}: {advice}")
    for variable in _VARIABLE.finditer(text):
        if not os.path.exists(text[: variable.end()]):
            raise _unexpanded(name, variable[1], "create the directory first")


def require_expanded(name: str, uri: str) -> None:
    """Raise :class:`ConfigError` if a URI without credentials has a shell variable in it."""
    if variable := _VARIABLE.search(uri):
        raise _unexpanded(name, variable[1], "write its $ as %24")


def _unexpanded(name: str, variable: str, literally: str) -> ConfigError:
    return ConfigError(
        f"{name} contains {variable}, which no shell has expanded: in a setting, write"
        f" ${{oc.env:{variable.strip('${}()')}}}; if that is the real name, {literally}"
    )
