"""Bytes that each node uploads of a checkpoint, and the rate of an upload.

    python benchmarks/upload.py --nodes 4
    python benchmarks/upload.py --run-dir RUN    # of a job with checkpoint.remote
    python benchmarks/upload.py --rate           # see upload_rate.py

A real DDP job on local nodes uploads to a ``file://`` store.  The figures are the sizes of the
objects that each node reported, which the coordinator has checked against the store.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import upload_rate
from common import launched, print_table, write_results

from ftrain.comms.monitoring.events import read_events

JOB = """
import time, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
layers = [torch.nn.Linear(512, 512) for _ in range(16)]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.utils.data.DataLoader(torch.randn(10_000, 512), batch_size=2)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=5_000)
for step, batch in session.steps():
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(1)
"""


def bytes_per_node(run_dir: Path) -> dict[int, int]:
    """Of a run's newest upload; node -1 is the coordinator.  Empty if there was none."""
    copies = [e for e in read_events(run_dir / "events.jsonl") if e["kind"] == "copied"]
    return dict(copies[-1].get("node_bytes", ())) if copies else {}


def measure(nodes: int) -> dict[int, int]:
    """Run a job until its first upload."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "train.py").write_text(JOB)
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--run-dir", folder / "run"]
        command += ["--local-nodes", str(nodes), f"checkpoint.remote={(folder / 'store').as_uri()}"]
        command += ["checkpoint.every_steps=3", "checkpoint.remote_every_steps=3"]
        command += ["detection.node_lease_s=30", folder / "train.py"]
        with launched(command, folder / "run") as launch:
            launch.wait_for(lambda _: bool(bytes_per_node(launch.run_dir)), 300)
            return bytes_per_node(launch.run_dir)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--run-dir", type=Path, help="read a run's log instead of starting a job")
    parser.add_argument("--rate", action="store_true", help="compare with obstore's own rate")
    parser.add_argument("--mib", type=int, default=1024, help="the file's size, for --rate")
    parser.add_argument("--rounds", type=int, default=5, help="for --rate")
    options = parser.parse_args()
    if options.rate:
        upload_rate.report(options.mib, options.rounds)
        return
    found = bytes_per_node(options.run_dir) if options.run_dir else measure(options.nodes)
    if not found:
        parser.error(f"{options.run_dir} has no upload with bytes per node")
    total = sum(found.values())
    rows = [(node, nbytes, f"{nbytes / total:.1%}") for node, nbytes in found.items()]
    print_table("Uploaded", ("node", "bytes", "share"), rows)
    if not options.run_dir:
        write_results("upload", {"nodes": options.nodes, "node_bytes": list(found.items())})


if __name__ == "__main__":
    main()
