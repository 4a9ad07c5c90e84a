"""Azure against Microsoft's Azurite, and GCS against moto.

obstore uses GCS's XML API, whose uploads fake-gcs-server lacks. That API is S3's but for tokens and
generations, so a gateway checks the former and translates the latter.
"""

import base64
import hmac
import json
import os
import random
import shutil
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest
from remote_samples import save, segments_of
from s3_server import S3Server, gateway
from sending import send
from test_conditional_writes import QUICK, check_conditions, check_no_update_is_lost
from test_parallel_transfers import write_parts

from ftrain.checkpoint.remote.backends import azure
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.reading import RemoteFile
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ConfigError, StoreMissingError, StoreRefusedError

KEY = base64.b64encode(b"not much of a secret").decode()


@pytest.fixture(autouse=True)
def no_real_account(monkeypatch):
    for name in list(os.environ):
        if name.startswith(("AZURE_", "GOOGLE_")):
            monkeypatch.delenv(name)


def check_every_operation(place, folder):
    assert place.enforces_conditions()
    check_conditions(place)
    check_no_update_is_lost(place)
    content = random.Random(0).randbytes(17 << 20)
    with place.writing("1/large") as write:
        write(content)
    with pytest.raises(SystemExit):
        write_parts(place, "1/large", 3, sys.exit)
    back = bytearray(len(content))
    RemoteFile(place, "1/large").read_into(0, [memoryview(back)])
    assert back == content
    store = RemoteStore(place)
    send(store, save(DurableStore(folder / "local"), 1, 5))
    store.pin((1, 5))
    assert store.pinned() == {(1, 5)}
    fetch(store, store.find(), DurableStore(folder / "back"))
    assert segments_of(folder / "back") == segments_of(folder / "local")
    place.remove("absent")
    place.remove_folder("1")
    assert place.sizes() == {"log": 16}


@pytest.fixture
def google_tokens(tmp_path, monkeypatch):
    """The tokens that a service on loopback has issued for a federated identity."""
    issued = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            issued.append(f"token{len(issued)}")
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"access_token": issued[-1], "expires_in": 3600}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        (tmp_path / "subject").write_text("subject")
        account = {
            "type": "external_account",
            "audience": "tests",  # names no project, which google-auth would look up
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": f"http://127.0.0.1:{server.server_port}",
            "credential_source": {"file": str(tmp_path / "subject")},
        }
        (tmp_path / "account.json").write_text(json.dumps(account))
        monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "account.json"))
        monkeypatch.setenv("GOOGLE_CLOUD_PROJECT", "tests")
        monkeypatch.setenv("HTTPS_PROXY", account["token_url"])  # nothing else can leave
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, f"127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield issued
        server.shutdown()
        thread.join()


@pytest.mark.slow
def test_gcs(conditional_s3, google_tokens, tmp_path):
    def translate(method, path, headers):
        if headers["Authorization"] != f"Bearer {google_tokens[-1]}":
            return 401, {}, "AuthenticationRequired"
        generation = headers["x-goog-if-generation-match"]
        if generation == "0":
            headers["If-None-Match"] = "*"
        elif generation:
            headers["If-Match"] = f'"{int(generation):032x}"'
        return None

    def add_generation(headers):
        if etag := headers.get("ETag") or headers.get("etag"):
            headers["x-goog-generation"] = str(int(etag.strip('"')[:32], 16))

    with gateway(conditional_s3, "bucket/run", translate, edit_answer=add_generation) as proxied:
        uri = proxied.replace("s3:", "gs:") + "&retry_limit_seconds=5&location=eu&project_id=p"
        with closing(Place(uri, QUICK)) as place:
            check_every_operation(place, tmp_path)
            google_tokens.append("revoked")
            assert place.size("log") == 16
        with pytest.raises(StoreRefusedError, match=r"401.*GOOGLE_APPLICATION_CREDENTIALS"):
            Place(uri.replace("gs://", "gs://anonymous@"), QUICK).sizes()
        assert google_tokens == ["token0", "revoked", "token2"]
        (tmp_path / "account.json").write_text("broken")
        with pytest.raises(StoreRefusedError, match=r"no credentials: .*account\.json"):
            Place(uri, QUICK).sizes()


def test_azure_uris(monkeypatch):
    full = "abfss://box@team.dfs.core.windows.net/run"
    assert place_name(full) == full
    with pytest.raises(ConfigError, match="names no storage account"):
        azure.settings("az://box/run")
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"AccountName=other;AccountKey={KEY}")
    assert azure.settings("az://box/run").config["account_key"] == KEY
    for uri in (full, "abfs://box@team/run", "az://box/run?account_name=team"):
        assert azure.settings(uri).config == {
            "container_name": "box",
            "account_name": "team",
            "endpoint": "https://team.blob.core.windows.net",
        }


class Azurite(S3Server):
    def command(self):
        options = "--disableTelemetry --inMemoryPersistence --silent --blobHost 127.0.0.1"
        return ["azurite-blob", *options.split(), "--blobPort", str(self.port)]


def shared_access_signature():
    fields = {"sp": "rwdlc", "ss": "b", "srt": "sco", "st": "", "se": "2099-01-01T00:00:00Z"}
    fields |= {"sip": "", "spr": "", "sv": "2019-12-12"}
    signed = "\n".join(["team", *fields.values(), ""]).encode()
    fields["sig"] = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed, "sha256"))
    return urlencode({name: value for name, value in fields.items() if value})


@pytest.fixture
def azurite(tmp_path, monkeypatch):
    """The URL of the account ``team``, which has the container ``box``."""
    if not shutil.which("azurite-blob"):
        pytest.skip("needs Azurite on the PATH: npm install --global azurite@3.35.0")
    monkeypatch.setenv("AZURITE_ACCOUNTS", f"team:{KEY}")
    server = Azurite(tmp_path)
    server.start()
    url = f"http://127.0.0.1:{server.port}/team"
    monkeypatch.setenv("AZURE_MSI_ENDPOINT", url)  # never the metadata address
    create = f"{url}/box?restype=container&{shared_access_signature()}"
    urlopen(Request(create, method="PUT")).close()
    yield url
    server.kill()


@pytest.mark.soak
def test_azure(azurite, tmp_path, monkeypatch):
    connection = f"AccountName=team;AccountKey={KEY};BlobEndpoint={azurite}"
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection)
    assert azure.settings("az://box/run").endpoint == azurite  # before any request
    with closing(Place("az://box/run", QUICK)) as place:
        check_every_operation(place, tmp_path)
    with closing(Place("az://absent/run", QUICK)) as place, pytest.raises(StoreMissingError):
        place.sizes()

    monkeypatch.delenv("AZURE_STORAGE_CONNECTION_STRING")
    uri = f"abfss://box@team.dfs.core.windows.net/run?endpoint_override={azurite}"
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", shared_access_signature())
    with closing(Place(uri, QUICK)) as place:
        assert place.sizes() == {"log": 16}
        place.put("log", b"x")  # Azurite can't delete with such a token
        assert place.get("log") == b"x"
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", shared_access_signature() + "guessed")
    with closing(Place(uri, QUICK)) as place, pytest.raises(StoreRefusedError) as caught:
        place.get("log")
    assert "guessed" not in str(caught.value)
