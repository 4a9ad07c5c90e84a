"""TLS 1.3 from the standard library, authenticated by the job's secret.

A server makes a certificate when it first needs one, and a client accepts any.  The challenge of
:mod:`ftrain.comms.protocol.handshake` then runs inside the TLS connection, and both proofs cover
the hash of that certificate (``tls-server-end-point``, RFC 5929).  A relay that ends TLS itself
has to show another certificate, so the proofs don't match.
"""

from __future__ import annotations

import errno
import hashlib
import os
import socket
import ssl
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import cache
from typing import Any, NoReturn

from ftrain.comms.errors import FtrainError, LocalProtocolError, PeerLostError
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.handshake import Agreement, Handshake, ServerHandshake, is_cleartext

_RECORD_BYTES = 16 * 1024  # of plaintext in a TLS record, at most
_BATCH_BYTES = 1024 * 1024  # for one system call: a ring's chunk
_HANDSHAKE_BYTES_MAX = 64 * 1024  # from a peer that is not authenticated yet; 3 KB are usual


class TlsHandshake:
    """The TLS handshake, and then ``inner`` inside it.  It is driven like a :class:`Handshake`."""

    def __init__(self, inner: Handshake) -> None:
        self._inner = inner
        self._is_server = isinstance(inner, ServerHandshake)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context, self._certificate = server_context() if self._is_server else (_client(), b"")
        self._tls = context.wrap_bio(self._incoming, self._outgoing, self._is_server)
        self._received_bytes = 0
        self._cleartext = False  # the peer does not speak TLS
        self._established = False
        self._error: FtrainError | None = None

    @property
    def agreement(self) -> Agreement | None:
        """See :class:`Handshake`."""
        return self._inner.agreement

    @property
    def error(self) -> FtrainError | None:
        """See :class:`Handshake`."""
        return self._error or self._inner.error

    def start(self) -> bytes:
        """See :class:`Handshake`."""
        return self._advance()

    def needed(self) -> int:
        """How many bytes to read next, at most."""
        if self._cleartext:
            return self._inner.needed()
        return _RECORD_BYTES if self._received_bytes else 1

    def feed(self, data: bytes) -> bytes:
        """See :class:`Handshake`."""
        if not self._received_bytes and is_cleartext(data):
            # The peer is only told why it is refused.
            self._cleartext = True
            self._inner.refuse_cleartext()
        self._received_bytes += len(data)
        if self._cleartext:
            return self._inner.feed(data)
        if self._received_bytes > _HANDSHAKE_BYTES_MAX:
            self._error = PeerLostError("the TLS handshake is too long")
            return b""
        self._incoming.write(data)
        return self._advance()

    def wrap(self, sock: socket.socket) -> TlsSocket:
        """Take over ``sock``, on which this handshake has ended in an agreement."""
        return TlsSocket(sock, self._tls, self._incoming, self._outgoing)

    def _advance(self) -> bytes:
        try:
            if not self._established:
                self._tls.do_handshake()
                self._established = True
                certificate = self._certificate or self._tls.getpeercert(binary_form=True)
                assert certificate  # a TLS 1.3 server always shows one
                self._inner.bind(hashlib.sha256(certificate).digest())
                self._write(self._inner.start())
            while count := self._inner.needed():
                if not (data := self._tls.read(count)):
                    raise ssl.SSLEOFError
                self._write(self._inner.feed(data))
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._error = PeerLostError(
                f"the TLS handshake failed ({_reason(error)}): another service answers there, or"
                " the network changes the data"
            )
        return self._outgoing.read()

    def _write(self, data: bytes) -> None:
        if data:
            self._tls.write(data)


