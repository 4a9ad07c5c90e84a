"""Users write the manual's names. Stored runs have other names, and still open."""

import json
from operator import attrgetter

import msgspec
import pytest
import yaml
from locations import ROOT

from ftrain.comms.errors import ConfigError
from ftrain.comms.job import read_job
from ftrain.configs.parser.keys import walk
from ftrain.configs.parser.resolve import resolve, to_overrides, to_yaml
from ftrain.configs.parser.session_config import _resolve
from ftrain.configs.parser.sources import UserConfig, locate
from ftrain.configs.schema import PUBLIC_KEYS, FaultConfig, FtrainConfig
from ftrain.recovery.injection.faults import check_fault, parse_fault
from ftrain.recovery.injection.injector import replay_schedule

RELEASES = ROOT / "tests/compat/releases"
each_key = pytest.mark.parametrize(
    ("key", "stored", "text", "value"),
    [
        ("checkpoint.every_s", "checkpoint.durable_every_s", "2m", 120.0),
        ("checkpoint.every_steps", "checkpoint.durable_every_steps", "5", 5),
        ("fleet.idle_timeout_s", "fleet.patience_s", "500ms", 0.5),
        ("fleet.extra_addresses", "fleet.ways", "[a, b]", ("a", "b")),
    ],
)
each_kind = pytest.mark.parametrize(
    ("kind", "stored"), [("snapshot_manager", "smp"), ("fork_server", "worker_server")]
)


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "config.yaml").write_text(text)
        return locate((), str(tmp_path / "config.yaml"))

    return write


def as_yaml(key, text):
    return "{}:\n  {}: ".format(*key.split(".")) + text


@pytest.mark.slow
@each_key
def test_a_key_is_written_under_one_name_and_stored_under_the_other(key, stored, text, value, file):
    config = resolve([f"{key}={text}"])
    assert attrgetter(key)(config) == value
    assert resolve([], file(as_yaml(key, text))) == config
    assert resolve([], UserConfig(mapping=yaml.safe_load(as_yaml(key, text)))) == config
    assert resolve(to_overrides(config)) == resolve([], file(to_yaml(config))) == config
    assert _resolve(config) == config  # Session(config=)
    assert dict(walk(msgspec.to_builtins(config)))[stored] == value


@each_key
def test_a_stored_key_is_unknown_as_input(key, stored, text, value, file):
    message = f"there is no key '{stored}'; did you mean '{key}'"
    with pytest.raises(ConfigError, match=message):
        resolve([f"{stored}={text}"])
    with pytest.raises(ConfigError, match=rf"config\.yaml:2: {message}"):
        resolve([], file(as_yaml(stored, text)))


def test_interpolations_and_errors_have_the_manuals_names(file):
    keep = "checkpoint.keep_every=${checkpoint.every_steps}"
    assert resolve([keep, "checkpoint.every_steps=9"]).checkpoint.keep_every == 9
    whole = file("vars:\n  mine: {every_steps: 9}\ncheckpoint: ${vars.mine}")
    assert resolve([], whole).checkpoint.every_steps == 9
    for bad, problem in (("-1", "at least 0"), ("x", "a whole number")):
        with pytest.raises(ConfigError, match=f"yaml:2: checkpoint.every_steps must be {problem}"):
            resolve([], file(as_yaml("checkpoint.every_steps", bad)))


def test_seed_is_no_key_but_may_be_a_variable(file):
    with pytest.raises(ConfigError, match="there is no key 'seed': remove it, and seed the"):
        resolve(["seed=1"])
    with pytest.raises(ConfigError, match=r"config\.yaml:1: there is no key 'seed'"):
        resolve([], file("seed: 0"))
    assert resolve([], file("seed: 3\nlaunch:\n  run_id: r${seed}")).launch.run_id == "r3"


@pytest.mark.slow
@each_kind
def test_a_fault_kind_is_written_under_one_name_and_stored_under_the_other(kind, stored, file):
    config = resolve([f"faults.kind={kind}"])
    assert msgspec.to_builtins(config)["faults"]["schedule"][0]["kind"] == stored
    assert resolve([f"faults.schedule=[{{kind: {kind}}}]"]) == config
    assert resolve(to_overrides(config)) == resolve([], file(to_yaml(config))) == config
    assert _resolve(config) == config
    assert check_fault(parse_fault([kind, "at_step=1"]), nodes=1, world_size=1).name == stored
    with pytest.raises(ConfigError, match=f"^fault {kind}: node=3"):
        check_fault(parse_fault([kind, "at_step=1", "node=3"]), nodes=1, world_size=1)


@each_kind
def test_a_stored_fault_kind_is_unknown_as_input_but_is_replayed(kind, stored, file, tmp_path):
    message = f"'{stored}'.*did you mean '{kind}'"
    for override in (f"faults.kind={stored}", f"faults.schedule=[{{kind: {stored}}}]"):
        with pytest.raises(ConfigError, match=message):
            resolve([override])
    with pytest.raises(ConfigError, match=f"yaml:2: .*{message}"):
        resolve([], file(as_yaml("faults.kind", stored)))
    with pytest.raises(ConfigError, match=message):
        parse_fault([stored])
    event = {"kind": "fault_begin", "id": "1", "step": 5, "phase": "", "config": {"kind": stored}}
    (tmp_path / "faults.jsonl").write_text(json.dumps(event))
    assert replay_schedule(tmp_path) == (FaultConfig(kind=kind, at_step=5),)


@pytest.mark.parametrize("release", sorted(one.name for one in RELEASES.iterdir()))
def test_the_configurations_of_a_release_open_with_their_values(release):
    paths = sorted((RELEASES / release).glob("*/run/job.json"))
    assert paths
    for path in paths:
        stored = dict(walk(json.loads(path.read_bytes())["config"]))
        read = dict(walk(json.loads(msgspec.json.encode(read_job(path).config))))
        assert "checkpoint.durable_every_steps" in stored
        for key in stored.keys() & PUBLIC_KEYS:
            assert read[key] == stored[key]


def test_a_stored_configuration_with_a_seed_opens():
    path = RELEASES / "b39c49d/session/run/job.json"
    stored = json.loads(path.read_bytes())["config"]
    assert "seed" in stored
    assert msgspec.convert(stored | {"seed": 7}, FtrainConfig) == read_job(path).config
