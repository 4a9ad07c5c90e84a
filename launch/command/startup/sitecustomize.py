"""Python runs this at the start of a command's processes and of watched ranks, from PYTHONPATH."""

import contextlib
import importlib.util
import os
import sys
from importlib.machinery import PathFinder

if __name__ == "sitecustomize":
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    try:
        _hidden = PathFinder.find_spec("sitecustomize")
        if _hidden and _hidden.loader:  # the environment's own
            _hidden.loader.exec_module(importlib.util.module_from_spec(_hidden))
    finally:
        with contextlib.suppress(ImportError):  # another environment, which the supervisor notices
            from ftrain.launch.command.watched_rank import watch_rank

            if not watch_rank():
                from ftrain.launch.command.hooks import install

                install()
