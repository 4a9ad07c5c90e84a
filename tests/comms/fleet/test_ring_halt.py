"""What a ring that was stopped says is here, is here as a whole."""

from __future__ import annotations

import fcntl
import socket
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

import pytest
import torch
import xxhash

from ftrain.comms.fleet.protocol.ring.chunk_frames import HEADER_BYTES, FrameKind, Head, HeadSender
from ftrain.comms.fleet.protocol.ring.ring import ChunkId, Kind, OpId, Phase
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.ring import Ring
from ftrain.comms.fleet.ring.stream_lane import StreamIn, StreamOut
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.protocol.handshake import Identity

KEY = bytes(32)
OP = OpId(0, 0)
SMALL, LARGE = 1000, 150_000  # elements, for chunks that come at once and in parts


def frame(sender: HeadSender, phase: Phase, segment: int, data: bytes, op: OpId = OP) -> bytes:
    """A chunk as it travels."""
    check = xxhash.xxh3_64_intdigest(data)
    head = Head(FrameKind.CHUNK, op, 0, 0, phase, segment, nbytes=len(data), value=check)
    return sender.seal(head) + data


@contextmanager
def between(
    count: int, over: Callable[[], None] = lambda: None
) -> Iterator[tuple[socket.socket, socket.socket, torch.Tensor, Ring, Event]]:
    """The first of two ranks, in the middle of a sum in place, and what its neighbour has."""
    peer, nbytes = Identity("run", "rank", 1, 1), 2 * count
    (left, sock_in), (sock_out, right) = socket.socketpair(), socket.socketpair()
    lane_in, lane_out = (
        StreamIn(sock_in, KEY, peer, nbytes),
        StreamOut(sock_out, KEY, peer, 2, nbytes),
    )
    failed = Event()
    ring = Ring(
        0, 2, lane_in, lane_out, chunk_bytes=nbytes, starts=1, failed=lambda _: failed.set()
    )
    tensor = torch.arange(count, dtype=torch.float32)
    memory = memoryview(tensor.view(torch.uint8).numpy())
    backup = memoryview(bytearray(memory.nbytes))
    how = Arithmetic(Reduction.SUM, torch.float32)
    work = Work(Kind.ALL_REDUCE, count, 4, memory, memory, how, backup=backup)
    ring.put(OP, 0, work, last=True, over=over)
    with left, right:
        yield left, right, tensor, ring, failed


@contextmanager
def drained(sock: socket.socket) -> Iterator[bytearray]:
    """All that comes until the end, which is there behind the block."""
    came = bytearray()

    def read() -> None:
        with suppress(ConnectionResetError):  # its end has not read all that came
            while data := sock.recv(1 << 20):
                came.extend(data)

    thread = Thread(target=read)
    thread.start()
    yield came
    thread.join(10)


@pytest.mark.parametrize("count", [SMALL, LARGE])
@pytest.mark.parametrize("part", [0.5, 1.0])
def test_a_chunk_that_came_in_half_is_not_held(part: float, count: int) -> None:
    with between(count) as (left, right, tensor, ring, failed), drained(right):
        own, result = bytes(2 * count), bytes(range(200)) * (count // 100)
        sender = HeadSender(KEY)
        left.sendall(sender.seal(Head(FrameKind.BEGUN, OP, 0, 1)))
        left.sendall(frame(sender, Phase.REDUCE, 0, own))
        whole = frame(sender, Phase.GATHER, 1, result)
        left.sendall(whole[: int(part * len(whole))])
        left.shutdown(socket.SHUT_WR)
        assert failed.wait(5)
        (found,) = ring.halt().values()
        assert found.parts[0].held() == [True, part == 1.0]
        assert found.whole == (part == 1.0)
        found.parts[0].restore()
    assert torch.equal(tensor, torch.arange(count, dtype=torch.float32))


@pytest.mark.parametrize("where", [0.2, 0.95])
def test_what_is_garbled_goes_no_further(where: float) -> None:
    """Of a bad chunk neither a sum nor a part of one may be sent."""
    with between(LARGE) as (left, right, _, ring, failed), drained(right) as sent:
        sender = HeadSender(KEY)
        left.sendall(sender.seal(Head(FrameKind.BEGUN, OP, 0, 1)))
        bad = bytearray(frame(sender, Phase.REDUCE, 0, bytes(2 * LARGE)))
        bad[int(where * len(bad))] ^= 1
        with suppress(BrokenPipeError):
            left.sendall(bad)
        assert failed.wait(5)
        ring.halt()
    own = HEADER_BYTES + len(frame(HeadSender(KEY), Phase.REDUCE, 1, bytes(2 * LARGE)))
    assert HEADER_BYTES < len(sent) <= own


@pytest.mark.parametrize("garbled", [False, True])
def test_a_repair_does_not_spoil_a_chunk_that_is_held(garbled: bool) -> None:
    """A repair also passes the ranks that have the chunk, and the next repair may rely on them."""
    result = torch.ones(SMALL // 2).numpy().tobytes()
    with between(SMALL) as (left, right, tensor, ring, failed), drained(right):
        sender = HeadSender(KEY)
        left.sendall(sender.seal(Head(FrameKind.BEGUN, OP, 0, 1)))
        left.sendall(frame(sender, Phase.REDUCE, 0, bytes(2 * SMALL)))
        left.sendall(frame(sender, Phase.GATHER, 1, result))
        left.shutdown(socket.SHUT_WR)
        assert failed.wait(5)
        part = ring.halt()[OP].parts[0]
    expected = tensor.clone()

    with between(SMALL) as (left, right, _, ring, failed), drained(right):
        repair, sender = OpId(1, 0), HeadSender(KEY)
        ring.mend(repair, 0, part, {ChunkId(1, 0): 1}, last=True, over=lambda: None)
        left.sendall(sender.seal(Head(FrameKind.BEGUN, repair, 0, 1)))
        chunk = bytearray(frame(sender, Phase.GATHER, 1, result, repair))
        chunk[-1] ^= garbled
        left.sendall(chunk)
        left.shutdown(socket.SHUT_WR)
        assert failed.wait(5)
        found = ring.halt()[repair]
    assert found.whole != garbled
    assert found.parts[0].held() == [True, True]
    assert torch.equal(tensor, expected)


def test_a_result_that_all_have_counts_though_the_neighbour_dies_just_then() -> None:
    ended = Event()
    with between(LARGE, ended.set) as (left, right, tensor, ring, failed):
        sender, own = HeadSender(KEY), bytes(2 * LARGE)
        left.sendall(sender.seal(Head(FrameKind.BEGUN, OP, 0, 1)))
        with drained(right) as sent:
            left.sendall(frame(sender, Phase.REDUCE, 0, own))
            left.sendall(sender.seal(Head(FrameKind.DONE, OP, 0, 1)))
            last = frame(sender, Phase.GATHER, 1, own)
            left.sendall(last[:LARGE])
            while fcntl.ioctl(left, termios.TIOCOUTQ, bytes(4)) != bytes(4):  # it has not read all
                time.sleep(0.001)
            while len(sent) < HEADER_BYTES + 2 * len(last):  # the neighbour lacks a chunk
                time.sleep(0.001)
            right.shutdown(socket.SHUT_RDWR)
        left.sendall(last[LARGE:])
        assert ended.wait(5)
        assert failed.wait(5)
        assert not ring.halt()  # nothing of it is left to be settled
        assert torch.equal(tensor, torch.cat((torch.arange(LARGE // 2.0), torch.zeros(LARGE // 2))))
