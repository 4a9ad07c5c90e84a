"""A link of several connections: one that ends or stands still does not end or stop a ring."""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
import torch
from networks import benchmark
from test_collectives import memory

from ftrain.comms.errors import PeerLostError, RemoteProtocolError, UsageError
from ftrain.comms.fleet.protocol.ring.chunk_frames import FrameKind, Head
from ftrain.comms.fleet.protocol.ring.piece_frames import (
    PIECE_HEADER_BYTES,
    PieceHead,
    PieceReceiver,
    PieceSender,
)
from ftrain.comms.fleet.protocol.ring.ring import Kind, OpId
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.quantise import Quantisation
from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
from ftrain.comms.fleet.ring.ring import Ring
from ftrain.comms.fleet.ring.striped_lane import StripedOut
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.protocol.handshake import Identity

SETTINGS = RingSettings(chunk_bytes=100_000, connections=4, share_memory=False)
SUM = Arithmetic(Reduction.SUM, torch.float32)


@contextmanager
def ring_of(*settings: RingSettings) -> Iterator[list[Ring]]:
    """So many ranks on loopback."""
    ranks = len(settings)
    meetings = [RingRendezvous(Identity("run", "rank", n, 7), bytes(32)) for n in range(ranks)]
    places = [meeting.place for meeting in meetings]
    with ThreadPoolExecutor(ranks) as pool:
        joins = [
            pool.submit(m.join, 1, places, s, timeout_s=5)
            for m, s in zip(meetings, settings, strict=True)
        ]
        rings = [join.result() for join in joins]
        try:
            yield rings
        finally:
            for one in (*rings, *meetings):
                one.close()


def add_up(rings: list[Ring], count: int = 300_000) -> None:
    ranks = len(rings)
    tensors = [torch.arange(count, dtype=torch.float32) + rank for rank in range(ranks)]
    parts = [memory(tensor) for tensor in tensors]
    works = [Work(Kind.ALL_REDUCE, count, 4, part, part, SUM) for part in parts]
    for handle in [ring.begin(work) for ring, work in zip(rings, works, strict=True)]:
        handle.wait(10)
    expected = ranks * torch.arange(count, dtype=torch.float32) + sum(range(ranks))
    assert all(torch.equal(tensor, expected) for tensor in tensors)


@pytest.mark.slow
def test_a_path_that_is_cut_stops_nobody() -> None:
    with benchmark("wan_net") as wan, ExitStack() as undo:
        good, cut = wan.Quality(rate_mbit=200, delay_ms=2), wan.Quality(loss=1)
        net = undo.enter_context(wan.Wan(2, good, paths=2))

        def host(rank: int) -> ThreadPoolExecutor:
            """A thread on another host than the other's."""
            name = net.namespace(rank)
            return undo.enter_context(
                ThreadPoolExecutor(1, initializer=wan.enter, initargs=(name,))
            )

        def meet(rank: int) -> RingRendezvous:
            hosts = [net.address(rank, path) for path in range(2)]
            return RingRendezvous(
                Identity("run", "rank", rank, 7), bytes(32), hosts[0], ways=hosts[1:]
            )

        hosts = [host(rank) for rank in range(2)]
        meetings = [hosts[rank].submit(meet, rank).result() for rank in range(2)]
        places = [meeting.place for meeting in meetings]
        joins = [
            at.submit(meeting.join, 1, places, SETTINGS, timeout_s=5)
            for at, meeting in zip(hosts, meetings, strict=True)
        ]
        rings = [join.result() for join in joins]
        for one in (*meetings, *rings):
            undo.callback(one.close)
        for path in range(2):
            add_up(rings)
            net.change(cut, path=path)
            for _ in range(3):
                add_up(rings)
            net.change(good)


def test_connections_that_end_take_nothing_along_but_the_last() -> None:
    with ring_of(SETTINGS, SETTINGS) as rings:
        lane = rings[0]._out
        assert isinstance(lane, StripedOut)
        for connection in lane._connections[:-1]:
            connection.sock.shutdown(socket.SHUT_RDWR)
            add_up(rings)
        lane._connections[-1].sock.shutdown(socket.SHUT_RDWR)
        with pytest.raises(PeerLostError):
            add_up(rings)


