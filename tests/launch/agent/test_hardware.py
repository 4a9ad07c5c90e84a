"""Findings about GPUs and InfiniBand ports: the rules, the agent's monitor and the reports."""

import asyncio
import threading
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.diagnosis_messages import TelemetryReport
from ftrain.comms.protocol.messages import (
    FailureKind,
    HardwareFinding,
    NodeReport,
    NodeState,
    RankFailure,
)
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.agent import hardware
from ftrain.launch.agent.hardware import HardwareMonitor, Source
from ftrain.launch.common.cluster.hardware import read_ports
from ftrain.launch.common.run_files.events import event_fields, parse_event
from ftrain.launch.coordinator.features.diagnosis import JobDiagnosis
from ftrain.launch.coordinator.features.hardware import JobHardware
from ftrain.launch.reporting.diagnosis import DiagnosisSummary, report_lines
from ftrain.launch.selftest import rdma
from ftrain.launch.selftest.hardware import describe_gpus, describe_ports
from ftrain.recovery.protocol.hardware import GpuState, gpus_of_job, numbered_as, still_lost
from ftrain.recovery.protocol.membership.node import Phase

HEALTHY = GpuState(recovery_action=0, ecc_errors=3, nvlinks=frozenset({0, 1}), clock_reasons=0)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"lost": True}, [("gpu_lost", True)]),
        *(({"recovery_action": n}, [("recovery_action", True)]) for n in (1, 2, 4, 6, 7)),
        *(({"recovery_action": n}, [("recovery_action", False)]) for n in (3, 5, 99)),
        ({"remap_pending": True}, [("row_remap", False)]),
        ({"remap_failed": True}, [("row_remap", False)]),
        ({"ecc_errors": 4}, [("ecc", False)]),
        ({"xids": (45, 79, 999)}, [("xid", False)] * 2),
        ({"nvlinks_down": frozenset({1})}, [("nvlink", False)]),
        ({"clock_reasons": 0x48}, [("throttling", False)]),
        pytest.param({"ecc_errors": 0}, [], id="counter reset"),
        pytest.param({"nvlinks_down": frozenset({2})}, [], id="link never active"),
        pytest.param({"clock_reasons": 0x117}, [], id="idle, power cap, clock settings"),
        pytest.param(dict.fromkeys(("recovery_action", "ecc_errors", "clock_reasons")), []),
    ],
)
def test_only_a_state_that_demands_a_reset_says_so(changes, found):
    now = replace(HEALTHY, **changes)
    findings = [*now.conditions("GPU 0", HEALTHY), *now.events("GPU 0", HEALTHY)]
    assert [(one.kind, one.needs_reset) for one in findings] == found


@pytest.mark.parametrize(
    ("visible", "observed", "used"),
    [
        (None, {}, "01"),
        ("3, 1,0", {}, "13"),
        ("GPU-c,GPU-aaaa", {}, "02"),
        ("", {}, ""),
        ("-1", {}, ""),
        ("2,7,1", {}, "2"),
        ("GPU-", {}, ""),
        ("MIG-aaaa", {}, ""),
        pytest.param(None, {0: False, 1: False, 2: True, 3: True}, "23", id="other GPUs"),
        pytest.param(None, dict.fromkeys(range(4), False), "", id="CPU job"),
        pytest.param(None, {0: True, 2: False, 3: False}, "01", id="lost before the sample"),
    ],
)
def test_only_the_gpus_of_the_ranks_count(visible, observed, used):
    gpus = {f"GPU {n}": GpuState(uuid=f"GPU-{letter * 4}") for n, letter in enumerate("abcd")}
    assert gpus_of_job(gpus, visible, 2, observed) == {f"GPU {n}" for n in used}


def test_a_gpu_that_the_driver_drops_is_lost_and_the_others_keep_their_numbers():
    a, b, c = (GpuState(uuid=name) for name in "abc")
    assert numbered_as([a, b, c], [a, c]) == [a, GpuState(lost=True), c]
    assert not any(gpu.lost for gpu in numbered_as([a, b, c], [a, GpuState()]))
    lost = GpuState(lost=True)
    assert numbered_as([a, b, c], [a, lost]) == [a, lost, lost]


def test_a_lost_gpu_stays_lost_until_it_answers():
    a, b = (GpuState(uuid=name) for name in "ab")
    lost, silent = GpuState(lost=True), GpuState()
    assert still_lost([a, lost], [silent, silent]) == [silent, lost]
    assert still_lost([a, lost], [a, b]) == [a, b]


