"""The rules for slow links, on made-up counters, and how the kernel's are read."""

import math
import socket

import pytest
from launching import wait_for

from ftrain.comms.fleet.link_reporter import LinkReporter
from ftrain.comms.fleet.protocol.messages import LinkCounters, Member, View
from ftrain.comms.fleet.protocol.plausible import fault_of_counters
from ftrain.comms.fleet.protocol.slow_links import SlowLinks
from ftrain.comms.fleet.ring.counters import LinkTraffic, TcpState
from ftrain.comms.fleet.ring.lanes import _busy_s, _Sending, read_tcp_state
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.handshake import Identity
from ftrain.launch.common.run_files.events import VerdictEvent, read_log, write_fleet_notice


def notices(intervals, order=(2, 0, 1), width=1):
    """``intervals``: for each two seconds, how long each peer's link was busy with 10 MB."""
    view, rules = View(7, tuple(Member(number, 1) for number in order)), SlowLinks(width)
    found = []
    for count in range(len(intervals) + 1):
        for peer in range(len(intervals[0])):
            busy_s = sum(interval[peer] for interval in intervals[:count])
            clock_s = 1000.0 * peer + 2 * count
            rules.receive(view, peer, LinkCounters(6, 10**9, 99.0, clock_s))  # of an older ring
            for _ in range(2):
                rules.receive(view, peer, LinkCounters(7, count * 10**7, busy_s, clock_s))
        found += rules.notices(view)
    return found


def test_a_slow_link_is_named_once_and_so_is_its_recovery():
    slow, between, fast = [(0.1, 1.0, 0.1)], [(0.1, 0.3, 0.1)], [(0.1, 0.1, 0.1)]
    verdict, recovered = notices(slow * 5 + between * 4 + slow * 4 + fast * 5)
    assert (verdict.kind, verdict.data["links"]) == ("verdict", [[1, 2]])
    assert verdict.text == (
        "the link from replica group 1 to 2 is 10.0× slower than the ring's other links"
        " (10.00 against 100.00 MB/s) and busy 50% of the time"
    )
    assert recovered.text == "the link from replica group 1 to 2 is no longer slow"


def test_the_notice_is_a_verdict_event_in_the_fleets_log(tmp_path):
    log = EventLog(tmp_path / "events.jsonl", 1 << 20)
    write_fleet_notice(log, *notices([(0.1, 1.0, 0.1)] * 3))
    log.close()
    (event,) = read_log(tmp_path / "events.jsonl")
    assert isinstance(event, VerdictEvent)
    assert (event.syndrome, event.location) == ("communication_slow", "link")
    assert (event.links, event.evidence["bytes_per_s"]) == (((1, 2),), 1e7)


@pytest.mark.parametrize(
    ("busy_s", "options", "links"),
    [
        ((1, 0.1), {"order": (0, 1)}, [[0, 1]]),
        ((0.6, 1, 0), {}, [[1, 2]]),  # 1 is slow to send, also its acknowledgements
        ((1, 0.6, 0), {}, [[0, 1], [1, 2]]),
        ((0.1, 0.1, 1, 1, 0.1, 0.1), {"width": 2}, [[1, 2]]),
    ],
)
def test_which_links_are_named(busy_s, options, links):
    assert [notice.data["links"][0] for notice in notices([busy_s] * 4, **options)] == links


@pytest.mark.parametrize(
    "intervals",
    [
        [(1.5, 1.5, 1.5)] * 9,
        [(0.4, 1.5, 0.5)] * 9,
        [(0.001, 0.2, 0.001)] * 9,
        [(0.1, 2, 0.1), (0.1, 2, 0.1), (0.1, 0.1, 0.1)] * 3,
        [(2,)] * 9,
    ],
    ids=["all equal", "not clearly", "mostly idle", "short bursts", "nothing to compare with"],
)
def test_no_verdict(intervals):
    assert not notices(intervals)


@pytest.mark.parametrize("value", [-1, math.nan, math.inf])
def test_invalid_counters_are_refused(value):
    assert fault_of_counters(LinkCounters(1, 0, value, 0.0))
    assert not fault_of_counters(LinkCounters(1, 0, 0.0, 0.0))


def test_a_header_that_waits_for_a_delayed_acknowledgement_does_not_make_a_link_busy():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as late,
    ):
        state = TcpState()

        def read():
            read_tcp_state([sender], state)
            return state.readings[0]

        while read().busy_us < 30_000:
            late.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            sender.send(bytes(52))
            wait_for(lambda: not read().unacked)
    assert state.busy_s == 0


@pytest.mark.parametrize(
    ("acks", "window", "busy_s"),
    [(1, 28_345_344, 0), (19, 28_345_344, 0.052), (1, 29_450_240, 0.052)],
    ids=["the receiver is stopped", "it waits for a whole chunk", "it reads"],
)
def test_a_receiver_that_does_not_read_does_not_make_a_link_busy(acks, window, busy_s):
    before = _Sending(1, 0, 0, 830, 0, 0, 0, 0, snd_wnd=29_450_240)
    now = before._replace(bytes_acked=1_201_840, segs_in=acks, busy_us=52_000, snd_wnd=window)
    assert _busy_s(before, now) == busy_s


def test_only_tcp_links_that_carry_data_are_reported():
    reporter, links = LinkReporter(2.0), LinkTraffic(*[Identity("run", "rank", 1, 1)] * 2)
    assert not reporter.due(1, links, 0.0)
    links.tcp.connections = 1
    assert reporter.due(1, links, 0.0)
    assert not reporter.due(1, links, 5.0)
    links.sent.add(1 << 20)
    assert reporter.due(1, links, 6.0) == LinkCounters(1, 1 << 20, 0.0, 6.0)
    links.sent.add(1 << 20)
    assert not reporter.due(1, links, 7.0)
