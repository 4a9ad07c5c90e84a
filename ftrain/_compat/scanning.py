"""The scan of a script's imports in one call."""

from __future__ import annotations

from ftrain.runtime.script.imports import ScriptImports, ScriptScanner


def scan_script(target: str, *, module: bool, directory: str) -> ScriptImports:
    """Scan a script file or a module for ``python -m``; ``directory`` is first in ``sys.path``."""
    scanner = ScriptScanner(target, module=module, directory=directory)
    scanner.start()
    while scanner.advance():
        pass
    return scanner.found