def set_port(root, device, state, downed=None):
    """As the kernel's sysfs-class-infiniband documents it."""
    port = root / device / "ports" / "1"
    (port / "counters").mkdir(parents=True, exist_ok=True)
    (port / "state").write_text(f"{state}\n")
    if downed is not None:
        (port / "counters" / "link_downed").write_text(f"{downed}\n")


def test_a_port_is_usable_only_if_its_device_can_be_opened(tmp_path):
    for number, state in enumerate(("4: ACTIVE", "4: ACTIVE", "1: DOWN")):
        set_port(tmp_path, f"mlx5_{number}", state)
        (verbs := tmp_path / f"sys/class/infiniband_verbs/uverbs{2 - number}").mkdir(parents=True)
        (verbs / "ibdev").write_text(f"mlx5_{number}\n")
    (tmp_path / "dev/infiniband").mkdir(parents=True)
    for usable in (0, 1):
        (tmp_path / f"dev/infiniband/uverbs{usable}").touch()
        text, warnings = describe_ports(read_ports(tmp_path), rdma.openable_devices(tmp_path))
        assert text == f"2 of 3 InfiniBand ports active, {usable} usable"
        assert ["NCCL would use TCP" in one for one in warnings] == [True] * (not usable)
    assert describe_ports({}, set()) == ("", [])


@pytest.mark.parametrize(
    ("limit", "capabilities", "uid_map", "warns"),
    [
        (65536, "a80425fb", "0 0 4294967295", True),
        (65536, "a80465fb", "0 0 4294967295", False),
        (65536, "a80465fb", "0 1000 1", True),
        (-1, "0", "0 0 4294967295", False),
    ],
)
def test_rdma_needs_locked_memory(tmp_path, monkeypatch, limit, capabilities, uid_map, warns):
    (own := tmp_path / "proc/self").mkdir(parents=True)
    (own / "status").write_text(f"CapPrm:\tffffffff\nCapEff:\t{capabilities:0>16}\n")
    (own / "uid_map").write_text(uid_map)
    monkeypatch.setattr(rdma.resource, "getrlimit", lambda _: (limit, limit))
    library, *others = rdma.process_warnings(tmp_path, library="libmissing.so.1")
    assert "install rdma-core" in library
    assert ["IPC_LOCK" in one for one in others] == [True] * warns


class Node:
    """A monitor of two GPUs, of which the job uses the first, and of the ports under ``root``."""

    def __init__(self, root):
        self.gpus, self.answers = {"GPU 0": HEALTHY, "GPU 1": HEALTHY}, threading.Event()
        self.answers.set()
        self.findings, self.reads, self.open = [], 0, False
        self.sources = (
            Source("the NVIDIA driver", self.read, lambda: setattr(self, "open", False)),
            Source("the InfiniBand driver", lambda: read_ports(root)),
        )
        self.monitor = HardwareMonitor(*self.sources, 1, {0: True, 1: False}, self.report)

    def read(self):
        self.answers.wait()
        self.reads, self.open = self.reads + 1, True
        return dict(self.gpus)

    def report(self, findings):
        self.findings = [str(one) for one in findings]

    async def enter(self, phase, stalled=False):
        self.monitor.follow(phase, stalled)
        for source in self.sources[not self.answers.is_set() :]:
            assert source._thread.flush(60)
        await asyncio.sleep(0)
        return self.findings

    def run(self, scenario):
        try:
            asyncio.run(scenario())
        finally:
            self.answers.set()
            for source in self.sources:
                source._thread.close(60)


def test_events_last_until_new_ranks_train_and_conditions_until_they_end(tmp_path):
    node = Node(tmp_path)
    set_port(tmp_path, "mlx5_0", "4: ACTIVE", downed=2)
    set_port(tmp_path, "mlx5_1", "4: ACTIVE", downed="N/A (no PMA)")
    set_port(tmp_path, "mlx5_2", "1: DOWN")
    (tmp_path / "mlx5_3/ports/1/state").mkdir(parents=True)  # can't be read
    assert describe_ports(read_ports(tmp_path)) == ("2 of 4 InfiniBand ports active", [])
    assert read_ports(tmp_path / "missing") == {}

    async def scenario():
        assert (await node.enter(Phase.IDLE), node.open) == ([], False)
        assert (await node.enter(Phase.RUNNING), node.open) == ([], True)
        set_port(tmp_path, "mlx5_0", "4: ACTIVE", downed=3)
        set_port(tmp_path, "mlx5_1", "1: DOWN")
        node.gpus = {"GPU 0": replace(HEALTHY, xids=(94,)), "GPU 1": GpuState(lost=True)}
        down = "port mlx5_1:1 is DOWN, and was ACTIVE"
        found = [
            "GPU 0 had Xid 94 (contained memory error)",
            down,
            "port mlx5_0:1 had a link failure",
        ]
        assert await node.enter(Phase.RUNNING, stalled=True) == found
        node.gpus["GPU 0"] = HEALTHY
        assert (await node.enter(Phase.STOPPED), node.open) == (found, False)
        assert await node.enter(Phase.RUNNING) == [down]

    node.run(scenario)


