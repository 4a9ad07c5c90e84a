"""S3 credentials that are limited to a prefix, or that expire: a proxy in front of rclone."""

import asyncio
import json
import os
import re
from collections import Counter
from contextlib import closing
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from urllib.parse import parse_qs, parse_qsl, unquote, urlsplit

import pytest
from remote_samples import names_in, save, segments_of
from s3_server import KEY, SECRET, gateway
from sending import send

from ftrain.checkpoint.remote.backends import s3 as s3_backend
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.pieces import PieceWriter
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import StoreRefusedError, StoreUnreachableError
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.cli import main
from ftrain.launch.common.object_store.remote_copies import RemoteCopies, fetch_newest

pytestmark = pytest.mark.slow

ONCE = Limits(attempts=1, object_bytes_max=100_001)
DENIED, EXPIRED = (403, {}, "AccessDenied"), (400, {}, "ExpiredToken")
UNKNOWN_KEY = 403, {}, "InvalidAccessKeyId"
TOKEN = "X-Amz-Security-Token"
MANUAL = Path(__file__).parents[2] / "docs/reference/object_store.md"


@pytest.fixture
def local(tmp_path):
    return DurableStore(tmp_path / "checkpoints")


def manuals_policy(s3, *, hides_missing):
    listing, objects = json.loads(re.search("```json(.*?)```", MANUAL.read_text(), re.S)[1])[
        "Statement"
    ]
    verbs = {"HEAD": "Get", "GET": "Get", "PUT": "Put", "POST": "Put", "DELETE": "Delete"}

    def refuse(method, target, headers):
        url = urlsplit(target)
        path, query = unquote(url.path)[1:], parse_qs(url.query, keep_blank_values=True)
        if method == "DELETE" and "uploadId" in query:
            allowed = "s3:AbortMultipartUpload" in objects["Action"]
        elif path.rstrip("/") == "bucket":
            prefixes = listing["Condition"]["StringLike"]["s3:prefix"]
            allowed = method == "GET" and fnmatchcase(query.get("prefix", [""])[0], prefixes)
        elif hides_missing and verbs[method] == "Get" and not (s3.folder / path).is_file():
            allowed = False
        else:
            allowed = f"s3:{verbs[method]}Object" in objects["Action"]
            allowed &= fnmatchcase(f"arn:aws:s3:::{path}", objects["Resource"])
        return None if allowed else DENIED

    return refuse


async def run_and_resume(uri, local, back, before_upload=lambda: None):
    """What a launch does in the store, through its worker processes."""
    config = CheckpointConfig(remote=uri, remote_keep_last=2)
    problems = []
    assert await fetch_newest(config, local, problems.append) == ""
    copies = RemoteCopies(
        config,
        local,
        "run",
        on_copied=lambda fields: None,
        on_failed=lambda *failure: problems.append(failure),
        on_told=problems.append,
        low_priority=False,
    )
    try:
        for step in (5, 6, 7):
            save(local, 1, step, numbers=100)
            before_upload()
            assert await copies.copy_newest(), problems
    finally:
        await copies.close()
    assert not problems
    assert await fetch_newest(config, DurableStore(back), lambda text: None) == "run"
    assert segments_of(back / "1/7") == segments_of(local.directory / "1/7")


@pytest.mark.parametrize("hides_missing", [False, True])
def test_the_manuals_policy_is_enough(s3, local, tmp_path, hides_missing):
    def steps():
        return {name[2] for name in names_in(s3.folder / "bucket/team/run") - {"1/fence.json"}}

    with gateway(s3, "bucket/team/run", manuals_policy(s3, hides_missing=hides_missing)) as uri:
        asyncio.run(run_and_resume(uri, local, tmp_path / "back"))
        assert steps() == {"6", "7"}
        commands = "list", "verify", "prune --pin 6", "prune --unpin 6", "prune --keep-last 1"
        for command in commands:
            assert main(["checkpoints", *command.split(), uri]) == 0, command
        assert steps() == {"7"}
        with closing(Place(uri.replace("team/run", "other/run"), ONCE)) as place:
            for action in (place.sizes, lambda: place.get("a"), lambda: place.size("a")):
                with pytest.raises(StoreRefusedError, match="refuses access"):
                    action()


def test_an_object_that_may_not_be_read_is_not_called_missing(s3):
    def refuse(method, path, headers):
        return DENIED if method != "PUT" and path.endswith(".json") else None

    with (
        gateway(s3, "bucket/run", refuse) as uri,
        closing(Place(uri, ONCE)) as place,
    ):
        place.put("1/5.json", b"x")
        for action in (place.get, place.size):
            with pytest.raises(StoreRefusedError):
                action("1/5.json")


class Tokens:
    """Only the newest session token is valid."""

    def __init__(self, folder):
        self.file, self.output = folder / "credentials", folder / "output.json"
        self.valid, self.refusal = 0, EXPIRED
        self.renews_at = lambda method, path: False
        self.renew()

    def renew(self):
        token = str(self.valid + 1)
        keys = {"AccessKeyId": KEY, "SecretAccessKey": SECRET, "SessionToken": token}
        self.output.write_text(json.dumps({"Version": 1, **keys}))
        self.file.write_text(
            f"[default]\naws_access_key_id={KEY}\naws_secret_access_key={SECRET}\n"
            f"aws_session_token={token}\n"
        )
        self.valid += 1

    def __call__(self, method, path, headers):
        if self.renews_at(method, path):
            self.renew()
        presigned = dict(parse_qsl(urlsplit(path).query))
        valid = headers.get(TOKEN, presigned.get(TOKEN)) == str(self.valid)
        return None if valid else self.refusal


