"""TLS 1.3 from the standard library, authenticated by the job's secret.

A server makes a certificate when it first needs one, and a client accepts any.  The challenge of
:mod:`ftrain.comms.protocol.handshake` then runs inside the TLS connection, and both proofs cover
the hash of that certificate (``tls-server-end-point``, RFC 5929).  A relay that ends TLS itself
has to show another certificate, so the proofs don't match.

One set of AES-GCM keys should encrypt at most about 390 GB (RFC 8446, 5.5), and ``ssl`` can't send
a KeyUpdate.  So a one-way connection changes to a new TLS session from time to time
(:func:`renew_keys`), and any other one ends at the limit.
"""

from __future__ import annotations

import errno
import hashlib
import os
import select
import socket
import ssl
import struct
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any, NoReturn

from ftrain.comms.errors import (
    FtrainError,
    LocalProtocolError,
    PeerLostError,
    TlsMismatchError,
    UsageError,
)
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.handshake import Agreement, Handshake, ServerHandshake, is_cleartext

KEY_BYTES_MAX = 128 << 30  # sent with one session's keys; the rest is a margin for short records
_FLIGHT_EVERY_BYTES = 32 << 30  # a renewal takes two flights, or three after a HelloRetryRequest
_FLIGHT_LENGTH = struct.Struct("<H")
_RECORD_BYTES = 16 * 1024  # of plaintext in a TLS record, at most
_BATCH_BYTES = 1024 * 1024  # for one system call: a ring's chunk
_HANDSHAKE_BYTES_MAX = 64 * 1024  # from a peer that is not authenticated yet; 3 KB are usual


