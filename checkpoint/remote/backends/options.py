"""The URI options that the clouds share."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.errors import ConfigError

_SERVER = re.compile(
    r"(?:(https?)://)?((?:[\w.-]+|\[[\da-f:.]+\])(?::(\d{1,5}))?(?:/[\w.-]+)*)/?",
    re.IGNORECASE | re.ASCII,
)
_PORT_MAX = 65535
_LIMITS_WRITES = (".googleapis.com", ".r2.cloudflarestorage.com")
_BUCKET = re.compile(r"[\w.-]+", re.ASCII)


@dataclass(frozen=True, slots=True, repr=False)
class StoreSettings:
    """The arguments of an obstore store.  They may hold secrets."""

    store_class: str
    config: dict[str, Any]
    endpoint: str
    credential_provider: Callable[[], Any] | None = None
    client_options: dict[str, Any] = field(default_factory=dict)
    retry_timeout_s: float | None = None

    @property
    def limits_writes(self) -> bool:
        """Whether the server is known to allow an object only one write a second."""
        return (urlsplit(self.endpoint).hostname or "").endswith(_LIMITS_WRITES)


def uri_options(uri: str, own: Collection[str]) -> dict[str, str]:
    """A URI's options: ``endpoint_override``, ``scheme`` and a cloud's ``own``, or ConfigError."""
    options = dict(parse_qsl(urlsplit(uri).query))
    known = {"endpoint_override", "scheme", *own}
    if unknown := sorted(options.keys() - known):
        raise ConfigError(
            f"{place_name(uri)}: no option is called {unknown[0]}, use {', '.join(sorted(known))}"
        )
    if options.get("scheme", "https") not in ("http", "https"):
        raise ConfigError(f"{place_name(uri)}: scheme is http or https, not '{options['scheme']}'")
    return options


def server_url(text: str, source: str, scheme: str | None = None) -> str:
    """``text`` as a URL, with ``scheme`` if it has none.  A ConfigError names the ``source``."""
    found = _SERVER.fullmatch(text)
    if found is None or int(found[3] or 0) > _PORT_MAX:
        raise ConfigError(f"{source} is no URL of a server: write https://host[:port]")
    return f"{(found[1] or scheme or 'https').lower()}://{found[2]}"


def endpoint_override(options: Mapping[str, str]) -> str:
    """The URL of the server that a URI's options name; "" if they name none."""
    if "endpoint_override" not in options:
        return ""
    return server_url(options["endpoint_override"], "endpoint_override", options.get("scheme"))


def checked_name(uri: str, what: str, name: str) -> str:
    """``name``, if it can be part of a host name; else ConfigError."""
    if not _BUCKET.fullmatch(name):
        raise ConfigError(
            f"{place_name(uri)}: '{name}' is not a valid {what}: use letters, digits and hyphens"
        )
    return name


def bucket_of(uri: str) -> str:
    """The bucket that a URI has in place of a host."""
    return checked_name(uri, "bucket", urlsplit(uri).netloc.rpartition("@")[2])
