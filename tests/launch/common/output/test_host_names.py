"""Host names in messages, and the coordinator's reports of nodes and spares."""

import math
from types import SimpleNamespace

import pytest

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import FailureKind, JoinRequest, Notice, RankFailure
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.output.console import Console
from ftrain.launch.common.output.host_names import with_hosts
from ftrain.launch.common.run_files.events import parse_event
from ftrain.launch.common.validation.joining import HostDetails
from ftrain.launch.coordinator.features.node_changes import NodeChanges
from ftrain.launch.coordinator.nodes import HostNames
from ftrain.launch.exporter.collector import _launch_samples
from ftrain.launch.reporting.diagnosis import report_lines
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.supervisor.notifying import end_reason
from ftrain.recovery.protocol.membership.transitions import Phase

HOSTS = {0: "a", 1: "gpu-node-1.example", 2: "c"}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("node 2 takes the place of node 0", "node 2 (c) takes the place of node 0 (a)"),
        ("rank 4 (node 2), rank 5 (node 2) died", "rank 4 (node 2 on c), rank 5 (node 2) died"),
        ("between nodes 0 and 2.", "between nodes 0 (a) and 2 (c)."),
        ("node 2: nodes 0 and 2", "node 2 (c): nodes 0 (a) and 2 (c)"),
        ("nodes 0, 2, 7", "nodes 0 (a), 2 (c), 7"),
        ("Node 1: x", "Node 1 (gpu-node-1.example): x"),
        ("node 0:\nValueError: node 2", "node 0 (a):\nValueError: node 2"),
        ("--nproc-per-node 2 --nnodes 2, NUMA node 0, of this node 2 GB, node 2.5, node 20", None),
    ],
)
def test_each_node_is_named_once(text, named):
    assert with_hosts(text, HOSTS) == (named or text)
    assert with_hosts(named or text, HOSTS) == (named or text)


class Coordinator:
    def __init__(self, address="10.0.0.1", formation=None):
        launch = LaunchConfig(nnodes=2, spares=2, host=address)
        fields = dict.fromkeys(("run_id", "secret", "run_dir", "script_digest", "coordinator"), "")
        job = JobSpec(**fields, config=FtrainConfig(launch=launch), argv=(), module=0, front_pid=1)
        self.summary, self.said, self.lost = RunSummary().enter_launch("1", 0.0), [], set()
        self.machine = SimpleNamespace(
            hard=SimpleNamespace(formation=formation),
            phase=Phase.RUNNING,
            has_trial=False,
            reports=[SimpleNamespace(node=node) for node in range(4)],
            absence=lambda node: "was lost: it is silent" * (node in self.lost),
        )
        self.names = HostNames(job, self.summary)
        self.changes = NodeChanges(job, self.machine, self.names, self.summary, self.announce)
        for node in (1, 2, 3):
            assert not self.join(node, f"gpu{node}")

    def join(self, node, host, *others):
        request = HostDetails(dict([(node, host), *others])).added_to(JoinRequest(node, ()))
        return self.names.joined(node, HostDetails.of(request).names, member=node < 2)

    def announce(self, notice):
        notice = self.names.name_notice(notice)
        self.summary.add(
            parse_event({"kind": notice.kind, "text": notice.text, "data": notice.data})
        )
        self.said += filter(None, [notice.text])

    def look(self, spares, lost=(), now_s=math.inf):
        self.machine.spares, self.lost, self.said = spares, set(lost), []
        self.changes.look(now_s)
        return self.said


def test_a_job_on_one_host_names_none():
    assert Coordinator("127.0.0.1").names.name("node 1 was lost") == "node 1 was lost"


def test_the_scripts_error_message_is_not_changed():
    names, cause = Coordinator().names, "ValueError: node 2 has no edges"
    names.hear(SimpleNamespace(failures=[RankFailure(1, FailureKind.EXCEPTION, cause, 0)]))
    assert (
        names.name(f"rank 1 (node 1) raised {cause}") == f"rank 1 (node 1 on gpu1) raised {cause}"
    )


def test_a_loss_is_not_blamed_on_the_host_that_replaces_the_lost_one():
    job = Coordinator()
    assert "now runs on new, in place of gpu1" in job.join(1, "new", (2, "outdated"))
    assert job.names.name("node 1: step 3 of lost node 1, from node 2") == (
        "node 1 (new): step 3 of lost node 1 (gpu1), from node 2 (gpu2)"
    )
    cause = job.names.close_incident("rank 1 (node 1) died")
    assert job.names.name(cause) == "rank 1 (node 1 on gpu1) died"
    assert job.names.name("node 1 was lost") == "node 1 (new) was lost"


def test_a_report_keeps_the_host_that_was_quarantined():
    job = Coordinator()
    job.look([])
    job.announce(Notice("quarantine", "", {"node": 1, "cause": "it failed"}))
    job.join(1, "new")
    job.look([])
    found = list(report_lines(job.summary.account.diagnosis))
    assert found == ["node 1 (gpu1) was quarantined: it failed"]


def test_lost_used_and_returning_spares_are_reported_once():
    job = Coordinator()
    assert job.look([]) == job.look([2]) == job.look([2, 3]) == []
    assert job.look([2], lost=[3]) == ["spare node 3 (gpu3) was lost: it is silent; 1 spare left"]
    assert job.look([2], lost=[3]) == []
    job.machine.has_trial = True  # the replaced node may yet become a spare
    assert job.look([], lost=[3]) == []
    job.machine.has_trial = False
    (used,) = job.look([], lost=[1, 3])
    assert used.startswith("no spare is left")
    assert job.summary.lost_nodes == (1, 3)
    samples = list(_launch_samples(job.summary, 1.0))
    assert ("spares", {}, 0) in samples
    assert ("node_info", {"node": "1", "host": "gpu1"}, 1) in samples
    assert job.look([1], lost=[3]) == ["the job has a spare again: node 1 (gpu1)"]
    job.machine.phase = Phase.PAUSING  # a stop ends the spares too
    assert job.look([], lost=[1, 3]) == []


def test_a_new_coordinator_gives_the_spares_a_lease_to_report():
    job = Coordinator(formation=object())
    assert job.look([], now_s=0.0) == []
    assert job.look([])[0].startswith("no spare is left")


def test_the_summary_is_not_taken_for_the_reason_of_the_end():
    console = Console(progress_piped_every_s=1.0)
    console.notice(Notice("info", "ftrain: step 9 is checkpointed", {}))
    console.notice(Notice("summary", "summary", {"rows": {"steps": 9}}))
    assert end_reason(0, console.newest, alone=False) == "ftrain: step 9 is checkpointed"
