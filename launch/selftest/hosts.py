"""Connects the self-test commands of several hosts, which then go through its phases together.

The hosts meet as those of a launch do.  The first one then keeps a connection to each of the
others, and gives its listening socket up for the launches.
"""

from __future__ import annotations

import os
import secrets
import selectors
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

import msgspec

from ftrain.comms import wire
from ftrain.comms.errors import AuthenticationError, FtrainError, PeerLostError
from ftrain.comms.protocol.handshake import NONCE_BYTES, Identity, ServerHandshake
from ftrain.comms.transport.addresses import is_loopback, parse_address, source_address, tune
from ftrain.comms.transport.channel_blocking import BlockingChannel, connect_blocking, shake_hands
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.validation.joining import NodeRankAnswer, NodeRankRequest
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.launch.supervisor.rendezvous import attempts
from ftrain.launch.supervisor.start import meet_other_hosts, with_own_address
from ftrain.recovery.protocol.membership.roster import name_some

_ROLE = "selftest"
_DEFAULT_HOST = LaunchConfig().host
_HANDSHAKE_S = 5.0
_SILENCE_S = 60.0  # the hosts exchange their status several times a second
_WAITING_S = 10.0  # between two lines about missing hosts

_Value = TypeVar("_Value")
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class SelftestMessage:
    """A value as JSON, or the reason why the first host ends the self-test."""

    value: bytes
    error: str = ""


wire.register(SelftestMessage)


