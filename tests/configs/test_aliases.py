"""Keys and fault kinds work under the manual's names and under their released names."""

from operator import attrgetter

import msgspec
import pytest
import yaml

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve, to_overrides, to_yaml
from ftrain.configs.parser.sources import UserConfig, locate
from ftrain.configs.schema import FtrainConfig
from ftrain.recovery.injection.faults import check_fault, parse_fault

each_key = pytest.mark.parametrize(
    ("new", "old", "text", "value", "other"),
    [
        ("checkpoint.every_s", "checkpoint.durable_every_s", "2m", 120.0, "7"),
        ("checkpoint.every_steps", "checkpoint.durable_every_steps", "5", 5, "7"),
        ("fleet.idle_timeout_s", "fleet.patience_s", "500ms", 0.5, "7"),
        ("fleet.extra_addresses", "fleet.ways", "[a, b]", ("a", "b"), "[c]"),
    ],
)


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "config.yaml").write_text(text)
        return locate((), str(tmp_path / "config.yaml"))

    return write


def as_yaml(values):
    group = next(iter(values)).partition(".")[0]
    return f"{group}:\n" + "".join(f"  {k.partition('.')[2]}: {v}\n" for k, v in values.items())


@pytest.mark.slow
@each_key
def test_either_name_works_in_every_source(new, old, text, value, other, file):
    config = resolve([f"{new}={text}"])
    assert attrgetter(new, old)(config) == (value, value)
    for name, second in ((new, old), (old, new)):
        assert resolve([], file(as_yaml({name: text}))) == config
        assert resolve([], UserConfig(mapping=yaml.safe_load(as_yaml({name: text})))) == config
        assert resolve([f"{second}={text}"], file(as_yaml({name: other}))) == config
    stored = msgspec.json.encode(config)
    assert old.partition(".")[2] in msgspec.json.decode(stored)[old.partition(".")[0]]
    assert msgspec.json.decode(stored, type=FtrainConfig) == config
    assert to_overrides(config)[0].startswith(f"{new}=")
    assert f" {old.partition('.')[2]}:" not in to_yaml(config)


@each_key
def test_both_names_in_one_source_must_agree(new, old, text, value, other, file):
    assert attrgetter(new)(resolve([f"{new}={text}", f"{old}={text}"])) == value
    message = f"{new} is .*, but its older name {old} is .*: set only {new}$"
    with pytest.raises(ConfigError, match=f"^{message}"):
        resolve([f"{old}={other}", f"{new}={text}"])
    with pytest.raises(ConfigError, match=rf"config\.yaml: {message}"):
        resolve([], file(as_yaml({new: text, old: other})))


def test_values_are_compared_after_conversion():
    config = resolve(["checkpoint.every_s=2m", "checkpoint.durable_every_s=120"])
    assert config.checkpoint.every_s == 120


@pytest.mark.parametrize("name", ["every_steps", "durable_every_steps"])
def test_interpolations_and_errors_know_both_names(name, file):
    keep = f"checkpoint.keep_every=${{checkpoint.{name}}}"
    for given in ("every_steps", "durable_every_steps"):
        assert resolve([keep, f"checkpoint.{given}=9"]).checkpoint.keep_every == 9
    whole = file(f"vars:\n  mine: {{{name}: 9}}\ncheckpoint: ${{vars.mine}}")
    assert resolve([], whole).checkpoint.every_steps == 9
    for bad, problem in (("-1", "at least 0"), ("x", "a whole number")):
        with pytest.raises(ConfigError, match=f"yaml:2: checkpoint.every_steps must be {problem}"):
            resolve([], file(as_yaml({f"checkpoint.{name}": bad})))
    with pytest.raises(ConfigError, match=r"did you mean 'checkpoint\.every_steps'"):
        resolve([f"checkpoint.{name[:-1]}=1"])


@pytest.mark.parametrize(
    ("new", "old"), [("snapshot_manager", "smp"), ("fork_server", "worker_server")]
)
def test_fault_kinds(new, old, file):
    config = resolve([f"faults.kind={old}"])
    for kind in (new, old):
        assert resolve([f"faults.schedule=[{{kind: {kind}}}]"]) == config
        assert resolve([], file(f"faults:\n  kind: {kind}")) == config
        assert check_fault(parse_fault([kind, "at_step=1"]), nodes=1, world_size=1).name == old
    with pytest.raises(ConfigError, match=f"^fault {new}: node=3"):
        check_fault(parse_fault([new, "at_step=1", "node=3"]), nodes=1, world_size=1)
