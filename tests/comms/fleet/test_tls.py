"""TLS between a fleet's hosts: what the link shows, and what a relay on it can do."""

from __future__ import annotations

import os
import random
import select
import socket
import ssl
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace

import pytest
import torch
from fleet_samples import SECRET as FLEET_SECRET
from fleet_samples import Coordinator
from test_collectives import memory

from ftrain.comms.errors import (
    AuthenticationError,
    FtrainError,
    LocalProtocolError,
    PeerLostError,
    TlsMismatchError,
)
from ftrain.comms.fleet import state_fetch
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.peer_listener import PeerListener
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.protocol.shared_state import BLOCK_BYTES
from ftrain.comms.fleet.protocol.state_messages import StateAsk
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.fleet.state_server import StateServer
from ftrain.comms.fleet.state_snapshot import Snapshot
from ftrain.comms.protocol.handshake import (
    PROTOCOL_VERSION,
    SITE_CHECK,
    ClientHandshake,
    Identity,
    ServerHandshake,
)
from ftrain.comms.transport import tls
from ftrain.comms.transport.addresses import bound_address, listen_tcp, parse_address
from ftrain.comms.transport.channel_blocking import authenticate
from ftrain.comms.transport.tls import is_buffered, renew_keys, server_context

SECRET = b"s" * 32
RUN = "a-run-with-a-private-name"


def access(node, **options):
    return Access(Identity(RUN, "rank", node, 1), **{"secret": SECRET, **options})


@contextmanager
def echo(**options):
    """A listener that returns each message; yields its address and what it got."""
    got = []

    def serve(channel):
        while True:
            got.append(channel.receive())
            channel.send(got[-1])

    with closing(PeerListener(access(0, **options), serve, 10)) as listener:
        yield listener.address, got


@contextmanager
def relay(target, change=lambda offset, data: data, wrap=lambda client, server: (client, server)):
    """Forwards connections; yields its address and the bytes that clients and servers sent."""
    seen = bytearray(), bytearray()

    def forward(client):
        with suppress(OSError), ExitStack() as stack:
            server = stack.enter_context(socket.create_connection(parse_address(target)))
            ends = [stack.enter_context(end) for end in wrap(stack.enter_context(client), server)]
            offset = 0
            while True:
                for end in select.select(ends, [], [])[0]:
                    if not (data := end.recv(1 << 16)):
                        return
                    side = ends.index(end)
                    seen[side].extend(data)
                    ends[1 - side].sendall(data if side else change(offset, data))
                    offset += 0 if side else len(data)

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=forward, args=listener.accept()[:1], daemon=True).start()

    with listen_tcp("127.0.0.1:0") as listener:
        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        try:
            yield bound_address(listener), seen
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def summed(tensors, connections=1, change=lambda offset, data: data, encrypt=True):
    """Sum two tensors in place over a relay; returns its capture, and each rank's error."""
    settings = RingSettings(share_memory=False, connections=connections, chunk_bytes=1 << 16)
    how = Arithmetic(Reduction.SUM, torch.float32)
    with ExitStack() as stack:
        meetings = [RingRendezvous(access(n).identity, SECRET, encrypt=encrypt) for n in range(2)]
        for meeting in meetings:
            stack.callback(meeting.close)
        address, seen = stack.enter_context(relay(meetings[1].place.address, change))
        meetings[1].place = replace(meetings[1].place, address=address)
        places = [meeting.place for meeting in meetings]

        def run(meeting, tensor):
            try:
                with closing(meeting.join(1, places, settings, timeout_s=10)) as ring:
                    part = memory(tensor)
                    ring.begin(Work(Kind.ALL_REDUCE, tensor.numel(), 4, part, part, how)).wait(30)
            except FtrainError as error:
                return error
            return None

        with ThreadPoolExecutor(2) as pool:
            return seen, list(pool.map(run, meetings, tensors))


@pytest.mark.parametrize("connections", [1, 3])
@pytest.mark.parametrize("encrypt", [True, False])
def test_the_link_shows_tensors_and_names_only_without_encryption(connections, encrypt):
    tensors = [torch.randn(200_000), torch.randn(200_000)]
    total, before = tensors[0] + tensors[1], bytes(memory(tensors[0]))
    seen, errors = summed(tensors, connections, encrypt=encrypt)
    assert errors == [None, None]
    assert all(torch.equal(tensor, total) for tensor in tensors)
    samples = [before[at : at + 16] for at in range(0, len(before), 8192)]
    assert any(sample in seen[0] for sample in samples) is not encrypt
    assert (RUN.encode() in seen[0] + seen[1]) is not encrypt