class Hosts:
    """This host's connections: the first host's to all others, any other's to the first."""

    def __init__(self) -> None:
        """A self-test on one host, until :meth:`meet`."""
        self.node = 0
        self.secret: str | None = None
        self.token = secrets.token_hex(4)  # names this self-test, the same on every host
        self.first = True
        self.host = self.bind = _DEFAULT_HOST  # as a launch fills in launch.host and launch.bind
        self._channels: dict[int, BlockingChannel] = {}

    def meet(
        self,
        request: LaunchRequest,
        config: FtrainConfig,
        secret_dir: Path,
        say: Callable[[str], None],
    ) -> None:
        """Wait for all hosts.  Raises as a launch's rendezvous does."""
        notes: list[str] = []
        name, self.first = _ROLE, False
        if config.store.endpoints:
            config = with_own_address(config, notes)
            own = config.launch.run_id or config.launch.rdzv_id
            name = own and f"{_ROLE}-{own}"
        settings = replace(config.launch, run_id=name)
        with ExitStack() as stack:
            self.secret, place, etcd = meet_other_hosts(
                request, replace(config, launch=settings), secret_dir, notes, stack
            )
            self.node, self.first = place.node_rank, place.first
            if place.listener is not None:
                stack.enter_context(place.listener)
            for note in notes:
                say(note)
            if place.first:
                assert place.listener is not None
                self._admit_all(place.listener, settings, say)
            else:
                self._join(etcd.leader.address if etcd else settings.rdzv_endpoint, settings, say)
        self.token = self._share(self.token, str)
        self.host = _own_host(settings)
        self.bind = self.host if settings.bind == _DEFAULT_HOST else settings.bind
        for channel in self._channels.values():
            channel.settimeout(_SILENCE_S * (1 if self.first else 2))  # the first one knows more

    def combine(
        self, value: _Value, function: Callable[[list[_Value]], _Result], kind: type[_Result]
    ) -> _Result:
        """``function`` of all hosts' values in node order, computed on the first host.

        Raises :class:`PeerLostError`, which names the node.
        """
        if not self.first:
            (channel,) = self._channels.values()
            with suppress(PeerLostError):  # reported when the answer is missing
                channel.send(SelftestMessage(msgspec.json.encode(value)))
            return self._receive(channel, kind)
        values = {node: self._receive(one, type(value)) for node, one in self._channels.items()}
        values[self.node] = value
        return self._share(function([values[node] for node in sorted(values)]), kind)

    def close(self, error: str = "") -> None:
        """Disconnect; the first host tells the others of the ``error``."""
        for channel in self._channels.values():
            if error and self.first:
                with suppress(FtrainError):
                    channel.send(SelftestMessage(b"", error))
            channel.close()
        self._channels, self.first = {}, True

    def _share(self, value: _Result, kind: type[_Result]) -> _Result:
        if not self.first:
            (channel,) = self._channels.values()
            return self._receive(channel, kind)
        message = SelftestMessage(msgspec.json.encode(value))
        for channel in self._channels.values():
            with suppress(PeerLostError):  # reported when its next value is missing
                channel.send(message)
        return value

    def _receive(self, channel: BlockingChannel, kind: type[_Result]) -> _Result:
        try:
            message = channel.receive()
            if not message.error:
                return msgspec.json.decode(message.value, type=kind)
        except (FtrainError, msgspec.DecodeError) as error:
            raise PeerLostError(
                f"node {channel.peer.node} left the self-test ({error}): see its output"
            ) from None
        raise PeerLostError(message.error)

    def _join(self, address: str, settings: LaunchConfig, say: Callable[[str], None]) -> None:
        assert self.secret is not None
        identity = Identity(settings.run_id, _ROLE, self.node, os.getpid())
        awaited, limit_s = f"the self-test at {address}", settings.join_timeout_s
        for _ in attempts(awaited, limit_s, time.monotonic(), say):
            with suppress(PeerLostError):
                channel = connect_blocking(address, identity, bytes.fromhex(self.secret))
                channel.settimeout(limit_s + _SILENCE_S)
                self._channels[channel.peer.node] = channel
                say("connected; waiting for all hosts")
                return
        raise PeerLostError(
            f"{awaited} was unreachable for {limit_s:g} s: start ftrain selftest on node 0's host,"
            " and check that this host can reach it"
        )

    def _admit_all(
        self, listener: socket.socket, settings: LaunchConfig, say: Callable[[str], None]
    ) -> None:
        nodes = set(range(settings.nnodes + settings.spares)) - {self.node}
        promised: set[int] = set()  # given to hosts that will connect again
        began_s = told_s = time.monotonic()
        with selectors.DefaultSelector() as selector:
            selector.register(listener, selectors.EVENT_READ)
            while missing := nodes - self._channels.keys():
                names = name_some([f"node {node}" for node in sorted(missing)], ", ")
                if time.monotonic() - began_s > settings.join_timeout_s:
                    raise PeerLostError(
                        f"{names} did not join within {settings.join_timeout_s:g} s: start the same"
                        f" command on all {len(nodes) + 1} hosts, and check that they can reach"
                        " this one"
                    )
                if time.monotonic() - told_s > _WAITING_S:
                    told_s = time.monotonic()
                    say(f"waiting for {names}, up to {settings.join_timeout_s:g} s")
                for key, _ in selector.select(0.5):
                    if key.fileobj is not listener:  # a waiting host sends nothing, so it is gone
                        selector.unregister(key.fileobj)
                        self._channels.pop(key.data).close()
                    elif channel := self._accept(listener, settings, say):
                        if channel.peer.role == _ROLE:
                            self._admit(channel, nodes, selector)
                            promised.discard(channel.peer.node)
                        else:
                            free = nodes - self._channels.keys() - promised
                            promised.add(_assign_node_rank(channel, free, settings))

    def _accept(
        self, listener: socket.socket, settings: LaunchConfig, say: Callable[[str], None]
    ) -> BlockingChannel | None:
        assert self.secret is not None
        identity = Identity(settings.run_id, "coordinator", self.node, os.getpid())
        nonce = secrets.token_bytes(NONCE_BYTES)
        handshake = ServerHandshake(identity, bytes.fromhex(self.secret), nonce)
        connection, address = listener.accept()
        try:
            tune(connection)
            agreement = shake_hands(connection, handshake, time.monotonic() + _HANDSHAKE_S)
            return BlockingChannel(connection, agreement, _HANDSHAKE_S)
        except (FtrainError, OSError) as error:
            connection.close()
            if isinstance(error, AuthenticationError):
                say(f"{address[0]}: {error}")
            return None

    def _admit(
        self, channel: BlockingChannel, nodes: set[int], selector: selectors.BaseSelector
    ) -> None:
        node = channel.peer.node
        if node in nodes - self._channels.keys():
            self._channels[node] = channel
            selector.register(channel, selectors.EVENT_READ, node)
            return
        with channel, suppress(FtrainError):
            channel.send(SelftestMessage(b"", _not_free(node)))


def _own_host(settings: LaunchConfig) -> str:
    if settings.host == _DEFAULT_HOST and settings.rdzv_endpoint:
        host, port = parse_address(settings.rdzv_endpoint)
        if not is_loopback(host):
            with suppress(OSError):  # the launch says what is wrong
                return source_address(host, port)
    return settings.host


def _assign_node_rank(channel: BlockingChannel, free: set[int], settings: LaunchConfig) -> int:
    """Answer a host's :class:`NodeRankRequest`; returns the rank that it got, or -1."""
    with channel, suppress(FtrainError):
        request = channel.receive()
        if not isinstance(request, NodeRankRequest):
            return -1
        if request.rdzv_id != settings.rdzv_id:
            answer = NodeRankAnswer(refused="--rdzv-id differs from that of the first host")
        elif request.node in free:
            answer = NodeRankAnswer(request.node)
        elif free and not request.fixed:
            answer = NodeRankAnswer(min(free))
        else:
            answer = NodeRankAnswer(refused=_not_free(request.node))
        channel.send(answer)
        return answer.node
    return -1


def _not_free(node: int) -> str:
    what = f"node rank {node} is not free" if node >= 0 else "no node rank is free"
    return f"{what}: check --nnodes, --spares and --node-rank on every host"
