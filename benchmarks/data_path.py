"""What each stage from snapshot to restore costs per GB of a node, and what follows for large jobs.

::

    python benchmarks/data_path.py [--mb 4000] [--rounds 3] [--stages ranks 8+1 8+2 2+1]

Real snapshot managers and ranks' code, with the lanes that they have on a host with 64 cores and
eight ranks. The figures are bytes and CPU time, so they can be measured with fewer cores.
Needs ``cc``, ``ss``, five times a node's state in memory, and eight times on disk.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from itertools import count
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import torch
from common import Record, print_table, write_results
from data_path_nodes import (
    RANKS,
    RUN_ID,
    SECRET,
    VERSION,
    Node,
    SharedData,
    engine_of,
    set_group,
    state_of,
)
from data_path_probe import CORES, Cost, build, measured, probed

from ftrain.checkpoint.file_io.files import LocalFile, page_buffer
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.comms.protocol.messages import (
    NodePlace,
    NodeReport,
    NodeState,
    Notice,
    Rebuild,
    RestorePlan,
    RoundId,
    VersionId,
)
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.handover import plan_handover
from ftrain.recovery.protocol.membership.effects import PlanHandover
from ftrain.runtime.step.restore.peers import Donors
from ftrain.runtime.step.restore.restoration import Found, Restoration, Source
from ftrain.runtime.step.restore.restorer import file_readers
from ftrain.snapshot.client import SnapshotClient
from ftrain.snapshot.lanes import Cores, Lanes
from ftrain.snapshot.node_row import ImageRow, NodeRow
from ftrain.snapshot.parity.damage import find_damage
from ftrain.snapshot.parity.layout import ParityReader, ParityRecord, ParityWriter
from ftrain.snapshot.protocol.messages import (
    AskInventory,
    Flush,
    Flushed,
    Inventory,
    ParityComplete,
)
from ftrain.snapshot.store import Image

JOBS = (("8B", 8, 2), ("70B", 70, 8), ("405B", 405, 128))  # billions of parameters, nodes
GBITS = (25, 100, 400)
PARAMETER_BYTES = 12  # fp32 weights and Adam's state
LINK_SHARE = 0.9  # of the line rate that TCP delivers


class Stages:
    """Collects the costs of each stage, per GB of a node's state."""

    def __init__(self, folder: Path, nbytes: int, rounds: int) -> None:
        self.folder, self.nbytes, self.rounds = folder, nbytes, range(rounds)
        self._costs: dict[str, list[list[Cost]]] = defaultdict(list)

    @contextmanager
    def measure(self, name: str, nodes: Sequence[Node] = (), ranks: int = 0) -> Iterator[None]:
        """One round. ``ranks``: this process does the work that so many share on a node."""
        pids = [node.process.pid for node in nodes] + [os.getpid()] * bool(ranks)
        with measured(self.folder, pids) as costs:
            yield
        if ranks:
            costs[-1].thread_s /= ranks
            costs[-1].gil_s /= ranks
        self._costs[name].append(costs)

    def add_traffic(self, name: str, nbytes: Sequence[int]) -> None:
        """Count the files of the newest round as traffic, as with a shared file system."""
        for cost, more in zip(self._costs[name][-1], nbytes, strict=True):
            cost.link_bytes += more

    def results(self) -> dict[str, Record]:
        """Each figure is the median over the rounds, of the process in which that is highest."""
        return {
            name: {
                key: max(
                    median(asdict(one)[key] for one in own) for own in zip(*rounds, strict=True)
                )
                * (1 if key == "link_bytes" else 1e9)
                / self.nbytes
                for key in asdict(Cost())
            }
            for name, rounds in self._costs.items()
        }


