"""Loads a private copy of obstore's extension module.

Once obstore has made a request, it hangs in every forked child, because its runtime's threads are
gone.  A rank that restores from a bucket would thus hang the DataLoader workers of a dataset that
also uses obstore, as LitData does.  A second copy of the library has a runtime of its own.
"""

from __future__ import annotations

import importlib
import os
import shutil
import sys
import threading
from importlib.machinery import ExtensionFileLoader
from importlib.util import module_from_spec, spec_from_loader
from typing import Any

from ftrain.comms.errors import ConfigError
from ftrain.comms.host.syscalls import memfd_create

_lock = threading.Lock()
_copies: dict[int, Any] = {}  # by pid, because a forked child can't use its parent's


def obstore() -> Any:
    """This process's copy, with obstore's functions, ``_store`` and ``exceptions``."""
    with _lock:
        if os.getpid() not in _copies:
            _copies[os.getpid()] = _load()
        return _copies[os.getpid()]


def _load() -> Any:
    shared = importlib.import_module("obstore._obstore")
    # The copy registers its submodules under the same names.
    submodules = {name: sys.modules[name] for name in ("obstore._store", "obstore.exceptions")}
    fd = memfd_create("obstore")  # stays open: the dynamic loader knows a library by its path
    try:
        with open(str(shared.__file__), "rb") as source, open(fd, "wb", closefd=False) as target:
            shutil.copyfileobj(source, target)
        loader: Any = ExtensionFileLoader("ftrain._obstore", f"/proc/self/fd/{fd}")
        spec = spec_from_loader(loader.name, loader)
        assert spec is not None
        copy = module_from_spec(spec)
        loader.exec_module(copy)
    except (ImportError, OSError) as error:
        os.close(fd)
        raise ConfigError(
            f"obstore can't be loaded from a memory file ({error}): check ulimit -f, and that the"
            " security policy allows executable mappings of memfds"
        ) from error
    finally:
        sys.modules.update(submodules)
    return copy
