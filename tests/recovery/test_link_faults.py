"""Link faults on real TCP connections whose ends belong to stand-in nodes."""

import contextlib
import errno
import select
import socket
import subprocess
import time

import pytest

from ftrain.comms.errors import ConfigError
from ftrain.comms.host.process import start_ticks
from ftrain.configs.schema import FaultConfig, LaunchConfig
from ftrain.recovery.injection import links
from ftrain.recovery.injection.injector import check_host
from ftrain.recovery.injection.links import LinkRule, LinkShaper, check_link_control
from ftrain.recovery.injection.targets import TargetProcess
from ftrain.recovery.node_file import NodeFile, NodeRank

OUTSIDE = -1  # a process of no node, such as the coordinator


class Network:
    """Each end of a connection is held by a process of its node, and by the test."""

    def __init__(self, stack):
        self.stack, self.pids, self.shaper = stack, {}, LinkShaper()

    def connect(self, first, second):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
        for node, end in zip((first, second), ends, strict=True):
            self.stack.enter_context(end)
            holder = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[end.fileno()])
            self.pids.setdefault(node, []).append(self.stack.enter_context(holder).pid)
        return ends

    def apply(self, *rules):
        self.shaper.rules[:] = rules
        self.shaper.apply(
            {node: node_file(node, self.pids[node]) for node in self.pids if node >= 0}
        )


def node_file(node, pids):
    ranks = tuple(NodeRank(rank=0, pid=pid, telemetry_fd=-1) for pid in pids[1:])
    starts = {pid: start_ticks(pid) for pid in pids}
    return NodeFile(
        node=node, incarnation=1, epoch=1, agent_pid=pids[0], ranks=ranks, starts=starts
    )


@pytest.fixture
def network():
    try:
        check_link_control("cut_link", cut=True)
    except ConfigError as error:
        pytest.skip(str(error))
    with contextlib.ExitStack() as stack:
        yield Network(stack)


def arrived(receiver, timeout_s=30.0):
    return receiver.recv(100) if select.select([receiver], [], [], timeout_s)[0] else None


def rate(sock):
    return sock.getsockopt(socket.SOL_SOCKET, 47)  # SO_MAX_PACING_RATE; -1: no limit


@pytest.mark.parametrize(
    ("peer", "direction", "cut"),
    [
        (1, "send", {(0, 1)}),
        (1, "receive", {(1, 0)}),
        (2, "both", {(0, 2), (2, 0)}),
        (-1, "send", {(0, 1), (0, 2)}),
    ],
)
def test_a_cut_holds_back_the_data_of_its_links_and_loses_none(network, peer, direction, cut):
    flows = []
    for a, b in ((0, 1), (0, 2), (1, 2), (0, 0), (0, OUTSIDE)):
        ends = network.connect(a, b)
        flows += [((a, b), *ends), ((b, a), *ends[::-1])]
    network.apply(rule := LinkRule(node=0, peer=peer, direction=direction, cut=True))
    for _, sender, _ in flows:
        sender.sendall(b"data")
    assert all(arrived(receiver) == b"data" for link, _, receiver in flows if link not in cut)
    assert all(arrived(receiver, 0.03) is None for link, _, receiver in flows if link in cut)
    assert rule.connections == len(cut)
    network.apply()
    assert all(arrived(receiver) == b"data" for link, _, receiver in flows if link in cut)


def test_the_other_direction_of_a_cut_link_carries_more_than_a_window(network):
    zero, one = network.connect(0, 1)
    network.apply(LinkRule(node=0, peer=1, direction="send", cut=True))
    zero.sendall(b"held back")
    zero.settimeout(30)
    for _ in range(400):
        one.sendall(bytes(16384))
        left = 16384
        while left:
            left -= len(zero.recv(left))
    assert arrived(one, 0) is None


def test_a_slow_link_throttles_connections_that_open_later(network):
    early = network.connect(0, 1)
    slow = LinkRule(node=0, peer=1, direction="send", bytes_per_s=2_000_000)
    network.apply(slow)
    sender, receiver = network.connect(0, 1)
    network.apply(slow)
    began_s = time.monotonic()
    for _ in range(100):
        sender.sendall(bytes(10_000))
        receiver.recv(10_000, socket.MSG_WAITALL)
    assert time.monotonic() - began_s > 0.2
    assert [rate(end) for end in (*early, sender, receiver)] == [2_000_000, -1] * 2
    network.apply(slow, LinkRule(node=1, peer=-1, direction="receive", bytes_per_s=1000))
    assert rate(sender) == 1000
    network.apply(slow)
    assert rate(sender) == 2_000_000
    network.apply()
    assert rate(sender) == rate(early[0]) == -1


def test_link_faults_are_refused_where_they_cannot_work(monkeypatch, tmp_path):
    faults = [FaultConfig(kind="cut_link", at_step=1)]
    with pytest.raises(ConfigError, match="both ends of the link must belong to this launch"):
        check_host(faults, LaunchConfig(nnodes=2))

    def refuse(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(links, "_PTRACE_SCOPE", scope := tmp_path / "ptrace_scope")
    monkeypatch.setattr(TargetProcess, "duplicate", refuse)
    with pytest.raises(ConfigError, match=r"cut_link: can't change .*not permitted"):
        check_host(faults, LaunchConfig(local_nodes=2))
    scope.write_text("3\n")
    with pytest.raises(ConfigError, match="ptrace_scope is 3"):
        check_host(faults, LaunchConfig(local_nodes=2))
