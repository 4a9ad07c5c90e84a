"""Which checkpoint interval the coordinator uses, and which it proposes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ftrain._compat.interval_advice import History, advise
from ftrain.comms.protocol.messages import NodeReport, NodeState, ProtectionCost, VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.run_files.events import WrittenData, parse_event
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.exporter.collector import _protection_samples
from ftrain.launch.reporting.status import protection_status
from ftrain.launch.reporting.summary import RunSummary


def event(kind: str, wall_s: float, launch: str = "a", **fields: Any) -> dict[str, Any]:
    return {"kind": kind, "wall_s": wall_s, "launch": launch, **fields}


def test_history_is_read_over_launches_without_the_time_between_them() -> None:
    events = [
        event("launch", 100),
        event("written", 150, data={"cost_s": 0.7}),
        event("incident", 160),
        event("launch", 5000, "b"),
        event("incident", 5040, "b"),
        event("written", 5050, "b", data={"cost_s": 0.5}),
    ]
    assert History.read(events) == History(cost_s=0.5, incidents=2, elapsed_s=110.0)
    assert History.read([]) == History()


def test_the_interval_is_proposed_from_a_given_mtbf() -> None:
    said = advise(CheckpointConfig(mtbf_s=3600.0), History(cost_s=0.5))
    assert "checkpoint.every_s=60 would lose 1.7%" in said
    assert "300 loses 4.3%" in said


def test_the_interval_is_proposed_from_what_broke() -> None:
    said = advise(CheckpointConfig(), History(cost_s=0.5, incidents=4, elapsed_s=14_400.0))
    assert "every 3600 s (4 incidents)" in said


def test_nothing_is_said_without_knowledge_or_gain() -> None:
    known = History(cost_s=0.5, incidents=4, elapsed_s=14_400.0)
    assert advise(CheckpointConfig(), History(cost_s=0.5, incidents=2, elapsed_s=100.0)) == ""
    assert advise(CheckpointConfig(mtbf_s=3600.0), History()) == ""
    assert advise(CheckpointConfig(durable_every_s=60.0), known) == ""
    assert advise(CheckpointConfig(durable_every_steps=10), known) == ""
    assert advise(CheckpointConfig(enabled=False), known) == ""
    often = History(cost_s=0.01, incidents=3, elapsed_s=12.0)
    assert advise(CheckpointConfig(), often) == ""


def test_the_interval_follows_the_slowest_node_and_status_and_a_new_coordinator_agree() -> None:
    summary, told = RunSummary(), []
    launch = summary.enter_launch("a", 0)
    training = NodeReport(0, 1, 1, 1, NodeState.RUNNING, 1, "", "")
    training = replace(training, protection=ProtectionCost(snapshot_steps=5))

    def announce(notice):
        summary.add(parse_event({"kind": notice.kind, "data": notice.data}))
        told.append(notice.text)

    def after_checkpoint(report, *nodes_s):
        interval = JobInterval(CheckpointConfig(), launch, announce)
        interval.hear(WrittenData(0, 0, VersionId(1, 5), seconds=800))  # a failed attempt
        for node, seconds in enumerate(nodes_s):
            interval.hear(WrittenData(0, node, VersionId(1, 7), seconds=seconds))
        interval.published(VersionId(1, 7), [report])
        return interval.current.every_s

    assert after_checkpoint(replace(training, state=NodeState.DONE), 420) == 300
    assert protection_status([], summary).lines() == told == []
    assert after_checkpoint(training, 10, 420, 30) == after_checkpoint(training, 400) == 1680
    (text,) = told
    assert "every 1680 s (the last one took 420 s): set checkpoint.every_s" in text
    status = protection_status([], summary)
    assert status.lines() == ["checkpoints every 28.0 min, following their write time"]
    assert list(_protection_samples(status)) == [("copy_interval_seconds", {"level": "disk"}, 1680)]
    assert "1680 loses" in advise(CheckpointConfig(mtbf_s=3600.0), History(cost_s=0.5), 1680)
    only_for_checkpoints = replace(training, protection=ProtectionCost())
    assert after_checkpoint(only_for_checkpoints, 420) == 300
