"""Addresses as ``host:port`` (``[host]:port`` for IPv6), and sockets listening on them."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
from contextlib import suppress
from pathlib import Path

from ftrain.comms.errors import UsageError

_SIOCGIFADDR = 0x8915
# All hosts or ranks of a job connect at once.  The kernel lowers this to net.core.somaxconn;
# socket.SOMAXCONN is only 128 in conda's Python.
_BACKLOG = 65535
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # and where the host itself reaches them


def parse_address(address: str) -> tuple[str, int]:
    """Host and port; :class:`UsageError` when it is not ``host:port``."""
    host, colon, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_port = port.isascii() and port.isdigit() and int(port) < 65536
    if not (colon and host and is_port) or "://" in host:
        raise UsageError(f"{address!r} is not an address: write host:port")
    return host, int(port)


def format_address(host: str, port: int) -> str:
    """Format an address as ``host:port``."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host(host: str) -> tuple[str, int]:
    """The name and the port in ``name`` or ``name:port``; 0 if it has none.  Raises UsageError."""
    if host.count(":") == 1 or "]:" in host:
        return parse_address(host)
    return host.removeprefix("[").removesuffix("]"), 0


def is_loopback(host: str) -> bool:
    """Whether only processes of this host can reach ``host``."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def loopback_behind(host: str) -> str:
    """The loopback address that ``host`` stands for on this host; empty when it is another one.

    A name can be loopback: many systems map their own name to 127.0.1.1 in /etc/hosts.
    """
    if is_loopback(host):
        return host
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return ""  # connecting or binding will report the error
    addresses = [str(entry[4][0]) for entry in found]
    return addresses[0] if all(is_loopback(address) for address in addresses) else ""


def host_id() -> str:
    """An ID that is equal for processes that see each other's abstract sockets."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}-{os.stat('/proc/thread-self/ns/net').st_ino}"


def source_address(host: str, port: int) -> str:
    """This host's address on the way to ``host``.  No packet is sent; raises OSError."""
    family, _, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return str(probe.getsockname()[0])


def gloo_environment(host: str) -> dict[str, str]:
    """Variables that point gloo at the interface of ``host``, where other nodes reach this one.
    Empty unless gloo's default, this machine's name, is a loopback address such as 127.0.1.1."""
    if is_loopback(host) or not loopback_behind(socket.gethostname()):
        return {}
    for _, name in socket.if_nameindex():
        with suppress(OSError):  # the host has no address
            if interface_address(name) == socket.gethostbyname(host):
                return {"GLOO_SOCKET_IFNAME": name}
    return {}


def interface_address(name: str) -> str:
    """A network interface's IPv4 address, or else its global IPv6 address; "" if it has none."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))
        return socket.inet_ntoa(answer[20:24])
    with suppress(OSError), open("/proc/net/if_inet6") as rows:
        for address, _, _, scope, _, found in map(str.split, rows):
            if found == name and scope == "00":
                return str(ipaddress.IPv6Address(bytes.fromhex(address)))
    return ""


def interface_names(setting: str) -> list[str]:
    """The names in ``snapshot.interfaces``."""
    return list(dict.fromkeys(setting.strip("[]").replace(",", " ").split()))


def check_interfaces(setting: str) -> None:
    """:class:`UsageError` unless each of ``snapshot.interfaces`` has an address on this host."""
    for name in interface_names(setting):
        if not interface_address(name):
            usable = [one for _, one in socket.if_nameindex() if interface_address(one)]
            raise UsageError(
                f"snapshot.interfaces: {socket.gethostname()} has no network interface {name!r} "
                f"with an IP address: choose from {', '.join(usable)}"
            )


def check_bind(host: str, secret_given: bool) -> None:
    """Raise UsageError for listening beyond loopback unless the user chose a secret."""
    if not secret_given and not is_loopback(host):
        raise UsageError(
            f"listening on {host} lets other hosts connect: set FTRAIN_SECRET to the same value on"
            " every node, or bind to 127.0.0.1"
        )


def listen_tcp(address: str, *, shared: bool = False) -> socket.socket:
    """A listening socket; port 0 picks a free one. Raises :class:`UsageError` when it can't be.

    This user's other ``shared`` sockets may have the same address.  Each gets some connections.
    """
    host, port = parse_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Accepted sockets inherit both buffer sizes and this option.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.bind((host, port))
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise UsageError(
            f"can't listen on {address}: {error.strerror}; choose another address or port"
        ) from None
    return listener


def bound_address(listener: socket.socket) -> str:
    """Where ``listener`` listens, as ``host:port``."""
    host, port = listener.getsockname()[:2]
    return format_address(host, port)


def tune(sock: socket.socket) -> None:
    """Disable Nagle's delay, and detect a powered-off peer (no FIN) after about ten seconds."""
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 4)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 10_000)


def set_congestion(sock: socket.socket, name: str) -> None:
    """Choose a TCP connection's congestion control; UsageError for one that the kernel lacks."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name.encode())
    except OSError as error:
        raise UsageError(
            f"TCP congestion control {name!r} can't be used here ({error.strerror}): choose one of"
            " those that `sysctl net.ipv4.tcp_allowed_congestion_control` lists"
        ) from None
