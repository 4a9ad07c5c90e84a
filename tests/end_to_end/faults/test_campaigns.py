"""Signals from outside, at random times, on random combinations of features.

``pytest -m soak -s`` with this file runs ``FTRAIN_CHAOS_COUNT`` (60) further seeds,
from ``FTRAIN_CHAOS_SEED`` (100) on.
"""

import json
import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest
from campaign import JOB, Campaign
from campaign_checks import check_campaign
from campaign_losses import losses
from campaign_plans import Fault, Features, Plan, draw

pytestmark = [pytest.mark.end_to_end, pytest.mark.waits, pytest.mark.timeout(600)]

FIRST = int(os.environ.get("FTRAIN_CHAOS_SEED", "100"))
FURTHER = range(FIRST, FIRST + int(os.environ.get("FTRAIN_CHAOS_COUNT", "60")))


@pytest.fixture(scope="module")
def plain_weights(tmp_path_factory):
    """The weights under torchrun; one run serves all shorter ones of the same job."""
    folders = {}

    def weights(features, step):
        job = f"--nproc-per-node={features.world_size}", JOB, *features.arguments()
        if job not in folders:
            folders[job] = tmp_path_factory.mktemp("plain")
        path = folders[job] / f"weights-{step}.json"
        if not path.exists():
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
            command = [*torchrun, *job, "--plain", f"--steps={step}"]
            subprocess.run(command, cwd=path.parent, check=True, timeout=200)
        return json.loads(path.read_text())

    return weights


@pytest.fixture
def survive(tmp_path, plain_weights, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")

    def run(plan):
        print(f"\nseed {plan.seed}: {plan.features}")
        campaign = Campaign(tmp_path, plan).run()
        print(*losses(campaign), sep="\n")
        check_campaign(campaign, plain_weights)
        checks = Counter(incident["check"] for incident in campaign.events("incident"))
        print(f"{len(campaign.injections)} faults, {campaign.saved_step} steps, {dict(checks)}")
        return campaign

    return run


@pytest.mark.parametrize(
    ("seed", "features"),
    [
        (0, {"spares": 1, "in_place": True, "update_steps": 2}),
        (3, {"etcd": True, "fsdp": True, "lean": True}),
        (5, {"elastic": True, "node_ranks": 2, "stops_early": False}),
        (7, {"far_apart": True, "spares": 1, "poison": True}),
        (13, {"far_apart": True, "elastic": True}),
    ],
    ids=["in_place", "etcd", "elastic", "far_apart", "far_apart_elastic"],
)
def test_a_few_seeds(survive, seed, features):
    plan = draw(seed)
    assert plan.features == replace(plan.features, patient=True, **features), "choose another seed"
    brief = tuple(replace(fault, lasts_s=min(fault.lasts_s, 3)) for fault in plan.faults)
    survive(replace(plan, faults=brief))


@pytest.mark.soak
@pytest.mark.parametrize("seed", FURTHER)
def test_further_seeds(survive, seed):
    survive(draw(seed))


def test_a_node_returns_from_quarantine_with_a_new_snapshot_manager(survive):
    faults = (
        Fault("rank", node=0),
        Fault("rank", node=0),  # node 0 is quarantined
        Fault("manager", node=0),
        Fault("rank", node=2),  # so the script is suspected, and node 0 is released
        Fault("agent", "TERM", node=2),
    )
    campaign = survive(Plan(Features(spares=1), faults))
    places = campaign.events("formation")[-1]["formation"]["places"]
    assert {place["node"] for place in places} == {0, 1}
    assert (campaign.exit_codes, campaign.events("lapse")) == ([0], [])


def test_a_failed_restart_on_a_spare_does_not_blame_the_spare(survive):
    faults = Fault("rank", node=0), Fault("rank", node=0), Fault("rank", moment="fork", node=1)
    campaign = survive(Plan(Features(spares=1), faults))
    assert "rank 0 (node 0)" in campaign.events("incident")[1]["cause"]


def test_checkpoints_resume_after_a_rank_and_the_coordinator_died_on_a_full_disk(survive):
    faults = Fault("disk", "FULL", lasts_s=math.inf), Fault("rank"), Fault("coordinator")
    campaign = survive(Plan(Features(nodes=1, node_ranks=2), faults))
    assert campaign.exit_codes == [0]


@pytest.mark.soak
def test_a_new_coordinator_ends_the_lapse_that_a_full_disk_has_caused(survive):
    faults = Fault("disk", "FULL", lasts_s=math.inf), Fault("coordinator", delay_s=25)
    campaign = survive(Plan(Features(fsdp=True), faults))
    assert {lapse["data"]["tier"] for lapse in campaign.events("lapse")} == {"checkpoint"}
