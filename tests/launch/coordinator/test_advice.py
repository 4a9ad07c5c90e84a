"""Which checkpoint interval the coordinator uses, and which it proposes."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

from ftrain.comms.protocol.messages import NodeReport, NodeState, ProtectionCost, VersionId
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.common.run_files.events import WrittenData, WrittenEvent, parse_event
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval, interval_advice
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.exporter.collector import _protection_samples
from ftrain.launch.reporting.status import protection_status
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.failure_history import Failures


def advice(config, cost_s, failures=0, mtbf_s=0.0):
    """What the coordinator of a run with that history announces; "" if nothing."""
    history = SimpleNamespace(failures=Failures(count=failures), observed_mtbf_s=lambda _: mtbf_s)
    events = [WrittenEvent(data=WrittenData(cost_s))] if cost_s else []
    summary, told = RunSummary.of(events), []
    interval = JobInterval(config, summary.enter_launch("a", 0), told.append)
    interval._job = SimpleNamespace(
        spec=SimpleNamespace(config=FtrainConfig()),
        log=SimpleNamespace(run_summary=summary),
        features={JobFailureRate: SimpleNamespace(history=history)},
        machine=SimpleNamespace(members=[0]),
    )
    interval.give_advice()
    return "".join(notice.text for notice in told)


def test_the_interval_is_proposed_from_a_given_mtbf() -> None:
    said = advice(CheckpointConfig(mtbf_s=3600.0), cost_s=0.5)
    assert "checkpoint.every_s=60 would lose 1.7%" in said
    assert "300 loses 4.3%" in said


def test_the_interval_is_proposed_from_what_broke() -> None:
    said = advice(CheckpointConfig(), cost_s=0.5, failures=4, mtbf_s=3600.0)
    assert "every 3600 s (4 failures)" in said


def test_nothing_is_said_without_knowledge_or_gain() -> None:
    known = {"cost_s": 0.5, "failures": 4, "mtbf_s": 3600.0}
    assert advice(CheckpointConfig(), **known | {"failures": 2}) == ""
    assert advice(CheckpointConfig(mtbf_s=3600.0), cost_s=0.0) == ""
    assert advice(CheckpointConfig(durable_every_s=60.0), **known) == ""
    assert advice(CheckpointConfig(durable_every_steps=10), **known) == ""
    assert advice(CheckpointConfig(enabled=False), **known) == ""
    assert advice(CheckpointConfig(), cost_s=0.01, failures=3, mtbf_s=4.0) == ""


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
    assert "1680 loses" in interval_advice(CheckpointConfig(mtbf_s=3600.0), 1680, 0.5, 0.0, "")
    only_for_checkpoints = replace(training, protection=ProtectionCost())
    assert after_checkpoint(only_for_checkpoints, 420) == 300
