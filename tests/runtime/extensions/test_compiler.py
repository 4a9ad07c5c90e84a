"""What a restart reuses of torch.compile's work.  test_warm_spares.py has a launch."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

import ftrain
from ftrain.comms.files.handoff import Handoff
from ftrain.runtime.extensions.fast_restart.compiler import caches, files
from ftrain.runtime.extensions.fast_restart.compiler.files import CompiledFiles, install_first_ranks
from ftrain.runtime.state.models.compiled_shapes import SHAPES

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the compiler's imports


@pytest.fixture
def handoff(tmp_path):
    return Handoff(str(tmp_path / "handoff"))


def publish(handoff, rank, contents):
    own = CompiledFiles(handoff, rank)
    for path, content in contents.items():
        own.add(path, content)
    own.publish()


def found_in(directory):
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def test_a_host_gets_the_files_that_it_lacks_and_can_run(handoff, tmp_path, monkeypatch):
    contents = {"graphs/a": b"graph", "ab/k.so": b"library", "ab/k.best_config": b"{}"}
    contents["ab/k.so.load_ok"] = b""
    publish(handoff, 0, contents)
    (tmp_path / "same/graphs").mkdir(parents=True)
    (tmp_path / "same/graphs/a").write_bytes(b"its own")
    CompiledFiles(handoff, 0).install(tmp_path / "same")
    assert found_in(tmp_path / "same") == contents | {"graphs/a": b"its own"}
    monkeypatch.setattr(files, "_cpu", lambda: "another")
    install_first_ranks(handoff, tmp_path / "other")
    assert found_in(tmp_path / "other") == {"graphs/a": b"graph"}


def test_a_damaged_copy_is_left_out_and_stored_again(handoff, tmp_path):
    publish(handoff, 3, {"a": b"first", "b": b"second"})
    os.truncate(f"{handoff.path}/compiled-{files.digest_of(b'first')}", 6)
    restarted = CompiledFiles(handoff, 3)
    restarted.install(tmp_path / "one")
    assert found_in(tmp_path / "one") == {"b": b"second"}
    restarted.add("a", b"first")
    restarted.publish()
    CompiledFiles(handoff, 3).install(tmp_path / "two")
    assert found_in(tmp_path / "two") == {"a": b"first", "b": b"second"}


@pytest.mark.slow
def test_a_killed_compiler_leaves_no_library(tmp_path):
    from torch._inductor.cpp_builder import BuildOptionsBase, CppBuilder
    from torch._inductor.exc import CppCompileError

    class Atomic(CppBuilder):
        pass

    compiler, kill = tmp_path / "compiler", tmp_path / "kill"
    compiler.write_text(
        f'#!/bin/sh\nwhile [ "$1" != -o ]; do shift; done\necho -n half > "$2"\n'
        f'[ -e {kill} ] && kill -9 $$\necho -n " and half" >> "$2"\n'
    )
    compiler.chmod(0o700)
    kill.touch()
    caches.build_atomically(Atomic)
    caches.build_atomically(Atomic)  # in the fork server and in a rank
    for kind, left in ((CppBuilder, True), (Atomic, False)):
        builder = kind(kind.__name__, "a.cpp", BuildOptionsBase(str(compiler)), str(tmp_path))
        with pytest.raises(CppCompileError):
            builder.build()
        assert os.path.exists(builder.get_target_file_path()) == left
    kill.unlink()
    builder.build()
    assert Path(builder.get_target_file_path()).read_text() == "half and half"


@contextmanager
def rank_on_host(handoff, rank, directory):
    """Inductor's caches as they are in a rank that has this cache directory."""
    from torch._inductor import codecache
    from torch.compiler._cache import CacheArtifactManager

    with pytest.MonkeyPatch.context() as patch, CacheArtifactManager.with_fresh_cache():
        patch.setenv("TORCHINDUCTOR_CACHE_DIR", str(directory))
        own = caches._RankCaches(handoff, rank, codecache)
        own.wrap_torch()
        try:
            yield
        finally:
            own._queue.close(60)
            caches.stop_sharing()


