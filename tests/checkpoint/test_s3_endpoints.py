"""Stores that are compatible with S3: AWS's endpoint variables, and virtual-hosted addressing."""

from contextlib import closing
from urllib.parse import parse_qs, urlsplit

import pytest
from s3_server import gateway

from ftrain.checkpoint.remote.filesystems import open_filesystem
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import ConfigError, StoreRefusedError

ONCE = Limits(connect_timeout_s=30, request_timeout_s=30, attempts=1)


@pytest.fixture(autouse=True)
def no_endpoint(monkeypatch, s3_credentials):
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"):
        monkeypatch.delenv(name, raising=False)


def endpoint(uri):
    """Where requests would go; none is sent."""
    (options,) = open_filesystem(uri, ONCE).fs.__reduce__()[1]
    return f"{options['scheme']}://{options['endpoint_override']}"


def test_the_environment_names_the_server(s3, monkeypatch):
    url = f"http://127.0.0.1:{s3.port}"
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{url}/")
    assert endpoint("s3://bucket/run") == url  # before any request
    with closing(Place("s3://bucket/run", ONCE)) as place:
        place.put("3/fence.json", b"x")
    assert (s3.folder / "bucket/run/3/fence.json").read_bytes() == b"x"

    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://127.0.0.1:2")
    assert endpoint("s3://bucket/run") == "https://127.0.0.1:2"
    assert endpoint(s3.uri("bucket/run")) == url
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://")
    with pytest.raises(ConfigError, match="AWS_ENDPOINT_URL_S3 is no URL"):
        endpoint("s3://bucket/run")
    monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
    assert endpoint("s3://bucket/run") == "https://"


def test_virtual_addressing_puts_the_bucket_into_the_host_name(s3):
    seen = set()

    def refuse(method, path, headers):
        seen.add((headers["Host"], path.partition("?")[0]))
        return 403, {}

    with gateway(s3, "bucket/run", refuse) as proxied:
        port = parse_qs(urlsplit(proxied).query)["endpoint_override"][0].partition(":")[2]
        # curl resolves every name under localhost to loopback by itself.
        uri = proxied.replace("127.0.0.1", "localhost") + "&force_virtual_addressing="
        for value in ("true", "false"):
            with closing(Place(uri + value, ONCE)) as place, pytest.raises(StoreRefusedError):
                place.put("a", b"x")
        with pytest.raises(ConfigError, match="true or false, not 'maybe'"):
            endpoint(uri + "maybe")
    assert seen >= {(f"bucket.localhost:{port}", "/run/a"), (f"localhost:{port}", "/bucket/run/a")}
