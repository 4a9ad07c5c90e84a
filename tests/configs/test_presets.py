"""The group ``preset``: how it is chosen, and what wins over it."""

import shlex
from pathlib import Path

import pytest

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import changed_keys, resolve, to_overrides, to_yaml
from ftrain.configs.parser.session_config import configured
from ftrain.configs.schema import OPTIONAL_FEATURES, FtrainConfig
from ftrain.launch.supervisor.options import parse_launch

KEPT_BY_CORE = {
    *("compile_caches", "diagnosis", "launcher_guard", "overhead_budget", "resize_check"),
    *("shared_memory", "step_counter", "trackers", "trainer_files", "worker_signals"),
}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    path = Path("conf", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def load(command="--config-dir conf"):
    request = parse_launch(shlex.split(command))
    return resolve(request.overrides, request.user_config)


def features_on(config):
    return set(OPTIONAL_FEATURES) - set(config.launch.disabled_features)


def test_core_only_turns_features_off():
    config = load("preset=core")
    assert features_on(config) == KEPT_BY_CORE
    changed = {"launch.disabled_features", "recovery.check", "recovery.skip_init"}
    assert changed_keys(config).keys() == changed
    assert load("preset=default") == FtrainConfig()


@pytest.mark.parametrize(
    "text",
    [
        "preset: core",
        "defaults: [{preset: core}]",
        "defaults: [{override /preset: core}, _self_]",
        "defaults: [_self_, {preset: core}]",
    ],
)
def test_a_file_chooses_it_and_the_command_line_takes_it_back(text):
    write("config.yaml", text)
    assert load() == load("preset=core")
    assert load("--config-dir conf preset=default") == FtrainConfig()


@pytest.mark.parametrize(
    ("setting", "wanted"),
    [
        ("recovery.check=warn", {"restart_check"}),
        ("recovery.check=stop", {"restart_check"}),
        ("recovery.check=off", set()),
        ("recovery.skip_init=true", {"skip_init"}),
        ("numerics=rewind", {"spikes", "overflows"}),
        ("numerics.rewinds_max=1", {"spikes", "overflows"}),
        ("numerics=skip", set()),
        ("recovery=checkfree", set()),  # its file includes the group's defaults
        ("recovery.in_place=true", {"unsaved_values"}),
        ("recovery.in_place=true --local-nodes=2 --spares=1", {"unsaved_values", "warm_spares"}),
        ("detection.stragglers=swap", set()),
    ],
)
def test_a_setting_keeps_the_features_that_it_needs(setting, wanted):
    config = load(f"preset=core {setting}")
    assert features_on(config) == KEPT_BY_CORE | wanted
    assert load(f"{setting} preset=core") == config
    assert changed_keys(load(setting)).items() <= changed_keys(config).items()


@pytest.mark.parametrize("preset", ["preset: core\n", "defaults: [_self_, {preset: core}]\n", ""])
def test_a_files_keys_and_choices_win(preset):
    command = "--config-dir conf" + " preset=core" * (not preset)
    write("config.yaml", f"{preset}recovery: {{check: stop}}\nnumerics: rewind")
    config = load(command)
    assert config.recovery.check == "stop"
    assert features_on(config) == KEPT_BY_CORE | {"restart_check", "spikes", "overflows"}

    write("config.yaml", f"{preset}launch: {{disabled_features: [debugger]}}")
    assert load(command) == load("launch.disabled_features=[debugger]")


def test_the_users_list_replaces_the_presets_and_is_still_checked():
    assert load("preset=core launch.disabled_features=[]") == FtrainConfig()
    with pytest.raises(ConfigError, match="turns off spikes, which numerics=rewind needs"):
        load("preset=core launch.disabled_features=[spikes] numerics=rewind")


def test_a_users_choice_for_the_group_launch_keeps_the_preset():
    write("launch/big.yaml", "defaults: [default, _self_]\nnproc_per_node: 8")
    config = load("--config-dir conf preset=core launch=big")
    assert config == load("preset=core launch.nproc_per_node=8")


def test_a_users_preset_extends_core():
    write(
        "preset/site.yaml",
        "# @package _global_\ndefaults: [core, _self_]\n"
        "checkpoint: {keep_last: 5}\nrecovery: {check: warn}",
    )
    config = load("--config-dir conf preset=site")
    assert config == load("preset=core checkpoint.keep_last=5 recovery.check=warn")
    assert load("--config-dir conf preset=site checkpoint.keep_last=7").checkpoint.keep_last == 7
    write("config.yaml", "preset: site")
    assert load() == config
    write("checkpoint/few.yaml", "keep_last: 1")
    write("config.yaml", "defaults: [{preset: site}, {checkpoint: few}]")
    assert load().checkpoint.keep_last == 1


@pytest.mark.parametrize("setting", ["", "numerics=rewind recovery.check=stop"])
def test_the_printed_configuration_and_its_overrides_give_the_same_job(setting):
    config = load(f"preset=core {setting}")
    write("config.yaml", to_yaml(config))
    assert load() == config
    assert resolve(to_overrides(config)) == config


@pytest.mark.parametrize("given", [["preset=core"], "preset=core", {"preset": "core"}])
def test_a_session_takes_it_without_a_warning(given):
    environment = configured(rank_environment(), given, pytest.fail)
    assert environment.config == load("preset=core")


def test_mistakes_are_named():
    with pytest.raises(ConfigError, match=r"cor.*core"):
        load("preset=cor")
    write("config.yaml", "preset: {core: true}")
    with pytest.raises(ConfigError, match="preset must name a choice"):
        load()
