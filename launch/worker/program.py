"""Runs a script or a module as ``__main__``, the way ``python`` and ``python -m`` do."""

from __future__ import annotations

import builtins
import os
import runpy
import sys
import types
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from pathlib import Path

from ftrain.comms.environment import has_lazy_imports
from ftrain.launch.common.cluster.devices import bind_to_numa_node

BOOTSTRAP_FILES = (__file__, runpy.__file__, "<frozen runpy>")  # of the frames above the script


@dataclass(frozen=True, slots=True)
class Program:
    """What a rank runs. ``code`` is the compiled script, if there is one already."""

    argv: tuple[str, ...]
    module: bool
    code: types.CodeType | None = None
    main: types.ModuleType | None = None  # the empty module of an earlier run


def execute(program: Program) -> None:
    """Run it to its end; raises what it raises."""
    bind_to_numa_node()
    if sys.version_info >= (3, 15) and has_lazy_imports():  # python_command() has turned them off
        sys._xoptions.pop("lazy_imports", None)  # multiprocessing would pass it on
        sys.set_lazy_imports("all")
    if program.module:
        _run_module(program)
    else:
        _run_script(program)


def compile_script(path: str) -> types.CodeType:
    """Compile a script file as the interpreter would; raises SyntaxError, OSError."""
    code = compile(Path(path).read_bytes(), os.path.abspath(path), "exec", dont_inherit=True)
    assert isinstance(code, types.CodeType)
    return code


def _fresh_main(program: Program) -> types.ModuleType:
    main = program.main or types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.modules["__main__"] = main
    # A worker that was not forked knows the script's classes under this name, and sends them so.
    sys.modules["__mp_main__"] = main
    return main


def _put_first_in_path(directory: str) -> None:
    """Where the script's own modules are found; ``python -P`` left this entry out."""
    if sys.flags.safe_path:
        sys.path.insert(0, directory)
    else:
        sys.path[0] = directory


def _run_script(program: Program) -> None:
    path = os.path.abspath(program.argv[0])
    sys.argv = list(program.argv)
    _put_first_in_path(os.path.dirname(os.path.realpath(path)))
    main = _fresh_main(program)
    main.__file__ = path
    vars(main)["__loader__"] = SourceFileLoader("__main__", path)
    if sys.version_info < (3, 15):
        vars(main)["__cached__"] = None
    exec(program.code or compile_script(program.argv[0]), vars(main))


def _run_module(program: Program) -> None:
    sys.argv = list(program.argv)
    _put_first_in_path(os.getcwd())
    _fresh_main(program)
    # what `python -m` itself calls; the public run_module would not run in the real __main__
    runpy._run_module_as_main(program.argv[0])  # type: ignore[attr-defined]
