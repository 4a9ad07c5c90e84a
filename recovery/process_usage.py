"""What a process and its descendants have used so far: CPU time, files and TCP connections."""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ftrain.comms.host.process import start_ticks, stat_fields

_TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_IO_COUNTERS = ("rchar:", "wchar:", "read_bytes:", "write_bytes:")

# See sock_diag(7).  /proc/<pid>/io does not count send() and recv().
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_CONNECTED_STATES = 0xFFF & ~(1 << 6 | 1 << 10)  # all but TIME_WAIT and LISTEN
_REQUEST = struct.Struct("=IHH8xBBBxI48x")  # nlmsghdr, inet_diag_req_v2
_HEADER = struct.Struct("=IH10x")  # nlmsghdr: length, type
_SOCKET = struct.Struct("=68xI")  # inet_diag_msg: inode
_ATTRIBUTE = struct.Struct("=HH")  # length, type
_TCP_INFO = struct.Struct("=120xQQ")  # bytes acknowledged and received
_REPLY_BYTES, _REPLY_S = 64 * 1024, 0.2


@dataclass(slots=True)
class Usage:
    """Totals since each process began, including children that have ended."""

    cpu_ns: int = 0
    io_bytes: int = 0
    tcp_bytes: dict[int, int] = field(default_factory=dict)  # by the inode of each open socket
    processes: set[int] = field(default_factory=set)
    runnable: set[int] = field(default_factory=set)  # threads that run or wait for a core
    waits_for_disk: bool = False  # a thread is in uninterruptible sleep

    def bytes_since(self, before: Usage) -> int:
        """The bytes read, written, sent and received since ``before``."""
        tcp = (total - before.tcp_bytes.get(inode, 0) for inode, total in self.tcp_bytes.items())
        return max(0, self.io_bytes - before.io_bytes) + sum(tcp)

    def wants_cpu(self, before: Usage) -> bool:
        """Whether a main thread is runnable, or another thread was so both times."""
        return not self.runnable.isdisjoint(self.processes | before.runnable)


def children_since(pid: int, monotonic_ns: int) -> list[int]:
    """The living children that any thread of ``pid`` has started since then, to a clock tick."""
    boot_ns = monotonic_ns + time.clock_gettime_ns(time.CLOCK_BOOTTIME) - time.monotonic_ns()
    found = []
    with suppress(OSError):  # the process has ended
        for child in _add_threads(Usage(), pid):
            with suppress(OSError):
                if start_ticks(child) >= boot_ns // _TICK_NS:
                    found.append(child)
    return found


def usage_of(pid: int, *others: int) -> Usage:
    """The usage of these processes and their descendants, as far as it can still be read."""
    usage, unread = Usage(), [pid, *others]
    sockets: set[int] = set()
    while unread:
        process = unread.pop()
        with suppress(OSError):
            unread += _add_threads(usage, process)
            fields = stat_fields(process)
            usage.processes.add(process)
            usage.cpu_ns += sum(map(int, fields[11:15])) * _TICK_NS
            usage.io_bytes += (int(fields[9]) + int(fields[10])) * _PAGE_BYTES  # major faults
            sockets.update(_sockets(process))
            lines = map(str.split, Path(f"/proc/{process}/io").read_text().splitlines())
            usage.io_bytes += sum(int(line[1]) for line in lines if line[0] in _IO_COUNTERS)
    for family in (socket.AF_INET, socket.AF_INET6) if sockets else ():
        with suppress(OSError):  # a kernel without sock_diag, or without IPv6
            usage.tcp_bytes.update(one for one in _tcp_bytes(family) if one[0] in sockets)
    return usage


def _add_threads(usage: Usage, process: int) -> list[int]:
    """Returns the processes that the threads have started."""
    children: list[int] = []
    for thread in os.listdir(f"/proc/{process}/task"):
        with suppress(OSError):
            state = stat_fields(f"{process}/task/{thread}")[0]
            if state == "R":
                usage.runnable.add(int(thread))
            usage.waits_for_disk |= state == "D"
            children += map(
                int, Path(f"/proc/{process}/task/{thread}/children").read_text().split()
            )
    return children


def _sockets(process: int) -> Iterator[int]:
    for fd in os.listdir(f"/proc/{process}/fd"):
        with suppress(OSError):
            target = os.readlink(f"/proc/{process}/fd/{fd}")
            if target.startswith("socket:["):
                yield int(target[8:-1])


def _tcp_bytes(family: int) -> Iterator[tuple[int, int]]:
    """Each connection's inode, and the payload that it has carried in both directions."""
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST
    wanted = family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _CONNECTED_STATES
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_REPLY_S)
        kernel.send(_REQUEST.pack(*header, *wanted))
        while True:
            for kind, body in _records(kernel.recv(_REPLY_BYTES), _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end, or an error
                    return
                for attribute, value in _records(body[_SOCKET.size :], _ATTRIBUTE):
                    if attribute == _INET_DIAG_INFO and len(value) >= _TCP_INFO.size:
                        yield _SOCKET.unpack_from(body)[0], sum(_TCP_INFO.unpack_from(value))


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """The type and the body of each netlink message or attribute."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (max(length, header.size) + 3) & ~3