class _Session:
    """One end of a TLS session, which reads and writes its ciphertext in memory."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self.tls = context.wrap_bio(self.incoming, self.outgoing, is_server)
        self.established = False

    def shake_hands(self, data: bytes = b"") -> None:
        """Take the handshake as far as ``data`` from the peer allows.  Raises SSLError."""
        self.incoming.write(data)
        if not self.established:
            with suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
                self.established = True


class TlsHandshake:
    """The TLS handshake, and then ``inner`` inside it.  It is driven like a :class:`Handshake`."""

    def __init__(self, inner: Handshake) -> None:
        self._inner = inner
        is_server = isinstance(inner, ServerHandshake)
        context, self._certificate = server_context() if is_server else (client_context(), b"")
        self._session = _Session(context)
        self._received_bytes = 0
        self._cleartext = False  # the peer does not speak TLS
        self._bound = False
        self._error: FtrainError | None = None

    @property
    def agreement(self) -> Agreement | None:
        """See :class:`Handshake`."""
        return self._inner.agreement

    @property
    def error(self) -> FtrainError | None:
        """See :class:`Handshake`."""
        error = self._error or self._inner.error
        if error is not None and self._cleartext:
            return TlsMismatchError(f"the answer came without TLS: {error}")
        return error

    def start(self) -> bytes:
        """See :class:`Handshake`."""
        return self._advance(b"")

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
        return self._advance(data)

    def wrap(self, sock: socket.socket) -> TlsSocket:
        """Take over ``sock``, on which this handshake has ended in an agreement."""
        return TlsSocket(sock, self._session)

    def _advance(self, received: bytes) -> bytes:
        session = self._session
        try:
            session.shake_hands(received)
            if session.established and not self._bound:
                self._bound = True
                certificate = self._certificate or session.tls.getpeercert(binary_form=True)
                assert certificate  # a TLS 1.3 server always shows one
                self._inner.bind(hashlib.sha256(certificate).digest())
                self._write(self._inner.start())
            while self._bound and (count := self._inner.needed()):
                if not (data := session.tls.read(count)):
                    raise ssl.SSLEOFError
                self._write(self._inner.feed(data))
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._error = _handshake_error(error)
        return session.outgoing.read()

    def _write(self, data: bytes) -> None:
        if data:
            self._session.tls.write(data)


class TlsSocket(socket.socket):
    """An encrypted connection with the calls and errors of a plain socket, for one thread.

    :class:`ssl.SSLSocket` won't do: it lacks ``sendmsg`` and the kernel's timeouts, and sends
    plaintext after another thread's ``shutdown``.  Users must keep two rules:

    - After BlockingIOError, the next send has to begin with the same bytes.
    - ``poll`` does not know of :attr:`buffered` data.
    """

    def __init__(self, sock: socket.socket, session: _Session) -> None:
        timeout_s = sock.gettimeout()
        super().__init__(sock.family, sock.type, sock.proto, sock.detach())
        self.settimeout(timeout_s)
        self._session = session
        self._next: _Session | None = None  # whose handshake is under way
        self._renews_as_sender = False
        self._renews_as_receiver = False
        self._sent_bytes = 0  # of data, since the connection's start or its last flight
        self._received_bytes = 0  # likewise
        self._key_bytes = 0  # of data, sent in this session
        self._flight = b""  # as far as it has been received
        self._arrived = memoryview(b"")  # for ciphertext; it grows with the reads
        self._unsent = memoryview(b"")  # ciphertext that the kernel has not taken yet
        self._unsent_for = 0  # bytes of plaintext that count as sent with it

    @property
    def buffered(self) -> bool:
        """Whether data has left the kernel and has not been read."""
        return bool(self._session.incoming.pending or self._session.tls.pending())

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
        count = 0
        while count < wanted:
            try:
                more = self._decrypt(view[count:wanted])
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

    def renew_keys(self, *, sends: bool) -> None:
        """See :func:`renew_keys`."""
        self._renews_as_sender = sends
        self._renews_as_receiver = not sends

    def _unencrypted(self, *_: Any, **__: Any) -> NoReturn:
        raise LocalProtocolError("this call would bypass the connection's encryption")

    dup = sendto = sendfile = recvmsg = recvmsg_into = recvfrom = recvfrom_into = _unencrypted

    def _encrypt(self, buffers: Iterable[Any]) -> None:
        flight = b""
        count = 0
        try:
            room = KEY_BYTES_MAX
            if self._renews_as_sender:
                self._hear_answer()
                if self._sent_bytes == _FLIGHT_EVERY_BYTES:
                    flight = self._next_flight()
                room = _FLIGHT_EVERY_BYTES - self._sent_bytes
            room = min(room, KEY_BYTES_MAX - self._key_bytes)
            if not room:
                raise ConnectionError(errno.EPIPE, "the connection's keys have reached their limit")
            for buffer in buffers:
                if part := memoryview(buffer)[: min(_BATCH_BYTES, room - count)]:
                    count += self._session.tls.write(part)
                if count >= _BATCH_BYTES:
                    break
        except ssl.SSLError as error:
            raise ConnectionError(errno.EPIPE, f"TLS has failed ({_reason(error)})") from None
        self._unsent = memoryview(flight + self._session.outgoing.read())
        self._unsent_for = count
        self._sent_bytes += count
        self._key_bytes += count

    def _decrypt(self, view: memoryview) -> int:
        """Read data that has arrived; 0 if the peer has ended TLS.  Raises SSLError."""
        if self._renews_as_receiver:
            if self._received_bytes == _FLIGHT_EVERY_BYTES:
                self._take_flight()
            view = view[: _FLIGHT_EVERY_BYTES - self._received_bytes]
        read: Any = self._session.tls.read  # with a buffer it returns a count, which its type omits
        count: int = read(view.nbytes, view)
        self._received_bytes += count
        return count

    # ------------------------------------------------------------ renewing the keys

    def _next_flight(self) -> bytes:
        """The sender's next flight, as ciphertext.  It is empty while the answer is on its way."""
        old = self._session
        new = self._next or _Session(client_context())
        new.shake_hands()
        flight = new.outgoing.read()
        old.tls.write(_FLIGHT_LENGTH.pack(len(flight)) + flight)
        self._sent_bytes = 0
        self._continue_with(new)
        return old.outgoing.read()

    def _hear_answer(self) -> None:
        """Take the receiver's answer early: closing over unread data would reset the stream."""
        if self._next is None or self._next.established:
            return
        poll = select.poll()
        poll.register(self, select.POLLIN)
        if poll.poll(0) and self._receive(_RECORD_BYTES, socket.MSG_DONTWAIT):
            with suppress(ssl.SSLWantReadError):
                while answer := self._session.tls.read(_RECORD_BYTES):
                    self._next.shake_hands(answer)

    def _take_flight(self) -> None:
        """Read the sender's flight and answer it.  After SSLWantReadError, call it again."""
        old = self._session
        while missing := _missing_bytes(self._flight):
            if not (part := old.tls.read(missing)):
                raise ssl.SSLEOFError
            self._flight += part
        new = self._next or _Session(server_context()[0])
        new.shake_hands(self._flight[_FLIGHT_LENGTH.size :])
        self._flight = b""
        self._received_bytes = 0
        if answer := new.outgoing.read():
            old.tls.write(answer)
            # Nothing else goes this way, so there is room.  A sender that has gone may have left
            # data to read.
            with suppress(OSError):
                super().sendall(old.outgoing.read())
        self._continue_with(new)

    def _continue_with(self, new: _Session) -> None:
        """After a flight.  If it has ended the handshake, all that follows is in ``new``."""
        self._next = new
        if new.established:
            new.incoming.write(self._session.incoming.read())
            self._session = new
            self._next = None
            self._key_bytes = 0

    def _receive(self, wanted: int, flags: int) -> bool:
        """Get more ciphertext from the kernel; False at the end of the stream."""
        # Most connections carry only short messages, and need no large buffer.
        size = min(wanted, _BATCH_BYTES) + _RECORD_BYTES
        if self._arrived.nbytes < size:
            self._arrived = memoryview(bytearray(size))
        count = super().recv_into(self._arrived, 0, flags)
        self._session.incoming.write(self._arrived[:count])
        return count > 0


