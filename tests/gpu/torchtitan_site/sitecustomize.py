"""Lets torchtitan be imported without the renderers package."""

import os
import sys
from importlib.machinery import PathFinder


class _BeforeTorchtitan:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "torchtitan":
            return
        from unittest.mock import MagicMock

        # Only chat templates use this package, and it needs OpenAI's SDK.
        sys.modules["renderers"] = sys.modules["renderers.configs"] = MagicMock()


sys.meta_path.insert(0, _BeforeTorchtitan)

_later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
if _hidden := PathFinder.find_spec("sitecustomize", _later):  # of warm starts, or the emulator
    exec(_hidden.loader.get_code("sitecustomize"), {"__file__": _hidden.origin})
