"""Programs and command lines written for a release keep working."""

from __future__ import annotations

import asyncio
import builtins
import importlib
import json
import pkgutil

import pytest
import surface
from store_run import RELEASES

import ftrain
from ftrain.comms import errors, wire
from ftrain.comms.protocol.handshake import ClientHandshake, Identity, ServerHandshake
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.coordinator.host_registry import HostRegistry
from ftrain.recovery.injection.faults import CATALOGUE, parse_fault

SURFACES = {
    p.parent.name: json.loads(p.read_text()) for p in sorted(RELEASES.glob("*/surface.json"))
}
# The first bytes that both builds of 0.1.0 send on a connection.
GREETING = bytes.fromhex(
    "66747261696e03000134000000000000000000000000000000000000000000000000000000000000"
    "00000001000000010000000000000001720566726f6e74"
)


def each_release(section):
    """Run a test with that section of each release's surface; the oldest lacks some sections."""
    found = {name: one[section] for name, one in SURFACES.items() if section in one}
    assert found, section
    return pytest.mark.parametrize("released", found.values(), ids=found)


def in_any_release(section):
    return sorted({key for one in SURFACES.values() for key in one[section]})


def includes(today, released):
    """Whether the JSON value ``today`` equals ``released``, apart from added keys."""
    if isinstance(released, dict):
        return all(key in today and includes(today[key], old) for key, old in released.items())
    if isinstance(released, list):
        return len(today) == len(released) and all(map(includes, today, released, strict=False))
    return today == released


@each_release("exports")
def test_packages_export_the_released_names(released):
    for module, names in released.items():
        imported = importlib.import_module(module)
        assert not [name for name in names.split() if not hasattr(imported, name)], module
        assert set(names.split()) <= set(getattr(imported, "__all__", names.split())), module


@each_release("signatures")
def test_documented_calls_take_the_released_arguments(released):
    for name, parameters in released.items():
        old = parameters.split()
        # The releases up to 0.4.0 pinned these names without the package.
        full_name = name if name.startswith("ftrain") else f"ftrain.{name}"
        new = surface.parameters(pkgutil.resolve_name(full_name)).split()
        positional = [p.rstrip("=") for p in old if p[0] not in ".*"]
        assert [p.rstrip("=") for p in new[: len(positional)]] == positional, name
        assert all(p in new or f"{p}=" in new for p in old), name
        assert all(p in old or p.endswith("=") or p[0] == "*" for p in new), name


@pytest.mark.slow
def test_the_next_release_pins_the_api_page_and_no_internal_name():
    pins = json.loads(json.dumps(surface.describe()))
    exported = {f"{m}:{name}" for m, names in pins["exports"].items() for name in names.split()}
    exceptions = {f"ftrain:{name}" for name in pins["errors"]}
    on_the_page = {name for name in surface.documented() if "." not in name.partition(":")[2]}
    assert exported == on_the_page | exceptions | {"ftrain:__version__"}
    assert "modules" not in pins
    assert {name.partition(":")[0] for name in pins["signatures"]} == set(surface.PUBLIC_MODULES)
    assert pins["signatures"]["ftrain.fleet:Fleet.leave"] == "self timeout_s="
    assert "ftrain:Session.__init__" in pins["signatures"]
    # The checks of this file can read such pins.
    test_documented_calls_take_the_released_arguments(pins["signatures"])
    test_packages_export_the_released_names(pins["exports"])


@pytest.mark.parametrize("command", in_any_release("flags"))
def test_flags(command):
    released = {f for one in SURFACES.values() for f in one["flags"].get(command, "").split()}
    assert released <= set(surface.flags(command))


@pytest.mark.slow
@each_release("config")
def test_config_keys_keep_their_defaults_and_can_be_set(released):
    overrides = [f"{key}={json.dumps(value)}" for key, value in released.items()]
    intervals = {"snapshot.every_steps", "snapshot.parity_lag_max", "detection.digest_every_steps"}
    chosen = {*intervals, "checkpoint.durable_every_s", "snapshot.overhead_max"}
    for key, effective in {
        "checkpoint.remote_every_s": resolve([]).checkpoint.upload_every_s,
        "checkpoint.remote_streams": resolve([]).checkpoint.copy_streams,
        "snapshot.scrub_every_s": resolve([]).snapshot.scrub_s,
    }.items():
        chosen.add(key)
        assert effective == SURFACES["be85a73c"]["config"][key]
        assert released.get(key) in (effective, None)  # None since 0.6.0
    measured = dict.fromkeys(chosen & released.keys())
    assert resolve([]).snapshot.budget == SURFACES["f7c14eb"]["config"]["snapshot.overhead_max"]
    every_s = SURFACES["b39c49d"]["config"]["checkpoint.durable_every_s"]
    assert resolve([]).checkpoint.every_s == every_s
    assert released["checkpoint.durable_every_s"] in (every_s, None)  # None since 0.3.0
    # In every release that has these keys, max_restarts on the command line decides their defaults.
    implied = {"launch.start_over": "continue", "launch.outage_restarts": 0}
    implied = {key: value for key, value in implied.items() if key in released}
    for given, expected in (([], released | measured), (overrides, released | implied)):
        today = surface.flatten(resolve(given))
        assert {key: today[key] for key in released} == expected


@pytest.mark.slow
@pytest.mark.parametrize("choice", in_any_release("choices"))
def test_config_group_choices_set_the_released_values(choice):
    today = surface.chosen(choice)
    for one in SURFACES.values():
        assert includes(today, one.get("chosen", {}).get(choice, {}))


@each_release("faults")
def test_fault_kinds_keep_their_targets(released):
    assert {kind: CATALOGUE[parse_fault([kind]).kind].target.value for kind in released} == released


@each_release("fault_keys")
def test_fault_keys_keep_their_defaults(released):
    assert includes(surface.flatten(parse_fault(["sigkill"])), released | {"kind": "sigkill"})


@each_release("events")
def test_events_keep_their_fields_and_types(released):
    today = surface.events()
    for kind, fields in released.items():
        assert set(fields.split()) <= set(today[kind].split()), kind


def test_a_released_host_is_refused_before_it_sends_a_message():
    """Its messages may not decode, and a host whose connection is just dropped retries forever."""

    def feed(side, data):
        answer = b""
        while count := min(side.needed(), len(data)):
            answer, data = answer + side.feed(data[:count]), data[count:]
        return answer

    server = ServerHandshake(Identity("r", "coordinator", -1, 1), b"secret", bytes(32))
    client = ClientHandshake(Identity("r", "front", 1, 1), b"secret", bytes(32))
    client.start()
    feed(client, feed(server, GREETING))
    assert "speaks protocol version 3" in str(server.error)
    assert "install the same ftrain on every node" in str(client.error)


@each_release("join_request")
def test_a_join_request_of_another_version_is_refused_with_both_versions(released):
    request = wire.decode(bytes.fromhex(released))
    hosts = HostRegistry(surface.job_with(FtrainConfig(launch=LaunchConfig(nnodes=2))))
    versions = "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"
    (version,) = [one for one in versions if one.encode().hex() in released]
    assert asyncio.run(hosts.admit(request, channel=None)) == (
        f"node 1 runs ftrain {version}, but the host of the coordinator runs {ftrain.__version__}:"
        " install the same version on every host"
    )


@each_release("errors")
def test_errors_keep_their_exit_codes_and_base_classes(released):
    for name, description in released.items():
        code, *bases = description.split()
        kind = getattr(errors, name)
        assert kind.exit_code == int(code), name
        for base in bases:
            assert issubclass(kind, getattr(errors, base, None) or getattr(builtins, base)), name
