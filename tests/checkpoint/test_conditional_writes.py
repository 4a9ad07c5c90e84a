"""Conditional writes where they are enforced, ignored or rejected."""

import errno
import fcntl
import os
from contextlib import closing

import pytest
from mock_store import mock_store
from s3_server import ConditionalS3Server, Traffic, gateway

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import StoreMissingError, StoreRefusedError, StoreUnreachableError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("s3_credentials")]

QUICK = Limits(attempts=3, pause_s=0.01, threads=4)


@pytest.fixture(scope="module")
def moto(tmp_path_factory):
    server = ConditionalS3Server(tmp_path_factory.mktemp("moto"))
    server.start()
    yield server
    server.kill()


@pytest.fixture
def prefix(tmp_path):
    return f"bucket/{tmp_path.name}"


def check_conditions(place):
    assert place.get_tagged("a/owner") is None
    first = place.put_if("a/owner", b"1", None)
    found = place.get_tagged("a/owner")
    assert (found.content, found.tag) == (b"1", first)
    assert place.put_if("a/owner", b"1", None) is None
    second = place.put_if("a/owner", b"2", first)
    assert second not in (None, first)
    assert place.put_if("a/owner", b"3", first) is None
    assert place.get("a/owner") == b"2"
    place.remove("a/owner")
    assert place.put_if("a/owner", b"4", second) is None
    assert place.sizes() == {}


def check_no_update_is_lost(place):
    def append(writer):
        while True:
            found = place.get_tagged("log")
            content = (found.content if found else b"") + bytes([writer])
            if place.put_if("log", content, found and found.tag):
                return

    place.side_by_side(append, range(16))
    assert sorted(place.get("log")) == list(range(16))


@pytest.mark.parametrize("kind", ["s3", "file"])
def test_enforced_conditions(kind, moto, prefix, tmp_path):
    with closing(Place(moto.uri(prefix) if kind == "s3" else tmp_path.as_uri(), QUICK)) as place:
        check_conditions(place)
        assert place.enforces_conditions()
        check_conditions(place)
        assert not [path for path in tmp_path.rglob("*") if path.is_file()]
        check_no_update_is_lost(place)


def test_ignored_conditions_are_compared_by_the_client():
    with mock_store(conditions="ignored") as store, closing(Place(store.uri(), QUICK)) as place:
        check_conditions(place)
        assert not place.enforces_conditions()
        check_conditions(place)


@pytest.mark.parametrize("answer", [(501, {}), (400, {}, "InvalidArgument")])
def test_rejected_conditions_are_compared_by_the_client(s3, answer):
    def refuse(method, path, headers):
        return answer if "If-Match" in headers or "If-None-Match" in headers else None

    with gateway(s3, "bucket/run", refuse) as uri, closing(Place(uri, QUICK)) as place:
        check_conditions(place)
        assert not place.enforces_conditions()
        check_conditions(place)


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
def test_the_probe_needs_both_conditions(moto, prefix, header):
    def drop(method, path, headers):
        del headers[header]

    with gateway(moto, prefix, drop) as uri, closing(Place(uri, QUICK)) as place:
        assert not place.enforces_conditions()


def test_a_failing_store_gives_no_verdict(moto, prefix):
    with (
        gateway(moto, prefix, lambda *_: (403, {}, "AccessDenied")) as uri,
        closing(Place(uri, QUICK)) as place,
        pytest.raises(StoreRefusedError),
    ):
        place.enforces_conditions()
    with closing(Place(moto.uri("absent/run"), QUICK)) as place, pytest.raises(StoreMissingError):
        place.put_if("owner", b"1", '"tag"')


@pytest.mark.parametrize("fault", ["lost answer", "conflict"])
def test_each_write_fails_once(moto, prefix, fault):
    seen = set()

    def first_time(method, path, headers):
        write = path, headers["X-Amz-Content-Sha256"]
        if method != "PUT" or write in seen:
            return None
        seen.add(write)
        return 409, {}, "ConditionalRequestConflict"

    faults = {"refuse" if fault == "conflict" else "loses_answer": first_time}
    told = []
    with gateway(moto, prefix, **faults) as uri, closing(Place(uri, QUICK, told.append)) as place:
        assert place.enforces_conditions()
        check_conditions(place)
    assert len(told) == len(seen) == 10


def test_a_write_that_was_replaced_before_its_retry_has_lost(moto, prefix):
    def replace(method, path, headers):
        if method == "PUT":
            rival.put("owner", b"rival")
        return method == "PUT"

    with (
        closing(Place(moto.uri(prefix), QUICK)) as rival,
        gateway(moto, prefix, loses_answer=replace) as uri,
        closing(Place(uri, QUICK)) as place,
    ):
        assert place.put_if("owner", b"ours", None) is None
        assert place.get("owner") == b"rival"


def test_the_time_is_the_stores(s3):
    file = s3.folder / "bucket/owner"
    file.write_bytes(b"12345")
    os.utime(file, (1e9, 1e9))
    traffic = Traffic()
    with gateway(s3, "bucket", traffic=traffic) as proxied:
        for uri in (proxied, file.parent.as_uri()):
            with closing(Place(uri, QUICK)) as place:
                assert place.get_tagged("owner").modified_s == 1e9
    assert traffic == Traffic(requests=1, downloaded=5)


def test_a_held_lock_times_out_and_a_dead_holders_is_taken(tmp_path):
    with (tmp_path / "owner.ftrain-tmp").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(StoreUnreachableError, match="timed out"):
            Place(tmp_path.as_uri(), Limits(attempts=1, request_timeout_s=0.3)).put_if(
                "owner", b"1", None
            )
    place = Place(tmp_path.as_uri(), QUICK)
    assert place.sizes() == {}
    assert place.put_if("owner", b"1", None)


def test_a_mount_without_locks(tmp_path, monkeypatch):
    def unsupported(fd, operation):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    place = Place(tmp_path.as_uri(), QUICK)
    assert not place.enforces_conditions()
    check_conditions(place)