def flip(at):
    def change(offset, data):
        changed = bytearray(data)
        if 0 <= at - offset < len(data):
            changed[at - offset] ^= 1
        return changed

    return change


def repeat(at):
    return lambda offset, data: data * (2 if 0 <= at - offset < len(data) else 1)


def drop(at):
    return lambda offset, data: data[1:] if 0 <= at - offset < len(data) else data


@pytest.mark.parametrize("attack", [flip, repeat, drop])
def test_a_relay_that_changes_a_ring_gets_an_error_and_no_result(attack):
    rng = random.Random(attack.__name__)
    for _ in range(5):
        tensors = [torch.randn(200_000), torch.randn(200_000)]
        _, errors = summed(tensors, change=attack(rng.randrange(4000, 300_000)))
        assert all(isinstance(error, PeerLostError) for error in errors)
        assert "data was changed on the way" in str(errors[1])


def test_a_changed_handshake_lets_no_wrong_message_through():
    with echo() as (target, got):
        with relay(target) as (address, seen), access(1).connect(address, 5) as channel:
            channel.send(StateAsk("x"))
            assert channel.receive() == StateAsk("x")
        refused = 0
        for at in range(0, len(seen[0]), 41):
            with relay(target, flip(at)) as (address, _):
                try:
                    with access(1).connect(address, 0.3) as channel:
                        channel.send(StateAsk("x"))
                        assert channel.receive() == StateAsk("x")
                except PeerLostError:
                    refused += 1
        assert refused > len(seen[0]) // 41 - 3  # TLS ignores the version in a record's header
        assert set(got) == {StateAsk("x")}


def test_a_recorded_connection_can_not_be_replayed():
    with echo() as (target, got):
        with relay(target) as (address, seen), access(1).connect(address, 5) as channel:
            channel.send(StateAsk("once"))
            channel.receive()
        with socket.create_connection(parse_address(target), 10) as sock, suppress(ConnectionError):
            sock.sendall(seen[0])
            while sock.recv(1 << 16):
                pass
        assert got == [StateAsk("once")]


