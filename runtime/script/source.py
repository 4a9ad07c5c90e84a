"""Reads and parses the script's files.  This is ftrain's only call of ``ast.parse``.

The text comes from ``linecache``, which keeps what it has read first.  So a file that the user
edits during training does not change ftrain's view of the running code.
"""

from __future__ import annotations

import ast
import linecache
import warnings
import weakref
from collections.abc import Mapping
from types import FrameType
from typing import Any

# A tree is shared for as long as anyone uses it.  Those of libraries are large, so none is kept
# beyond that.  Nobody may change a tree.
_trees: weakref.WeakValueDictionary[str | bytes, ast.Module] = weakref.WeakValueDictionary()


def parse(text: str | bytes) -> ast.Module:
    """Return the syntax tree of a file's text.  Callers share the tree, so don't change it.

    Raises:
        SyntaxError, ValueError: the text is not Python.
    """
    tree = _trees.get(text)
    if tree is None:
        # Python shows the file's warnings when it compiles the file.
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(text)
        _trees[text] = tree
    return tree


def _parse_or_empty(text: str) -> ast.Module:
    try:
        return parse(text)
    except SyntaxError, ValueError:
        # The user is editing the file.
        return parse("")


def lines_of(path: str, module: Mapping[str, Any] | None = None) -> list[str]:
    """Return the lines of a file, or an empty list if it can't be read.

    If ``module`` has the globals of the file's module, a file inside a zip archive is found too.
    """
    return linecache.getlines(path, None if module is None else dict(module))


def text_of(path: str, module: Mapping[str, Any] | None = None) -> str:
    """Return a file's text, or "" if it can't be read.

    If ``module`` has the globals of the file's module, a file inside a zip archive is found too.
    """
    return "".join(lines_of(path, module))


def tree_of_module(module: Mapping[str, Any]) -> ast.Module:
    """Return the syntax tree of a module's file.  ``module`` has that module's globals.

    The tree is empty if the file can't be read or is not valid Python.
    """
    return _parse_or_empty(text_of(str(module.get("__file__")), module))


def tree_of_frame(frame: FrameType) -> ast.Module:
    """Return the syntax tree of the file that the frame runs.

    The tree is empty if the file can't be read or is not valid Python.
    """
    return _parse_or_empty(text_of(frame.f_code.co_filename, frame.f_globals))
