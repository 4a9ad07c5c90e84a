"""``ftrain.cached`` gives what the function would, and runs it again whenever that may differ."""

import dataclasses
import os
import random
import sys
import types

import numpy as np
import pytest
import torch
import torch.distributed as dist

import ftrain
from ftrain.runtime.integrations import notices

SCRIPT = """
import functools, os
import ftrain, settings

BLOCK = 4
WORDS = {"one", "two", "three"}

class Cleaner:
    def __call__(self, text):
        return text.strip()

@functools.lru_cache
def helper(text):
    return text.lower()

def make(suffix):
    @ftrain.cached
    def prepare(path, repeat=1):
        print("ran")
        with open(path) as file:
            text = helper(Cleaner()(file.read()))
        kept = [word for word in text.split() if word in WORDS]
        names = sorted(os.listdir("shards"))
        return kept * repeat, BLOCK, settings.SIZE, suffix, os.environ.get("LANGUAGE"), names
    return prepare

settings.SIZE = 8
result = make("a")("text")
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(notices, "_shown", set())


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Runs a script's text; returns its result and whether the function ran."""
    (tmp_path / "text").write_text(" One two four ")
    (tmp_path / "other").write_text("three")
    (tmp_path / "shards").mkdir()
    (tmp_path / "settings.py").write_text("")
    for name in ("settings", "__main__"):
        monkeypatch.setitem(sys.modules, name, types.ModuleType(name))
        sys.modules[name].__file__ = str(tmp_path / f"{name}.py")
    monkeypatch.delenv("LANGUAGE", raising=False)

    def run(source):
        (tmp_path / "__main__.py").write_text(source)
        names = {"__name__": "__main__"}
        exec(compile(source, str(tmp_path / "__main__.py"), "exec"), names)
        return names["result"], "ran" in capsys.readouterr().out

    return run


def test_an_edit_elsewhere_in_the_script_keeps_the_result(run):
    expected, _ = run(SCRIPT.replace("@ftrain.cached", ""))
    assert run(SCRIPT) == (expected, True)
    assert run("LEARNING_RATE = 0.1\n\n" + SCRIPT) == (expected, False)


EDITS = [
    ('("text")', '("other")'),
    ('("text")', '("text", repeat=2)'),
    ("repeat=1", "repeat=2"),
    ("kept * repeat", "kept[:1] * repeat"),
    ("BLOCK = 4", "BLOCK = 5"),
    ('"three"}', '"four"}'),
    ("text.lower()", "text.upper()"),
    ("text.strip()", "text[:5]"),
    ('make("a")', 'make("b")'),
    ("SIZE = 8", "SIZE = 9"),
]


def test_changed_arguments_code_and_values_run_again(run):
    first, _ = run(SCRIPT)
    for edit in EDITS:
        edited = SCRIPT.replace(*edit)
        expected, _ = run(edited.replace("@ftrain.cached", ""))
        assert expected != first, edit
        assert [run(edited), run(edited)] == [(expected, True), (expected, False)], edit


def test_the_command_line_and_natively_read_files_count(run, tmp_path, monkeypatch):
    import pyarrow
    import pyarrow.parquet

    source = """
import argparse, ftrain, pyarrow.parquet

@ftrain.cached
def prepare(folder):
    print("ran")
    parser = argparse.ArgumentParser()
    parser.add_argument("column")
    return pyarrow.parquet.read_table(f"{folder}/a.parquet")[parser.parse_args().column].to_pylist()

result = prepare("shards")
"""
    for column, values in (("x", [1]), ("x", [2, 3]), ("y", [2, 3])):
        monkeypatch.setattr(sys, "argv", ["train.py", column])
        if column == "x":
            table = pyarrow.table({"x": values, "y": [-one for one in values]})
            pyarrow.parquet.write_table(table, tmp_path / "shards" / "a.parquet")
        expected = values if column == "x" else [-2, -3]
        assert [run(source), run(source)] == [(expected, True), (expected, False)]