def test_a_hanging_query_is_a_finding_and_hides_no_port(tmp_path, monkeypatch):
    node = Node(tmp_path)
    set_port(tmp_path, "mlx5_0", "4: ACTIVE")

    async def scenario():
        node.answers.clear()
        for phase in (Phase.IDLE, Phase.FORKING, Phase.RUNNING, Phase.FINISHING):
            assert await node.enter(phase) == []
        set_port(tmp_path, "mlx5_0", "2: INIT")
        monkeypatch.setattr(hardware, "_NO_ANSWER_S", 0)
        port = "port mlx5_0:1 is INIT, and was ACTIVE"
        assert await node.enter(Phase.STOPPED) == ["the NVIDIA driver does not answer", port]
        node.answers.set()
        assert await node.enter(Phase.STOPPED) == [port]
        assert node.reads <= 2

    node.run(scenario)


def test_findings_are_logged_at_each_change_shown_once_and_kept_for_their_incident():
    hot = HardwareFinding("throttling", "GPU 0", "is throttled (temperature)")
    xid = HardwareFinding("xid", "GPU 1", "had Xid 94")
    summary, shown = DiagnosisSummary(), []

    def coordinator():
        def log(event):
            summary.add(parse_event(event_fields(event)))

        return JobHardware(summary.hardware, log, lambda notice, node: shown.append(notice.text))

    def hear(node, *findings, in_incident=False):
        report = NodeReport(node, 1, 1, 1, NodeState.RUNNING, 2, "", "", hardware=findings)
        job.hear(report, in_incident=in_incident)

    job = coordinator()
    for findings in ([hot], [], [hot], [hot]):
        hear(0, *findings)
    job = coordinator()
    hear(0, hot)
    hear(1, xid)
    lines = ("node 0: GPU 0 is throttled (temperature)", "node 1: GPU 1 had Xid 94")
    assert (job.of_nodes([1]), job.of_nodes([])) == (lines[1:], lines)
    hear(1, in_incident=True)  # its ranks train again before the others do
    assert (job.close_incident(), job.close_incident()) == (lines, lines[:1])
    assert tuple(shown) == lines
    assert list(report_lines(summary)) == [
        f"hardware: {lines[0]} (2 times)",
        f"hardware: {lines[1]}",
    ]


def test_a_verdict_has_the_findings_of_its_suspects_node(tmp_path):
    job = SimpleNamespace(run_dir=tmp_path, config=FtrainConfig())
    found = {n: (HardwareFinding("xid", f"GPU {n}", "had Xid 119"),) for n in (0, 1)}
    stopped = RankFailure(1, FailureKind.STOPPED, "it is stopped", 1)

    async def verdict():
        logged = asyncio.Queue()
        diagnosis = JobDiagnosis(
            job,
            send=lambda *_: None,
            log=logged.put_nowait,
            show=lambda _: None,
            swap=lambda *_: "no spare",
            hardware=JobHardware(found, None, None).of_nodes,
        )
        with closing(diagnosis):
            for node, findings in enumerate([(), (stopped,)]):
                place = {"node": node, "first_rank": node, "local_world": 1, "world_size": 2}
                diagnosis.receive(TelemetryReport(epoch=1, step_s=1, findings=findings, **place))
            return await asyncio.wait_for(logged.get(), 60)

    event = asyncio.run(verdict())
    assert event.evidence["hardware"] == ("node 1: GPU 1 had Xid 119",)
    assert event.text.endswith("it is stopped. Hardware: node 1: GPU 1 had Xid 119")


def test_the_selftest_says_what_it_could_not_read():
    gpus = {"GPU 0": replace(HEALTHY, nvlinks_down=frozenset({2})), "GPU 1": GpuState(lost=True)}
    text, warnings = describe_gpus(gpus)
    assert text == (
        "NVML read for GPU 0, GPU 1 (not available: recovery action, ECC, clocks);"
        " 2 of 3 NVLinks active"
    )
    assert warnings == [
        "GPU 1 has fallen off the bus",
        "GPU 0 has had uncorrectable ECC errors (3) since the driver was loaded",
    ]
