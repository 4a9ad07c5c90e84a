"""Stores that are compatible with S3: AWS's endpoint variables, and virtual-hosted addressing."""

import ssl
import subprocess
from contextlib import closing
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
from mock_store import mock_store
from pyarrow.fs import FileSystem
from s3_server import S3Server, endpoint_of, gateway
from secured_etcd import authority, certificate

from ftrain.checkpoint.remote.backends.s3 import settings
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import ConfigError, StoreRefusedError, StoreUnreachableError

ONCE = Limits(connect_timeout_s=30, request_timeout_s=30, attempts=1)


@pytest.fixture(autouse=True)
def no_endpoint(monkeypatch, s3_credentials):
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"):
        monkeypatch.delenv(name, raising=False)


def endpoint(uri):
    """Where requests would go; none is sent."""
    return settings(uri, ONCE).endpoint.removesuffix("/bucket")


def test_the_environment_names_the_server(s3, monkeypatch):
    url = f"http://127.0.0.1:{s3.port}"
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{url}/")
    assert endpoint("s3://bucket/run") == url  # before any request
    with closing(Place("s3://bucket/run", ONCE)) as place:
        place.put("3/fence.json", b"x")
    assert (s3.folder / "bucket/run/3/fence.json").read_bytes() == b"x"

    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://127.0.0.1:2")
    assert endpoint("s3://bucket/run") == "https://127.0.0.1:2"
    with closing(Place(s3.uri("bucket/run"), ONCE)) as place:
        assert place.get("3/fence.json") == b"x"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://")
    with pytest.raises(ConfigError, match="AWS_ENDPOINT_URL_S3 is no URL"):
        endpoint("s3://bucket/run")
    monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
    assert endpoint("s3://bucket/run") == "https://bucket.s3.us-east-1.amazonaws.com"
    assert endpoint("s3://a.b?region=cn-north-1") == "https://s3.cn-north-1.amazonaws.com.cn/a.b"


def test_aws_region_wins_over_the_default_region(monkeypatch):
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-3")
    assert settings("s3://bucket/run", ONCE).config["region"] == "us-east-1"
    monkeypatch.delenv("AWS_REGION")
    assert settings("s3://bucket/run", ONCE).config["region"] == "eu-west-3"


def test_virtual_addressing_puts_the_bucket_into_the_host_name(s3, monkeypatch):
    seen = set()

    def refuse(method, path, headers):
        seen.add((headers["Host"], urlsplit(path).path))
        return 403, {}

    with gateway(s3, "bucket/run", refuse) as proxied:
        port = parse_qs(urlsplit(proxied).query)["endpoint_override"][0].partition(":")[2]
        # As a proxy, the gateway gets the requests without a DNS lookup.
        monkeypatch.setenv("HTTP_PROXY", endpoint_of(proxied))
        for name in ("NO_PROXY", "no_proxy", "http_proxy"):
            monkeypatch.delenv(name, raising=False)
        uri = proxied.replace("127.0.0.1", "localhost") + "&force_virtual_addressing="
        for value in ("true", "false"):
            with closing(Place(uri + value, ONCE)) as place, pytest.raises(StoreRefusedError):
                place.put("a", b"x")
        with pytest.raises(ConfigError, match="true or false, not 'maybe'"):
            endpoint(uri + "maybe")
    assert seen >= {(f"bucket.localhost:{port}", "/run/a"), (f"localhost:{port}", "/bucket/run/a")}


@pytest.mark.slow
def test_a_private_certificate(tmp_path, monkeypatch, request):
    cert = tmp_path / "cert.pem"
    key = tmp_path / "key.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test"
    command += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run([*command.split(), "-out", cert, "-keyout", key], check=True)
    (tmp_path / "bucket").mkdir()
    server = S3Server(tmp_path, "--cert", str(cert), "--key", str(key))
    server.start()
    request.addfinalizer(server.kill)
    uri = server.uri("bucket/run").removesuffix("&scheme=http")
    with pytest.raises(StoreUnreachableError, match=r"UnknownIssuer.* SSL_CERT_FILE"):
        Place(uri, ONCE).sizes()
    with closing(Place(f"{uri}&tls_ca_file_path={cert}", ONCE)) as place:
        place.put("a", b"0123")
        assert place.open_reading("a").read_at(2, 1) == b"12"
    other = tmp_path / "other.pem"
    subprocess.run(
        [*command.replace("=test", "=a").split(), "-out", other, "-keyout", "-"], check=True
    )
    (tmp_path / "bundle.pem").write_text(other.read_text() + cert.read_text())
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "bundle.pem"))
    with closing(Place(uri, ONCE)) as place:
        assert place.open_reading("a").read_at(2, 1) == b"12"
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "absent.pem"))
    with pytest.raises(ConfigError, match="AWS_CA_BUNDLE can't be read"):
        Place(uri, ONCE).sizes()
    monkeypatch.delenv("AWS_CA_BUNDLE")
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    with closing(Place(uri, ONCE)) as place:
        assert place.get("a") == b"0123"


@pytest.mark.slow
def test_a_private_authority_without_a_key_usage(tmp_path):
    authority(tmp_path, "ca")
    certificate(tmp_path, "server", "ca", "IP:127.0.0.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    with mock_store(tls, range_status=200) as store:  # so that Python's own client reads the range
        uri = store.uri().replace("scheme=http", f"tls_ca_file_path={tmp_path}/ca.pem")
        with closing(Place(uri, ONCE)) as place:
            place.put("a", b"0123")
            assert place.open_reading("a").read_at(2, 1) == b"12"


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["run", "a%20b/lr=1e-3,%C3%A4+%25%23~[x]"])
def test_what_pyarrow_has_stored_is_read(conditional_s3, prefix):
    uri = conditional_s3.uri(f"bucket/{prefix}")
    filesystem, _ = FileSystem.from_uri(conditional_s3.uri("bucket") + "&region=us-east-1")
    root = f"bucket/{unquote(prefix)}"
    for name, content in (("1/5/rank0.seg", b"x"), ("1/6/rank0.seg", b"y"), ("1/6.pin", b"")):
        with filesystem.open_output_stream(f"{root}/{name}") as stream:
            stream.write(content)
    filesystem.delete_file(f"{root}/1/5/rank0.seg")  # leaves a folder marker
    filesystem.create_dir(f"{root}/1/6")
    with closing(Place(uri, ONCE)) as place:
        assert place.sizes() == {"1/6/rank0.seg": 1, "1/6.pin": 0}
        assert place.names_in("1/6") == {"rank0.seg"}
        assert place.get("1/6/rank0.seg") == b"y"
        place.remove_folder("1")
        assert place.sizes() == {}
