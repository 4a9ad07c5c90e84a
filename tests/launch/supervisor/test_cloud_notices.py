"""Reading the clouds' notices from a mock, and when a supervisor acts on them."""

import asyncio
import math
import time
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest
from metadata_server import NAME, metadata_service

from ftrain.configs.schema import FleetConfig, FtrainConfig, LaunchConfig, SpotConfig
from ftrain.launch.selftest.scenarios import launch_config
from ftrain.launch.supervisor import metadata_client
from ftrain.launch.supervisor.cloud_services import cloud_service
from ftrain.launch.supervisor.metadata_client import MetadataError
from ftrain.launch.supervisor.notice_watch import NoticeWatch, SharedNotices, notice_source
from ftrain.launch.supervisor.scratch import scratch_arguments

CLOUDS = ("ec2", "google", "azure")
every_cloud = pytest.mark.parametrize("cloud", CLOUDS)


class Host:
    def __init__(self, server, cloud, **launch):
        self.server = server
        self.began_s = time.monotonic()
        spot = SpotConfig(cloud=cloud, endpoint=server.url)
        self.config = FtrainConfig(spot=spot, launch=LaunchConfig(**launch))
        self.source = cloud_service(spot)
        self.texts = []
        self.statuses = []
        self.due = []
        self.watch = NoticeWatch(self.config, self.source, self._tell, self.due.append)

    def _tell(self, text, data):
        self.texts.append(text)
        self.statuses.append(data.status)

    def read(self):
        return asyncio.run(self.source.read())

    def poll(self, times=1, later_s=0):
        for _ in range(times):
            asyncio.run(self.watch.poll())
            self.watch.act(time.monotonic() + later_s)

    def ends_in(self, notice, left_s):
        """Both the deadline and the service's time are rounded to seconds."""
        return self.began_s + left_s - 2 <= notice.deadline_s <= time.monotonic() + left_s


@pytest.fixture
def on():
    with ExitStack() as stack:

        def host(cloud, named=None, **launch):
            return Host(stack.enter_context(metadata_service(cloud)), named or cloud, **launch)

        yield host


@pytest.mark.parametrize("cloud", ["off", "other"])
def test_nothing_is_polled_unless_a_cloud_is_named(cloud):
    assert notice_source(FtrainConfig(spot=SpotConfig(cloud=cloud))) is None


def test_trial_launches_do_not_poll(tmp_path):
    config = FtrainConfig(spot=SpotConfig(cloud="ec2"))
    request = SimpleNamespace(module=False, no_python=False, argv=["train.py"])
    assert not [one for one in scratch_arguments(request, config, tmp_path) if one[:4] == "spot"]
    assert not launch_config(config, ()).spot.preemptible


@every_cloud
def test_a_warning_and_a_preemption_are_each_told_once(on, cloud, monkeypatch):
    host, proxy = on(cloud), on(cloud).server
    monkeypatch.setenv("http_proxy", proxy.url)
    monkeypatch.setenv("no_proxy", "")
    assert host.read() == []
    host.server.warn()
    host.poll(3)
    assert (host.statuses, host.due) == (["warning"], [])
    host.server.preempt()
    host.poll(3)
    assert host.statuses == ["warning", "notice"]
    assert host.ends_in(host.due[0], host.config.spot.notice_s)
    assert not proxy.requests


@pytest.mark.parametrize("cloud", ["ec2", "azure"])
@pytest.mark.parametrize("skew_s", [-7200, 7200])
@pytest.mark.parametrize("sends_date", [True, False])
def test_a_wrong_clock_does_not_move_the_deadline(on, cloud, skew_s, sends_date):
    host = on(cloud)
    host.server.skew_s = skew_s
    host.server.sends_date = sends_date
    host.server.preempt(70)
    assert host.ends_in(*host.read(), 70 if sends_date else host.config.spot.notice_s)


def test_a_deadline_that_has_passed_still_leaves_a_moment(on):
    host = on("ec2")
    host.server.preempt(-60)
    host.poll(2)
    assert host.ends_in(*host.due, 5)


@pytest.mark.parametrize("cloud", ["google", "azure"])
@pytest.mark.parametrize(("grace_s", "due_s"), [(30, 3300), (1000, 2600)])
def test_training_goes_on_until_maintenance_is_near(on, cloud, grace_s, due_s):
    host = on(cloud, stop_grace_s=grace_s)
    host.server.warn()
    host.poll()
    host.watch.act(host.began_s + due_s - 3)
    assert not host.due
    host.server.raw = b""  # the notice holds without the service
    host.poll(later_s=due_s)
    assert host.ends_in(*host.due, 3600)