def test_what_a_connection_carried_when_it_was_reset_comes_by_another() -> None:
    """However short before the sender looked at what had arrived."""
    head = Head(FrameKind.CHUNK, OpId(0, 0), nbytes=128 * 1024)
    rng = random.Random(3)
    for _ in range(30):
        with ExitStack() as undo:
            (bad_out, bad_in), (good_out, good_in) = _connected(4096), _connected(0)
            undo.enter_context(good_in)
            out = StripedOut(
                [(bad_out, b"0"), (good_out, b"1")], Identity("run", "rank", 1, 1), 4, 1 << 20
            )
            undo.callback(out.close, in_order=False)
            out.send(head, memoryview(bytearray(head.nbytes)))
            time.sleep(0.003 + 0.01 * rng.random())
            bad_in.close()
            good_in.settimeout(5)
            receiver, came = PieceReceiver(b"1"), dict[int, int]()
            with good_in.makefile("rb") as stream:
                while sum(came.values()) < head.nbytes:
                    piece = receiver.open(stream.read(PIECE_HEADER_BYTES))
                    stream.read(piece.nbytes)
                    came[piece.offset] = piece.nbytes


def _connected(receive_bytes: int) -> tuple[socket.socket, socket.socket]:
    with socket.socket() as listener:
        if receive_bytes:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        sender = socket.create_connection(listener.getsockname())
        return sender, listener.accept()[0]


@pytest.mark.parametrize("quantise", [None, Quantisation()])
def test_ranks_with_different_numbers_of_connections(quantise: Quantisation | None) -> None:
    """Their lanes have checksums of different parts of a chunk."""
    one = RingSettings(share_memory=False)
    with ring_of(one, replace(one, connections=2), replace(one, connections=2)) as rings:
        tensors = [torch.ones(900_000) for _ in rings]
        parts = [memory(tensor) for tensor in tensors]
        works = [Work(Kind.ALL_REDUCE, 900_000, 4, p, p, SUM, quantise=quantise) for p in parts]
        for handle in [ring.begin(work) for ring, work in zip(rings, works, strict=True)]:
            handle.wait(10)
        assert all(torch.allclose(tensor, torch.tensor(3.0)) for tensor in tensors)


def test_one_path_that_can_not_be_reached_is_left_out() -> None:
    meetings = [RingRendezvous(Identity("run", "rank", n, 7), bytes(32)) for n in range(2)]
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(2) as pool:
        dead = f"127.0.0.1:{silent.getsockname()[1]}"
        own = [meeting.place for meeting in meetings]
        orders = [[own[0], replace(own[1], ways=(dead,))], [replace(own[0], ways=(dead,)), own[1]]]
        rings = list(pool.map(lambda m, o: m.join(1, o, SETTINGS, timeout_s=3), meetings, orders))
        add_up(rings)
        list(pool.map(lambda ring: ring.close(), rings))
    for meeting in meetings:
        meeting.close()


def test_a_piece_comes_as_it_was_sent_or_not_at_all() -> None:
    sender, receiver = PieceSender(b"k"), PieceReceiver(b"k")
    head = Head(FrameKind.CHUNK, OpId(3, 4), 1, 2, 1, 5, 77, 1000)
    for number in range(3):
        piece = PieceHead(head, number, 1 << 40, 900, 100)
        assert receiver.open(sender.seal(piece)) == piece
    again = sender.seal(PieceHead(head, 3, 0, 0, 1000))
    receiver.open(again)
    with pytest.raises(RemoteProtocolError, match="tag"):
        receiver.open(again)
    for bad in (PieceHead(head, 1, 0, 900, 101), PieceHead(head._replace(word=9), 1, 0, 0, 1000)):  # type: ignore[arg-type]
        with pytest.raises(RemoteProtocolError):
            PieceReceiver(b"k").open(PieceSender(b"k").seal(bad))
    rng = random.Random(1)
    for _ in range(50):
        with pytest.raises(RemoteProtocolError):
            PieceReceiver(b"k").open(rng.randbytes(64))


def test_a_congestion_control_that_the_kernel_lacks_is_refused() -> None:
    assert RingSettings(congestion="reno").congestion == "reno"
    with pytest.raises(UsageError, match="quick"):
        RingSettings(congestion="quick")