def rank_stages(stages: Stages) -> None:
    """One rank with a node's whole state, and the threads that each of eight ranks gets."""
    tensors, cores = state_of(0, stages.nbytes), Cores()
    expected = [digest_of(one.tensor.numpy()) for one in tensors]

    def restore(
        name: str, *images: Source, nodes: Sequence[Node] = (), more: Callable[[], Found] = tuple
    ) -> None:
        for one in tensors:
            one.tensor.zero_()
        with stages.measure(name, nodes, RANKS):
            Restoration(images, more, readers=file_readers(RANKS)).fill(tensors)
        assert [digest_of(one.tensor.numpy()) for one in tensors] == expected

    with closing(Node(stages.folder, 0)) as node, ExitStack() as stack:
        set_group([node], 1, local_world=1)
        client = stack.enter_context(closing(node.client(0, 1, 1)))
        engine = stack.enter_context(closing(engine_of(client, 0, 0, 1)))
        for step in range(len(stages.rounds) + 2):  # the first two allocate the slots
            with stages.measure("Snapshot", ranks=RANKS) if step > 1 else ExitStack():
                engine.start(version := VersionId(1, step), tensors, b"", wait_s=60)
                engine.drain(60)
        node.link.send(Flush(version, 1))
        path = stages.folder / "checkpoints" / node.expect(Flushed).files[0].path
        for _ in stages.rounds:
            image = ImageReader(client.open(version)[0].buffer)  # a new mapping
            restore("Restore from memory", image)
            _scrub(stages, image, cores)
            with closing(SegmentReader(LocalFile(path))) as file:
                restore("Restore from a checkpoint", file)
            stages.add_traffic("Restore from a checkpoint", [path.stat().st_size])
            with closing(Node(stages.folder, 1)) as spare:
                set_group([spare], 2, local_world=1)
                with closing(spare.client(0, 1, 2)) as new:
                    donors = _donors(node, new, version)
                    restore("Fetch a replica", nodes=[node, spare], more=donors)
    shutil.rmtree(stages.folder / "checkpoints")


def _donors(donor: Node, client: SnapshotClient, version: VersionId) -> Donors:
    formation = SimpleNamespace(donors=(), places=[NodePlace(0, 1, 0, 1, "", donor.address)])
    context = SimpleNamespace(
        job_id=RUN_ID, node=1, incarnation=1, secret=SECRET, formation=formation
    )
    return Donors(
        context, RestorePlan("memory", version, sources=(0,)), version, client, spread=True
    )


