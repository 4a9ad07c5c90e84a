"""``ftrain selftest`` tries the configured bucket, and leaves its owner alone."""

import json
import signal

import pytest
from s3_server import gateway

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.launch.cli.selftest import selftest_command
from ftrain.launch.selftest.bucket import check_bucket, combine_checks
from ftrain.launch.selftest.results import Check


def denying(method):
    return lambda asked, path, headers: (403, {}, "AccessDenied") if asked == method else None


def test_the_check_leaves_nothing_behind_and_the_owner_undisturbed(tmp_path):
    store = RemoteStore(Place(tmp_path.as_uri()), "job")
    store.ownership.hold(Holder(token="job", description="a job"), OwnerState.RUNNING, lambda: None)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert check_bucket(tmp_path.as_uri(), print).state == "held"
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize(("method", "action"), [("PUT", "write"), ("GET", "read")])
def test_a_denied_request_fails_with_the_stores_reason(conditional_s3, method, action):
    with gateway(conditional_s3, "bucket/run", denying(method)) as uri:
        check = check_bucket(uri, print)
    assert check.state == "failed"
    assert f"can't {action}" in check.detail
    assert "AccessDenied" in check.detail


def test_a_key_that_can_not_delete_fails(conditional_s3):
    def refuse(method, path, headers):
        return (403, {}, "AccessDenied") if method in ("DELETE", "POST") else None

    with gateway(conditional_s3, "bucket/run", refuse) as uri:
        assert "can't delete" in check_bucket(uri, print).detail


def test_the_command_fails_before_it_trains(conditional_s3, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    with gateway(conditional_s3, "bucket/run", denying("PUT")) as uri:
        assert selftest_command(["--json", f"checkpoint.remote={uri}"]) == 1
    (check,) = json.loads(capsys.readouterr().out)["checks"]
    assert (check["name"], check["state"]) == ("bucket", "failed")
    assert "AccessDenied" in check["detail"]


def test_the_report_names_the_hosts_that_fail():
    held, failed = Check("bucket", "held", "fine"), Check("bucket", "failed", "denied")
    without = check_bucket("", print)
    assert combine_checks([without, without]) == ()
    assert combine_checks([without, held, held]) == (held,)
    assert combine_checks([held, failed, failed]) == (
        Check("bucket", "failed", "node 1, 2: denied"),
    )
