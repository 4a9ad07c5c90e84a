"""The group ``spot``."""

import msgspec
import pytest

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve, to_overrides
from ftrain.configs.parser.sources import locate
from ftrain.configs.schema import FtrainConfig, SpotConfig


@pytest.mark.parametrize(
    ("choice", "notice_s"), [("off", 0), ("ec2", 120), ("google", 30), ("azure", 30), ("other", 0)]
)
def test_each_choice_has_its_notice_period(choice, notice_s):
    config = resolve([f"spot={choice}"])
    assert (config.spot.cloud, config.spot.notice_s) == (choice, notice_s)
    assert config.spot.preemptible == (choice != "off")
    assert resolve(to_overrides(config)) == config


def test_a_configuration_stored_without_the_group_has_it_off():
    stored = msgspec.to_builtins(FtrainConfig())
    del stored["spot"]
    assert not msgspec.convert(stored, FtrainConfig).spot.preemptible


def test_a_file_names_the_cloud_and_the_command_line_wins(tmp_path):
    file = tmp_path / "job.yaml"
    file.write_text("spot:\n  cloud: ec2\n  endpoint: http://[::1]:81\n")
    user = locate((), str(file))
    assert resolve(["spot=azure"], user).spot == SpotConfig(
        cloud="azure", endpoint="http://[::1]:81"
    )
    assert resolve(["spot=off"], user).spot == SpotConfig()
    file.write_text("spot: google\n")
    assert resolve([], user).spot.cloud == "google"
    file.write_text("spot: true\n")
    with pytest.raises(ConfigError, match="azure, ec2, google"):
        resolve([], user)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("spot=aws", "it has azure, ec2, google, off, other"),
        ("spot.cloud=gcp", "must be off, ec2, google, azure or other"),
        ("spot.endpoint=http://127.0.0.1:1", "needs a cloud"),
        ("spot=ec2 spot.endpoint=127.0.0.1:80", "must be http://HOST"),
        ("spot=ec2 spot.endpoint=http://127.0.0.1:65536", "must be http://HOST"),
        ("spot=ec2 spot.endpoint=http://127.0.0.1/latest", "must be http://HOST"),
    ],
)
def test_bad_values_are_refused(overrides, message):
    with pytest.raises(ConfigError, match=message):
        resolve(overrides.split())