@pytest.fixture
def tokens(s3, tmp_path, monkeypatch):
    tokens = Tokens(tmp_path)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tokens.file))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    with gateway(s3, "bucket/run", tokens) as tokens.uri:
        yield tokens


@pytest.mark.parametrize("source", ["file", "process"])
def test_a_worker_process_outlives_its_credentials(tokens, local, tmp_path, monkeypatch, source):
    if source == "process":
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
        (tmp_path / "config").write_text(f"[default]\ncredential_process=cat {tokens.output}\n")
    asyncio.run(run_and_resume(tokens.uri, local, tmp_path / "back", tokens.renew))


@pytest.mark.parametrize("refusal", [EXPIRED, UNKNOWN_KEY], ids=["expired", "unknown"])
def test_renewals_in_the_middle_of_every_operation(tokens, local, tmp_path, refusal):
    seen = Counter()

    def at_each_piece(method, path):
        seen[method, path] += 1
        return method == "PUT" and ".part" in path and seen[method, path] == 1

    tokens.refusal, tokens.renews_at = refusal, at_each_piece
    limits = Limits(attempts=1, object_bytes_max=100_001, threads=1)
    with closing(Place(tokens.uri, limits)) as place:
        store = RemoteStore(place)
        version = send(store, save(local, 1, 5, world_size=1))
        assert tokens.valid > 2
        assert seen["PUT", "/bucket/run/1/5/rank0.seg"] == 1
        fetch(store, version, DurableStore(tmp_path / "back"), lambda nbytes: tokens.renew())
        assert segments_of(tmp_path / "back") == segments_of(local.directory)
        for action in (place.size, place.get):
            tokens.renew()
            assert action("1/5.json")
        for action, name in ((place.remove, "1/5.json"), (place.remove_folder, "1/5")):
            tokens.renew()
            action(name)
        assert list(place.sizes()) == ["1/fence.json"]


@pytest.mark.parametrize("request_", ["PUT .*partNumber=2", "POST .*uploadId"])
def test_a_renewal_during_a_multipart_upload(tokens, s3, request_):
    tokens.renews_at = lambda *words: tokens.valid == 1 and re.match(request_, " ".join(words))
    blocks = [bytes([number]) * (1 << 20) for number in range(22)]

    def attempt():
        with writer.attempt():
            for block in blocks:
                writer.write(block)

    with closing(Place(tokens.uri, Limits(attempts=1))) as place:
        writer = PieceWriter(place, "large", lambda sink, data: sink(data))
        place.again("uploading", attempt)
    assert tokens.valid == 2
    assert (s3.folder / "bucket/run/large").read_bytes() == b"".join(blocks)


def test_a_late_renewal_is_waited_for(tokens):
    tokens.valid += 1
    with closing(Place(tokens.uri, Limits(pause_s=0.01), lambda text: tokens.renew())) as place:
        place.put("a", b"x")


def test_credentials_that_stay_expired_are_explained(tokens, monkeypatch):
    def refused(pattern):
        for action in (place.sizes, lambda: place.get("a"), lambda: place.put("a", b"x")):
            with pytest.raises(StoreRefusedError, match=pattern):
                action()

    with closing(Place(tokens.uri, ONCE)) as place:
        tokens.valid += 1
        refused(f"credentials for s3://bucket/run have expired .* renew them in {tokens.file}")
        tokens.renew()
        place.put("a", b"x")
        for name, value in (("ACCESS_KEY_ID", KEY), ("SECRET_ACCESS_KEY", SECRET)):
            monkeypatch.setenv(f"AWS_{name}", value)
        monkeypatch.setenv("AWS_SESSION_TOKEN", "old")
        tokens.renew()
        refused("have expired .* AWS_ACCESS_KEY_ID .* can't be renewed .* credential_process")
        tokens.refusal = UNKNOWN_KEY
        refused("refuses access .* If they have expired: .* can't be renewed")


def test_a_rewritten_file_is_read_before_any_refusal(tokens, monkeypatch):
    monkeypatch.setattr(s3_backend, "_REREAD_AFTER", timedelta(0))
    tokens.refusal = 400, {}, "NeverRetried"
    with closing(Place(tokens.uri, ONCE)) as place:
        place.put("a", b"x")
        tokens.renew()
        assert place.get("a") == b"x"


def test_a_profile_gives_the_keys_and_the_region(tokens, tmp_path, monkeypatch):
    tokens.file.write_text(tokens.file.read_text().replace("default", "team"))
    (tmp_path / "config").write_text("[profile team]\nregion=eu-west-3\n")
    monkeypatch.delenv("AWS_REGION")
    monkeypatch.setenv("AWS_PROFILE", "team")
    assert s3_backend.settings(tokens.uri, ONCE).config["region"] == "eu-west-3"
    with closing(Place(tokens.uri, ONCE)) as place:
        place.put("a", b"x")
    monkeypatch.setenv("AWS_PROFILE", "typo")
    with pytest.raises(StoreRefusedError, match=r"profile \(typo\) could not be found"):
        Place(tokens.uri, ONCE).sizes()


def test_a_credential_process_that_hangs_or_fails(tokens, tmp_path):
    tokens.file.unlink()
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    (tmp_path / "config").write_text(f"[default]\ncredential_process=cat {pipe}\n")
    with pytest.raises(StoreUnreachableError, match="getting AWS credentials timed out"):
        Place(tokens.uri, Limits(attempts=1, connect_timeout_s=0.1, request_timeout_s=0.1)).sizes()
    pipe.write_text("")
    pipe.unlink()
    with pytest.raises(StoreRefusedError, match=r"no credentials: .*custom-process"):
        Place(tokens.uri, ONCE).sizes()
