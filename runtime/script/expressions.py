"""Computes an expression of the script from its live values, without running any of its code.

It supports variables, attributes, items, and operators on plain values such as numbers, strings and
lists (``plain_values.py``).  For anything else, such as a call, the helpers raise
``NeedsCodeError``.  ``eval`` is not used, because it would run the script's properties and
operators.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ftrain.checkpoint.formats.value_types import dict_base
from ftrain.runtime.script.lazy_imports import if_imported, is_unresolved
from ftrain.runtime.script.plain_values import (
    NeedsCodeError,
    attribute_of,
    config_data,
    config_keys,
    has_plain_operators,
    is_config,
    is_plain_data,
    is_session,
    isinstance_of,
    item_of,
)

_OPERATORS: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
    ast.LShift: operator.lshift,
    ast.RShift: operator.rshift,
    ast.BitAnd: operator.and_,
    ast.BitOr: operator.or_,
    ast.BitXor: operator.xor,
    ast.USub: operator.neg,
    ast.UAdd: operator.pos,
    ast.Invert: operator.invert,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}
_DISPLAYS = {ast.Tuple: tuple, ast.List: list, ast.Set: set}
# The properties of a Session that are one higher after a step than inside it.
_STEP_COUNTERS = ("step", "batch_index")


class Evaluator:
    """Evaluates conditions, given as syntax trees, with the script's ``variables``.

    Args:
        steps_back: is subtracted from a Session's ``step`` and ``batch_index``, to evaluate a
            condition as of that many steps ago.
    """

    def __init__(self, variables: Mapping[str, Any], steps_back: int = 0) -> None:
        self._variables = variables
        self._steps_back = steps_back

    def holds(self, condition: ast.expr) -> bool | None:
        """Whether the condition is true; None if it needs the script's code or raises an error."""
        try:
            # A torch function mode may be the script's code.
            with torch._C.DisableTorchFunction():
                return self._truth(condition)
        except Exception:
            # The condition may raise any error, as it does for a variable that is not set yet.
            return None

    def _truth(self, node: ast.expr) -> bool:
        if not isinstance(node, ast.BoolOp):
            return _is_true(self._value(node))
        # One true operand decides an `or`, and one false operand an `and`, whatever the others are.
        deciding = isinstance(node.op, ast.Or)
        has_unknown = False
        for operand in node.values:
            try:
                if self._truth(operand) == deciding:
                    return deciding
            except NeedsCodeError:
                has_unknown = True
        if has_unknown:
            raise NeedsCodeError(ast.unparse(node))
        return not deciding

    def _value(self, node: ast.expr | None) -> Any:
        match node:
            case None:
                return None
            case ast.Constant(value):
                return value
            case ast.Name(name):
                return _imported(self._variables[name])
            case ast.Attribute(holder, name):
                return self._attribute(self._value(holder), name)
            case ast.Subscript(holder, key):
                return item_of(self._value(holder), self._value(key))
            case ast.Slice(lower, upper, step):
                return slice(*(_operand(self._value(part)) for part in (lower, upper, step)))
            case ast.Tuple(parts) | ast.List(parts) | ast.Set(parts):
                return _DISPLAYS[type(node)](_operand(self._value(part)) for part in parts)
            case ast.UnaryOp(ast.Not(), operand):
                return not self._truth(operand)
            case ast.UnaryOp(sign, operand):
                return _apply(sign, self._value(operand))
            case ast.BinOp(left, sign, right):
                return _apply(sign, self._value(left), self._value(right))
            case ast.Compare():
                return self._comparison(node)
            case ast.BoolOp():
                return self._deciding_operand(node)
            case ast.IfExp(test, body, orelse):
                return self._value(body if self._truth(test) else orelse)
        raise NeedsCodeError(ast.unparse(node))

    def _attribute(self, owner: object, name: str) -> Any:
        value = _imported(attribute_of(owner, name))
        is_counter = name in _STEP_COUNTERS and is_session(owner)
        return value - self._steps_back if is_counter else value

    def _comparison(self, node: ast.Compare) -> Any:
        left = self._value(node.left)
        result = True
        for sign, operand in zip(node.ops, node.comparators, strict=True):
            if not _is_true(result):
                break
            right = self._value(operand)
            result = _compare(sign, left, right)
            left = right
        return result

    def _deciding_operand(self, node: ast.BoolOp) -> Any:
        """Returns the value of an ``or`` or ``and`` expression, which is one of its operands.

        For example, ``limit or 100`` gives ``limit`` if that is true, and otherwise 100.
        """
        for operand in node.values[:-1]:
            value = self._value(operand)
            if _is_true(value) == isinstance(node.op, ast.Or):
                return value
        return self._value(node.values[-1])


def _imported(value: object) -> Any:
    if is_unresolved(found := if_imported(value)):
        raise NeedsCodeError("a lazy import")
    return found


def _is_true(value: object) -> bool:
    if not (has_plain_operators(value) or is_config(value)):
        raise NeedsCodeError("__bool__")
    return bool(value)


def _operand(value: Any) -> Any:
    """Returns ``value`` in a form to which an operator can be applied without the script's code.

    A configuration object is converted to its contents, and any other value is returned as it is.
    Raises ``NeedsCodeError`` unless the result is plain data throughout, because an operator such
    as ``==`` also calls the operators of the items inside it.
    """
    data = config_data(value) if is_config(value) else value
    if not is_plain_data(data):
        raise NeedsCodeError("an operator")
    return data


def _apply(sign: ast.AST, *values: Any) -> Any:
    # Formatting a string with % calls __str__ or __repr__.
    if isinstance(sign, ast.Mod) and any(isinstance_of(values[0], kind) for kind in (str, bytes)):
        raise NeedsCodeError("__str__")
    return _OPERATORS[type(sign)](*map(_operand, values))


def _compare(sign: ast.cmpop, left: Any, right: Any) -> Any:
    if isinstance(sign, ast.Is | ast.IsNot):
        return (left is right) == isinstance(sign, ast.Is)
    if isinstance(sign, ast.In | ast.NotIn):
        return _contains(right, _operand(left)) == isinstance(sign, ast.In)
    return _apply(sign, left, right)


def _contains(container: Any, value: Any) -> bool:
    # A search in a dict compares only the keys, so its values may be anything.
    if dict_base(container) and has_plain_operators(container):
        container = list(container)
    elif is_config(container) and isinstance(container, Mapping):
        container = config_keys(container)
    return value in _operand(container)
