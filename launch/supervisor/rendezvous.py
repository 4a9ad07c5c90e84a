"""What a host of a multi-host job finds out before it starts: its node rank and the run id.

The host that can listen at the endpoint is node 0. The others ask its coordinator. All retry until
``launch.join_timeout_s``, because a name may enter DNS, and node 0 may start, after this host.
"""

from __future__ import annotations

import os
import secrets
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from ftrain.comms.errors import AuthenticationError, FtrainError, PeerLostError, UsageError
from ftrain.comms.host.process import LAUNCHER_SIGNALS
from ftrain.comms.transport.addresses import format_address, is_loopback, listen_tcp, parse_address
from ftrain.comms.transport.channel import Identity, connect_blocking
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.common.validation.joining import NodeRankAnswer, NodeRankRequest
from ftrain.launch.supervisor.transfer_help import DownloadWatch
from ftrain.recovery.protocol.membership.records import EXIT_SAVED

_DEFAULT_BIND = LaunchConfig().bind
_ANSWER_S = 30.0  # the coordinator may wait for a dead host's rank to become free
_PROBE_S = 1.0
_QUIET_S = 2.0  # then the user is told what this host waits for
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.05, 0.5


class StoppedWaiting(FtrainError):
    """A stop signal came before anything was started."""

    exit_code = EXIT_SAVED


@dataclass(frozen=True, slots=True)
class HostPlace:
    """This host's part in the job."""

    node_rank: int
    run_id: str  # empty: the first host takes it from the run directory
    listener: socket.socket | None = None  # the socket of this host's coordinator, if it has one
    first: bool = False  # this host begins the launch, and prepares its directories


def scheduler_index(variables: Mapping[str, str]) -> int:
    """This host's number according to Slurm or a Kubernetes indexed Job; -1 if there is none."""
    for name in ("SLURM_NODEID", "JOB_COMPLETION_INDEX"):
        text = variables.get(name, "")
        if text.isascii() and text.isdigit() and len(text) < 10:
            return int(text)
    return -1


class Rendezvous:
    """One host's wait for the endpoint's name and for node 0."""

    def __init__(
        self,
        settings: LaunchConfig,
        secret: str,
        say: Callable[[str], None],
        download: DownloadWatch | None = None,
        raise_if_ended: Callable[[], None] = lambda: None,
    ) -> None:
        self._settings = settings
        self._raise_if_ended = raise_if_ended
        self._download = download
        self._secret = bytes.fromhex(secret)
        self._say = say
        self._host, self._port = parse_address(settings.rdzv_endpoint)
        self._began_s = time.monotonic()
        bind = self._host if settings.bind == _DEFAULT_BIND else settings.bind
        self._listen_address = format_address(bind, self._port)

    def wait_for_name(self) -> None:
        """Return once the endpoint's host resolves; :class:`UsageError` after the join timeout."""
        why = ""
        with stoppable():
            for _ in self._attempts(f"the name {self._host} to resolve"):
                try:
                    socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
                    return
                except UnicodeError as error:  # not a valid name, so waiting can't help
                    why = str(error)
                    break
                except OSError as error:
                    why = f"{error.strerror}; tried for {self._settings.join_timeout_s:g} s"
        raise UsageError(
            f"--rdzv-endpoint {self._settings.rdzv_endpoint}: there is no host '{self._host}'"
            f" ({why}): correct the name, or raise launch.join_timeout_s"
        )

    def find_place(self, node_rank: int, *, fixed: bool) -> HostPlace:
        """Take ``node_rank`` if it is ``fixed``; else prefer it (-1: any).

        Raises :class:`UsageError` or :class:`AuthenticationError` if this host is refused, and
        :class:`PeerLostError` after the join timeout.
        """
        settings = self._settings
        if fixed and node_rank == 0:
            return HostPlace(0, settings.run_id, self._listen_as_node_0(), first=True)
        if fixed and settings.run_id and not (self._download and self._download.may_help):
            return HostPlace(node_rank, settings.run_id)  # the supervisor waits for node 0
        # On loopback every launch could listen, so the preferred ranks decide.
        may_listen = not fixed and not (node_rank > 0 and is_loopback(self._host))
        request = NodeRankRequest(node_rank, fixed, settings.rdzv_id)
        with stoppable():
            for _ in self._attempts(f"the coordinator at {settings.rdzv_endpoint}"):
                if may_listen and (listener := self._try_to_listen()):
                    return HostPlace(0, settings.run_id, listener, first=True)
                if place := ask_node_rank(settings.rdzv_endpoint, settings, self._secret, request):
                    return place
        raise PeerLostError(
            f"the coordinator at {settings.rdzv_endpoint} was unreachable for"
            f" {settings.join_timeout_s:g} s: see whether node 0's launch runs there and can be"
            " reached (behind a proxy or a Service it needs launch.bind), then launch this node"
            " again"
        )

    def _attempts(self, awaited: str) -> Iterator[None]:
        limit_s = self._settings.join_timeout_s
        for _ in attempts(awaited, limit_s, self._began_s, self._say, self._download):
            self._raise_if_ended()
            yield

    def _listen_as_node_0(self) -> socket.socket:
        try:
            return listen_tcp(self._listen_address)
        except UsageError as error:
            raise UsageError(
                f"{error}. Node rank 0 is for the one host that --rdzv-endpoint names: leave"
                " --node-rank out to have it assigned, or set launch.bind behind a proxy or Service"
            ) from None

    def _try_to_listen(self) -> socket.socket | None:
        try:
            listener = listen_tcp(self._listen_address)
        except UsageError:
            return None  # another host's address, or another launch was faster
        if self._settings.bind == _DEFAULT_BIND or self._endpoint_leads_to(listener):
            return listener
        listener.close()
        return None

    def _endpoint_leads_to(self, listener: socket.socket) -> bool:
        """Every host can listen on ``launch.bind``, so send a token to the endpoint and see."""
        token = secrets.token_bytes(16)
        deadline_s = time.monotonic() + _PROBE_S
        address = (self._host, self._port)
        with suppress(OSError), socket.create_connection(address, _PROBE_S) as probe:
            probe.sendall(token)
            while (left_s := deadline_s - time.monotonic()) > 0:
                if listener not in select.select([listener, probe], [], [], left_s)[0]:
                    break  # someone else has answered, or nobody
                with listener.accept()[0] as accepted, suppress(OSError):
                    accepted.settimeout(left_s)
                    if accepted.recv(len(token), socket.MSG_WAITALL) == token:
                        return True
        return False