def test_changed_files_and_variables_run_again(run, tmp_path, monkeypatch):
    run(SCRIPT)
    changes = [
        lambda: (tmp_path / "text").write_text("three"),
        lambda: (tmp_path / "shards" / "new").touch(),
        lambda: (tmp_path / "shards" / "new").write_text("read by native code"),
        lambda: (tmp_path / "settings.py").write_text("# edited"),
        lambda: monkeypatch.setenv("LANGUAGE", "a secret"),
        lambda: [path.write_bytes(b"damaged") for path in tmp_path.rglob("*.pt")],
        lambda: [path.write_bytes(b"") for path in tmp_path.rglob("*.call")],
    ]
    for change in changes:
        change()
        expected, _ = run(SCRIPT.replace("@ftrain.cached", ""))
        assert [run(SCRIPT), run(SCRIPT)] == [(expected, True), (expected, False)]


def draw():
    return random.random(), np.random.rand(), torch.rand(()).item()


def seed(number):
    random.seed(number)
    np.random.seed(number)
    torch.manual_seed(number)


def test_later_random_draws_are_those_without_the_cache(capsys):
    def split():
        print("ran")
        return draw()

    for number, runs in [(0, True), (0, False), (1, True)]:
        seed(number)
        expected = draw(), draw()
        seed(number)
        assert (ftrain.cached(split)(), draw()) == expected
        assert ("ran" in capsys.readouterr().out) == runs


@dataclasses.dataclass
class Corpus:
    tokens: torch.Tensor
    lengths: np.ndarray


def test_tensors_and_arrays_of_any_size_come_back(monkeypatch, capsys):
    monkeypatch.setattr("ftrain.checkpoint.formats.codec.SMALL_BYTES_MAX", 1_000_000)

    @ftrain.cached
    def build(start, table):
        print("ran")
        tokens = torch.arange(300_000).view(1000, 300).t() + start
        return Corpus(tokens, np.arange(300_000, dtype=np.uint32)[::-1]), {"all": tokens}

    for start, table, runs in [(0, 0, True), (0, 0, False), (1, 0, True), (1, 1, True)]:
        corpus, more = build(torch.tensor(start), np.full(3, table))
        assert ("ran" in capsys.readouterr().out) == runs
        assert torch.equal(corpus.tokens, torch.arange(300_000).view(1000, 300).t() + start)
        assert corpus.tokens is more["all"]
        assert corpus.tokens.stride() == (1, 300)
        assert (corpus.lengths.dtype, corpus.lengths[0]) == (np.uint32, 299_999)


def test_an_inner_function_s_file_counts_for_the_outer(tmp_path):
    inner = ftrain.cached(lambda: (tmp_path / "text").read_text())
    outer = ftrain.cached(lambda: inner().upper())
    for text in ("one", "three"):
        (tmp_path / "text").write_text(text)
        assert (inner(), outer()) == (text, text.upper())


def grow(vocabulary):
    vocabulary.append("word")
    return len(vocabulary)


@pytest.mark.parametrize(
    ("function", "argument", "reason"),
    [
        (grow, list, "it changes an argument"),
        (lambda lines: 1, lambda: (line for line in "ab"), "it uses a builtins.generator"),
        (lambda size: torch.nn.Linear(size, 1), lambda: 1, "its result is a torch.nn"),
        (lambda _: dist.barrier(), int, "it calls a collective"),
    ],
)
def test_what_cannot_be_cached_runs_with_a_warning(function, argument, reason, tmp_path, capsys):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert repr(ftrain.cached(function)(argument())) == repr(function(argument()))
    finally:
        dist.destroy_process_group()
    assert f"is not cached, and runs again at each restart: {reason}" in capsys.readouterr().err
    assert not list(tmp_path.rglob("*.call"))


def test_a_directory_that_cannot_be_written_is_a_warning(tmp_path, capsys):
    (tmp_path / "ftrain-runs").touch()
    assert ftrain.cached(os.path.basename)("a/b") == "b"
    assert "Not a directory" in capsys.readouterr().err


def test_a_result_in_place_of_a_function_is_refused():
    with pytest.raises(ftrain.UsageError, match=r"ftrain.cached\(tokenize\)\(path\)"):
        ftrain.cached([1, 2])
