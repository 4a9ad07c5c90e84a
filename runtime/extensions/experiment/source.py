"""The script's code without its logging: a digest of it, and the values that it reads."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import compress
from types import FrameType, FunctionType
from typing import Any

import xxhash

from ftrain.runtime.extensions.checks.unsaved.influence import is_logging
from ftrain.runtime.extensions.checks.unsaved.program import chain, last_name, mutates, words
from ftrain.runtime.extensions.experiment.callees import (
    Names,
    definitions_of,
    file_of,
    forget_files,
    may_train,
)

_RETURN_LOSS = {"forward", "training_step", "compute_loss"}
_SESSION_LOOPS = {"steps", "epochs", "begin_step"}
_Loop = ast.For | ast.While


@dataclass(frozen=True, slots=True)
class Read:
    """A variable, and the attributes and constant keys that the code takes from it."""

    variable: str
    steps: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()  # those of the steps that are written with a dot
    is_passed: bool = False  # to a call that stands alone, and so is made for its effect


@dataclass(frozen=True, slots=True)
class Code:
    """Some statements.  The digest is empty if they only log."""

    digest: str
    reads: tuple[Read, ...]  # of the variables that they don't assign
    called: frozenset[str]  # the attributes of ``self`` that they use
    written: frozenset[str]  # those that they set or change
    of_loss: frozenset[str]  # the names whose values reach a backward pass


def code_of(function: FunctionType, *, released: bool = False, owner: object = None) -> Code | None:
    """The function's body; None if its source can't be read.

    Args:
        released: leave out what version 0.5.0 did, to compare with its records.
        owner: a method's object, whose attributes may hold loggers.
    """
    nodes = definitions_of(function)
    if not nodes:
        return None
    return _without_logging(
        nodes, None if released else Names.of_function(function, nodes[0], owner)
    )


def loops_of(frame: FrameType, set_up_line: int, *, released: bool = False) -> Code | None:
    """The loops that a frame is in or has over a Session, but for those around ``set_up_line``."""
    tree = file_of(frame.f_code.co_filename, frame.f_globals).tree
    around = [one for one in ast.walk(tree) if _is_function_at(one, frame)]
    scope = around[-1] if around else tree
    loops = _outer_loops(scope, set_up_line)
    current = [one for one in loops if _contains(one, frame.f_lineno)]
    if not current:
        return None
    nodes = tuple(one for one in loops if one in current or _is_over_session(one))
    return _without_logging(nodes, None if released else Names.of_frame(frame, scope, nodes))


def forget_sources() -> None:
    """Free the syntax trees."""
    forget_files()
    _code.cache_clear()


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


def _without_logging(nodes: tuple[ast.AST, ...], names: Names | None) -> Code:
    """Without ``names``, by the rule of version 0.5.0."""
    statements = _statements(nodes)
    idle = (_is_idle(one, names) if names else _was_idle(one) for one in statements)
    return _code(nodes, tuple(idle))


def _statements(nodes: Iterable[ast.AST]) -> list[ast.stmt]:
    """The statements in them, in an order that a copy has too.  A lambda's copy is a statement."""
    roots = (one for one in nodes if not isinstance(one, ast.Expr))
    return [one for root in roots for one in ast.walk(root) if isinstance(one, ast.stmt)]


def _is_idle(node: ast.stmt, names: Names) -> bool:
    """Whether a statement, apart from those in its blocks, does nothing that training could see."""
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Call) and names.only_logs(node.value)
    if isinstance(node, ast.For):  # any other loop may use up an iterator
        is_over_dict = isinstance(node.iter, ast.Call) and last_name(node.iter.func) == "items"
        return is_over_dict and not names.has_effect(node.iter)
    is_dict = isinstance(node, ast.Assign) and isinstance(node.value, ast.Dict)
    if not (is_dict or isinstance(node, ast.If | ast.With | ast.Try | ast.Assert)):
        return False
    own = (one for one in ast.iter_child_nodes(node) if isinstance(one, ast.expr | ast.withitem))
    return not any(map(names.has_effect, own))


