"""Checkpoints of large jobs: bytes on disk, the cost of publishing, and files opened to restore.

    python benchmarks/scale_checkpoints.py [--nodes 16 128 1024] [--layouts fsdp hsdp ddp]

The *simulated* rows give the product's classes the metadata of a 70B model.  Its files are sparse
and their tensor bytes are never read.  The *real* rows launch a small DDP job on local nodes.
"Before" is what release 0.1.0 did: a copy on each node, and every footer parsed by everyone.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import torch

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.file_io.files import LocalFile, Seen, unseen
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.formats.manifest import DurableVersion, file_name, stated_version
from ftrain.checkpoint.formats.segment import ChunkRow, cut, footer_of, tail_of
from ftrain.checkpoint.formats.striping import StripeCutter, Writers
from ftrain.checkpoint.formats.summary import PartRow
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.protocol.messages import VersionId
from ftrain.runtime.state.tensors.sharding import GroupView, key_of
from ftrain.runtime.step.restore.from_files import FileRestoration

LOCAL = 8  # ranks of a node
LAYERS = 80
CHUNK_BYTES = 16 * 1024 * 1024
VERSION = VersionId(1, 100)
SMALL = encode_tree({})
_WIDTH, _KEYS, _HIDDEN, _VOCABULARY = 8192, 1024, 28672, 128256
_LAYER = {
    "q": (_WIDTH, _WIDTH),
    "k": (_KEYS, _WIDTH),
    "v": (_KEYS, _WIDTH),
    "o": (_WIDTH, _WIDTH),
    "gate": (_HIDDEN, _WIDTH),
    "up": (_HIDDEN, _WIDTH),
    "down": (_WIDTH, _HIDDEN),
    "input_norm": (_WIDTH,),
    "post_norm": (_WIDTH,),
}
_JOB = """
import torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4)))
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=2)
for step, _ in session.steps():
    model(torch.ones(2, 512)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def model_shapes(layers: int) -> dict[str, tuple[int, ...]]:
    """LLaMA 70B's weights with Adam's two moments: 2,169 tensors for 80 layers."""
    weights = {"embed": (_VOCABULARY, _WIDTH), "norm": (_WIDTH,), "head": (_VOCABULARY, _WIDTH)}
    weights |= {f"layers.{n}.{k}_proj": s for n in range(layers) for k, s in _LAYER.items()}
    forms = ("model/{}.weight", *(f"optimizer/model/{{}}.weight/{m}" for m in ("avg", "avg_sq")))
    return {form.format(name): shape for form in forms for name, shape in weights.items()}


def rank_tensors(
    rank: int, world: int, shards: int, memory: torch.Tensor, layers: int = LAYERS
) -> list[StateTensor]:
    """A rank's shards, cut as FSDP2 cuts them.  They all lie in ``memory``."""
    key, found, by_shape = key_of(range(rank % shards, world, shards)), [], {}
    for name, shape in model_shapes(layers).items():
        if shape not in by_shape:
            rows = -(-shape[0] // shards)
            first = min(shape[0], rank % shards * rows)
            local = (min(rows, shape[0] - first), *shape[1:])
            place = Placement(shape, (first, *[0] * (len(shape) - 1)))
            by_shape[shape] = memory[: math.prod(local)].view(local), place
        found.append(StateTensor(name, by_shape[shape][0], key, by_shape[shape][1]))
    return found


class SimulatedJob:
    """Writes the sparse files of a job with ``shards`` ranks to each replica."""

    def __init__(self, directory: Path, world: int, shards: int) -> None:
        self.world, self.shards = world, shards
        largest = -(-_VOCABULARY // min(shards, max(1, world // 2))) * _WIDTH
        self.memory = torch.empty(largest)  # never touched
        self.store = DurableStore(directory)
        self.store.begin_fence(1, "run", None)
        (directory / "1/100").mkdir()
        self._cutters: dict[int, StripeCutter] = {}
        self._writers = Writers(LOCAL)

    def snapshot(self, rank: int, layers: int = LAYERS) -> ImagePlan:
        """The plan of a rank's image in memory."""
        first = rank - rank % LOCAL
        group = GroupView(rank, self.world, rank // LOCAL, tuple(range(first, first + LOCAL)))
        tensors = rank_tensors(rank, self.world, self.shards, self.memory, layers)
        return plan_image(tensors, group.share, 0, CHUNK_BYTES)

    def write_stripe(self, rank: int) -> ImagePlan:
        """Write a replica's file; returns its plan."""
        if rank % LOCAL not in self._cutters:
            self._cutters[rank % LOCAL] = StripeCutter(self.snapshot(rank))
        stripes = self._cutters[rank % LOCAL].cut(rank, self._writers)
        assert stripes is not None
        self.write(rank, stripes.plan, stripes.parts)
        return stripes.plan

    def write(self, rank: int, plan: ImagePlan, parts: list[PartRow] | None = None) -> None:
        """Write a file's small state and footer."""
        rows, at = [], PAGE_BYTES
        for size in cut(plan.layout.data_bytes, CHUNK_BYTES):
            rows.append(ChunkRow(at, size, size, "raw", "0" * 32))
            at += size
        rows.append(ChunkRow(at, len(SMALL), len(SMALL), "raw", digest_of(SMALL).hex()))
        identity = ImageIdentity("run", "ab", VERSION, rank, self.world, rank // LOCAL, 1)
        tail = tail_of(footer_of(identity, plan, -1, len(SMALL), rows, parts), at + PAGE_BYTES)
        with open(self.store.directory / "1/100" / file_name(rank), "wb") as file:
            file.seek(at)
            file.write(SMALL.ljust(PAGE_BYTES, b"\0") + tail.content)

    def restore(self, version: DurableVersion, rank: int, world: int, shards: int) -> dict:
        """The files that a rank of a world of this layout opens, and its CPU time."""
        tensors = rank_tensors(rank, world, shards, self.memory)
        began_s = _start_clock()
        with closing(LazyFiles(stated_version(version.path), _WithoutData)) as files:
            restoration = FileRestoration(files, rank, verify="off")
            restoration.small(rank)
            restoration.fill(tensors)
        return {"opened": len(files.opened), "cpu_s": time.process_time() - began_s}


class _WithoutData(LocalFile):
    """Skips the reads that begin in a hole of the file: the tensor data."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._end_of_data = os.lseek(self._fd, 0, os.SEEK_DATA)

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        if offset >= self._end_of_data:
            super().read_into(offset, parts, seen)


def _start_clock() -> float:
    """The CPU time so far.  The collector is kept from scanning what the simulation has made."""
    gc.freeze()
    return time.process_time()


def _holders(plans: dict[int, ImagePlan], tensors: Sequence[StateTensor]) -> set[int]:
    """By brute force: the ranks whose files have bytes of these tensors."""
    wanted = {tensor.name: tensor.box for tensor in tensors}
    return {
        rank
        for rank, plan in plans.items()
        if any(
            run.intersection(wanted[s.name])
            for s in plan.segments
            if s.box.intersection(wanted[s.name])
            for run in s.box.runs(s.start // 4, (s.start + s.nbytes) // 4)
        )
    }


def _write_fsdp(job: SimulatedJob, wanted: Sequence[StateTensor], rank: int) -> dict:
    """The files that may be read are of all layers.  The others are of two, which gives them the
    same summary and so the same cost to publish, in a fortieth of the time."""
    plans = {one: job.snapshot(one, layers=2) for one in range(job.world)}
    for one in _holders(plans, wanted) | {rank, rank % (job.world // 2)}:
        plans[one] = job.snapshot(one)
    for one, plan in plans.items():
        job.write(one, plan)
    return plans


def simulate(nodes: int, layout: str) -> dict:
    """One simulated row.  It also restores a rank of an FSDP job of half the size."""
    world, rank = nodes * LOCAL, 5
    shards = {"fsdp": world, "hsdp": LOCAL, "ddp": 1}[layout]
    state_bytes = 4 * sum(map(math.prod, model_shapes(LAYERS).values()))
    with tempfile.TemporaryDirectory() as folder:
        job = SimulatedJob(Path(folder, "new"), world, shards)
        resharded = rank_tensors(rank, world // 2, world // 2, job.memory)
        snapshot = job.snapshot(rank)
        if layout == "fsdp":
            plans, stored_bytes, before_bytes = _write_fsdp(job, resharded, rank), None, None
        else:
            plans = {one: job.write_stripe(one) for one in range(world)}
            stored_bytes = sum(s.nbytes for plan in plans.values() for s in plan.segments)
            node = [job.snapshot(one) for one in range(LOCAL)]
            before_bytes = nodes * sum(s.nbytes for plan in node for s in plan.segments)
        began_s = _start_clock()
        path = job.store.publish_written(1, VERSION, "run", world)
        publish_s = time.process_time() - began_s
        version = stated_version(path)
        own = rank_tensors(rank, world, shards, job.memory)
        return {
            "nodes": nodes,
            "layout": layout,
            "copies_before": before_bytes and before_bytes / state_bytes,
            "copies": stored_bytes and stored_bytes / state_bytes,
            "publish_cpu_s_before": world * _footer_cpu_s(Path(folder, "old"), snapshot),
            "publish_cpu_s": publish_s,
            "manifest_bytes": path.stat().st_size,
            "snapshot_index_bytes": len(snapshot.index),
            "opened_before": world,
            "restore": job.restore(version, rank, world, shards)
            | {"holders": len(_holders(plans, own))},
            "reshard": job.restore(version, rank, world // 2, world // 2)
            | {"holders": len(_holders(plans, resharded))},
        }


def _footer_cpu_s(directory: Path, snapshot: ImagePlan, samples: int = 5) -> float:
    """CPU time to open the file of a whole image, as the release did for each rank."""
    job = SimulatedJob(directory, 1, 1)
    job.write(0, snapshot)
    version = stated_version(job.store.publish_written(1, VERSION, "run", 1))
    began_s = _start_clock()
    for _ in range(samples):
        version.open(0).close()
    return (time.process_time() - began_s) / samples


def launch(nodes: int, *, deduplicate: bool) -> dict:
    """One real row: a DDP job with a rank on each node, and a restore of a slice of its weights."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(_JOB)
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--run-dir=run"]
        command += [f"--local-nodes={nodes}", f"checkpoint.deduplicate={deduplicate}"]
        command += ["detection=off", "detection.node_lease_s=60", "train.py"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"the job failed:\n{done.stdout}{done.stderr}")
        version = DurableStore(Path(folder, "run/checkpoints")).find()
        rows = StateTensor.whole("model/0.weight", torch.empty(512, 512), "")
        with closing(LazyFiles(version)) as files:
            FileRestoration(files, 0).fill([replace(rows, tensor=rows.tensor[:8])])
        return {
            "nodes": nodes,
            "deduplicate": deduplicate,
            "copies": version.nbytes / (3 * 4 * 4 * 513 * 512),
            "file_bytes": [record.nbytes for record in version.manifest.files],
            "opened_for_a_slice": len(files.opened),
        }


def measure(
    nodes: Sequence[int] = (16, 128, 1024),
    layouts: Sequence[str] = ("fsdp", "hsdp", "ddp"),
    real_nodes: int = 3,
) -> dict:
    """All rows; ``real_nodes`` 0: no job is launched."""
    choices = (False, True) if real_nodes else ()
    simulated = [simulate(count, layout) for layout in layouts for count in nodes]
    gc.unfreeze()
    return {
        "simulated": simulated,
        "real": [launch(real_nodes, deduplicate=choice) for choice in choices],
    }


def main() -> int:
    """Print each row as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="*", default=(16, 128, 1024))
    parser.add_argument("--layouts", nargs="+", choices=("fsdp", "hsdp", "ddp"))
    parser.add_argument("--real-nodes", type=int, default=3, help="0: launch no job")
    options = parser.parse_args()
    found = measure(options.nodes, options.layouts or ("fsdp", "hsdp", "ddp"), options.real_nodes)
    for kind, rows in found.items():
        for row in rows:
            print(kind, json.dumps(row))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
