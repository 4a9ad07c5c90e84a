"""HTTP requests to a cloud's metadata service.

They use no proxy and follow no redirect, so a token stays with the service.  An answer is limited
in size and in total time, and a cancelled request leaves nothing that the exit has to wait for.
"""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from typing import Any, cast
from urllib.parse import urlsplit

from ftrain.comms.files.background import off_loop

TIMEOUT_S = 5.0
ANSWER_BYTES_MAX = 256 * 1024


class MetadataError(Exception):
    """The metadata service gave no usable answer."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The service's answer to one request."""

    path: str
    status: int
    body: str
    date: str  # the header with the service's own time; may be empty

    def text(self) -> str:
        """The body of a successful answer; raises :class:`MetadataError` for any other."""
        if self.status != 200:
            raise MetadataError(f"HTTP {self.status} for {self.path}")
        return self.body.strip()


class MetadataClient:
    """Makes requests to one ``http://HOST[:PORT]``, each on a new connection."""

    def __init__(self, endpoint: str) -> None:
        self._url = urlsplit(endpoint)
        self._addresses: list[Any] = []

    async def request(
        self, method: str, path: str, headers: Mapping[str, str], extra_s: float = 0.0
    ) -> Answer:
        """Send a request, with ``extra_s`` more time than usual; raises :class:`MetadataError`."""
        fields = {"Host": self._url.netloc, "Connection": "close", **headers}
        if method == "PUT":
            fields["Content-Length"] = "0"
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        timeout_s = TIMEOUT_S + extra_s
        try:
            async with asyncio.timeout(timeout_s):
                data = await self._exchange(f"{method} {path} HTTP/1.1\r\n{head}\r\n".encode())
        except (OSError, UnicodeError, RuntimeError) as error:  # the last: no thread for a look-up
            self._addresses = []
            raise MetadataError(str(error) or f"no answer within {timeout_s:g} s") from None
        return _parse(path, data)

    async def _exchange(self, request: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        data = bytearray()
        with await self._connect() as link:
            await loop.sock_sendall(link, request)
            while received := await loop.sock_recv(link, ANSWER_BYTES_MAX):
                data += received
                if len(data) > ANSWER_BYTES_MAX:
                    raise MetadataError(f"an answer of over {ANSWER_BYTES_MAX} bytes")
        return bytes(data)

    async def _connect(self) -> socket.socket:
        if not self._addresses:
            # The exit would wait for a look-up in asyncio's own threads.
            where = self._url.hostname, self._url.port or 80
            self._addresses = await off_loop(socket.getaddrinfo, *where, 0, socket.SOCK_STREAM)
        failure = OSError("the name has no address")
        for family, _, _, _, address in self._addresses:
            try:
                with socket.socket(family) as link:
                    link.setblocking(False)
                    await asyncio.get_running_loop().sock_connect(link, address)
                    return link.dup()
            except OSError as error:
                failure = error
        raise failure


class _Received(io.BytesIO):
    """Stands in for the socket from which ``HTTPResponse`` reads."""

    def makefile(self, mode: str) -> io.BytesIO:
        return self


def _parse(path: str, data: bytes) -> Answer:
    try:
        with HTTPResponse(cast("socket.socket", _Received(data))) as response:
            response.begin()
            body = response.read().decode()
            return Answer(path, response.status, body, response.getheader("Date", ""))
    except HTTPException, ValueError, OverflowError:
        raise MetadataError(f"an incomplete or malformed answer for {path}") from None
