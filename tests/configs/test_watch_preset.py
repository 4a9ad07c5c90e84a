"""``preset=watch``: the settings that it refuses, and those of a Session under it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.parser.session_config import configured
from ftrain.launch.supervisor.options import parse_launch
from ftrain.runtime.extensions.experiment.messages import new_run


def load(*words):
    request = parse_launch(["preset=watch", *words])
    return resolve(request.overrides, request.user_config)


def test_only_the_user_allows_restarts():
    assert load().launch.max_restarts == 0
    assert load("--max-restarts=3").launch.max_restarts == 3


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("snapshot.enabled=true", "snapshot.enabled"),
        ("--local-nodes=2 --spares=1", "--spares"),
        ("numerics=skip", "numerics.skips_max"),
        ("checkpoint.remote=s3://bucket/run", "checkpoint.remote"),
        ("detection.health_command=check", "detection.health_command"),
    ],
)
def test_a_setting_that_acts_on_the_job_is_refused(words, named):
    with pytest.raises(ConfigError, match=f"preset=watch .* can't have .*{named}.*preset=core"):
        load(*words.split())


def test_a_session_keeps_its_own_checkpoint_settings_and_gets_the_launchers_detection():
    launcher = load("detection.hang_s=77", "checkpoint.keep_last=9")
    environment = replace(rank_environment({}), watcher=SimpleNamespace(config=launcher))
    warnings = []
    own = ["checkpoint.keep_last=4", "detection.hang_s=5"]
    config = configured(environment, own, warnings.append).config
    assert (config.checkpoint.keep_last, config.detection.hang_s) == (4, 77)
    assert warnings == ["Session(config=) sets detection.hang_s: no effect under preset=watch"]


def test_a_watched_session_advises_the_launchers_flag_for_a_new_run():
    environment = replace(rank_environment({}), watcher=SimpleNamespace(config=load()))
    assert new_run(environment) == "add --new"