class TlsSocket(socket.socket):
    """An encrypted connection with the calls and errors of a plain socket, for one thread.

    :class:`ssl.SSLSocket` won't do: it lacks ``sendmsg`` and the kernel's timeouts, and sends
    plaintext after another thread's ``shutdown``.  Users must keep two rules:

    - After BlockingIOError, the next send has to begin with the same bytes.
    - ``poll`` does not know of :attr:`buffered` data.
    """

    def __init__(
        self,
        sock: socket.socket,
        tls: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
    ) -> None:
        timeout_s = sock.gettimeout()
        super().__init__(sock.family, sock.type, sock.proto, sock.detach())
        self.settimeout(timeout_s)
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self._arrived = memoryview(b"")  # for ciphertext; it grows with the reads
        self._unsent = memoryview(b"")  # ciphertext that the kernel has not taken yet
        self._unsent_for = 0  # bytes of plaintext that count as sent with it

    @property
    def buffered(self) -> bool:
        """Whether data has left the kernel and has not been read."""
        return bool(self._incoming.pending or self._tls.pending())

    def sendmsg(self, buffers: Iterable[Any], *_: Any) -> int:
        """Send from the beginning of ``buffers``; returns how many of their bytes were sent."""
        if not self._unsent:
            self._encrypt(buffers)
        while self._unsent:
            self._unsent = self._unsent[super().send(self._unsent) :]
        self._unsent = memoryview(b"")  # the empty rest would keep all of it in memory
        return self._unsent_for

    def send(self, data: Any, flags: int = 0) -> int:
        """See :meth:`sendmsg`."""
        return self.sendmsg((data,))

    def sendall(self, data: Any, flags: int = 0) -> None:
        """Send all of ``data``."""
        view = memoryview(data)
        while view:
            view = view[self.send(view) :]

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """Receive and decrypt.  ConnectionError for data that was changed or replayed."""
        view = memoryview(buffer)
        wanted = nbytes or view.nbytes
        read: Any = self._tls.read  # with a buffer it returns a count, which its type omits
        count = 0
        while count < wanted:
            try:
                more = read(wanted - count, view[count:])
            except ssl.SSLWantReadError:
                if count and not flags & socket.MSG_WAITALL:
                    break
                if not self._receive(wanted, flags & ~socket.MSG_WAITALL):
                    break
                continue
            except ssl.SSLError:
                raise ConnectionError(errno.EBADMSG, "data was changed on the way") from None
            if not more:
                break
            count += more
        return count

    def recv(self, bufsize: int, flags: int = 0) -> bytes:
        """See :meth:`recv_into`."""
        buffer = bytearray(bufsize)
        return bytes(buffer[: self.recv_into(buffer, bufsize, flags)])

    def setsockopt(self, level: int, option: int, value: Any, *more: Any) -> None:
        """As usual, but ``SO_RCVLOWAT`` counts plaintext."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
            value = max(1, value - _RECORD_BYTES)  # most of a record may have arrived already
        super().setsockopt(level, option, value, *more)

    def _unencrypted(self, *_: Any, **__: Any) -> NoReturn:
        raise LocalProtocolError("this call would bypass the connection's encryption")

    dup = sendto = sendfile = recvmsg = recvmsg_into = recvfrom = recvfrom_into = _unencrypted

    def _encrypt(self, buffers: Iterable[Any]) -> None:
        count = 0
        try:
            for buffer in buffers:
                if part := memoryview(buffer)[:_BATCH_BYTES]:
                    count += self._tls.write(part)
                if count >= _BATCH_BYTES:
                    break
        except ssl.SSLError as error:
            raise ConnectionError(errno.EPIPE, f"TLS has failed ({_reason(error)})") from None
        self._unsent = memoryview(self._outgoing.read())
        self._unsent_for = count

    def _receive(self, wanted: int, flags: int) -> bool:
        """Get more ciphertext from the kernel; False at the end of the stream."""
        # Most connections carry only short messages, and need no large buffer.
        size = min(wanted, _BATCH_BYTES) + _RECORD_BYTES
        if self._arrived.nbytes < size:
            self._arrived = memoryview(bytearray(size))
        count = super().recv_into(self._arrived, 0, flags)
        self._incoming.write(self._arrived[:count])
        return count > 0


def is_buffered(sock: socket.socket) -> bool:
    """Whether ``sock`` has data to read that ``poll`` does not report."""
    return isinstance(sock, TlsSocket) and sock.buffered


@cache
def server_context() -> tuple[ssl.SSLContext, bytes]:
    """This process's context as a server, and its certificate.  The first call takes 0.1 s."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "ftrain")])
    # Nobody checks the dates, so the hosts' clocks don't matter.
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, tzinfo=UTC),
    ).sign(key, hashes.SHA256())
    context = _context(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # a resumed session would show no certificate
    # The ssl module reads keys only from files, and this one must not reach a disk.
    with os.fdopen(memfd_create("ftrain-certificate"), "wb") as file:
        file.write(certificate.public_bytes(Encoding.PEM))
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context, certificate.public_bytes(Encoding.DER)


@cache
def _client() -> ssl.SSLContext:
    return _context(ssl.PROTOCOL_TLS_CLIENT)


def _context(side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The challenge authenticates.  TLS still checks that the server has its certificate's key.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _reason(error: ssl.SSLError) -> str:
    return (getattr(error, "reason", None) or "TLS error").replace("_", " ").lower()
