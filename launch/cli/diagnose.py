"""``ftrain diagnose``: replay the diagnosis rules on a run's recorded telemetry."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.errors import UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.job import read_job
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import DetectionConfig, LaunchConfig
from ftrain.launch.cli.newest_run import require_run_dir
from ftrain.launch.common.run_files.events import VerdictEvent, event_fields
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.common.run_files.telemetry_log import (
    TELEMETRY_FILE,
    read_telemetry,
    verdict_event,
)
from ftrain.launch.supervisor.options import Parser
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis
from ftrain.recovery.protocol.diagnosis.rules import DiagnosisRules


def diagnose_command(tokens: Sequence[str]) -> int:
    """Print the verdicts; returns the exit code."""
    parser = Parser(
        prog="ftrain diagnose",
        description="Replay the rules that name hung, slow and corrupt ranks and links.",
        epilog="example: ftrain diagnose ftrain-runs/train detection.slow_ratio=1.1",
    )
    parser.add_argument("run_dir", metavar="RUN_DIR", help="the run directory")
    parser.add_argument(
        "overrides", nargs="*", metavar="detection.key=value", help="replay with this threshold"
    )
    parser.add_argument("--json", action="store_true", help="print the verdicts as JSON")
    found = parser.parse_intermixed_args(tokens)
    require_run_dir(found.run_dir)
    changed = _changed(found.overrides)
    root = Path(found.run_dir).expanduser()
    verdicts: list[tuple[str, VerdictEvent]] = []
    jobs = group_directories(root) or [root]
    for job in jobs:
        read_run_record(job)
        settings = read_job(job / "job.json").config
        replayed = replay(job, replace(settings.detection, **changed), settings.launch)
        verdicts += [("" if job == root else job.name, one) for one in replayed]
    if found.json:
        omitted = ("wall_s", "stacks")
        rows = [
            {name: value for name, value in event_fields(one).items() if name not in omitted}
            | ({"group": group} if group else {})
            for group, one in verdicts
        ]
        print(json.dumps(rows, indent=2))
    elif not any(strict_path.exists(job / TELEMETRY_FILE) for job in jobs):
        print(f"{root} has no telemetry: it needs a Session, two ranks and detection.diagnosis")
    elif not verdicts:
        print("no hung, slow or corrupt rank or link was found")
    else:
        for group, one in verdicts:
            print(f"{group}{group and ', '}step {one.step}: {one.syndrome}: {one.text}")
    return 0


def replay(run_dir: Path, config: DetectionConfig, launch: LaunchConfig) -> Iterator[VerdictEvent]:
    """The verdicts on one job, each with the time of the message that led to it."""
    rules = DiagnosisRules(config, watching=launch.watch, shared_gpu=launch.share_gpu)
    for now_s, message in read_telemetry(run_dir):
        for output in rules.receive(now_s, message):
            if isinstance(output, Diagnosis):
                action = "restart" if output.failures else "report"
                event = verdict_event(output, rules.epoch, action, {})
                yield msgspec.structs.replace(event, monotonic_ns=round(now_s * 1e9))


def _changed(overrides: Sequence[str]) -> dict[str, Any]:
    for override in overrides:
        if not override.startswith("detection.") or "=" not in override:
            raise UsageError(
                f"'{override}' is not a setting of the rules: write detection.KEY=VALUE, as in "
                "detection.slow_ratio=1.1"
            )
    detection = resolve(overrides).detection if overrides else DetectionConfig()
    names = (override.partition("=")[0].removeprefix("detection.") for override in overrides)
    return {name: getattr(detection, name) for name in names}
