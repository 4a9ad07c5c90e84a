"""A walk visits objects in a fixed order, and stops where its budget says."""

import ast
import inspect

import pytest

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.syntax import nodes_in
from ftrain.runtime.script.walk import Walk

# Each node's children.  "d" has two parents, and "e" leads back to the root.
GRAPH = {"a": "bc", "b": "de", "c": "df", "d": "", "e": "a", "f": ""}


@pytest.mark.parametrize(
    ("budget", "options", "expected"),
    [
        (Budget(), {}, "abcdef"),
        (Budget(), {"depth_first": True}, "abdecf"),
        (Budget(), {"seen": {ord("b")}}, "acdf"),
        (Budget(depth=1), {}, "abc"),
        (Budget(visits=4), {}, "abcd"),
        (Budget(level_width=3), {}, "abcde"),
        (Budget(depth=3), {"identify": None}, "abcdedfa"),
    ],
)
def test_order_and_limits(budget, options, expected):
    before = budget.copy()
    walk = Walk("a", budget, **{"identify": ord, **options})
    visited = ""
    for node in walk:
        visited += node
        walk.add(GRAPH[node])
    assert visited == expected
    assert budget == before


def test_a_walk_that_goes_no_deeper_finishes_its_level():
    walk = Walk("a", Budget(), identify=ord)
    visited = ""
    for node in walk:
        visited += node
        walk.add(GRAPH[node])
        if node == "b":
            walk.go_no_deeper()
    assert visited == "abc"


def test_the_fast_walk_of_a_syntax_tree_leaves_out_only_operators_and_contexts():
    tree = ast.parse(inspect.getsource(inspect) + "match x:\n case [None]: 0")
    leaves = ast.expr_context | ast.operator | ast.boolop | ast.unaryop | ast.cmpop
    assert nodes_in(tree) == [one for one in ast.walk(tree) if not isinstance(one, leaves)]
