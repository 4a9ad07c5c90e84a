"""What a job loses on spot machines, and what a new host downloads.

    python benchmarks/spot.py

The losses are calculated for one node, from the inputs of ``when_it_pays.py``, ftrain's own rules
for the intervals, and the CPU time that ``upload.py --rate`` has measured.  Provisioning and the
restart take the same time in both systems, and are left out.  The downloads are counted.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from common import print_table, write_results
from loss_model import Job, periodic_loss_share, periods
from when_it_pays import CONFIG, HOUR, RUNS_S, Figures, default_interval_s, stored

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.destination import open_store
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.interval import best_interval_s, interval_for_rate_s
from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.checkpoint.protocol.upload_risk import upload_cost_s, upload_interval_s
from ftrain.checkpoint.remote.reading import RemoteFile
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import SPOT_NOTICE_S, SnapshotConfig
from ftrain.recovery.protocol.failure_history import published_mtbf_s
from ftrain.runtime.state.tensors.sharding import GroupView
from ftrain.runtime.step.restore.from_files import FileRestoration

LIFETIMES_H = (2, 6, 24)
SAVED_RANKS = 3
VERSION = VersionId(1, 1)
POLL_S = 1.0
# With cheap saves, this share of the cores is assumed to be busy: two for each of the eight ranks.
CHEAP_BUSY_SHARE = 0.25
# Each launch measures the cost of snapshots anew, and gives its trial up after so many.
START_SNAPSHOTS = 16


def snapshot_share(job: Figures, snapshot_s: float, lifetime_s: float) -> float:
    """The time for the snapshots between uploads, over a month.  No rank fails, so they only cost.

    The failure history moves to each new machine, and a single node's preemption is not in it.
    """
    costs = Job(job.step_s, snapshot_s, published_mtbf_s=published_mtbf_s(job.gpus))
    run_s = RUNS_S["month"]
    spans = periods(costs, (), run_s)
    snapshots = sum((one.ended_s - one.began_s) / one.intervals[0] for one in spans)
    return snapshot_s * (snapshots / run_s + START_SNAPSHOTS / lifetime_s)


def losses(
    lifetime_h: float, *, costly: bool, busy_share: float = CHEAP_BUSY_SHARE
) -> dict[str, float]:
    """Shares of the time.  ``costly``: training needs all CPU cores, and DCP's save is slow."""
    job = Figures(8)
    lifetime_s = lifetime_h * HOUR
    dcp_save_s = job.slow_save_s if costly else job.save_s
    dcp_every_s = max(best_interval_s(dcp_save_s, lifetime_s), job.write_s)
    cpu_s = stored("upload_rate")["direct_cpu_s_per_gb"] * job.state_gb / job.cores
    snapshot_s = job.snapshot_s + costly * job.cpu_s("Snapshot")
    save_s = snapshot_s + costly * cpu_s
    fixed = job.step_cost_s / job.step_s + costly * job.background_share
    fixed += snapshot_share(job, snapshot_s, lifetime_s)
    # ftrain does not know what an upload really costs, and chooses its interval for this.
    assumed_s = upload_cost_s(snapshot_s, cpu_s, 1.0 if costly else busy_share)
    allowed_s = interval_for_rate_s(CONFIG.checkpoint, assumed_s, lifetime_s)

    def every_s(notice_s: float) -> float:
        wanted_s = upload_interval_s(job.write_s, assumed_s, lifetime_s, notice_s)
        return min(wanted_s, max(allowed_s, default_interval_s(job.write_s)))

    notice_s = SPOT_NOTICE_S["ec2"]
    noticed = fixed + save_s / every_s(notice_s)
    return {
        "Tuned DCP": periodic_loss_share(dcp_save_s, dcp_every_s, job.write_s, lifetime_s),
        "No notice": fixed + periodic_loss_share(save_s, every_s(0), job.write_s, lifetime_s),
        "Notice, replaced at the exit": noticed + (POLL_S + job.write_s) / lifetime_s,
        "Notice, replaced at its deadline": noticed + notice_s / lifetime_s,
    }


def shards(rank: int, ranks: int, width: int) -> list[StateTensor]:
    """FSDP2's shards of four transformer layers, with AdamW's state."""
    layer = [(width, width)] * 4 + [(4 * width, width)] * 2 + [(width, 4 * width), (width,)]
    found = []
    for number, shape in enumerate(layer * 4 * 3):
        rows = shape[0] // ranks
        place = Placement(shape, (rank * rows, *[0] * (len(shape) - 1)))
        found.append(StateTensor(f"t{number}", torch.zeros(rows, *shape[1:]), str(rank), place))
    return found


def download_ratio(store: DurableStore, rank: int, ranks: int, width: int) -> float:
    """The bytes that a rank reads of the checkpoint's objects, over those of its state."""
    tensors = shards(rank, ranks, width)
    sizes = []
    read_into = RemoteFile.read_into

    def counted(file: RemoteFile, offset: int, parts: Sequence[memoryview], *rest: Any) -> None:
        sizes.append(sum(map(len, parts)))
        read_into(file, offset, parts, *rest)

    counting = mock.patch.object(RemoteFile, "read_into", counted)
    with counting, closing(LazyFiles(store.find())) as files:
        FileRestoration(files, rank).fill(tensors)
    return sum(sizes) / sum(one.tensor.nbytes for one in tensors)


def downloads(width: int = 1536) -> dict[int, float]:
    """The highest ratio of any rank, by the number of ranks that resume."""
    with tempfile.TemporaryDirectory() as folder:
        store = open_store(folder, BucketAccess(Path(folder, "bucket").as_uri()), "", "")
        store.begin_fence(1, "run", None)
        for rank in range(SAVED_RANKS):
            tensors = shards(rank, SAVED_RANKS, width)
            group = GroupView(rank, SAVED_RANKS, rank, (rank,))
            plan = plan_image(tensors, group.share, 0, SnapshotConfig().chunk_bytes)
            identity = ImageIdentity("run", "0" * 32, VERSION, rank, SAVED_RANKS, rank, 1)
            store.write_tensors(1, identity, plan, live_parts(plan, tensors), b"")
        store.publish_written(1, VERSION, "run", SAVED_RANKS)
        return {
            ranks: max(download_ratio(store, rank, ranks, width) for rank in range(ranks))
            for ranks in (2, 3, 4, 6)
        }


def main() -> None:
    """Calculate, count and print."""
    lost = {
        f"{hours} h, {'costly' if costly else 'cheap'} saves": losses(hours, costly=costly)
        for costly in (False, True)
        for hours in LIFETIMES_H
    }
    rows = [(name, *(f"{share:.2%}" for share in row.values())) for name, row in lost.items()]
    print_table("Time lost", ("Machines live", *next(iter(lost.values()))), rows)
    busier = {
        share: [losses(hours, costly=False, busy_share=share)["No notice"] for hours in LIFETIMES_H]
        for share in (0.5, 1.0)
    }
    rows = [(f"{busy:.0%}", *(f"{share:.2%}" for share in row)) for busy, row in busier.items()]
    print_table("Cheap saves, no notice", ("Busy cores", *(f"{h} h" for h in LIFETIMES_H)), rows)
    ratios = list(downloads().items())
    print_table(f"Download of a checkpoint of {SAVED_RANKS} ranks", ("ranks", "ratio"), ratios)
    write_results(
        "spot",
        {"lost": lost, "lost_by_busy_share": list(busier.items()), "download_ratios": ratios},
    )


if __name__ == "__main__":
    main()
