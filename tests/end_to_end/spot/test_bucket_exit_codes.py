"""With direct uploads, every host's exit code and last line are true of the bucket."""

import pytest
from launching import Launch, wait_for
from own_host import on_host
from spot_hosts import SpotHosts

from ftrain.launch.cli import main
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]


@pytest.fixture
def spot(tmp_path, conditional_s3):
    with SpotHosts(tmp_path, conditional_s3) as hosts:
        hosts.read_only.add("reader")
        yield hosts


def last_line(host):
    return host.shown.strip().splitlines()[-1]


def require_refused(host, who):
    assert host.wait() == 2, host.shown
    assert f"{who} can't upload checkpoints" in last_line(host)
    assert "AccessDenied" in last_line(host)
    assert not any(path.read_text().count('"step"') for path in host.run_dir.glob("steps/*"))
    assert "resumes from there" not in host.shown


def saved_step(spot, host):
    spot.train(host)
    assert main(["save", str(host.run_dir)]) == 0
    return spot.store.find().step


def test_a_key_that_can_not_write_evaluates_but_does_not_train(spot):
    spot.env["STEPS"] = "6"
    spot.job("spot=other")
    refused = spot.host_with_key("reader", 0)
    require_refused(refused, "this host")
    assert "to be free" not in refused.shown
    assert not spot.store.place.sizes()

    assert spot.host(0).wait() == 0
    finished = spot.host_with_key("reader", 0)
    assert finished.wait() == 0
    assert "already complete at step 6" in last_line(finished)

    spot.env["STEPS"] = "12"
    longer = spot.host_with_key("reader", 0)
    require_refused(longer, "this host")
    assert spot.require_plain_weights() == 6
    for host in (refused, finished, longer):
        assert "does not own" not in host.shown


def test_a_job_with_copies_keeps_its_exit_code(spot):
    spot.env["STEPS"] = "6"
    spot.job()
    host = spot.host_with_key("reader", 0)
    assert host.wait() == 0
    assert "nothing is uploaded until the store takes writes" in host.shown
    assert "does not own" not in host.shown


@pytest.mark.parametrize("denied", [0, 1])
def test_one_hosts_key_ends_all_hosts(spot, denied):
    spot.job("--nnodes=2")
    hosts = [spot.host_with_key("reader" if node == denied else "writer", node) for node in (0, 1)]
    for host in hosts:
        require_refused(host, "")
        assert f"because node {denied}" in last_line(host)
    assert not spot.store.versions()


def test_a_late_host_that_can_not_write_leaves_the_job_alone(spot):
    spot.env["REPLICATED"] = "1"
    spot.job("--nnodes=1:2", "launch.last_call_s=0")
    first = spot.host(0)
    spot.train(first)
    require_refused(spot.host_with_key("reader", 1), "this host")
    reached = spot.train(first)
    first.popen.terminate()
    assert first.wait() == 75
    assert len(first.events("formation")) == 1
    assert spot.require_plain_weights() > reached


def test_one_host_exits_with_0_only_once_its_last_step_is_uploaded(spot):
    spot.env["STEPS"] = "80"
    spot.job("spot=other")
    host = spot.host_with_key("revoked", 0)
    earlier = saved_step(spot, host)
    spot.read_only.add("revoked")
    assert host.wait() == 1
    assert "step 80 is only in" in last_line(host)
    assert "AccessDenied" in last_line(host)
    assert f"the checkpoint of step {earlier} in s3://bucket/run" in last_line(host)
    assert host.events("end")[-1]["data"]["exit_code"] == 1

    options = f"checkpoint.remote={spot.uri}", "spot=other"
    for key, code, step in (("revoked", 1, earlier), ("writer", 0, 80)):
        env = spot.env | {"AWS_ACCESS_KEY_ID": key}
        with Launch(host.folder, *options, env=env, prefix=on_host(host.folder.name)) as again:
            assert again.wait() == code
        assert spot.require_plain_weights() == step


def test_one_host_waits_for_the_bucket_with_its_last_step_on_disk(spot):
    spot.env["STEPS"] = "40"
    spot.job("spot=other")
    host = spot.host(0)
    spot.train(host)
    spot.is_down = True
    wait_for(lambda: host.events("copy_failed"), 300)
    spot.is_down = False
    assert host.wait() == 0
    assert spot.require_plain_weights() == 40
    assert spot.store.ownership.read().state == "released"


def test_a_stop_without_any_upload_is_a_failure(spot):
    spot.job("spot=other")
    host = spot.host_with_key("revoked", 0)
    spot.train(host)
    spot.read_only.add("revoked")
    host.popen.terminate()
    assert host.wait() == 1
    assert "no checkpoint is known to be in s3://bucket/run" in last_line(host)
    assert "resumes from there" not in host.shown


def test_a_stop_that_one_host_can_not_upload_names_the_step_in_the_bucket(spot):
    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(0, lapses=("final",)), spot.host_with_key("revoked", 1)]
    saved = saved_step(spot, hosts[0])
    spot.read_only.add("revoked")
    spot.train(hosts[0])
    hosts[0].popen.terminate()
    for host in hosts:
        assert host.wait() == 75
        assert f"the next launch uses the checkpoint of step {saved}" in host.shown
        assert f"step {saved}" in last_line(host)
    assert spot.require_plain_weights() == saved
    assert spot.store.ownership.read().state == "released"


def test_several_hosts_fail_if_their_last_step_is_denied(spot):
    spot.env["STEPS"] = "60"
    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(0, lapses=("final",)), spot.host_with_key("revoked", 1)]
    saved = saved_step(spot, hosts[0])
    spot.read_only.add("revoked")
    for host in hosts:
        assert host.wait() == 1
        assert f"the next launch uses the checkpoint of step {saved}" in last_line(host)
        assert "AccessDenied" in last_line(host)


def test_several_hosts_that_have_finished_wait_for_the_bucket(spot):
    spot.env["STEPS"] = "60"
    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(node, lapses=("checkpoint",)) for node in (0, 1)]
    spot.train(hosts[0])
    spot.is_down = True
    wait_for(lambda: "the newest state is only in memory" in hosts[0].shown, 600)
    spot.is_down = False
    assert [host.wait() for host in hosts] == [0, 0]
    assert spot.require_plain_weights() == 60
    assert spot.store.ownership.read().state == "released"


def test_a_stop_during_an_outage_names_the_step_that_the_hosts_know_of(spot):
    limits = "launch.stop_grace_s=3", "checkpoint.remote_end_s=3", "launch.rejoin_timeout_s=5"
    spot.job("--nnodes=2", "spot=other", *limits)
    hosts = [spot.host(node) for node in (0, 1)]
    saved = saved_step(spot, hosts[0])
    wait_for(lambda: read_in_bucket(hosts[1].run_dir / "checkpoints").step == saved)
    spot.is_down = True
    hosts[0].popen.terminate()
    for host in hosts:
        assert host.wait(400) == 75
        assert f"the same command resumes from step {saved} in s3://bucket/run" in last_line(host)


@pytest.mark.parametrize("setting", ["snapshot.parity=0", "snapshot=off"])
def test_a_survivor_that_can_not_save_names_the_step_in_the_bucket(spot, setting):
    spot.job("--nnodes=2", "spot=other", "launch.rejoin_timeout_s=5", setting)
    first, second = spot.host(0), spot.host(1)
    saved = saved_step(spot, first)
    spot.train(first)
    spot.lose(first)
    assert second.wait() == 75
    assert f"the same command resumes from step {saved} in s3://bucket/run" in last_line(second)
    assert spot.store.ownership.read().state == "released"
