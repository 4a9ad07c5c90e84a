"""Reads and parses the script's files.  This is ftrain's only call of ``ast.parse``.

The text comes from ``linecache``, which keeps what it has read first.  So a file that the user
edits during training does not change ftrain's view of the running code.
"""

from __future__ import annotations

import ast
import linecache
import warnings
import weakref
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import FrameType, FunctionType
from typing import Any

from ftrain.runtime.script.syntax import children_of

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_Comprehension = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
_Scope = _Function | _Comprehension | ast.ClassDef

# A tree is shared for as long as anyone uses it.  Those of libraries are large, so none is kept
# beyond that.  Nobody may change a tree.
_trees: weakref.WeakValueDictionary[str | bytes, ast.Module] = weakref.WeakValueDictionary()
# The indexed files by their paths, each with the lines that it was made from.
_files: dict[str, tuple[list[str], File]] = {}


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


def file_of(path: str) -> File:
    """Return a :class:`File`: the syntax tree of ``path``, with an index of its names.

    The tree is empty if the file can't be read or is not valid Python.  The result is cached until
    :func:`forget_files` is called, or ``linecache`` reads the file again.
    """
    lines = lines_of(path)
    # linecache returns the same list until it reads the file again.
    if path not in _files or _files[path][0] is not lines:
        _files[path] = lines, _indexed("".join(lines))
    return _files[path][1]


def definitions_of(function: FunctionType) -> tuple[ast.AST, ...]:
    """Return the ``def`` or ``lambda`` nodes that may be the source of ``function``.

    There is usually one.  There are several if lambdas share a line, and none for an ``async def``
    or without a source.
    """
    code = function.__code__
    return tuple(file_of(code.co_filename).definitions[code.co_firstlineno, code.co_name])


def forget_files() -> None:
    """Clear the cache of :func:`file_of`, to free the memory of its syntax trees."""
    _indexed.cache_clear()
    _files.clear()


@lru_cache(64)
def _indexed(text: str) -> File:
    return File(_parse_or_empty(text))


class File:
    """A file's syntax tree, with an index of the places that define functions and use names."""

    def __init__(self, tree: ast.Module) -> None:
        self.tree = tree
        self.parents: dict[ast.AST, ast.AST] = {}

        # Functions by their first line and their name.  One line may have several lambdas.
        self.definitions: dict[tuple[int, str], list[ast.AST]] = defaultdict(list)

        # By name: the nodes that set a variable, that read a variable, and that set an attribute.
        self.bindings: dict[str, list[Any]] = defaultdict(list)
        self.uses: dict[str, list[ast.Name]] = defaultdict(list)
        self.stores: dict[str, list[ast.Attribute]] = defaultdict(list)

        # The names that a scope declares as ``global`` or ``nonlocal``.
        self._declared: set[tuple[ast.AST, str]] = set()

        # Earlier results of scope_of() and home_of().
        self._scopes: dict[ast.AST, ast.AST] = {}
        self._homes: dict[tuple[str, ast.AST], ast.AST] = {}

        nodes: list[ast.AST] = [tree]
        for node in nodes:
            for child in children_of(node):
                self.parents[child] = node
                nodes.append(child)
            self._index(node)

    def _index(self, node: ast.AST) -> None:
        if isinstance(node, ast.Name):
            (self.bindings if isinstance(node.ctx, ast.Store) else self.uses)[node.id].append(node)
            return
        if isinstance(node, ast.FunctionDef):
            first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            self.definitions[first_line, node.name] = [node]
        if isinstance(node, ast.Lambda):
            self.definitions[node.lineno, "<lambda>"].append(node)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            self.stores[node.attr].append(node)
        elif isinstance(node, ast.Global | ast.Nonlocal):
            self._declared.update((self.scope_of(node), name) for name in node.names)
        elif isinstance(node, ast.alias):
            self.bindings[node.asname or node.name.partition(".")[0]].append(node)
        elif isinstance(node, ast.arg):
            self.bindings[node.arg].append(node)
        elif name := getattr(node, "name", None):
            # A function, a class, or the name after ``as`` in ``except`` and ``case``.
            self.bindings[name].append(node)

    def around(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that contain ``node``, innermost first, without the module's node."""
        parent = self.parents.get(node, self.tree)
        while parent is not self.tree:
            yield parent
            parent = self.parents.get(parent, self.tree)

    def scope_of(self, node: ast.AST) -> ast.AST:
        """The innermost function, class or comprehension around the node; or else the module."""
        if node not in self._scopes:
            scopes = (outer for outer in self.around(node) if isinstance(outer, _Scope))
            self._scopes[node] = next(scopes, self.tree)
        return self._scopes[node]

    def home_of(self, name: str, scope: ast.AST) -> ast.AST:
        """Return the scope that the variable ``name`` belongs to, when it is used inside ``scope``.

        A scope is the node of a function, class, comprehension or module.  The result is ``scope``
        for a local variable, else the nearest enclosing scope that binds the name, else the module.
        """
        if (name, scope) not in self._homes:
            self._homes[name, scope] = self._find_home(name, scope)
        return self._homes[name, scope]

    def _find_home(self, name: str, scope: ast.AST) -> ast.AST:
        is_bound_here = any(self.scope_of(binding) is scope for binding in self.bindings[name])
        if scope is self.tree or (is_bound_here and (scope, name) not in self._declared):
            return scope
        # A method does not see the variables of its class's body.
        outer = self.scope_of(scope)
        while isinstance(outer, ast.ClassDef):
            outer = self.scope_of(outer)
        return self.home_of(name, outer)
