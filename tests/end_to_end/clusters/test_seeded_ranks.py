"""Ranks that the script seeds alike draw alike on other ranks and layouts, and others don't."""

import pytest
from launching import launched, wait_for
from seeded_runs import SOURCE, layouts, require_groups_as_seeded
from test_elastic import OPTIONS, node_down

from ftrain.recovery.injection.coordinator_hold import let_go


def train(folder, ranks, tensor_parallel, steps, *tokens, drift=False):
    arguments = ["cpu", str(tensor_parallel), str(steps), *["drift"] * drift]
    tokens += f"--nproc-per-node={ranks}", "--continue"
    with launched(folder, SOURCE, *tokens, arguments=arguments) as launch:
        assert launch.wait(200) == 0
    return launch


@pytest.mark.end_to_end
def test_tensor_parallel_groups_come_from_fsdp2_shrink_and_grow(tmp_path):
    train(tmp_path, 4, 1, 3)
    (tmp_path / "slow-2").touch()
    tokens = "--local-nodes=1:2", "--nproc-per-node=2", "--continue", "launch.last_call_s=1"
    tokens += (*OPTIONS, node_down(1, 9))
    with launched(tmp_path, SOURCE, *tokens, arguments=["cpu", "2", "2000"]) as launch:
        wait_for(lambda: launch.events("resize_effect"), 200)
        let_go(launch.run_dir, 1)
        wait_for(lambda: len(launch.events("resize_effect")) == 2, 200)
        (tmp_path / "enough").touch()
        assert launch.wait(200) == 0
        effects = [event["data"] for event in launch.events("resize_effect")]
        assert [(one["batch_before"], one["batch"]) for one in effects] == [(8, 4), (4, 8)]
        assert not launch.events("unequal_draws")
        assert not launch.events("verdict")
        assert "could not reproduce" not in launch.shown
    found = layouts(tmp_path)
    assert found[:4] == [(4, 1)] * 3 + [(4, 2)]
    assert (2, 2) in found
    assert found[-4:] == [(4, 2)] * 4
    require_groups_as_seeded(tmp_path)


@pytest.mark.end_to_end
def test_a_group_that_comes_apart_is_reported_and_not_as_corruption(tmp_path):
    train(tmp_path, 2, 2, 4)
    tokens = "notify.command=tee -a sent", "detection.digest_every_steps=2"
    launch = train(tmp_path, 4, 2, 30, *tokens, drift=True)
    (warning,) = launch.events("unequal_draws")
    assert "ranks 2 and 3 now draw different numbers from torch's CPU generator" in warning["text"]
    assert warning["text"] in launch.shown
    assert (tmp_path / "sent").read_text().count('"kind":"unequal_draws"') == 1
    assert {one["syndrome"] for one in launch.events("verdict")} == {"unequal_random_numbers"}
    assert "corrupt" not in launch.shown
