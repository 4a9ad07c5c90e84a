"""What an idle spare prepares, and what it and a restarted rank reuse of torch.compile's work."""

import asyncio
import os
import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from in_place_runs import COMPILER
from launching import launched, rows, wait_for

from ftrain.comms.files.handoff import launch_handoff
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.agent import idle_spare
from ftrain.recovery.node_file import node_file_path, read_node_file
from ftrain.runtime.extensions.fast_restart.cache.places import results_directory

pytestmark = pytest.mark.slow

# A matrix product needs no C++ kernel, which would take ten seconds; a tiny library stands in.
TRAINING = """
import json, os, time, torch, ftrain
import torch.distributed as dist

rank, first = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if first or rank == 0:  # as on separate hosts; the spare has the directory of the environment
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.path.abspath(f"host{rank}")
from torch._inductor import codecache, config, cpp_builder

config.cpp.vec_isa_ok, config.compile_threads = False, 1
built, run = [], cpp_builder.run_compile_cmd
def counted(*arguments, **named):
    built.append(arguments)
    return run(*arguments, **named)
cpp_builder.run_compile_cmd = counted
dist.init_process_group("gloo")
if first:  # at its first lookup, a rank without files takes those that rank 0 has by then
    list(codecache.FxGraphCache.iterate_over_candidates(True, None, "absent"))
    dist.barrier()
torch.manual_seed(0)
ftrain.cached(lambda: torch.zeros(2**20))()
model = torch.nn.Linear(2100, 2100, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
product = torch.compile(lambda x: x @ x.T)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=7)
for step, _ in session.steps():
    x = product(torch.randn(4, 3 if step == 0 else 5 + rank))
    one = codecache.CppCodeCache.load('extern "C" int one() { return 1; }').one()
    loss = model.weight[:4, :4].mul(x).sum() * one
    loss.backward()
    dist.all_reduce(model.weight.grad[:4])
    optimizer.step()
    optimizer.zero_grad()
    counts = torch._dynamo.utils.counters["inductor"]
    row = {"first": first, "built": len(built)}
    row |= {kind: counts[f"fxgraph_cache_{kind}"] for kind in ("hit", "miss")}
    with open(f"rank{rank}.jsonl", "a") as file:
        print(json.dumps(row), file=file)
    session.log(loss=loss)
    while first and step == 2 and not os.path.exists("go-on"):
        time.sleep(0.02)
    if first and step == 5:
        time.sleep(600)  # until the injector kills a node
while not os.path.exists("end"):
    time.sleep(0.02)
"""


def slots_of(run_dir, node):
    """The name of each slot of a node's snapshot manager, by inode."""
    found = {}
    pid = read_node_file(node_file_path(run_dir, node)).smp_pid
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "slot" in (name := os.readlink(fd)) and name.startswith("/memfd:"):
                found[fd.stat().st_ino] = name
    return found


def test_hosts_keep_cached_results_where_a_spare_reads_them(tmp_path, monkeypatch):
    base = FtrainConfig()
    launch = replace(base.launch, run_dir=str(tmp_path / "run"), nnodes=2)
    for checkpoints, results in (("run/checkpoints", "run/cache"), ("shared", "shared/cache")):
        checkpoint = replace(base.checkpoint, dir=str(tmp_path / checkpoints))
        config = replace(base, launch=launch, checkpoint=checkpoint)
        assert results_directory(config, launch.run_dir) == tmp_path / results
    (tmp_path / "shared/cache").mkdir(parents=True)
    os.mkfifo(result := tmp_path / "shared/cache/abc.pt")  # a write returns once it is read
    launch_handoff(config).write("cached-abc", b"")
    monkeypatch.setattr(idle_spare, "SPARE_POLL_S", 0.01)
    writer = threading.Thread(target=result.write_bytes, args=(bytes(2**20),), daemon=True)
    writer.start()
    fetching = idle_spare.fetch_while_idle(config, lambda: not writer.is_alive())
    asyncio.run(asyncio.wait_for(fetching, 60))
    assert not writer.is_alive()


@pytest.mark.end_to_end
def test_a_spare_has_its_slots_and_kernels_before_it_is_needed(tmp_path, monkeypatch, warm_imports):
    spare_cache = tmp_path / "spare"
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(spare_cache))
    options = ["--local-nodes=2", "--nproc-per-node=1", "--spares=1", "snapshot.slots=4"]
    # A node that is back before the ranks restart keeps its place, so this one stays down.
    fault = "faults.schedule=[{kind:node,at_step:5,node:1,down_s:600}]"
    options += ["snapshot.parity_lag_max=1", "snapshot.parity_wait_share_max=1", fault]
    # Three fork servers would spend much CPU time on the ranks' imports of Inductor.
    options += ["launch.preload_imports=false"]
    with (
        warm_imports(*COMPILER),
        launched(tmp_path, TRAINING, *options, checks=["exact"]) as launch,
    ):

        def is_prepared():
            graphs = list(spare_cache.glob("fxgraph/*/*/[!.]*"))
            has_files = len(graphs) >= 2 and list(spare_cache.glob("*/*.so"))
            return has_files and len(slots_of(launch.run_dir, 2)) == 5  # one more with parity

        wait_for(is_prepared, 120)
        assert len(list(launch.run_dir.glob("state/handoff-launch/cached-*"))) == 1
        (tmp_path / "go-on").touch()
        wait_for(lambda: launch.events("incident"), 120)
        new = [name for name in slots_of(launch.run_dir, 2).values() if "spare" not in name]
        assert len(new) <= 1  # the last one may have been unfinished
        (tmp_path / "end").touch()
        assert launch.wait() == 0
    assert "node 2 takes the place of node 1" in launch.shown
    for rank in (0, 1):
        found = rows(tmp_path / f"rank{rank}.jsonl")
        assert found[2] == {"first": True, "built": 1, "hit": 0, "miss": 2}
        # Only the graph with a dynamic size: a static one for this size was never compiled.
        assert found[-1] == {"first": False, "built": 0, "hit": 1, "miss": 0}
    assert not list(launch.run_dir.glob("state/handoff-*"))
