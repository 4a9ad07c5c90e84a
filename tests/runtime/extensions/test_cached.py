"""``ftrain.cached`` gives what the function would, and runs it again whenever that may differ."""

import dataclasses
import fcntl
import os
import random
import sys
import types
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist

import ftrain
from ftrain.runtime.base import notices
from ftrain.runtime.extensions.fast_restart.cache import dependencies
from ftrain.runtime.extensions.fast_restart.cache.fingerprint import Fingerprint
from ftrain.runtime.extensions.fast_restart.cache.results import load_result, save_result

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


@pytest.mark.slow
def test_changed_arguments_code_and_values_run_again(run):
    first, _ = run(SCRIPT)
    for edit in EDITS:
        edited = SCRIPT.replace(*edit)
        expected, _ = run(edited.replace("@ftrain.cached", ""))
        assert expected != first, edit
        assert [run(edited), run(edited)] == [(expected, True), (expected, False)], edit


def test_the_command_line_counts(run, monkeypatch):
    source = """
import argparse, ftrain

@ftrain.cached
def prepare():
    print("ran")
    parser = argparse.ArgumentParser()
    parser.add_argument("column")
    return parser.parse_args().column

result = prepare()
"""
    for column in "xy":
        monkeypatch.setattr(sys, "argv", ["train.py", column])
        assert [run(source), run(source)] == [(column, True), (column, False)]


@pytest.mark.slow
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


@pytest.mark.parametrize(
    "target",
    [
        "cached.rank_environment",
        "cached.Fingerprint",
        "dependencies._mapped_files",
        "dependencies._Recorder._note",
        "dependencies._Recorder.finish",
        "hooks._watched_module",
        "cached.save_result",
    ],
)
def test_an_error_in_the_cache_is_a_warning(target, tmp_path, monkeypatch, capsys, failed_features):
    def read():
        print("ran")
        return Path("text").read_text()

    Path("text").write_text("one")
    originals = os.stat, sys.argv
    monkeypatch.setattr(f"ftrain.runtime.extensions.fast_restart.cache.{target}", lambda *_: 1 / 0)
    assert ftrain.cached(read)() == "one"
    shown = capsys.readouterr()
    assert shown.out == "ran\n"
    assert "the optional feature cached has failed" in shown.err
    failed_features.remove("cached")
    assert os.stat is originals[0]
    assert sys.argv is originals[1]
    assert not dependencies.is_watching()
    assert not list(tmp_path.rglob("*.call"))


def test_the_function_s_own_error_is_raised(capsys):
    original = os.stat
    with pytest.raises(FileNotFoundError):
        ftrain.cached(lambda: os.stat("absent"))()
    assert os.stat is original
    assert type(sys.modules[__name__]) is types.ModuleType
    assert not capsys.readouterr().err


def test_strings_cost_no_file_system_call_each():
    Path("shards").mkdir()
    Path("shards/7.bin").write_text("one")
    texts = [text for n in range(3000) for text in (f"text {n}", f"a/{n}", f"shards/{n}.bin")]
    assert Fingerprint(texts).files == {os.path.abspath("shards/7.bin")}
    with mock.patch("os.stat", wraps=os.stat) as stat:
        with mock.patch("os.listdir", wraps=os.listdir) as listdir:
            assert ftrain.cached(len)(texts) == 9000
        assert stat.call_count + listdir.call_count < 20 + len(set(dependencies.module_files()))


def io_bytes():
    """What this thread has read and written."""
    return np.array(Path("/proc/thread-self/io").read_text().split()[1:4:2], int)


@pytest.mark.slow
def test_ranks_write_an_equal_result_once_and_read_it_once(monkeypatch):
    size, counts = 2**23, []
    build = ftrain.cached(lambda: torch.ones(size, dtype=torch.uint8))
    monkeypatch.setenv("WORLD_SIZE", "3")
    for rank in (0, 1, 2, 1):
        monkeypatch.setenv("RANK", str(rank))
        before = io_bytes()
        assert build().sum() == size
        counts.append(((io_bytes() - before) / size).round().tolist())
    assert counts == [[0, 1], [0, 0], [0, 0], [1, 0]]


def test_a_result_is_left_to_the_rank_that_is_writing_it_until_that_dies(tmp_path):
    digest = save_result(tmp_path, "one")
    (tmp_path / f"{digest}.pt").unlink()
    with open(f"{digest}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert save_result(tmp_path, "one") == digest
        assert not list(tmp_path.glob("*.pt"))
    assert load_result(tmp_path, save_result(tmp_path, "one")) == "one"
    assert os.listdir() == [f"{digest}.pt"]


def test_results_that_differ_have_their_own_files_and_a_changed_bit_is_found(tmp_path):
    base = torch.arange(4096, dtype=torch.int32).view(64, 64)
    results = [base, base.t(), base[1:], base[:-1], base.view(torch.float32), base + 1]
    results += [[base, base[:]], [base, base.clone()], base.numpy()]
    digests = [save_result(tmp_path, result) for result in results]
    assert len(set(digests)) == len(results)
    for result, digest in zip(results, digests, strict=True):
        torch.testing.assert_close(load_result(tmp_path, digest), result, rtol=0, atol=0)
    content = bytearray((tmp_path / f"{digests[0]}.pt").read_bytes())
    content[len(content) // 2] ^= 1
    (tmp_path / f"{digests[0]}.pt").write_bytes(content)
    with pytest.raises(ftrain.CorruptionError):
        load_result(tmp_path, digests[0])


def test_even_the_first_result_shares_no_memory_with_an_argument():
    tokens = torch.zeros(4)
    ftrain.cached(lambda tokens: tokens[:2])(tokens).add_(1)
    assert not tokens.any()


def test_a_result_in_place_of_a_function_is_refused():
    with pytest.raises(ftrain.UsageError, match=r"ftrain.cached\(tokenize\)\(path\)"):
        ftrain.cached([1, 2])
