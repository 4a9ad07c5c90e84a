"""What the control plane sends and keeps does not grow with the square of a job's size."""

import random
import resource
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from ftrain.comms import wire
from ftrain.comms.environment import CONTEXT_VARIABLE, RankContext, encode_context, rank_environment
from ftrain.comms.errors import UsageError
from ftrain.comms.protocol.messages import (
    Directive,
    Formation,
    NodePlace,
    Order,
    RankFailure,
    RestorePlan,
    VersionId,
)
from ftrain.comms.protocol.pacing import report_interval_s
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.validation.size_limits import NODES_MAX, require_supported_size
from ftrain.launch.coordinator.agent_channels import AgentChannels
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.records import OpenIncident
from ftrain.recovery.protocol.membership.roster import Trouble


def formation(nodes):
    draw = random.Random(0).randrange
    hosts = [f"10.{draw(256)}.{draw(256)}.{draw(256)}" for _ in range(nodes)]
    places = tuple(
        NodePlace(n, 2**60 + draw(10**12), 8 * n, 8, host, f"{host}:{draw(32768, 61000)}")
        for n, host in enumerate(hosts)
    )
    plan = RestorePlan("memory", VersionId(1, 5), sources=tuple(range(nodes)))
    return Formation(2, places, hosts[0], 29500, plan, 1)


def test_a_rank_of_the_largest_job_can_start_a_program():
    context = RankContext(
        job_id="run",
        epoch=2,
        incarnation=1,
        node=0,
        formation=formation(NODES_MAX),
        config=FtrainConfig(),
        run_dir="/run",
        smp_socket="",
        telemetry_fd=-1,
        secret="ab",
        start_ns=0,
    )
    variables = {CONTEXT_VARIABLE: encode_context(context)}
    subprocess.run([sys.executable, "-S", "-c", ""], env=variables, check=True)
    assert rank_environment(variables).context == context


def test_a_job_beyond_the_limits_is_refused(monkeypatch):
    limits, real = {resource.RLIMIT_NOFILE: (1024, 4096)}, resource.getrlimit
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits.get(kind) or real(kind))
    require_supported_size(LaunchConfig(nnodes=256, nproc_per_node=8))
    with pytest.raises(UsageError, match=r"needs 8448 open files.*allows 4096.*ulimit"):
        require_supported_size(LaunchConfig(nnodes=1024, nproc_per_node=8))
    with pytest.raises(UsageError, match=r"2049 nodes .* more than one job can have"):
        require_supported_size(LaunchConfig(nnodes=NODES_MAX, spares=1))


def test_an_incident_keeps_its_cause_and_stays_small_when_every_rank_fails():
    lost = [RankFailure(r, "exception", f"Broken pipe {r}", r, "x" * 2000) for r in range(8191)]
    killed = RankFailure(8191, "signal", "SIGKILL", 10**6)
    places = formation(1024).places
    incident = OpenIncident(1, 5).joined(Trouble(tuple(lost)), places)
    incident = incident.joined(Trouble((*lost, killed)), places)
    assert incident.cause == "rank 8191 (node 1023) died: SIGKILL"
    assert len(msgspec.json.encode(incident)) < 100_000


def test_a_large_jobs_node_reports_progress_rarely_and_a_failure_at_once():
    quiet_ticks = round(report_interval_s(1024, lease_s=5) / 0.1)
    node = NodeMember(node=0, incarnation=1, local_world=8, host="h", quiet_ticks=quiet_ticks)
    place = NodePlace(0, 1, 0, 8, "h", "")
    node.receive(Directive(2, Order.RUN, replace(formation(1), places=(place,))))
    node.ready()
    reports = 0
    for step in range(100):
        node.progress(step, step, step, None, 0.0, 0.1)
        node.tick()
        reports += len(node.ready().messages)
    assert reports == 10
    node.rank_failed(2, RankFailure(0, "signal", "SIGKILL", 1))
    assert node.ready().messages


def test_a_directive_is_sent_once_on_each_connection():
    sent, agents = [], AgentChannels()
    channel = SimpleNamespace(peer=SimpleNamespace(node=0), post_encoded=sent.append)
    run, stop = Directive(2, Order.RUN, formation(4)), Directive(2, Order.STOP)
    with agents.connected(channel):
        for directive in (run, run, stop, stop):
            agents.send(0, directive)
    agents.send(0, run)
    with agents.connected(channel):
        agents.send(0, stop)
    assert list(map(wire.decode, sent)) == [run, stop, stop]


def test_a_watched_node_gets_a_short_heartbeat_in_place_of_each_repeat():
    sent, short = [], []
    agents = AgentChannels(heartbeats=True)
    channel = SimpleNamespace(
        peer=SimpleNamespace(node=0), post_encoded=sent.append, post=short.append
    )
    run = Directive(2, Order.RUN, formation(4))
    with agents.connected(channel):
        for _ in range(3):
            agents.send(0, run)
    assert list(map(wire.decode, sent)) == [run]
    assert short == [Directive(2, Order.WAIT)] * 2
