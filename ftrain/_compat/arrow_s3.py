"""The released functions for S3 through pyarrow.  ftrain itself uses obstore."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote, urlsplit

from ftrain.checkpoint.remote.filesystems import Filesystem
from ftrain.checkpoint.remote.protocol.limits import Limits

_BUCKET_REGION = re.compile(r"bucket is located in '([a-z0-9-]{1,64})'")
_UNEXPLAINED = re.compile(
    r"(ACCESS_DENIED|HTTP status 40[03]\)) during (Head|Get)Object|Failed to flush response stream"
)


def open_s3(uri: str, limits: Limits, region: str) -> Filesystem:
    """pyarrow's file system for the server that ftrain would use."""
    from pyarrow.fs import S3FileSystem

    from ftrain.checkpoint.remote.backends.s3 import settings

    parts = urlsplit(uri)
    found = settings(uri, limits, region)
    bucket = found.config["bucket"]
    scheme, _, address = found.endpoint.partition("://")
    virtual = not address.endswith(f"/{bucket}")
    server = address.removeprefix(f"{bucket}.") if virtual else address.removesuffix(f"/{bucket}")
    keys = {}
    if parts.username and parts.password:
        keys = {"access_key": unquote(parts.username), "secret_key": unquote(parts.password)}
    filesystem = S3FileSystem(
        **keys,
        scheme=scheme,
        endpoint_override=server,
        force_virtual_addressing=virtual,
        region=found.config["region"],
        tls_ca_file_path=dict(parse_qsl(parts.query)).get("tls_ca_file_path"),
        connect_timeout=limits.connect_timeout_s,
        request_timeout=limits.request_timeout_s,
    )
    return Filesystem(filesystem, (bucket + unquote(parts.path)).rstrip("/"), is_bucket=True)


def region_of_bucket(filesystem: Filesystem) -> str:
    """The region that the store names for the bucket; empty if it names no other than ours."""
    try:
        filesystem.fs.get_file_info(filesystem.root.partition("/")[0])
    except OSError as error:
        if found := _BUCKET_REGION.search(str(error)):
            return found[1]
    return ""


def is_bare_refusal(error: OSError) -> bool:
    """Whether S3 refused a request of pyarrow's, and the reason is lost."""
    return bool(_UNEXPLAINED.search(str(error)))
