"""Imports emulated_torch right after torch, so that scripts run on the emulator unchanged."""

import importlib
import importlib.util
import sys


class _AfterTorch:
    """An import hook. It costs a process that never imports torch next to nothing."""

    def find_spec(self, name, path=None, target=None):
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)
        if spec is None:
            return None
        import_torch = spec.loader.exec_module

        def exec_module(module):
            import_torch(module)
            if module.version.cuda:
                importlib.import_module("emulated_torch")

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, _AfterTorch())