def _was_idle(node: ast.stmt) -> bool:
    """:func:`_is_idle` in version 0.5.0, which went by the words in a callee's name."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        names = map(last_name, chain(node.value.func))
        logs = any(is_logging(name) or "save" in words(name) for name in names)
        return logs and not may_train(node.value.args)
    if isinstance(node, ast.Assign):
        return isinstance(node.value, ast.Dict) and not may_train([node])
    return isinstance(node, ast.If | ast.With | ast.Assert)


@lru_cache(1024)
def _code(nodes: tuple[ast.AST, ...], are_idle: tuple[bool, ...]) -> Code:
    # A copy through text, since the original's line numbers are still needed.
    tree = ast.parse("\n".join(map(ast.unparse, nodes)))
    idle = set(compress(_statements(tree.body), are_idle))
    tree = _WithoutLogging(idle).visit(tree)
    names = (one for one in ast.walk(tree) if isinstance(one, ast.Name) and not _is_stored(one))
    tree = _WithoutLogging(idle, still_read={one.id for one in names}).visit(tree)
    inside = list(ast.walk(tree))
    assigned = {one.arg for one in inside if isinstance(one, ast.arg)}
    assigned |= {one.id for one in inside if isinstance(one, ast.Name) and _is_stored(one)}
    changed = [one for one in inside if isinstance(one, ast.Attribute) and _is_stored(one)]
    changed += _changed_in_place(inside)
    assigned |= {one.id for one in changed if isinstance(one, ast.Name)}
    reads = dict.fromkeys(_reads(tree))
    own = (one.steps[0] for one in reads if one.variable == "self" and one.steps)
    calls = (one for one in inside if isinstance(one, ast.Expr))
    passed = {read for one in calls for read in _reads(one)}
    outer = (one for one in reads if one.variable not in assigned)
    is_empty = all(isinstance(one, ast.FunctionDef) and not one.body for one in tree.body)
    return Code(
        digest="" if is_empty else xxhash.xxh3_64_hexdigest(ascii(ast.unparse(tree)).encode()),
        reads=tuple(replace(one, is_passed=one in passed) for one in outer),
        called=frozenset(own),
        written=frozenset(one.attr for one in changed if isinstance(one, ast.Attribute)),
        of_loss=_of_loss(inside),
    )


def _of_loss(nodes: Collection[ast.AST]) -> frozenset[str]:
    """The names in the loss, and in the assignments that lead to it."""
    pending: list[ast.AST] = []
    sources: dict[str, list[ast.AST]] = {}
    for node in nodes:
        if isinstance(node, ast.Call) and "backward" in words(last_name(node.func)):
            pending.append(node)
        elif isinstance(node, ast.FunctionDef) and node.name in _RETURN_LOSS:
            pending += (one for one in ast.walk(node) if isinstance(one, ast.Return))
        elif isinstance(node, ast.Assign | ast.AugAssign):
            for one in ast.walk(node):
                if isinstance(one, ast.Name) and _is_stored(one):
                    sources.setdefault(one.id, []).append(node.value)
    found: set[str] = set()
    while pending:
        for name in map(last_name, ast.walk(pending.pop())):
            found.add(name)
            pending += sources.pop(name, ())
    return frozenset(found)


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


class _WithoutLogging(ast.NodeTransformer):
    """Drops docstrings, and the ``idle`` statements whose blocks hold nothing else.

    An idle assignment is of a dict.  It was made to be saved, unless it is ``still_read``.
    """

    def __init__(
        self, idle: Collection[ast.AST], still_read: Collection[str] | None = None
    ) -> None:
        self._idle = idle
        self._still_read = still_read

    def visit(self, node: ast.AST) -> Any:
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_text or isinstance(node, ast.Pass):
            return None
        self.generic_visit(node)
        if node not in self._idle:
            return node
        if isinstance(node, ast.Assign):
            read = self._still_read
            if read is None:
                return node
            unread = (isinstance(one, ast.Name) and one.id not in read for one in node.targets)
            return None if all(unread) else node
        inside = (one for one in ast.walk(node) if one is not node)
        return node if any(isinstance(one, ast.stmt) for one in inside) else None