def attempts(
    awaited: str,
    limit_s: float,
    began_s: float,
    say: Callable[[str], None],
    download: DownloadWatch | None = None,
) -> Iterator[None]:
    """Yield at once, then with growing pauses until ``limit_s`` after ``began_s``, or after the
    last sign of life of the first host's ``download``."""
    pause_s, told = _PAUSE_S_MIN, False
    while True:
        if download is not None and download.join():
            began_s = time.monotonic()
        yield
        if download is not None and download.join():
            began_s = time.monotonic()
        if (waited_s := time.monotonic() - began_s) >= limit_s:
            return
        if waited_s > _QUIET_S and not told:
            told = True
            say(f"waiting for {awaited}, up to {limit_s:g} s (launch.join_timeout_s)")
        time.sleep(pause_s)  # nothing announces a new name or listener
        pause_s = min(2 * pause_s, _PAUSE_S_MAX)


def ask_node_rank(
    address: str, settings: LaunchConfig, secret: bytes, request: NodeRankRequest
) -> HostPlace | None:
    """Ask the coordinator at ``address``; None while it does not answer."""
    identity = Identity(settings.run_id or "unknown", "rendezvous", -1, os.getpid())
    try:
        with connect_blocking(address, identity, secret) as channel:
            run_id = channel.peer.run_id
            if settings.run_id not in ("", run_id):
                raise UsageError(
                    f"{address} belongs to run '{run_id}', not '{settings.run_id}': check"
                    " --rdzv-endpoint and --run-id"
                )
            channel.settimeout(_ANSWER_S)
            channel.send(request)
            answer = channel.receive()
    except AuthenticationError, UsageError, StoppedWaiting:
        raise
    except FtrainError:
        return None
    if not isinstance(answer, NodeRankAnswer):
        return None
    if answer.refused:
        raise UsageError(answer.refused)
    return HostPlace(answer.node, run_id)


@contextmanager
def stoppable() -> Iterator[None]:
    """Turn stop signals into an error; PID 1 of a container would ignore them."""

    def stop(number: int, frame: object) -> None:
        raise StoppedWaiting(f"{signal.Signals(number).name}: nothing runs here yet")

    numbers = [n for n in LAUNCHER_SIGNALS if signal.getsignal(n) != signal.SIG_IGN]
    before = {number: signal.signal(number, stop) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
