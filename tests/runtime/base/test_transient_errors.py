"""Which errors can pass: those of real clients of a local server, also from a loader's worker."""

from __future__ import annotations

import asyncio
import errno
import multiprocessing.connection
import os
import shutil
import socket
import ssl
import struct
import threading
import urllib.error
import urllib.request
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from s3_server import free_port

from ftrain.comms.errors import PeerLostError, RestoreError
from ftrain.comms.protocol.error_classes import ErrorClass, classify_exception
from ftrain.runtime.base.failures import can_pass

# What the server does, and whether that can pass.
ANSWERS = {
    **dict.fromkeys(("408", "429", "500", "503", "refused", "reset", "closed", "silent"), True),
    **dict.fromkeys(("401", "403", "404"), False),
}
GLOO = "[../gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.1]:4711"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        answer = self.path.split("/")[1]
        if answer == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            os.close(self.connection.detach())
        elif answer == "silent":
            with suppress(OSError):
                self.connection.recv(1)  # until the client gives up
        elif answer == "cut":
            self.send_response(200)
            self.send_header("Content-Length", "100")
            self.end_headers()
        elif answer != "closed":
            self.send_response(int(answer))
            self.send_header("Content-Length", "0")
            self.end_headers()

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def url_of(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        ports = {"refused": free_port()}
        yield lambda answer: f"http://127.0.0.1:{ports.get(answer, server.server_port)}/{answer}"
        server.shutdown()
        thread.join()


def timeout_s(url):
    return 0.1 if "/silent" in url else 60


def with_urllib(url):
    try:
        with urllib.request.urlopen(url, timeout=timeout_s(url)) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def with_requests(url):
    import requests

    requests.get(url, timeout=timeout_s(url)).raise_for_status()


def with_httpx(url):
    import httpx

    httpx.get(url, timeout=timeout_s(url), verify=False).raise_for_status()


def with_aiohttp(url):
    import aiohttp

    async def get():
        timeout = aiohttp.ClientTimeout(timeout_s(url))
        async with aiohttp.ClientSession(timeout=timeout, raise_for_status=True) as session:
            await (await session.get(url)).read()

    asyncio.run(get())


def with_fsspec(url):
    """It calls every failure of the request for a file's size a FileNotFoundError."""
    import aiohttp
    from fsspec.implementations.http import HTTPFileSystem

    async def size():
        options = {"timeout": aiohttp.ClientTimeout(timeout_s(url))}
        files = HTTPFileSystem(asynchronous=True, client_kwargs=options, skip_instance_cache=True)
        async with await files.set_session():
            await files._info(url)

    asyncio.run(size())


def with_hub(url):
    import huggingface_hub

    assert huggingface_hub.hf_hub_url("a/b", "c", endpoint=url).startswith(url)
    try:
        with (
            mock.patch("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", timeout_s(url)),
            mock.patch("huggingface_hub.file_download._ETAG_RETRY_TIMEOUT", timeout_s(url)),
        ):
            huggingface_hub.hf_hub_download("a/b", "c", endpoint=url, cache_dir="hub", token=False)
    finally:
        huggingface_hub.close_session()


@cache
def botocore_session():
    import botocore.session

    return botocore.session.Session()


def with_botocore(url):
    import botocore.config

    config = botocore.config.Config(
        signature_version=botocore.UNSIGNED,
        read_timeout=timeout_s(url),
        retries={"total_max_attempts": 1},
    )
    # With keys of its own, it asks no metadata service for any.
    keys = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}
    client = botocore_session().create_client(
        "s3", "us-east-1", endpoint_url=url, config=config, **keys
    )
    try:
        client.get_object(Bucket="bucket", Key="key")["Body"].read()
    finally:
        client.close()


def with_pyarrow(url):
    from pyarrow import fs

    server, _, answer = url.rpartition("/")
    files = fs.S3FileSystem(
        anonymous=True,
        region="us-east-1",
        endpoint_override=server,
        request_timeout=max(1, timeout_s(url)),
        retry_strategy=fs.AwsStandardS3RetryStrategy(1),
    )
    files.open_input_stream(f"{answer}/key").read()


def with_obstore(url):
    """Through ftrain's copy, which works in a forked worker."""
    from ftrain.checkpoint.remote.backends.library import obstore

    store = obstore()._store.S3Store(
        config={"bucket": "bucket", "endpoint": url, "skip_signature": True},
        client_options={"allow_http": True, "timeout": timedelta(seconds=timeout_s(url))},
        retry_config={"max_retries": 0},
    )
    try:
        obstore().get(store, "key").bytes()
    except obstore().exceptions.BaseError as error:  # the copy's classes can't be pickled
        raise Exception(str(error)) from None


def with_webdataset(url):
    import webdataset

    stream = webdataset.gopen(f"pipe:curl -s -f -m {timeout_s(url)} {url}")
    with stream.stream:
        stream.read()
        stream.wait_for_child()


CLIENTS = {
    "urllib": with_urllib,
    "requests": with_requests,
    "httpx": with_httpx,
    "aiohttp": with_aiohttp,
    "fsspec": with_fsspec,
    "huggingface_hub": with_hub,
    "botocore": with_botocore,
    "pyarrow": with_pyarrow,
    "obstore": with_obstore,
    "webdataset": with_webdataset,
}


class Calls(torch.utils.data.Dataset):
    def __init__(self, calls):
        self.calls = calls

    def __len__(self):
        return len(self.calls)

    def __getitem__(self, index):
        return self.calls[index]()