@pytest.mark.parametrize("secret", [SECRET, b"password"])
def test_a_relay_that_ends_tls_with_its_own_certificate_is_refused(secret, tmp_path):
    pem = tmp_path / "relay.pem"
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=ftrain"
    subprocess.run([*request.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
    front = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    front.load_cert_chain(pem)
    versions = []

    def wrap(client, server):
        ends = front.wrap_socket(client, server_side=True), plain_client().wrap_socket(server)
        versions.extend(end.version() for end in ends)
        return ends

    with echo(secret=secret) as (target, got), relay(target, wrap=wrap) as (address, seen):
        with pytest.raises(AuthenticationError, match="secret differs"):
            access(1, secret=secret).connect(address, 5)
        assert versions == ["TLSv1.3", "TLSv1.3"]
        assert RUN.encode() in seen[1]  # it did read the greetings
        assert not got


def plain_client():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def test_older_tls_is_refused():
    context = plain_client()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        echo() as (address, _),
        socket.create_connection(parse_address(address), 5) as sock,
        pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"),
    ):
        context.wrap_socket(sock)


@pytest.mark.parametrize("server_encrypts", [True, False])
def test_neither_side_is_talked_out_of_its_setting(server_encrypts):
    with echo(encrypt=server_encrypts) as (target, got), relay(target) as (address, seen):
        kind = AuthenticationError if server_encrypts else TlsMismatchError
        with pytest.raises(kind, match=r"give every site the same fleet\.encrypt"):
            access(1, encrypt=not server_encrypts).connect(address, 5)
        assert RUN.encode() not in seen[server_encrypts]  # the side that encrypts said nothing
        assert not got


def test_a_client_that_encrypts_does_not_answer_a_greeting_in_the_clear():
    hello = ClientHandshake(access(0).identity, SECRET, os.urandom(32)).start()
    near, far = socket.socketpair()
    with near, far:
        far.sendall(hello)
        handshake = ClientHandshake(access(1).identity, SECRET, os.urandom(32))
        with pytest.raises(TlsMismatchError, match="does not encrypt"):
            authenticate(near, handshake, time.monotonic() + 5, encrypt=True)


def refusal(reason):
    return struct.pack("<6sHBHB", b"ftrain", PROTOCOL_VERSION, 3, 1, reason)


@pytest.mark.parametrize("reason", range(9))
def test_a_refusal_in_the_clear_shows_only_that_the_answer_is_not_encrypted(reason):
    near, far = socket.socketpair()
    with near, far:
        far.sendall(refusal(reason))
        handshake = ClientHandshake(access(1).identity, SECRET, os.urandom(32))
        with pytest.raises(TlsMismatchError, match=r"without TLS: .* the same fleet\.encrypt$"):
            authenticate(near, handshake, time.monotonic() + 5, encrypt=True)


def test_a_peer_that_has_not_joined_yet_outlasts_refusals_in_the_clear():
    refuses = threading.Event()
    refuses.set()

    def wrap(client, server):
        if refuses.is_set():
            client.sendall(refusal(3))  # for the secret
            while client.recv(1 << 16):
                pass
        return client, server

    with ExitStack() as stack:
        coordinator = Coordinator()
        stack.callback(coordinator.stop)
        address, _ = stack.enter_context(relay(coordinator.address, wrap=wrap))
        fleet = stack.enter_context(closing(Fleet(address, "run", FLEET_SECRET, 0, 1)))
        cause = None
        while not isinstance(cause, TlsMismatchError):
            with pytest.raises(TimeoutError) as waited:
                fleet.wait_for_view(0.05)
            cause = waited.value.__cause__
        assert "the answer came without TLS" in str(waited.value)
        refuses.clear()
        assert fleet.wait_for_view(20)


def test_another_secret_and_another_service_are_named():
    with (
        echo() as (target, _),
        relay(target) as (address, _),
        pytest.raises(AuthenticationError, match="secret differs"),
    ):
        access(1, secret=b"t" * 32).connect(address, 5)
    near, far = socket.socketpair()
    with near, far:
        far.sendall(b"SSH-2.0-OpenSSH_9.6\r\n")
        handshake = ClientHandshake(access(1).identity, SECRET, os.urandom(32))
        with pytest.raises(PeerLostError, match="another service answers there"):
            authenticate(near, handshake, time.monotonic() + 5, encrypt=True)


def test_a_launch_that_finds_a_site_check_is_told_so():
    checking = Access(Identity(SITE_CHECK, "fleet", -1, 0), SECRET)
    with (
        closing(PeerListener(checking, print, 5)) as listener,
        pytest.raises(AuthenticationError, match="it is `ftrain check-site`: end that"),
    ):
        access(1).open(listener.address, time.monotonic() + 5)


def test_a_listener_on_this_host_is_reached_without_tcp():
    with echo() as (address, _), access(1).connect(address, 5) as channel:
        assert channel._socket.family == socket.AF_UNIX
        channel.send(StateAsk("x"))
        assert channel.receive() == StateAsk("x")


def test_a_local_socket_of_another_user_gets_no_plaintext(monkeypatch):
    with echo() as (address, _):
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        with access(1).connect(address, 5) as channel:
            assert channel._socket.family == socket.AF_INET


@contextmanager
def encrypted_pair():
    def side(kind, node, sock):
        handshake = kind(access(node).identity, SECRET, os.urandom(32))
        return authenticate(sock, handshake, time.monotonic() + 10, encrypt=True)[0]

    server_context()
    with ThreadPoolExecutor(2) as pool:
        near, far = pool.map(side, (ClientHandshake, ServerHandshake), (0, 1), socket.socketpair())
    with near, far:
        yield near, far


@pytest.fixture
def sessions(monkeypatch):
    """How much data each TLS session has encrypted."""
    counts = {}
    write = ssl.SSLObject.write

    def counting_write(session, data):
        counts[session] = counts.get(session, 0) + len(data)
        return write(session, data)

    monkeypatch.setattr(ssl.SSLObject, "write", counting_write)
    return counts


@pytest.mark.parametrize("flight_every_bytes", [None, 16384, 100_003])
@pytest.mark.parametrize("seed", range(3))
def test_a_stream_arrives_whole_however_it_is_cut(seed, flight_every_bytes, monkeypatch, sessions):
    rng = random.Random(seed)
    data = memoryview(rng.randbytes(6_000_000))
    arrived = memoryview(bytearray(len(data)))
    sent = got = 0
    with encrypted_pair() as (near, far):
        near.setblocking(False)
        far.setblocking(False)
        if flight_every_bytes:
            monkeypatch.setattr(tls, "_FLIGHT_EVERY_BYTES", flight_every_bytes)
            renew_keys(near, sends=True)
            renew_keys(far, sends=False)
        parts = []
        while got < len(data):
            if not parts:
                sizes = sorted(rng.choice((0, 1, 48, 16384, 16385, 1_200_000)) for _ in range(2))
                parts = [data[sent : sent + sizes[0]], data[sent + sizes[0] : sent + sizes[1]]]
            with suppress(BlockingIOError):
                sent += near.sendmsg(parts)
                parts = []
            if got < sent:  # a reader that polls must not sleep over it
                assert is_buffered(far) or select.select([far], [], [], 0)[0]
            with suppress(BlockingIOError):
                got += far.recv_into(arrived[got : got + rng.choice((1, 48, 20_000, 2_000_000))])
    assert arrived == data
    assert (max(sessions.values()) < len(data) // 4) is bool(flight_every_bytes)


@pytest.mark.parametrize("connections", [1, 3])
def test_a_ring_renews_its_keys_within_an_operation(connections, monkeypatch, sessions):
    monkeypatch.setattr(tls, "_FLIGHT_EVERY_BYTES", 200_001)
    monkeypatch.setattr(tls, "KEY_BYTES_MAX", 3_000_000)
    tensors = [torch.randn(5_000_000), torch.randn(5_000_000)]
    total = tensors[0] + tensors[1]
    _, errors = summed(tensors, connections)
    assert errors == [None, None]
    assert all(torch.equal(tensor, total) for tensor in tensors)
    assert sum(sessions.values()) > 2 * total.nbytes
    assert max(sessions.values()) < tls.KEY_BYTES_MAX


def test_a_fetch_changes_its_connection_before_the_keys_are_used_up(monkeypatch, sessions):
    assert state_fetch._BLOCKS_PER_CONNECTION * BLOCK_BYTES < tls.KEY_BYTES_MAX < 390e9 / 2
    monkeypatch.setattr(state_fetch, "_BLOCKS_PER_CONNECTION", 2)
    monkeypatch.setattr(tls, "KEY_BYTES_MAX", 4 * BLOCK_BYTES)
    offered = {"weight": torch.randn(7 * BLOCK_BYTES // 4)}
    own = {"weight": torch.zeros_like(offered["weight"])}
    snapshot = Snapshot(offered, 1)
    fetcher = state_fetch.Fetcher(access(1), 10)
    with (
        StateServer(access(0), lambda name: snapshot, 10) as server,
        relay(server.address) as (address, _),
    ):
        fetcher.everything([fetcher.content(address, "state")], "state", Snapshot(own, -1))
    assert torch.equal(own["weight"], offered["weight"])
    assert fetcher.faults == []
    assert 2 * BLOCK_BYTES < max(sessions.values()) < 3 * BLOCK_BYTES


@pytest.mark.parametrize("renews", [False, True])
def test_keys_that_are_not_renewed_end_the_connection_at_their_limit(renews, monkeypatch):
    monkeypatch.setattr(tls, "_FLIGHT_EVERY_BYTES", 1000)
    monkeypatch.setattr(tls, "KEY_BYTES_MAX", 4500)
    with encrypted_pair() as (near, _):  # the other end never answers
        if renews:
            renew_keys(near, sends=True)
        near.sendall(bytes(4500))
        with pytest.raises(ConnectionError, match="keys have reached their limit"):
            near.send(b"x")


def test_no_call_sends_plaintext():
    with encrypted_pair() as (near, far):
        for call in (near.dup, lambda: near.sendto(b"x", ""), lambda: near.sendfile(None)):
            with pytest.raises(LocalProtocolError):
                call()
        near.sendall(b"private words")
        assert b"private" not in socket.socket.recv(far, 1000)
