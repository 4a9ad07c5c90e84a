"""Two sites with firewalls, in network namespaces that have no route to this machine.

::

    first site ──── internet ──── gateway ──── second site
    10.77.0.1:29500    │          10.78.0.2:41234 → 192.168.7.2:29500
                    outsider

Each site admits TCP connections to one port and sends no UDP. The gateway masquerades the second
site and maps one port to it, but only for connections from the internet.
"""

import os
import shutil
import socket
import struct
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from networks import benchmark
from test_node_namespaces import Host, ip

PORT = 29500
MAPPED_PORT = 41234
SECOND_NAME = "second.test"
STRANGER = "10.77.0.253"  # a second address of the internet's router
FIREWALL = f"""
table inet firewall {{
    chain input {{
        type filter hook input priority filter; policy drop
        iif lo accept
        ct state established,related accept
        tcp dport {PORT} accept
    }}
    chain output {{
        type filter hook output priority filter
        meta l4proto udp drop
    }}
}}
"""
MAPPING = f"""
table ip mapping {{
    chain inbound {{
        type nat hook prerouting priority dstnat
        iif uplink tcp dport {MAPPED_PORT} dnat to 192.168.7.2:{PORT}
    }}
    chain outbound {{
        type nat hook postrouting priority srcnat
        oif uplink masquerade
    }}
}}
"""
CUT = "table ip cut { chain forward { type filter hook forward priority filter; policy drop; }; }"
UNMAPPED = """
table ip unmapped {
    chain forward { type filter hook forward priority filter; ct status dnat drop; }
}
"""

_ALL_PROTOCOLS = 3
_SO_RCVBUFFORCE = 33
_SOL_PACKET = 263
_PACKET_STATISTICS = 6


def nft(namespace, rules):
    command = ["ip", "netns", "exec", namespace, "nft", "-f", "-"]
    done = subprocess.run(command, input=rules, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


class Network:
    """``hosts`` are the first site, the second site and the outsider."""

    def __init__(self, folder, stack, inside):
        self._folder = folder
        self._stack = stack
        self._inside = inside
        self.internet = self._add_router("internet", "10.77.0.254")
        ip("-n", self.internet, "address", "add", f"{STRANGER}/24", "dev", "bridge")
        self._gateway = self._add_router("gateway", "192.168.7.254")
        self.hosts = [
            self._add_host(0, self.internet, "10.77.0"),
            self._add_host(1, self._gateway, "192.168.7"),
            self._add_host(2, self.internet, "10.77.0"),
        ]
        pair = "downlink", "type", "veth", "peer", "uplink", "netns", self._gateway
        ip("-n", self.internet, "link", "add", *pair)
        ip("-n", self.internet, "address", "add", "10.78.0.254/24", "dev", "downlink")
        ip("-n", self.internet, "link", "set", "downlink", "up")
        ip("-n", self._gateway, "link", "set", "uplink", "up")
        self.move_gateway("10.78.0.2")
        nft(self._gateway, MAPPING)
        for site in self.hosts[:2]:
            nft(site.name, FIREWALL)

    def _add_router(self, role, address):
        name = f"ftrain-test-{os.getpid()}-{role}"
        ip("netns", "add", name)
        self._stack.callback(ip, "netns", "del", name)
        ip("-n", name, "link", "add", "bridge", "type", "bridge")
        ip("-n", name, "address", "add", f"{address}/24", "dev", "bridge")
        ip("-n", name, "link", "set", "bridge", "up")
        with self._inside(name):
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        return name

    def _add_host(self, node, router, network):
        host = Host(node, router, network)
        self._stack.callback(ip, "netns", "del", host.name)
        ip("-n", host.name, "route", "add", "default", "via", f"{network}.254")
        return host

    def move_gateway(self, address):
        """Give the gateway this public address, and point the second site's name at it."""
        ip("-n", self._gateway, "address", "flush", "dev", "uplink")
        ip("-n", self._gateway, "address", "add", f"{address}/24", "dev", "uplink")
        ip("-n", self._gateway, "route", "add", "default", "via", "10.78.0.254")
        self.open_ports = [(self.hosts[0].address, PORT), (address, MAPPED_PORT)]
        names = ["127.0.0.1 localhost", *(f"{one.address} {one.host_name}" for one in self.hosts)]
        (self._folder / "hosts").write_text("\n".join([*names, f"{address} {SECOND_NAME}\n"]))

    @property
    def with_names(self):
        """The prefix of a command on a host, which gives it this network's names."""
        return "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self._folder / "hosts")

    @contextmanager
    def cut(self):
        """Meanwhile every packet between the sites is dropped, and nobody is told."""
        nft(self.internet, CUT)
        yield
        nft(self.internet, "delete table ip cut")

    @contextmanager
    def unmapped(self):
        """Meanwhile the port mapping is down. The second site's own connections work."""
        nft(self._gateway, UNMAPPED)
        yield
        nft(self._gateway, "delete table ip unmapped")

    def socket(self, *kind):
        """A new socket on the internet."""
        with self._inside(self.internet):
            return socket.socket(*kind)

    def capture(self):
        """Start to capture the link between the sites."""
        sock = self._stack.enter_context(self.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
        return Capture(sock)


class Capture:
    """The kernel keeps the packets until they are read."""

    def __init__(self, sock):
        self._sock = sock
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 2**29)
        sock.bind(("downlink", _ALL_PROTOCOLS))
        sock.setblocking(False)

    def read(self):
        """All packets so far, and the ports that TCP connections were opened to."""
        packets = []
        while True:
            try:
                packets.append(self._sock.recv(2**17))
            except BlockingIOError:
                break
        _, dropped = struct.unpack("II", self._sock.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        assert not dropped
        segments = (one[20:] for one in packets if one[0] == 0x45 and one[9] == socket.IPPROTO_TCP)
        syns = (one for one in segments if one[13] & 0x12 == 0x02)
        return packets, {int.from_bytes(one[2:4]) for one in syns}


@contextmanager
def two_sites(folder):
    """A :class:`Network`. Skips the test without root or nftables."""
    if not shutil.which("nft"):
        pytest.skip("nft is not installed")
    with benchmark("wan_net") as wan_net, ExitStack() as stack:
        yield Network(folder, stack, wan_net.inside)