@pytest.mark.slow
def test_a_spare_tests_no_instruction_set_that_a_warm_cache_had_passed(
    handoff, tmp_path, monkeypatch
):
    from torch._inductor.codecache import FxGraphCache
    from torch._inductor.cpu_vec_isa import VecISA

    class Plain(VecISA):
        """Builds without torch's headers, which take seconds."""

        _macro, _arch_flags = ("PLAIN",), ""

    commands, run = [], subprocess.run

    def recorded(command, **options):
        commands.append(command)
        return run(command, **options)

    def check():
        """Returns how many libraries the check has built, and how many it has tried to load."""
        commands.clear()
        list(FxGraphCache.iterate_over_candidates(True, None, "fkey"))
        assert Plain().check_build("int unused;")
        return [sum(option in command for command in commands) for option in ("-o", "-c")]

    monkeypatch.setattr(subprocess, "run", recorded)
    with rank_on_host(Handoff(str(tmp_path / "earlier run")), 0, tmp_path / "host"):
        assert check() == [1, 1]
    with rank_on_host(handoff, 0, tmp_path / "host"):
        assert check() == [0, 0]
    with rank_on_host(handoff, 1, tmp_path / "spare"):
        assert check() == [0, 0]
    monkeypatch.setattr(files, "_cpu", lambda: "another")
    with rank_on_host(handoff, 2, tmp_path / "other"):
        assert check() == [1, 1]


@pytest.mark.slow
def test_a_restarted_rank_takes_its_own_kernels_from_a_shared_cache(handoff, tmp_path):
    from torch._inductor import codecache
    from torch._inductor.runtime.autotune_cache import AutotuneCache
    from torch.compiler._cache import CacheArtifactManager

    graphs = codecache.FxGraphCache

    def start(rank, directory, compiles=False, caches_on=True):
        """Returns the first graph for a key, and the tuning result of a kernel."""
        with rank_on_host(handoff, rank, tmp_path / directory):
            found = [one for one, *_ in graphs.iterate_over_candidates(caches_on, None, "fkey")]
            tuning = AutotuneCache.create({}, str(tmp_path / directory / "ab/kernel.py"), "")
            if compiles:
                content = b"K%c." % rank  # the rank, pickled
                CacheArtifactManager.record_artifact("inductor", "fkey", content)
                graphs._write_to_local_cache("fkey", content)
                config = type("Config", (), {"kwargs": {}, "num_warps": rank, "num_stages": 1})
                tuning.save(config, 0)
            tuned = tuning._read()
            return found[:1], tuned and tuned["num_warps"]

    for rank in (0, 1, 2):
        start(rank, "host", compiles=True)
    for directory in ("host", "spare"):
        assert [start(rank, directory) for rank in (0, 1, 2)] == [([0], 0), ([1], 1), ([2], 2)]
    assert start(3, "newcomer") == ([0], None)
    assert start(1, "off", caches_on=False) == ([], None)
    assert found_in(tmp_path / "off") == {}


class Program:
    """Two layers of one class, lengths that vary from step 2, and a static head that is also
    evaluated with another batch size.  ``calls`` has the input sizes of each graph that ran."""

    LENGTHS = (4, 4, 6, 4, 5)

    def __init__(self):
        torch.compiler.reset()  # as in a new process
        self.calls = []
        self.model = torch.nn.ModuleList(torch.nn.Linear(n, n + 1) for n in (7, 8))
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.layer = torch.compile(lambda layer, x: layer(x), backend=self.backend)
        self.scale = torch.compile(lambda x, factor: x.sin() * factor, backend=self.backend)

    def backend(self, graph, _):
        inputs = [node.meta["example_value"] for node in graph.graph.find_nodes(op="placeholder")]
        sizes = [[str(n) for n in getattr(one, "shape", [one])] for one in inputs]
        return lambda *arguments: self.calls.append(sizes) or graph(*arguments)

    def step(self, step):
        self.optimizer.step()
        self.calls.clear()
        self.layer(self.model[1], self.layer(self.model[0], torch.ones(3, 7)))
        self.scale(torch.ones(self.LENGTHS[step]), 2)
        if step in (1, 4):
            with torch.no_grad():
                self.layer(self.model[0], torch.ones(2, 7))
        return list(self.calls)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which Dynamo only hides
def test_a_resumed_run_gets_the_graphs_of_an_undisturbed_one(tmp_path):
    plain = Program()
    expected = [plain.step(step) for step in range(5)]
    assert Program().step(3) != expected[3], "a new process would have other graphs"
    found, states = [], []
    for total_steps in (2, 3, 5):  # before the lengths vary, and after
        program = Program()
        config = {"launch": {"run_dir": str(tmp_path)}}
        with ftrain.Session(
            model=program.model, optimizer=program.optimizer, total_steps=total_steps, config=config
        ) as session:
            for step, _ in session.steps():
                states.append(SHAPES.state())
                found.append(program.step(step))
    assert found == expected
    graphs = torch._dynamo.utils.counters["stats"]
    before = graphs["unique_graphs"]
    SHAPES.load(states[4])  # a rollback in place keeps graphs that its step had too
    assert program.step(3) == expected[3]
    assert graphs["unique_graphs"] == before
    SHAPES.load(states[0])
    assert program.step(0) == expected[0]
    torch.compiler.reset()