def renew_keys(sock: socket.socket, *, sends: bool) -> None:
    """Let a connection carry any amount of data in one direction.  Both ends call this at its
    start, and nothing may go the other way from then on.

    The next session's handshake runs inside the present one, which authenticates it.  The sender's
    flights are at fixed offsets of the stream, and the answers have the other direction to
    themselves, so the data needs no framing and never waits.
    """
    if isinstance(sock, TlsSocket):
        sock.renew_keys(sends=sends)


def _missing_bytes(flight: bytes) -> int:
    """How much more to read, after this beginning of a flight and its length."""
    nbytes: int = _FLIGHT_LENGTH.unpack_from(flight)[0] if len(flight) >= _FLIGHT_LENGTH.size else 0
    return _FLIGHT_LENGTH.size + nbytes - len(flight)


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
def client_context() -> ssl.SSLContext:
    """This process's context as a client.  Raises UsageError if this host forbids TLS 1.3."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        _Session(context).shake_hands()
    except ssl.SSLError as error:
        raise UsageError(
            f"this host's OpenSSL settings forbid TLS 1.3 ({_reason(error)}), which a fleet needs:"
            " allow it in openssl.cnf, the file that OPENSSL_CONF names or the system's crypto"
            " policy. On a trusted network, you can set fleet.encrypt=false on every site instead"
        ) from None
    return context


def _context(side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The challenge authenticates.  TLS still checks that the server has its certificate's key.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _handshake_error(error: ssl.SSLError) -> PeerLostError:
    failed = f"the TLS handshake failed ({_reason(error)})"
    if getattr(error, "reason", None) == "TLSV1_ALERT_PROTOCOL_VERSION":
        return TlsMismatchError(
            f"{failed}: the other end refuses TLS 1.3, so check the address and that host's OpenSSL"
            " settings"
        )
    return PeerLostError(
        f"{failed}: another service answers there, or the network changes the data"
    )


def _reason(error: ssl.SSLError) -> str:
    return (getattr(error, "reason", None) or "TLS error").replace("_", " ").lower()
