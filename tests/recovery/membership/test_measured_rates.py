"""The rates that a job measures, and its warning about a slow network."""

import pytest
from coordinated_job import running

from ftrain.comms.protocol.messages import (
    Formation,
    MeasuredRates,
    NodePlace,
    Rebuild,
    RestorePlan,
    RoundId,
    VersionId,
)
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.common.run_files.events import parse_event
from ftrain.launch.coordinator.features.rates import JobRates
from ftrain.recovery.protocol.rates import planner_rates

GB = 10**9
STATE = 105 * GB
PLACES = tuple(NodePlace(node, 1, node, 1, "", "") for node in range(16))
GROUPS = tuple(range(8)), tuple(range(8, 16))
REBUILDS = tuple(Rebuild(RoundId(1, 1), n, n, GROUPS[n // 8]) for n in (0, 1, 8))
FORMATION = Formation(2, PLACES, "", 1, RestorePlan("parity", rebuilds=REBUILDS), 1)


class Coordinator:
    def __init__(self, stored=None, **checkpoint):
        self.warnings = []
        config = FtrainConfig(checkpoint=CheckpointConfig(**checkpoint))
        self.rates = JobRates(config, stored or MeasuredRates(), self.warnings.append)

    def hear(self, kind, **data):
        event = parse_event({"kind": kind, "data": {"node": 0, "version": VersionId(1, 1), **data}})
        return self.rates.hear(event, FORMATION)

    def round(self, fetch_s, fetched=STATE, state=STATE):
        return self.hear(
            "parity", nbytes=state // 7, fetched_bytes=fetched, seconds=9e3, fetch_s=fetch_s
        )


@pytest.mark.parametrize(
    "round_", [(0,), (5, GB // 10), (500, 10**6, 10**6)], ids=["limited", "lora", "small job"]
)
def test_a_round_that_says_nothing_about_the_link_is_left_out(round_):
    assert Coordinator().round(*round_) == MeasuredRates()


def test_a_small_round_counts_if_the_link_is_slow():
    assert Coordinator().round(0.1, 8_000_000, 8_000_000) == MeasuredRates()
    assert Coordinator().round(10, 8_000_000, 8_000_000) == MeasuredRates(800_000)


def test_the_rate_ignores_noise_and_follows_a_lasting_change():
    job = Coordinator()
    assert {job.round(s) for s in (10.5, 10, 300, 11)} == {MeasuredRates(10 * GB)}
    assert not job.warnings
    assert [job.round(105) for _ in range(32)][-1] == MeasuredRates(GB)


def test_a_rebuild_counts_its_groups_lost_nodes_and_outlasts_slower_rounds():
    job = Coordinator()
    job.hear("rebuilt", by=0, nbytes=STATE, seconds=21, damage=())
    measured = [job.round(300) for _ in range(40)][-1]
    assert (planner_rates(measured).parity_bytes_per_s, job.warnings) == (10 * GB, [])
    measured = job.hear("fetched", nbytes=STATE, seconds=35, donors=(1,))
    assert planner_rates(measured).fetch_bytes_per_s == 3 * GB


def test_the_disk_has_the_median_rate_of_the_writes_below_the_limit():
    job = Coordinator(bytes_per_s_max=10 * GB)
    rates = [job.hear("written", cost_s=0, nbytes=STATE, seconds=s) for s in (11, 105, 30, 900)]
    assert (rates[0], rates[-1]) == (MeasuredRates(), MeasuredRates(write_bytes_per_s=GB))


def test_a_slow_network_is_reported_once_in_a_launch_whichever_coordinator_runs():
    first, (job, _) = Coordinator(), running()
    for _ in range(2):
        job.machine.measured(first.round(900))
        job.take()
    (text,) = first.warnings
    assert (
        "may take 15.0 min: it has 105 GB of state, and snapshot traffic reached 117 MB/s" in text
    )
    assert "snapshot.interfaces" in text
    job.start()
    second = Coordinator(job.machine.hard.rates)
    assert (second.round(2000).round_bytes_per_s, second.warnings) == (STATE / 900, [])
    job.start("next launch")  # which may have other hosts and settings
    assert job.machine.hard.rates == MeasuredRates()
