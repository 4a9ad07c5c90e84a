"""Launches of the small job, and what they left behind."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from launching import Launch, rows, run_launch
from locations import SCRIPTS

from ftrain.checkpoint.formats.header import ImageState
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import CorruptionError
from ftrain.comms.protocol.messages import VersionId
from ftrain.recovery.node_file import NodeFile, node_file_path, read_node_file

JOB = SCRIPTS / "pytorch/small_job.py"


def start(run_dir: Path, options: list[str], arguments: list[str], **more: Any) -> Launch:
    """Launch the job; use it in a ``with`` statement."""
    more |= {"script": JOB, "arguments": arguments, "run_dir": run_dir}
    return Launch(run_dir.parent, *options, **more)


def run(run_dir: Path, options: list[str], arguments: list[str], **more: Any) -> str:
    """Launch the job and wait for it. Returns its output."""
    more |= {"script": JOB, "arguments": arguments, "run_dir": run_dir}
    return run_launch(run_dir.parent, *options, **more).shown


def events(run_dir: Path, kind: str) -> list[dict[str, Any]]:
    """What the event log says."""
    return [event for event in rows(run_dir / "events.jsonl") if event["kind"] == kind]


def losses(run_dir: Path) -> list[dict[int, float]]:
    """Each rank's loss by step; a step done twice has to have the same one twice."""
    found: list[dict[int, float]] = [{}, {}]
    for rank, mine in enumerate(found):
        for line in rows(run_dir / "steps" / f"rank{rank}.jsonl"):
            if line["kind"] == "step":
                assert mine.setdefault(line["step"], line["loss"]) == line["loss"], (rank, line)
    return found


def last_losses(run_dir: Path, steps: int) -> list[dict[int, float]]:
    """Each rank's loss in its first steps; of a step that was recomputed, the last one."""
    logs = [rows(run_dir / "steps" / f"rank{rank}.jsonl") for rank in range(2)]
    return [
        {one["step"]: one["loss"] for one in log if one["kind"] == "step" and one["step"] < steps}
        for log in logs
    ]


def node_file(run_dir: Path, node: int = 0) -> NodeFile:
    """Which processes a node has."""
    found = read_node_file(node_file_path(run_dir, node))
    assert found is not None
    return found


def slots(node: NodeFile, rank: int) -> dict[VersionId, Path]:
    """The slots that hold a sealed image of this rank, as files of the snapshot manager."""
    found = {}
    for fd in Path(f"/proc/{node.smp_pid}/fd").iterdir():
        try:
            if f"ftrain-rank{rank}-slot" not in os.readlink(fd):
                continue
            reader = ImageReader(fd.read_bytes())
        except FileNotFoundError, CorruptionError:
            continue  # closed meanwhile; never written
        else:
            if reader.state is ImageState.SEALED:
                found[reader.identity.version] = fd
    return found