def _scrub(stages: Stages, image: ImageReader, cores: Cores) -> None:
    """The scan of a snapshot and of the parity that a node of eight holds."""
    row = ImageRow(0, image.total_bytes, image.digest)
    record = ParityRecord(
        run_id=RUN_ID,
        epoch=1,
        round=1,
        version=VERSION,
        holder=0,
        incarnation=1,
        parity=1,
        chunk_bytes=-(-row.nbytes // (7 * 4096)) * 4096,
        nodes=tuple(NodeRow(node, (row,)) for node in range(8)),
    )
    writer = ParityWriter(slot := page_buffer(record.without_digests().total_bytes), record)
    for block in range(record.blocks):
        writer.finish_block(0, block)
    writer.seal()
    with closing(Lanes("scrub", cores.beside_training)) as lanes, stages.measure("Scrub", ranks=1):
        assert not find_damage(ParityReader(slot), [Image(0, True, image.raw, None)], lanes)


def group_stages(stages: Stages, size: int, parity: int) -> None:
    """Parity, then the loss of as many nodes as it covers."""
    epochs, group = count(2), f"{parity} of {size}"
    with ExitStack() as stack:
        data = stack.enter_context(closing(SharedData(stages.nbytes // RANKS)))
        nodes = [
            stack.enter_context(closing(data.node(stages.folder, n, size))) for n in range(size)
        ]
        for number in range(len(stages.rounds) + 1):  # the first one allocates the slot
            with stages.measure(f"Parity, {group}", nodes) if number else ExitStack():
                set_group(nodes, next(epochs), parity=parity, kept=RoundId(0, 0))  # frees the slot
                kept = _protected(nodes)
        for _ in stages.rounds if size == 2 else ():
            _write(stages, "Write a checkpoint", [(nodes[0], Flush(VERSION, 1))])
        survivors = nodes[parity:]
        for node in nodes[:parity]:
            node.close()
        if parity == 1:  # once: it writes all nodes' state
            _write(stages, f"Save without {group}", _handover(survivors, size))
        for _ in stages.rounds:
            with ExitStack() as inner:
                spares = [
                    inner.enter_context(closing(data.spare(stages.folder, size + n, n)))
                    for n in range(parity)
                ]
                orders = [Rebuild(kept, lost, spare.node) for lost, spare in enumerate(spares)]
                with stages.measure(f"Rebuild {group}", [*spares, *survivors]):
                    set_group([*spares, *survivors], next(epochs), orders, kept=kept)
                    for spare in spares:
                        spare.expect(Notice, lambda notice: notice.kind == "rebuilt")


def _inventory(node: Node) -> Inventory:
    node.link.send(AskInventory())
    return node.expect(Inventory)


def _protected(nodes: Sequence[Node]) -> RoundId:
    for node in nodes:
        node.expect(ParityComplete)
    return _inventory(nodes[0]).parity[-1].round


def _handover(survivors: Sequence[Node], size: int) -> list[tuple[Node, Flush]]:
    reports = []
    for node in survivors:
        found, first = _inventory(node), (node.node, 1, 0, 0, NodeState.IDLE, RANKS, "")
        reports.append(NodeReport(*first, node.address, held=found.held, parity=found.parity))
    request = PlanHandover(epoch=1, seats=tuple(range(size)), reports=tuple(reports))
    tasks = dict(plan_handover(request, (), BadVersions())[0].tasks)
    return [(node, Flush(VERSION, 1, tasks[node.node])) for node in survivors]


def _write(stages: Stages, name: str, orders: Sequence[tuple[Node, Flush]]) -> None:
    with stages.measure(name, [node for node, _ in orders]):
        for node, order in orders:
            node.link.send(order)
        written = [sum(file.nbytes for file in node.expect(Flushed).files) for node, _ in orders]
    stages.add_traffic(name, written)
    shutil.rmtree(stages.folder / "checkpoints")


def calculated(results: dict[str, Record]) -> list[Record]:
    """A stage takes as long as the slowest of its link, busiest thread, GIL and all cores."""

    def seconds(gb: float, gbit: int, *names: str) -> float:
        return gb * sum(
            max(
                r["link_bytes"] * 8 / gbit / LINK_SHARE,
                r["thread_s"],
                r["gil_s"],
                r["cpu_s"] / CORES,
            )
            for r in map(results.__getitem__, names)
        )

    rows = []
    for name, billions, nodes in JOBS:
        gb, group = billions * PARAMETER_BYTES / nodes, f"1 of {min(nodes, 8)}"
        events = {
            "Rebuild": [f"Rebuild {group}"],
            "Lost node": [f"Rebuild {group}", "Restore from memory"],
            "Stop": ["Snapshot", "Write a checkpoint"],
            "Stop without a node": [f"Save without {group}"],
        }
        times = {what: [seconds(gb, gbit, *of) for gbit in GBITS] for what, of in events.items()}
        rows.append({"job": f"{name} on {nodes} nodes", "gb": gb, "seconds": times})
    return rows


def main() -> None:
    """Measure, print, write."""
    every = ["ranks", "8+1", "8+2", "2+1"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--mb", type=int, default=4000, help="of each node's state")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--stages", nargs="+", choices=every, default=every, help="nodes+lost")
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as name:
        build(folder := Path(name))
        stages = Stages(folder, options.mb * 10**6, options.rounds)
        with probed(folder):
            for which in options.stages:
                if which == "ranks":
                    rank_stages(stages)
                else:
                    group_stages(stages, *map(int, which.split("+")))
    results, keys = stages.results(), ("link_bytes", "thread_s", "gil_s", "cpu_s")
    rows = [[name, *(f"{found[key]:.3f}" for key in keys)] for name, found in results.items()]
    head = ["stage", "busiest link, GB", "busiest thread, s", "GIL, s", "all threads, s"]
    print_table("per GB of a node's state", head, rows)
    if options.stages != every:
        return
    jobs = calculated(results)
    rows = [
        [job["job"], f"{job['gb']:.0f}"]
        + [" / ".join(f"{s:.1f}" for s in times) for times in job["seconds"].values()]
        for job in jobs
    ]
    title = f"calculated seconds at {' / '.join(map(str, GBITS))} Gbit/s"
    print_table(title, ["job", "GB per node", *jobs[0]["seconds"]], rows)
    if not options.no_results:
        write_results("data_path", {"mb": options.mb, "stages": results, "calculated": jobs})


if __name__ == "__main__":
    main()