def raised(call):
    with pytest.raises(Exception) as caught:  # noqa: PT011 (any type is the test's subject)
        call()
    return caught.value


def raised_in_worker(calls):
    batches = iter(torch.utils.data.DataLoader(Calls(calls), batch_size=None, num_workers=1))
    try:
        return [raised(partial(next, batches)) for _ in calls]
    finally:
        batches._shutdown_workers()


@pytest.mark.slow
@pytest.mark.parametrize("library", CLIENTS)
def test_a_clients_error_can_pass_if_the_servers_answer_can(library, url_of, monkeypatch, tmp_path):
    pytest.importorskip(library)
    monkeypatch.chdir(tmp_path)
    if library == "huggingface_hub":
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
        no_delays = SimpleNamespace(sleep=lambda seconds: None)
        monkeypatch.setattr("huggingface_hub.utils._http.time", no_delays)
    # Those two ask only for the size here.
    answers = ANSWERS | ({} if library in ("fsspec", "huggingface_hub") else {"cut": True})
    if library == "webdataset":  # curl's exit code is the same for each status
        if not shutil.which("curl"):
            pytest.skip("needs curl")
        answers = {answer: passes and not answer.isdigit() for answer, passes in answers.items()}
    calls = [partial(CLIENTS[library], url_of(answer)) for answer in answers]
    for errors in (list(map(raised, calls)), raised_in_worker(calls)):
        assert dict(zip(answers, map(can_pass, errors), strict=True)) == answers
        assert {classify_exception(error) for error in errors} == {ErrorClass.OTHER}


def os_error(number):
    return OSError(number, os.strerror(number), "shard")


def throw(error, *, during=None, cause=None):
    error.__context__ = during
    if cause is not None:
        raise error from cause
    raise error


REFUSED = os_error(errno.ECONNREFUSED)
PLAIN = [
    (partial(throw, os_error(errno.ESTALE)), True),
    (partial(throw, os_error(errno.EIO)), True),
    (partial(throw, os_error(errno.EHOSTUNREACH)), True),
    (partial(throw, TimeoutError()), True),
    (partial(throw, socket.gaierror(socket.EAI_AGAIN, "Temporary failure")), True),
    (partial(throw, ValueError("no shard"), cause=REFUSED), True),
    (partial(throw, RuntimeError("no shard"), during=REFUSED), True),
    (partial(throw, RuntimeError(f"no shard: {REFUSED}"), during=REFUSED), True),
    (partial(throw, Exception("An error occurred (TooManyRequests) when calling the")), True),
    (partial(throw, OSError("((['curl', '-f', 'a'],), {}): exit 18 (read) {}")), True),
    (partial(throw, OSError("(('curl a | decode',), {}): exit 7 (read) {}")), False),
    (partial(throw, Exception("HTTP error: error sending request\nInvalidCertificate(")), False),
    (partial(throw, os_error(errno.ENOENT)), False),
    (partial(throw, os_error(errno.ENOSPC)), False),
    (partial(throw, os_error(errno.EPIPE)), False),
    (partial(throw, OSError("image file is truncated")), False),
    (partial(throw, ValueError("timeout must be positive, not 503")), False),
    (partial(throw, KeyError("label"), during=REFUSED), False),
    (partial(throw, ConnectionError(), during=ssl.SSLCertVerificationError()), False),
    (partial(throw, RuntimeError(GLOO)), False),
    (partial(throw, RuntimeError(GLOO), during=REFUSED), False),
    (partial(throw, torch.distributed.DistNetworkError("Connection reset by peer")), False),
    (partial(throw, torch.distributed.DistStoreError("wait timeout after 300000ms")), False),
]


def test_an_errors_type_number_and_causes_decide():
    assert [can_pass(raised(call)) for call, _ in PLAIN] == [passes for _, passes in PLAIN]


@pytest.mark.slow
def test_a_workers_error_is_judged_like_the_ranks_own():
    errors = raised_in_worker([call for call, _ in PLAIN])
    assert list(map(can_pass, errors)) == [passes for _, passes in PLAIN]


def test_lost_contact_with_the_jobs_own_processes_does_not_pass(tmp_path):
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "worker"))
    refused = raised(partial(multiprocessing.connection.Client, str(tmp_path / "worker")))
    assert isinstance(refused, ConnectionRefusedError)
    died = RuntimeError("DataLoader worker (pid(s) 7) exited unexpectedly")
    errors = [
        refused,
        raised(partial(throw, died, cause=REFUSED)),
        raised(partial(throw, PeerLostError("no answer"), cause=REFUSED)),
        raised(partial(throw, RestoreError("unreadable"), cause=os_error(errno.EIO))),
    ]
    assert not any(map(can_pass, errors))


@pytest.mark.slow
def test_a_group_can_pass_if_all_its_errors_can():
    from torch.distributed.checkpoint.api import CheckpointException

    stale = os_error(errno.ESTALE)
    assert can_pass(CheckpointException("write", {0: (stale, []), 1: (REFUSED, [])}))
    assert not can_pass(ExceptionGroup("tasks", [stale, KeyError("label")]))
    group = ExceptionGroup("tasks", [stale])
    stale.__context__ = group  # as after `except ExceptionGroup as g: raise g.exceptions[0]`
    assert can_pass(group)
    assert can_pass(stale)
