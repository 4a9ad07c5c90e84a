"""Replica groups and DiLoCo on GPUs: a killed group rejoins, and all groups end equal."""

import os
import re
import signal

import pytest
import torch
from diloco_fleet import Reference, fleet_in, settings
from diloco_replay import exchanges, replay
from resume_runs import TIMEOUT_S, gpu_of, launching, results, waiting, write_options
from test_diloco_parts import outer_state
from test_diloco_sites import after, effort, trained

from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.extensions.replicas.buckets import Bucket

STEPS, SILENCE_S = 48, 5
FLEET = ("--replica-groups=2", "--nproc-per-node=2", "fleet.gather_s=200")
TIMEOUTS = (f"fleet.silence_s={SILENCE_S}", f"fleet.idle_timeout_s={SILENCE_S}")
STREAMING = ("diloco=streaming", "diloco.inner_steps=4", "diloco.fragments=2")

pytestmark = pytest.mark.gpus(1)


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.parametrize(
    ("case", "tokens", "long_kernel_s"),
    [("sync", (), SILENCE_S + 2), ("diloco", (*STREAMING, "diloco.overlap_steps=1"), 0)],
    ids=["sync", "diloco"],
)
def test_a_killed_group_rejoins_and_all_end_equal(tmp_path, case, tokens, long_kernel_s):
    """Group 0 must also stay in the fleet while its GPUs are busy for longer than the timeout."""
    options = {"steps": STEPS, "fault_at": 6, "long_kernel_s": long_kernel_s}
    write_options(tmp_path, ftrain=True, cases=[case], **options)
    with launching(tmp_path, "resume_replicas_job.py", *FLEET, *TIMEOUTS, *tokens) as launch:
        waiting(launch, 0)
        os.kill(waiting(launch, 1)[0], signal.SIGKILL)
        assert launch.wait(TIMEOUT_S) == 0
        joined_at = re.search(r"took the fleet's (?:outer )?state of step (\d+)", launch.shown)[1]
        assert 6 < int(joined_at) < STEPS
        sizes = (tmp_path / "groups-0-0").read_text().split()
        assert len(sizes) == STEPS, "group 0 was restarted"
        assert re.fullmatch("2+1+2+", "".join(sizes))
    found = [*results(tmp_path, "group0", 2), *results(tmp_path, "group1", 2)]
    assert [one["state"] for one in found] == [found[0]["state"]] * 4
    assert [one["contexts"] for one in found] == [[gpu_of(0)], [gpu_of(1)]] * 2


@pytest.mark.parametrize("mode", ["streaming", "async"])
def test_diloco_matches_the_reference(tmp_path, mode):
    with fleet_in(tmp_path, 2, diloco=settings(mode), steps=15, device="cuda") as fleet:
        for group in (0, 1):
            fleet.start(group, batch=4)
        found = fleet.finish()
    expected = Reference(settings(mode), (4, 4)).train(15)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)


@pytest.mark.gpus(2)
def test_sites_of_different_size_and_speed_match_the_replay(tmp_path):
    config = settings("streaming", inner_steps=6, own_pace=True)
    with fleet_in(tmp_path, 2, diloco=config, steps=10**6, device="cuda", replay=True) as fleet:
        fleet.start(0, step_s=0.1, batch=2)
        fleet.start(1, step_s=0.4, ranks=2, parallel="fsdp")
        after(tmp_path / "group-0", lambda row: trained(row, 0, 1) and effort(row, 1)["skipped"])
        (tmp_path / "end").touch()
        found = fleet.finish()
    recorded = exchanges(tmp_path.glob("group-*"))
    expected = replay(tmp_path, {0: 1, 1: 2}, recorded, config)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)


def test_gradients_pass_through_pinned_memory():
    parameter = torch.zeros(1 << 20, device="cuda")
    parameter.grad = torch.full_like(parameter, 6.0)
    bucket = Bucket([parameter])
    bucket.pack({})
    assert bucket.flat.is_pinned()
    assert (bucket.flat == 6).all()
    bucket.unpack(3, [True])
    bucket.flat.zero_()
    assert (parameter.grad == 2).all()
    assert outer_state([parameter], DilocoConfig()).total(0).is_pinned()
