"""The script's code without its logging: a digest of it, and the values that it reads."""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from types import FrameType, FunctionType
from typing import Any

import xxhash

from ftrain.runtime.extensions.checks.unsaved.influence import is_logging
from ftrain.runtime.extensions.checks.unsaved.program import chain, last_name, mutates, words

_TRAINING = {"train", "step", "backward", "forward", "fit", "update"}
_SESSION_LOOPS = {"steps", "epochs", "begin_step"}
_Loop = ast.For | ast.While


@dataclass(frozen=True, slots=True)
class Read:
    """A variable, and the attributes and constant keys that the code takes from it."""

    variable: str
    steps: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()  # those of the steps that are written with a dot


@dataclass(frozen=True, slots=True)
class Code:
    """Some statements.  The digest is empty if they only log."""

    digest: str
    reads: tuple[Read, ...]  # of the variables that they don't assign
    called: frozenset[str]  # the attributes of ``self`` that they use
    written: frozenset[str]  # those that they set or change


def code_of(function: FunctionType) -> Code | None:
    """The function's body; None if its source can't be read."""
    compiled = function.__code__
    nodes = _definitions(_source(compiled.co_filename, function.__globals__))
    found = nodes.get((compiled.co_firstlineno, compiled.co_name))
    return _code(found) if found else None


def loops_of(frame: FrameType, set_up_line: int) -> Code | None:
    """The loops that a frame is in or has over a Session, but for those around ``set_up_line``."""
    tree = _tree(_source(frame.f_code.co_filename, frame.f_globals))
    around = [one for one in ast.walk(tree) if _is_function_at(one, frame)]
    loops = _outer_loops(around[-1] if around else tree, set_up_line)
    current = [one for one in loops if _contains(one, frame.f_lineno)]
    if not current:
        return None
    return _code(tuple(one for one in loops if one in current or _is_over_session(one)))


def forget_sources() -> None:
    """Free the syntax trees."""
    for cached in (_tree, _definitions, _code):
        cached.cache_clear()


def _source(path: str, variables: Mapping[str, Any]) -> str:
    return "".join(linecache.getlines(path, dict(variables) if path[:1] == "<" else None))


@lru_cache(64)
def _tree(source: str) -> ast.Module:
    with warnings.catch_warnings(action="ignore"):  # Python has shown them already
        try:
            return ast.parse(source)
        except SyntaxError:  # the file is being edited
            return ast.parse("")


@lru_cache(64)
def _definitions(source: str) -> dict[tuple[int, str], tuple[ast.AST, ...]]:
    """The functions by their first line and their name.  One line may have several lambdas."""
    found: dict[tuple[int, str], tuple[ast.AST, ...]] = {}
    for node in ast.walk(_tree(source)):
        if isinstance(node, ast.FunctionDef):
            first = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            found[first, node.name] = (node,)
        elif isinstance(node, ast.Lambda):
            found[node.lineno, "<lambda>"] = (*found.get((node.lineno, "<lambda>"), ()), node)
    return found


def _contains(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _is_function_at(node: ast.AST, frame: FrameType) -> bool:
    is_named = isinstance(node, ast.FunctionDef) and node.name == frame.f_code.co_name
    return is_named and isinstance(node, ast.stmt) and _contains(node, frame.f_lineno)


def _outer_loops(node: ast.AST, set_up_line: int) -> list[_Loop]:
    found: list[_Loop] = []
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _Loop) and not _contains(child, set_up_line):
            found.append(child)
        elif not isinstance(child, ast.FunctionDef | ast.ClassDef | ast.expr):
            found += _outer_loops(child, set_up_line)
    return found


def _is_over_session(loop: _Loop) -> bool:
    calls = (one for one in ast.walk(loop) if isinstance(one, ast.Call))
    return any(last_name(one.func) in _SESSION_LOOPS for one in calls)