@pytest.mark.parametrize("cloud", ["google", "azure"])
def test_maintenance_can_be_called_off(on, cloud):
    host = on(cloud)
    host.server.warn()
    host.poll()
    host.server.cancel()
    host.poll(later_s=3500)
    assert (host.statuses, host.due) == (["warning"], [])


def test_a_preemption_overtakes_maintenance(on):
    host = on("azure")
    host.server.schedule("Reboot", 290)
    host.poll()
    host.server.preempt()
    host.poll()
    assert [one.cause for one in host.due] == ["Azure's Reboot event", "Azure's Preempt event"]


def test_events_that_do_not_end_this_machine_are_ignored(on):
    google, azure = on("google"), on("azure")
    google.server.items["maintenance-event"] = "MIGRATE_ON_HOST_MAINTENANCE"
    azure.server.schedule("Preempt", 30, [f"{NAME}0"])
    azure.server.schedule("Freeze", 30)
    azure.server.schedule("Reboot", None)
    assert google.read() == azure.read() == []
    azure.server.schedule("Preempt", None, ["other", NAME.upper()])
    assert azure.ends_in(*azure.read(), 0)


def test_a_token_is_kept_until_it_expires(on):
    host = on("ec2")
    host.poll(3)
    assert len(host.server.tokens) == 1
    host.server.tokens.clear()
    host.server.preempt()
    assert host.ends_in(*host.read(), 120)


def test_without_a_token_the_user_is_warned_once_and_polling_goes_on(on):
    host = on("ec2")
    host.server.gives_tokens = False
    host.server.preempt()
    host.poll(2)
    assert not host.texts
    host.poll(5)
    (text,) = host.texts
    assert "notices are not heard" in text
    assert "hop limit to 2" in text
    host.server.requires_tokens = False
    host.poll()
    assert host.statuses == ["unheard", "notice"]


@pytest.mark.parametrize(("cloud", "named"), [(a, b) for a in CLOUDS for b in CLOUDS if a != b])
def test_the_wrong_cloud_is_reported(on, cloud, named):
    host = on(cloud, named)
    host.poll(3)
    assert host.statuses == ["unheard"]


@every_cloud
def test_a_bad_answer_is_no_notice(on, cloud):
    host, elsewhere = on(cloud), on(cloud).server
    host.read()
    ok = b"HTTP/1.1 200 OK\r\n"
    for raw in (
        *(b"", b"SSH-2.0\r\n", ok + b"\r\n<html>", ok + b"\r\n\xff", ok + b"\r\n{}"),
        ok + b"\r\nTRUE" + b" " * metadata_client.ANSWER_BYTES_MAX,
        ok + b"Content-Length: 1000000000000000\r\n\r\nTRUE",
        b"HTTP/1.1 503 Busy\r\n\r\nTRUE",
        f"HTTP/1.1 302 Found\r\nLocation: {elsewhere.url}/\r\n\r\n".encode(),
    ):
        host.server.raw = raw
        with pytest.raises(MetadataError):
            host.read()
    assert not elsewhere.requests


@every_cloud
def test_a_silent_service_times_out(on, cloud, monkeypatch):
    monkeypatch.setattr(metadata_client, "TIMEOUT_S", 0.05)
    host = on(cloud)
    host.server.silent = True
    with pytest.raises(MetadataError, match="no answer within"):
        host.read()


def test_the_exit_does_not_wait_for_a_request(on, monkeypatch):
    monkeypatch.setattr(metadata_client, "TIMEOUT_S", 3600)
    host = on("ec2")
    host.server.silent = True

    async def leave():
        task = asyncio.create_task(host.watch.run())
        while not host.server.requests:
            await asyncio.sleep(0.01)
        return task

    assert asyncio.run(leave()).cancelled()


def test_replica_groups_get_the_notices_of_their_fleet(on, tmp_path):
    host = on("ec2")
    folder = tmp_path / "fleet"
    shared = SharedNotices(folder, host.source)
    group = notice_source(replace(host.config, fleet=FleetConfig(directory=str(folder))))
    assert asyncio.run(group.read()) == host.server.requests == []
    host.server.warn()
    (notice,) = asyncio.run(shared.read())
    assert (notice.deadline_s, shared.is_written) == (math.inf, False)
    folder.mkdir()
    assert asyncio.run(shared.read()) == asyncio.run(group.read()) == [notice]
