"""Describing a large code base reads only the files that decide a digest, and each only once."""

import ast
import importlib
import linecache
import sys

import pytest

from ftrain.runtime.script import source
from ftrain.runtime.script.flow import callees
from ftrain.runtime.script.flow.code_digest import code_of, forget_sources
from ftrain.runtime.script.syntax import nodes_in

MODEL = """
import cost_checks, cost_logs
def forward(x):
    if cost_checks.is_large(x):
        x = x / 2
    if x > 1:
        cost_logs.show(x)
    return x
def plain(x):
    if cost_checks.is_large(x):
        x = x / 2
    return x
"""
FILES = {
    "cost_model": MODEL,
    "cost_checks": "def is_large(x):\n    return x > 9\n",
    "cost_logs": "def show(x):\n    print(x)\n",
}


@pytest.fixture
def model(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    forget_sources()
    yield importlib.import_module("cost_model")
    forget_sources()
    for name in FILES:
        del sys.modules[name]


def test_only_files_that_can_make_a_statement_idle_are_read_and_each_once(model, monkeypatch):
    read = []
    file = source._indexed
    with monkeypatch.context() as counting:
        counting.setattr(source, "_indexed", lambda text: read.append(text) or file(text))
        code_of(model.forward)
        code_of(model.plain)
    assert read == [FILES["cost_model"], FILES["cost_logs"]]


def test_a_file_is_parsed_again_once_linecache_has_read_an_edit(model, tmp_path):
    before = code_of(model.plain).digest
    (tmp_path / "cost_model.py").write_text(MODEL.replace("/ 2", "/ 32"))
    linecache.checkcache(model.__file__)
    assert code_of(model.plain).digest != before


def test_the_fast_walk_leaves_out_only_operators_and_contexts():
    tree = ast.parse("".join(linecache.getlines(callees.__file__)) + "match x:\n case [None]: 0")
    leaves = ast.expr_context | ast.operator | ast.boolop | ast.unaryop | ast.cmpop
    assert nodes_in(tree) == [one for one in ast.walk(tree) if not isinstance(one, leaves)]
