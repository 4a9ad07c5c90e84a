"""Programs and command lines that follow the manual of the last release keep working."""

from __future__ import annotations

import asyncio
import builtins
import importlib
import json
import pkgutil

import pytest
import surface
from locations import ROOT
from store_run import RELEASES

import ftrain
from ftrain.comms import errors, wire
from ftrain.comms.protocol.handshake import ClientHandshake, Identity, ServerHandshake
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.coordinator.host_registry import HostRegistry
from ftrain.recovery.injection.faults import CATALOGUE, parse_fault

(PINS,) = RELEASES.glob("*/surface.json")
RELEASED = json.loads(PINS.read_text())
# What the pinned release documents, and was removed on purpose. Empty it when you pin the next one.
REMOVED = {
    "keys": (
        "seed",
        "checkpoint.durable_every_s",
        "checkpoint.durable_every_steps",
        "fleet.patience_s",
        "fleet.ways",
    ),
    "faults": ("smp", "worker_server"),
}
VERSIONS = "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"
# The first bytes that both builds of 0.1.0 send on a connection.
GREETING = bytes.fromhex(
    "66747261696e03000134000000000000000000000000000000000000000000000000000000000000"
    "00000001000000010000000000000001720566726f6e74"
)


def kept(section, removed):
    return {name: pin for name, pin in RELEASED[section].items() if name not in REMOVED[removed]}


def includes(today, released):
    """Whether the JSON value ``today`` equals ``released``, apart from added keys."""
    if isinstance(released, dict):
        return all(key in today and includes(today[key], old) for key, old in released.items())
    if isinstance(released, list):
        return len(today) == len(released) and all(map(includes, today, released, strict=False))
    return today == released


@pytest.mark.parametrize("name", [name for names in REMOVED.values() for name in names])
def test_each_removed_name_has_a_step_for_upgrading(name):
    page = (ROOT / "docs/reference/upgrading.md").read_text()
    steps = page.partition(f"\n### From {VERSIONS[-1]} or earlier\n")[2].partition("\n#")[0]
    assert f"`{name}`" in steps


def test_the_removed_names_are_errors():
    for key in REMOVED["keys"]:
        with pytest.raises(errors.ConfigError, match=f"there is no key '{key}'"):
            resolve([f"{key}=1"])
    for kind in REMOVED["faults"]:
        with pytest.raises(errors.ConfigError, match=f"there is no fault kind '{kind}'"):
            parse_fault([kind])


def test_packages_export_the_released_names():
    for module, names in RELEASED["exports"].items():
        imported = importlib.import_module(module)
        assert not [name for name in names.split() if not hasattr(imported, name)], module
        assert set(names.split()) <= set(getattr(imported, "__all__", names.split())), module


def test_documented_calls_take_the_released_arguments():
    for name, parameters in RELEASED["signatures"].items():
        old = parameters.split()
        new = surface.parameters(pkgutil.resolve_name(name)).split()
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
    assert pins.keys() >= RELEASED.keys()
    assert {name.partition(":")[0] for name in pins["signatures"]} == set(surface.PUBLIC_MODULES)
    assert pins["signatures"]["ftrain.fleet:Fleet.leave"] == "self timeout_s="
    assert "ftrain:Session.__init__" in pins["signatures"]


@pytest.mark.parametrize("command", RELEASED["flags"])
def test_flags(command):
    assert set(RELEASED["flags"][command].split()) <= set(surface.flags(command))


@pytest.mark.parametrize("table", RELEASED["tables"])
def test_the_manual_still_lists(table):
    assert set(RELEASED["tables"][table].split()) <= set(surface.tables()[table].split())


@pytest.mark.slow
def test_config_keys_keep_their_defaults_and_can_be_set():
    released = kept("config", "keys")
    overrides = [f"{key}={json.dumps(value)}" for key, value in released.items()]
    # max_restarts on the command line decides the defaults of these.
    implied = {"launch.start_over": "continue", "launch.outage_restarts": 0}
    for given, expected in (([], released), (overrides, released | implied)):
        today = surface.flatten(resolve(given))
        assert {key: today[key] for key in released} == expected


@pytest.mark.slow
def test_keys_whose_default_is_null_keep_their_documented_values():
    config = resolve([])
    assert (config.checkpoint.every_s, config.checkpoint.upload_every_s) == (300, 1800)
    assert config.checkpoint.copy_streams == 4
    assert (config.snapshot.budget, config.snapshot.scrub_s) == (0.03, 60)


@pytest.mark.slow
@pytest.mark.parametrize("choice", RELEASED["choices"])
def test_config_group_choices_set_the_released_values(choice):
    assert includes(surface.chosen(choice), RELEASED["chosen"][choice])


def test_fault_kinds_keep_their_targets():
    released = kept("faults", "faults")
    assert {kind: CATALOGUE[parse_fault([kind]).kind].target.value for kind in released} == released


def test_fault_keys_keep_their_defaults():
    today = surface.flatten(parse_fault(["sigkill"]))
    assert includes(today, RELEASED["fault_keys"] | {"kind": "sigkill"})


def test_events_keep_their_fields_and_types():
    today = surface.events()
    for kind, fields in RELEASED["events"].items():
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


@pytest.mark.parametrize(
    "path", sorted(RELEASES.glob("*/join_request.hex")), ids=lambda path: path.parent.name
)
def test_a_join_request_of_another_version_is_refused_with_both_versions(path):
    released = path.read_text()
    request = wire.decode(bytes.fromhex(released))
    hosts = HostRegistry(surface.job_with(FtrainConfig(launch=LaunchConfig(nnodes=2))))
    (version,) = [one for one in VERSIONS if one.encode().hex() in released]
    assert asyncio.run(hosts.admit(request, channel=None)) == (
        f"node 1 runs ftrain {version}, but the host of the coordinator runs {ftrain.__version__}:"
        " install the same version on every host"
    )


def test_errors_keep_their_exit_codes_and_base_classes():
    for name, description in RELEASED["errors"].items():
        code, *bases = description.split()
        kind = getattr(errors, name)
        assert kind.exit_code == int(code), name
        for base in bases:
            assert issubclass(kind, getattr(errors, base, None) or getattr(builtins, base)), name
