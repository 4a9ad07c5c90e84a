"""The settings of a fleet's port and coordinator, and the warnings about its addresses."""

from __future__ import annotations

import socket

import pytest

from ftrain.comms.errors import ConfigError
from ftrain.comms.fleet.protocol.messages import Order, PeerStatus
from ftrain.comms.fleet.protocol.place import Place
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.coordination.fleet_job import FleetJob
from ftrain.launch.coordinator.fleet_coordinator import machine_of
from ftrain.launch.supervisor import fleet_network
from ftrain.launch.supervisor.fleet_network import exposure_warnings, network_warnings, shared_port

SHORT, LONG = b"password".hex(), (b"x" * 32).hex()


def fleet(*overrides):
    return resolve(list(overrides)).fleet


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "public"),
    [
        ("fleet.groups=2", ""),
        ("fleet.groups=1 fleet.bind=10.8.0.1", ""),
        ("fleet.groups=1 fleet.bind=100.64.0.7 fleet.host=fd00::7", ""),
        ("fleet.groups=1 fleet.bind=203.0.113.7", "203.0.113.7"),
        ("fleet.groups=1 fleet.bind=10.0.0.1 fleet.port=1 fleet.host=203.0.113.7:2", "203.0.113.7"),
        ("fleet.coordinator=203.0.113.7:2 fleet.group=1", "203.0.113.7"),
        ("fleet.groups=1 fleet.bind=0.0.0.0 fleet.host=10.0.0.1", "198.51.100.1"),
        ("fleet.bind=203.0.113.7", ""),  # no fleet
    ],
)
def test_weak_protection_on_a_public_address_gets_a_warning(overrides, public, monkeypatch):
    monkeypatch.setattr(fleet_network, "interface_address", lambda name: "198.51.100.1")
    assert exposure_warnings(fleet(*overrides.split()), LONG) == []
    short = exposure_warnings(fleet(*overrides.split()), SHORT)
    plain = exposure_warnings(fleet(*overrides.split(), "fleet.encrypt=false"), LONG)
    for warnings, cause in ((short, "FTRAIN_SECRET is short"), (plain, "fleet.encrypt=false")):
        expected = [f"{cause}, and {public} is a public address"] if public else []
        assert [warning.split(": ")[0] for warning in warnings] == expected


@pytest.mark.parametrize(
    ("overrides", "warns"),
    [
        ("fleet.host=10.0.0.1", True),
        ("fleet.host=10.0.0.1 fleet.bind=0.0.0.0", False),
        ("fleet.host=localhost:41234", False),
        ("", False),
    ],
)
def test_a_host_that_announces_more_than_it_listens_on_gets_a_warning(overrides, warns):
    warnings = network_warnings(fleet("fleet.groups=1", "fleet.port=1", *overrides.split()), LONG)
    assert ["set fleet.bind=0.0.0.0" in warning for warning in warnings] == [True] * warns


def test_a_name_that_is_unknown_counts_as_public(monkeypatch):
    settings = fleet("fleet.groups=1", "fleet.host=gpu.test")

    def unknown(*_, **__):
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert "gpu.test is a public address" in exposure_warnings(settings, SHORT)[0]


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("fleet.host=gpu.test:41234", "say with fleet.port=PORT"),
        ("fleet.port=1 fleet.host=gpu.test:99999", "NAME:PORT behind a port mapping"),
        ("fleet.port=1 fleet.host=gpu.test:http", "NAME:PORT behind a port mapping"),
        ("fleet.port=1 fleet.host=tcp://gpu.test:1", "NAME:PORT behind a port mapping"),
        ("fleet.port=1 fleet.host=0.0.0.0:1", "no address at which others can reach"),
    ],
)
def test_a_wrong_announced_address_is_refused(overrides, message):
    with pytest.raises(ConfigError, match=message):
        fleet(*overrides.split())


@pytest.mark.parametrize(
    "overrides", ["fleet.groups=0", "fleet.coordinator=a:1 fleet.group=0 fleet.directory=/run/a"]
)
def test_only_the_outermost_launch_of_a_fleet_opens_the_port(overrides):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = fleet(*overrides.split(), f"fleet.port={taken.getsockname()[1]}")
        with shared_port(settings) as start:
            assert start() is None


def test_a_launchs_coordinator_makes_an_early_joiner_wait_for_its_own_groups():
    settings = fleet("fleet.groups=1", "fleet.group=3")
    job = FleetJob(run_id="r", secret="s", directory="", width=1, config=settings, began_s=0.0)
    machine = machine_of(job, None)
    orders = []
    for peer in (0, 3):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, Place(peer, 1, "", "", "")))
        orders.append(dict(machine.ready().messages)[0].order)
    assert orders == [Order.WAIT, Order.PREPARE]
