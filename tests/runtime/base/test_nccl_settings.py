"""NCCL's retry time.  The expected times are those in the table of NCCL's user guide."""

from types import SimpleNamespace

import pytest

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.diagnosis_messages import NCCL_RETRIES_FOR_EVER, GroupProgress
from ftrain.comms.protocol.messages import NodePlace
from ftrain.runtime.base import nccl_retries
from ftrain.runtime.base.nccl_retries import NcclRetries, nccl_settings, retry_time_s


def times(settings):
    named = {f"NCCL_IB_{name}": one for name, one in settings.items()}
    return [retry_time_s(named, version) for version in ((2, 31, 2), (2, 32, 3), (2, 32, 4))]


@pytest.mark.parametrize(
    ("settings", "expected_s"),
    [
        ({}, 30),
        ({"TIMEOUT": ""}, 30),
        ({"TIMEOUT": "19"}, 15),
        ({"TIMEOUT": "10"}, 1),
        ({"TIMEOUT": "22", "RETRY_CNT": "2"}, 34),
        ({"RETRY_CNT": "13"}, 30),
        ({"RESILIENCY_PORT_FAILOVER": "1"}, 60),
        ({"TIMEOUT": "0"}, NCCL_RETRIES_FOR_EVER),
        ({"TIMEOUT": "32"}, NCCL_RETRIES_FOR_EVER),
    ],
)
def test_the_retry_time(settings, expected_s):
    assert times(settings) == [expected_s] * 3


@pytest.mark.parametrize(
    ("settings", "expected_s"),
    [
        ({"TIMEOUT": "long"}, [NCCL_RETRIES_FOR_EVER, 30, 30]),
        ({"TIMEOUT": '"22"'}, [NCCL_RETRIES_FOR_EVER, 30, 30]),
        ({"RETRY_CNT": '"2"'}, [4, 30, 30]),
        ({"TIMEOUT": " 22 # large"}, [120, 120, 30]),
        ({"TIMEOUT": "0x15"}, [60, 60, 30]),
        ({"TIMEOUT": "025"}, [60, 60, 962]),
        ({"TIMEOUT": "-1"}, [NCCL_RETRIES_FOR_EVER, NCCL_RETRIES_FOR_EVER, 30]),
        ({"RESILIENCY_PORT_FAILOVER": "1 # two ports"}, [60, 60, 60]),
    ],
)
def test_each_version_reads_an_odd_value_in_its_own_way(settings, expected_s):
    """After NCCL's misc/param.cc and, for the last version, include/param/parser_default.h."""
    assert times(settings) == expected_s


def test_variables_come_before_the_users_file_and_that_before_the_systems(tmp_path, monkeypatch):
    monkeypatch.setattr(nccl_retries, "_SYSTEM_FILE", str(tmp_path / "system"))
    (tmp_path / "system").write_text("A=system\nB=system\nC=system\n")
    (tmp_path / ".nccl.conf").write_bytes(b"#C=comment\n\xff\nA=user\r\nB=user\n")
    (tmp_path / "named").write_text("C=named")

    def values(**variables):
        settings = nccl_settings({"HOME": str(tmp_path), **variables})
        return [settings[name] for name in "ABC"]

    assert values(A="variable") == ["variable", "user", "system"]
    assert values(NCCL_CONF_FILE=str(tmp_path / "named")) == ["system", "system", "named"]
    assert values(NCCL_CONF_FILE=str(tmp_path)) == ["system"] * 3


def test_only_nccl_between_hosts_retries(monkeypatch):
    for name, value in {"TIMEOUT": "21", "RETRY_CNT": "7", "RESILIENCY_PORT_FAILOVER": "0"}.items():
        monkeypatch.setenv(f"NCCL_IB_{name}", value)
    places = [NodePlace(node, 1, 2 * node, 2, host, "") for node, host in enumerate("aab")]
    formation = SimpleNamespace(places=places)
    retries = NcclRetries(SimpleNamespace(monitor=SimpleNamespace(formation=formation)))
    assert [retries.of_group(name, [1, 4]) for name in ("nccl", "nccl2", "gloo")] == [60, 60, 0]
    assert retries.of_group("nccl", [0, 1, 2, 3]) == 0


@pytest.mark.parametrize(
    ("version", "retry_s"), [("2.28.9", NCCL_RETRIES_FOR_EVER), ("2.32.3", 30)]
)
def test_the_version_is_that_of_torchs_nccl(monkeypatch, version, retry_s):
    monkeypatch.setattr(nccl_retries, "library_versions", lambda: {"NCCL": version})
    monkeypatch.setenv("NCCL_IB_TIMEOUT", "long")
    places = [NodePlace(node, 1, node, 1, host, "") for node, host in enumerate("ab")]
    monitor = SimpleNamespace(formation=SimpleNamespace(places=places))
    assert NcclRetries(SimpleNamespace(monitor=monitor)).of_group("nccl", [0, 1]) == retry_s


def test_the_agent_reads_each_groups_retry_time():
    tables = RankTables(TelemetryPage(-1))
    tables.add_group(7, 0, 1, 2, NCCL_RETRIES_FOR_EVER)
    read = GroupProgress(8, 1, 2, 3, 9, 8, 1, 64, 100, from_torch=True, retry_s=30)
    tables.set_read_groups([(read, None)])
    assert tables.groups() == (GroupProgress(7, 0, 1, 2, 0, 0, retry_s=NCCL_RETRIES_FOR_EVER), read)
