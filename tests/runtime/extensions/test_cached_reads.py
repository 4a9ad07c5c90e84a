"""However a cached function gets its input, a later launch has the new value.

ftrain either follows the read, or says that it can't and reuses the result only within the launch.
"""

import importlib
import multiprocessing
import os
import socket
import sqlite3
import sys
import types
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch

from ftrain.comms.environment import CONTEXT_VARIABLE, RankContext, encode_context
from ftrain.comms.protocol.messages import Formation, RestorePlan
from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.base import notices

pytestmark = pytest.mark.slow

# `library` stands for an installed package, whose objects ftrain does not look into.
SCRIPT = """
import functools, glob, importlib, multiprocessing.pool, os, shutil, subprocess, tempfile
from pathlib import Path
import ftrain, library

def path(name="text"):
    return "".join(["da", "ta/", name])  # no string names the file

def read(name):
    return Path(name).read_text()

{before}

@ftrain.cached
def prepare():
    print("ran")
    {body}

result = prepare()
"""
MEMOIZED = "remembered = functools.cache(read)"


@pytest.fixture
def library(monkeypatch):
    module = types.ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", module)
    return module


@pytest.fixture
def launch(tmp_path, monkeypatch, capsys, library):
    """Runs the script as a rank of a launch; returns its result and whether the function ran."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("data").mkdir()
    Path("settings.py").write_text("BLOCK = 0")
    Path("helpers.py").write_text("from settings import BLOCK")

    def run(name, before, body):
        monkeypatch.setattr(notices, "_shown", set())
        monkeypatch.delenv(CONTEXT_VARIABLE, raising=False)
        if name:
            monkeypatch.setenv(CONTEXT_VARIABLE, encode_context(context_of(name, tmp_path)))
        importlib.invalidate_caches()
        source = SCRIPT.format(before=before, body=body.replace("\n", "\n    "))
        names = {"__name__": "__main__"}
        try:
            exec(compile(source, str(tmp_path / "train.py"), "exec"), names)
        finally:
            for module in ("settings", "helpers", "override"):
                sys.modules.pop(module, None)
        shown = capsys.readouterr()
        run.shown = shown.err
        return names["result"], "ran" in shown.out

    return run


def context_of(launch, folder):
    return RankContext(
        job_id="job",
        epoch=1,
        incarnation=1,
        node=0,
        formation=Formation(1, (), "127.0.0.1", 0, RestorePlan("fresh"), 0, launch=launch),
        config=FtrainConfig(),
        run_dir=str(folder / "run"),
        smp_socket="",
        telemetry_fd=-1,
        start_ns=0,
    )


def write(value):
    Path("data/text").write_text(value)


def add_files(value):
    write(value)
    if value == "22":
        Path("data/more").write_text(value)
        Path("override.py").write_text("VALUE = '22'")


SET = "import settings; settings.BLOCK = read(path())"
FOLLOWED = {
    "absent": ("", "return '22' if os.path.exists(path('more')) else '1'"),
    "absent_by_pathlib": ("", "return '22' if Path(path('more')).is_file() else '1'"),
    "absent_by_access": ("", "return '22' if os.access(path('more'), os.R_OK) else '1'"),
    "size": ("", "return {1: '1', 2: '22'}[os.path.getsize(path())]"),
    "listed": ("", "return {1: '1', 2: '22'}[len(glob.glob(path('*')))]"),
    "descriptor": ("", "return {1: '1', 2: '22'}[len([*os.fwalk(path(''))][0][2])]"),
    "absent_module": ("", "try: import override\nexcept ImportError: return '1'\nreturn '22'"),
    "local_import": (SET, "import settings\nreturn settings.BLOCK"),
    "local_from_import": (SET, "from settings import BLOCK\nreturn BLOCK"),
    "import_module": (SET, "return vars(importlib.import_module('settings'))['BLOCK']"),
    "computed_setting": (SET, "return getattr(settings, 'block'.upper())"),
    "through_a_new_module": (SET, "import helpers\nreturn helpers.BLOCK"),
    "function_attribute": ("path.value = read(path())", "return path.value"),
    "cold_memoized": (MEMOIZED, "remembered(path())\nreturn remembered(path())"),
    "thread_pool": (
        "",
        "with multiprocessing.pool.ThreadPool(1) as pool: text = pool.apply(read, [path()])\n"
        "pool.join()\nreturn text",
    ),
    "earlier_thread": ("", "return library.threads.submit(read, path()).result()"),
    "event_loop": ("import asyncio", "return asyncio.run(asyncio.to_thread(read, path()))"),
    "temporary_copy": (
        "",
        "with tempfile.TemporaryDirectory() as folder, tempfile.NamedTemporaryFile():\n"
        "    shutil.copytree(path(''), folder + '/copy')\n"
        "    return read(folder + '/copy/text')",
    ),
    "pickled_module": (
        "import dill, settings",
        "assert dill.copy(os.stat) == os.stat\ndill.dumps(settings)\nreturn read(path())",
    ),
    "large_file": ("", "assert len(Path(library.large).read_bytes())\nreturn read(path())"),
}


@pytest.mark.parametrize("kind", FOLLOWED)
def test_a_followed_read_is_reused_until_it_changes(kind, launch, library, tmp_path):
    library.large = tmp_path / "large"
    library.large.write_bytes(bytes(2**22))
    with ThreadPoolExecutor(1) as library.threads:
        library.threads.submit(int).result()
        for value in ("1", "22"):
            add_files(value)
            assert launch("first", *FOLLOWED[kind]) == (value, True)
            assert "can't tell" not in launch.shown
            assert launch("later", *FOLLOWED[kind]) == (value, False), launch.shown


def assert_only_restarts_reuse(launch, script, reason, change=write):
    for name, value in (("first", "1"), ("later", "22")):
        change(value)
        assert launch(name, *script) == (value, True)
        assert "prepare() runs again in each launch" in launch.shown
        assert f"{reason}. To keep its result, " in launch.shown
        assert launch(name, *script) == (value, False), launch.shown
    for _ in range(2):  # without the launcher
        assert launch("", *script) == ("22", True)
        assert "prepare() runs again each time" in launch.shown


PROCESS = "it uses another process"
UNFOLLOWED = {
    "subprocess": ("", "return subprocess.check_output(['cat', path()], text=True)", PROCESS),
    "pool": (
        "",
        "with multiprocessing.get_context('fork').Pool(1) as pool:\n"
        "    return pool.apply(Path.read_text, [Path(path())])",
        PROCESS,
    ),
    "process_of_an_import": (
        "if not os.path.exists('override.py'):\n"
        "    Path('override.py').write_text('import os; os.system(\"true\")')",
        "import override\nreturn read(path())",
        f"{PROCESS} while it imports override",
    ),
    "native_child": (
        "import ctypes; library.system = ctypes.CDLL(None).system",
        "return {1: '1', 2: '22'}[library.system(f'exit $(wc -c < {path()})'.encode()) >> 8]",
        PROCESS,
    ),
    "warm_memoized": (
        f"{MEMOIZED}; remembered(path())",
        "return remembered(path())",
        "it uses a result that read() had memoized before",
    ),
    "warm_memoized_in_a_module": (
        f"{MEMOIZED}; remembered(path()); import settings; settings.load = remembered",
        "from settings import load\nreturn load(path())",
        "it uses a result that read() had memoized before",
    ),
    "imported_stat": (
        "from os import stat",
        "return {1: '1', 2: '22'}[stat(path()).st_size]",
        "it reads through posix.stat",
    ),
    "pipe": (
        "out, into = os.pipe(); os.write(into, read(path()).encode()); os.close(into)\n"
        "library.pipes.append(out)",
        "with open(library.pipes[-1], closefd=False) as file: return file.read()",
        "it reads a pipe or a terminal",
    ),
}


@pytest.mark.parametrize("kind", UNFOLLOWED)
def test_an_unfollowed_read_is_reused_only_by_restarts(kind, launch, library):
    *script, reason = UNFOLLOWED[kind]
    library.pipes = []
    try:
        assert_only_restarts_reuse(launch, script, reason)
    finally:
        for fd in library.pipes:
            os.close(fd)


def test_a_pool_that_was_started_earlier_is_not_followed(launch, library):
    script = "", "return library.pool.apply(Path.read_text, [Path(path()).absolute()])"
    with multiprocessing.get_context("fork").Pool(1) as library.pool:
        assert_only_restarts_reuse(launch, script, PROCESS)


def test_the_network_is_not_followed(launch, library):
    with socket.create_server(("127.0.0.1", 0)) as server:
        library.address = server.getsockname()
        with socket.create_connection(library.address) as library.client, server.accept()[0] as end:
            library.answer = lambda: end.sendall(Path("data/text").read_bytes())
            script = "", "library.answer()\nreturn library.client.recv(2).decode()"
            assert_only_restarts_reuse(launch, script, "it uses the network")
        body = "socket.create_connection(library.address).close()\nreturn read(path())"
        assert_only_restarts_reuse(launch, ("import socket", body), "it uses the network")


def write_natively(value):
    import pyarrow.parquet
    import safetensors.numpy

    table = pyarrow.table({"x": [value], "padding": [np.random.default_rng(0).bytes(2**21)]})
    pyarrow.parquet.write_table(table, "data/table")
    safetensors.numpy.save_file({value: np.zeros(1)}, "data/tensors")
    with closing(sqlite3.connect("data/base")) as base:
        base.execute(f"pragma user_version = {value}")


NATIVE = {
    "safetensors": (
        "from safetensors.numpy import load_file",
        "return min(load_file(path('tensors')))",
        "it reads through safetensors",
    ),
    "in_a_new_module": (
        "if not os.path.exists('override.py'):\n"
        "    Path('override.py').write_text('from safetensors.numpy import load_file')",
        "import override\nreturn min(override.load_file(path('tensors')))",
        "it reads through safetensors",
    ),
    "pyarrow": (
        "",
        "import pyarrow.parquet as pq\nreturn str(pq.ParquetFile(path('table')).read()['x'][0])",
        "it reads through pyarrow",
    ),
    "unknown_library": (
        "import pyarrow.parquet; library.Reader = pyarrow.parquet.ParquetFile",
        "return str(library.Reader(path('table')).read()['x'][0])",
        "it reads more than the files that it opens in Python hold, probably in native code",
    ),
    "database": (
        "import contextlib, sqlite3",
        "with contextlib.closing(sqlite3.connect(path('base'))) as base:\n"
        "    return str(base.execute('pragma user_version').fetchone()[0])",
        "it opens a database",
    ),
}


@pytest.mark.parametrize("kind", NATIVE)
def test_a_native_reader_is_not_followed(kind, launch):
    *script, reason = NATIVE[kind]
    assert_only_restarts_reuse(launch, script, reason, write_natively)


def test_data_that_was_read_natively_before_the_call_counts_by_content(launch):
    script = (
        "import pyarrow; table = pyarrow.table({'x': [read(path())]})",
        "return str(table[0][0])",
    )
    for value in ("1", "22"):
        write(value)
        assert launch("first", *script) == (value, True)
        assert launch("later", *script) == (value, False)


def test_a_file_that_changes_during_the_call_is_read_again(launch, library):
    write("1")
    library.change = lambda: os.truncate("data/text", 0)  # as another process would
    script = "", "text = read(path())\nlibrary.change()\nreturn text"
    assert launch("first", *script) == ("1", True)
    assert launch("later", *script) == ("", True)


def test_a_relative_path_is_another_file_in_another_directory(launch, monkeypatch):
    for value in ("1", "22"):
        Path(value, "data").mkdir(parents=True)
        monkeypatch.chdir(value)
        write(value)
        assert launch(value, "", "return read(path())") == (value, True)


def test_a_module_that_the_script_now_imports_first_may_have_other_settings(launch):
    write("1")
    body = "import settings\nreturn settings.BLOCK"
    assert [launch(name, "", body) for name in "ab"] == [(0, True), (0, False)]
    assert launch("c", SET, body) == ("1", True)


def test_a_call_that_changes_a_setting_is_not_cached(launch):
    script = "import helpers", "import settings\nsettings.ADDED = 1"
    assert [launch("first", *script) for _ in range(2)] == [(None, True)] * 2
    assert "it changes settings.ADDED" in launch.shown


def test_another_target_of_a_link_with_the_same_size_and_time(launch):
    for text in "ab":
        Path(text).write_text(text)
        os.utime(text, (1, 1))
        Path("data/text").unlink(missing_ok=True)
        Path("data/text").symlink_to(f"../{text}")
        assert launch(text, "", "return read(path())") == (text, True)


def test_the_default_dtype_is_an_input(launch):
    try:
        for dtype in (torch.float32, torch.float64):
            torch.set_default_dtype(dtype)
            assert launch("", "import torch", "return torch.ones(1)")[0].dtype is dtype
    finally:
        torch.set_default_dtype(torch.float32)
