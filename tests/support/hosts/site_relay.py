"""What the internet may do to the two sites of ``site_network.py``."""

import itertools
import random
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from site_network import STRANGER, nft

_HEADER_BYTES_MAX = 4096
_RECORDED_BYTES = 2**17


def flip(piece, earlier):
    middle = len(piece) // 2
    changed = bytes(byte ^ 0xFF for byte in piece[middle : middle + 4])
    return piece[:middle] + changed + piece[middle + 4 :]


def repeat(piece, earlier):
    return piece + piece


def replace(piece, earlier):
    """An earlier piece takes this one's place, if possible one of the same length."""
    return earlier.get(len(piece), next(reversed(earlier.values()), piece))


class Relay:
    """Carries every connection between the sites, records its start, and changes it on request."""

    def __init__(self, network):
        self.recorded = []  # the site that was called, and what its caller sent
        self._network = network
        self._lock = threading.Lock()
        self._orders = {}
        self._listeners = []
        self._sockets = []
        self._acceptors = []
        self._carriers = []

    def __enter__(self):
        rules = []
        for site, (address, port) in enumerate(self._network.open_ports):
            listener = self._network.socket()
            listener.bind(("0.0.0.0", port))
            listener.listen(64)
            self._listeners.append(listener)
            self._acceptors.append(_started(self._accept, listener, site))
            rules.append(f"ip daddr {address} tcp dport {port} redirect;")
        chain = f"type nat hook prerouting priority dstnat; {' '.join(rules)}"
        nft(self._network.internet, f"table ip relay {{ chain inbound {{ {chain} }}; }}")
        return self

    def __exit__(self, *error):
        for sockets, threads in (self._listeners, self._acceptors), (self._sockets, self._carriers):
            _hang_up(*sockets)
            for thread in threads:
                thread.join()
            for sock in sockets:
                sock.close()

    def tamper(self, change, kind, to_site):
        """Apply ``change`` to the next piece of a kind. Returns an event that is set afterwards."""
        done = threading.Event()
        self._orders[kind, to_site] = change, done
        return done

    def _accept(self, listener, site):
        while True:
            try:
                caller, _ = listener.accept()
            except OSError:
                return
            called = self._network.socket()
            self._sockets += [caller, called]
            if called.connect_ex(self._network.open_ports[site]):
                _hang_up(caller)
                continue
            sent = bytearray()
            self.recorded.append((site, sent))
            self._carriers.append(_started(self._carry, caller, called, site, sent, True))
            self._carriers.append(_started(self._carry, called, caller, 1 - site, sent, False))

    def _carry(self, source, target, to_site, callers_bytes, from_caller):
        earlier = {}  # by length
        try:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while piece := source.recv(2**20):
                if from_caller:
                    callers_bytes += piece[: _RECORDED_BYTES - len(callers_bytes)]
                place = _kind_of(piece, callers_bytes), to_site
                target.sendall(self._changed(piece, place, earlier))
                earlier[len(piece)] = piece
            target.shutdown(socket.SHUT_WR)
        except OSError:
            _hang_up(source, target)

    def _changed(self, piece, place, earlier):
        with self._lock:
            if place not in self._orders:
                return piece
            change, done = self._orders[place]
            changed = change(piece, earlier)
            if changed != piece:
                del self._orders[place]
                done.set()
            return changed


class Strangers:
    """Connections to both sites' open ports that never authenticate, in waves."""

    def __init__(self, network, relay):
        self.connections = 0
        self.waves = 0
        self.ended = threading.Event()
        self._network = network
        self._relay = relay
        self._random = random.Random(1)

    def run(self):
        while not self.ended.is_set():
            with ExitStack() as stack:
                self._wave(stack)
            self.waves += 1

    def _wave(self, stack):
        """The idle connections outnumber what a listener keeps, and outlast its patience."""
        slow = []
        for site, sent in self._relay.recorded[-16:]:
            sent = bytes(sent)
            self._call(stack, site, sent)
            for length in (7, 48, 200):  # a true start gets rubbish further in
                self._call(stack, site, sent[:length] + self._random.randbytes(2000))
            self._call(stack, site, sent[:100])
            slow.append((self._call(stack, site, b""), sent))
        for site in (0, 1):
            self._call(stack, site, b"GET / HTTP/1.1\r\n\r\n")
            self._call(stack, site, b"\xff" * 50_000)
            self._call(stack, site, self._random.randbytes(50_000))
            self._call(stack, site, b"").close()
        for site, _ in itertools.product((0, 1), range(150)):
            self._call(stack, site, b"")
        for offset in range(80):
            for sock, sent in slow:
                with suppress(OSError):  # the site has hung up
                    sock.send(sent[offset : offset + 1])
            self.ended.wait(0.05)

    def _call(self, stack, site, data):
        sock = stack.enter_context(self._network.socket())
        sock.settimeout(2)
        sock.bind((STRANGER, 0))
        with suppress(OSError):  # the site may hang up at any time
            sock.connect(self._network.open_ports[site])
            self.connections += 1
            sock.sendall(data)
        return sock


@contextmanager
def strangers_calling(network, relay):
    strangers = Strangers(network, relay)
    thread = _started(strangers.run)
    try:
        yield strangers
    finally:
        strangers.ended.set()
        thread.join()


def _kind_of(piece, callers_bytes):
    """Between two ranks, a piece of a stream is a header or a tensor."""
    if not callers_bytes.startswith(b"ftrain/"):  # only a rank has a route
        return "coordinator"
    return "tensor" if len(piece) > _HEADER_BYTES_MAX else "header"


def _started(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    return thread


def _hang_up(*sockets):
    for sock in sockets:
        with suppress(OSError):  # it is not connected any more
            sock.shutdown(socket.SHUT_RDWR)