@lru_cache(1024)
def _code(nodes: tuple[ast.AST, ...]) -> Code:
    # A copy through text, since the original's line numbers are still needed.
    tree = _WithoutLogging().visit(ast.parse("\n".join(map(ast.unparse, nodes))))
    names = (one for one in ast.walk(tree) if isinstance(one, ast.Name) and not _is_stored(one))
    tree = _WithoutLogging(still_read={one.id for one in names}).visit(tree)
    inside = list(ast.walk(tree))
    assigned = {one.arg for one in inside if isinstance(one, ast.arg)}
    assigned |= {one.id for one in inside if isinstance(one, ast.Name) and _is_stored(one)}
    changed = [one for one in inside if isinstance(one, ast.Attribute) and _is_stored(one)]
    changed += _changed_in_place(inside)
    assigned |= {one.id for one in changed if isinstance(one, ast.Name)}
    reads = dict.fromkeys(_reads(tree))
    own = (one.steps[0] for one in reads if one.variable == "self" and one.steps)
    is_empty = all(isinstance(one, ast.FunctionDef) and not one.body for one in tree.body)
    return Code(
        digest="" if is_empty else xxhash.xxh3_64_hexdigest(ascii(ast.unparse(tree)).encode()),
        reads=tuple(one for one in reads if one.variable not in assigned),
        called=frozenset(own),
        written=frozenset(one.attr for one in changed if isinstance(one, ast.Attribute)),
    )


def _is_stored(node: ast.Name | ast.Attribute | ast.Subscript) -> bool:
    return not isinstance(node.ctx, ast.Load)


def _changed_in_place(nodes: Iterable[ast.AST]) -> Iterator[Any]:
    """The containers that are added to, such as a list of losses."""
    for node in nodes:
        if isinstance(node, ast.Subscript | ast.Attribute):
            method = last_name(node)  # a scaler or an average is updated too, and has settings
            is_item = isinstance(node, ast.Subscript) and _is_stored(node)
            if is_item or (mutates(method) and method != "update"):
                yield node.value


def _reads(node: ast.AST) -> Iterator[Read]:
    if (read := _read(node)) is not None:
        yield read
        others = node.args[1:] if isinstance(node, ast.Call) else []  # a default value
        yield from (one for child in others for one in _reads(child))
    else:
        yield from (one for child in ast.iter_child_nodes(node) for one in _reads(child))


def _read(node: ast.AST) -> Read | None:
    """What ``a``, ``a.b``, ``a["b"]``, ``a.get("b")`` or ``getattr(a, "b")`` reads."""
    if isinstance(node, ast.Name):
        return Read(node.id)
    if isinstance(node, ast.Attribute):
        whole = _read(node.value)
        steps = (node.attr,)
        return whole and Read(whole.variable, whole.steps + steps, whole.attributes + steps)
    if isinstance(node, ast.Subscript):
        return _item(node.value, node.slice)
    if not (isinstance(node, ast.Call) and node.args):
        return None
    if last_name(node.func) == "getattr" and len(node.args) > 1:
        return _item(node.args[0], node.args[1])
    if isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        return _item(node.func.value, node.args[0])
    if isinstance(node.func, ast.Attribute) and node.func.attr == "getenv":
        return _item(ast.Attribute(node.func.value, "environ"), node.args[0])
    return None


def _item(holder: ast.AST, key: ast.AST) -> Read | None:
    if not (isinstance(key, ast.Constant) and isinstance(key.value, str)):
        return None
    whole = _read(holder)
    return whole and Read(whole.variable, (*whole.steps, key.value), whole.attributes)


def _trains(nodes: Iterable[ast.AST]) -> bool:
    calls = (one for node in nodes for one in ast.walk(node) if isinstance(one, ast.Call))
    return any(words(last_name(one.func)) & _TRAINING for one in calls)


class _WithoutLogging(ast.NodeTransformer):
    """Drops docstrings, assertions, calls that log or save, and the blocks that hold only those.

    With ``still_read`` it also drops the other variables' dicts, which were made to be saved.
    """

    def __init__(self, still_read: Collection[str] | None = None) -> None:
        self._still_read = still_read

    def visit_Assign(self, node: ast.Assign) -> ast.AST | None:
        if self._still_read is None or not isinstance(node.value, ast.Dict) or _trains([node]):
            return node
        unread = (isinstance(t, ast.Name) and t.id not in self._still_read for t in node.targets)
        return None if all(unread) else node

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        if not isinstance(node.value, ast.Call):
            return None if isinstance(node.value, ast.Constant) else node
        names = list(map(last_name, chain(node.value.func)))
        if not any(is_logging(name) or "save" in words(name) for name in names):
            return node
        return node if _trains(node.value.args) else None

    def visit_Assert(self, node: ast.Assert) -> None:
        return None

    def visit_Pass(self, node: ast.Pass) -> None:
        return None

    def visit_If(self, node: ast.If) -> ast.AST | None:
        self.generic_visit(node)
        return node if node.body or node.orelse else None

    def visit_With(self, node: ast.With) -> ast.AST | None:
        self.generic_visit(node)
        return node if node.body else None
