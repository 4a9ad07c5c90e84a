"""Restore time by number of tensors, bytes that a replaced node fetches, and snapshot memory.

::

    python benchmarks/scale_memory.py [restore] [fetch] [memory]

Every figure is from a real job on this machine, with real kills.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from common import FTRAIN, Record, launched, print_table, write_results

from ftrain.comms.monitoring.events import read_events

JOB = Path(__file__).with_name("scale_memory_job.py")
_STATE_BYTES = 12  # of an element: the weight and AdamW's two moments
_TIMEOUT_S = 600.0
# Many processes share few cores here, and only the injected fault is to end any of them.
_PATIENT = ("detection.enabled=false", "detection.node_lease_s=60", "checkpoint.enabled=false")


def run(options: Sequence[str], *arguments: object) -> tuple[list[Record], list[Record]]:
    """One job to its end: the last line of each rank, and the events."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = [
            *FTRAIN,
            "launch",
            "snapshot.every_steps=1",
            "--run-dir",
            "run",
            *options,
            *_PATIENT,
            JOB,
        ]
        with launched([*command, *map(str, arguments), folder / "out"], folder) as launch:
            launch.finish(_TIMEOUT_S)
        files = sorted((folder / "out").iterdir())
        lines = [json.loads(path.read_text().splitlines()[-1]) for path in files]
        return lines, list(read_events(folder / "run" / "events.jsonl"))


def _require_memory_restore(events: Sequence[Record]) -> None:
    levels = [event["restore"]["level"] for event in events if event["kind"] == "incident"]
    if levels != ["memory"]:
        raise RuntimeError(f"expected one restore from memory, the job had {levels}")


def restore() -> Record:
    """Constructing the Session after a rank was killed, with 400 and 4,000 small parameters."""
    result: Record = {}
    for tensors in (400, 4000):
        fault = ["faults=kill_rank", "faults.at_step=3"]
        lines, events = run(["--nproc-per-node=2", *fault], "ddp", tensors, 16, 5)
        _require_memory_restore(events)
        for key in ("restore_s", "restore_cpu_s"):
            result[f"{key}_{tensors}"] = max(line[key] for line in lines)
    result["restore_ratio"] = result["restore_s_4000"] / result["restore_s_400"]
    result["restore_cpu_ratio"] = result["restore_cpu_s_4000"] / result["restore_cpu_s_400"]
    return result


def fetch(kinds: Sequence[str] = ("ddp", "hsdp")) -> Record:
    """Bytes that the replacement of one of three nodes with four ranks fetches, over the state."""
    result: Record = {}
    tensors, elements = 8, 1 << 18
    for kind in kinds:
        nodes = ["--local-nodes=3", "--nproc-per-node=4", "snapshot.chunk_bytes=1048576"]
        fault = "faults.schedule=[{kind:node,rank:4,at_step:3}]"
        lines, events = run([*nodes, fault], kind, tensors, elements, 5)
        _require_memory_restore(events)
        fetched = [event["data"] for event in events if event["kind"] == "fetched"]
        private = sum(line["received_bytes"] for line in lines)
        state = tensors * elements * _STATE_BYTES
        result[f"{kind}_fetched_ratio"] = (private + sum(f["nbytes"] for f in fetched)) / state
        result[f"{kind}_private_ratio"] = private / state
        result[f"{kind}_donors"] = len({node for f in fetched for node in f["donors"]})
    return result


def memory(modes: Sequence[str] = ("never", "always")) -> Record:
    """Snapshot memory of the fullest of eight FSDP2 nodes over its state, by ``snapshot.lean``."""
    result: Record = {}
    nodes, tensors, elements = 8, 4, 1 << 20
    for mode in modes:
        options = [f"--local-nodes={nodes}", "--nproc-per-node=1", f"snapshot.lean={mode}"]
        lines, _ = run(options, "fsdp", tensors, elements, 10)
        state = tensors * elements * _STATE_BYTES / nodes
        result[f"memory_ratio_lean_{mode}"] = max(line["snapshot_bytes"] for line in lines) / state
    return result


PARTS: dict[str, Callable[[], Record]] = {"restore": restore, "fetch": fetch, "memory": memory}


def measure(parts: Sequence[str] = tuple(PARTS)) -> Record:
    """The figures of these parts, by name."""
    return {name: value for part in parts for name, value in PARTS[part]().items()}


def main() -> None:
    """Measure, print, and write the results if all parts ran."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}; default: all")
    parts = parser.parse_args().parts
    if unknown := set(parts) - PARTS.keys():
        parser.error(f"there is no part {min(unknown)!r}")
    result = measure(parts or tuple(PARTS))
    print_table("Snapshots at scale", ["figure", "value"], list(result.items()))
    if not parts:
        write_results("scale_memory", result)


if __name__ == "__main__":
    main()
