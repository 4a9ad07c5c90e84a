"""Checks a URI and names it without secrets; opens pyarrow's file system for it."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote, urlsplit, urlunsplit

from ftrain.checkpoint.remote.trouble import explained
from ftrain.comms.errors import ConfigError

# The schemes of buckets, and their clouds.
CLOUDS = {"s3": "s3", "gs": "gcs", "gcs": "gcs", "az": "azure", "abfs": "azure", "abfss": "azure"}
_SCHEMES = {*CLOUDS, "hdfs", "viewfs", "file"}
_EXAMPLES = (
    "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix, hdfs://host:port/path or"
    " file:///path"
)
_USER_OF_URI = re.compile(r"(?<=://).*@", re.DOTALL)


def place_name(uri: str) -> str:
    """The URI for messages and records: no user, password or options.  ConfigError if invalid."""
    try:
        parts = urlsplit(uri)
        _ = parts.port  # ValueError if it is none
    except ValueError:
        parts = urlsplit("")._replace(path=uri)
    if parts.scheme not in _SCHEMES:
        given = _USER_OF_URI.sub("", uri).partition("?")[0]
        encode = " with %2F for each / in a secret" if "@" in parts.path else ""
        raise ConfigError(
            f"'{given}' is no place for checkpoints: write a URI such as {_EXAMPLES}{encode}"
        )
    if not (parts.hostname or parts.scheme in {"file", "hdfs"}):
        raise ConfigError(f"{parts.scheme}:// without a bucket: write {_EXAMPLES}")
    if parts.scheme == "file" and not parts.path.strip("/"):
        raise ConfigError("file:// without a path: write file:///path")
    host = parts.netloc.rpartition("@")[2]
    if parts.scheme == "file" and host:
        raise ConfigError(f"file://{host} would be a host: write file:/// and the absolute path")
    if CLOUDS.get(parts.scheme) == "azure":
        if parts.password is not None:
            raise ConfigError(
                f"{parts.scheme}:// takes no key in the URI: set AZURE_STORAGE_ACCOUNT_KEY"
            )
        host = parts.netloc  # the container stands before an @
    if parts.scheme in CLOUDS and ":" in host:  # it may be a secret, cut off at its slash
        raise ConfigError(
            f"a {parts.scheme}:// URI with a colon in the bucket's name: write the server's address"
            " as ?endpoint_override=host:port, and a slash in a secret as %2F"
        )
    return urlunsplit((parts.scheme, host, unquote(parts.path).rstrip("/"), "", ""))


def open_filesystem(uri: str) -> tuple[Any, str]:
    """pyarrow's file system for a ``file://`` or ``hdfs://`` URI, and the URI's path in it.

    Raises:
        ConfigError: the URI or one of its options is wrong.
        ObjectStoreError: it can't be used from here.
    """
    from pyarrow import ArrowInvalid, fs

    name = place_name(uri)
    with explained(name):
        try:
            filesystem, root = fs.FileSystem.from_uri(uri)
        except ArrowInvalid as error:
            why = str(error).replace(uri, name)
            raise ConfigError(f"{name} is no URI that can be used: {why}") from None
        return filesystem, root.rstrip("/")
