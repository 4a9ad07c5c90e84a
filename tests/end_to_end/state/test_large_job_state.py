"""Float8 weights, packed weights and a script's own stages, through ``ftrain launch``.

Each job begins with what release b3a0ebf4 has stored of it, at step 20, and must end as a run that
was never disturbed.
"""

import pytest
import torch
from launch_checks import rows
from launching import launched, run_launch, wait_for
from store_run import JOB, RELEASES, STOP_STEP
from test_elastic import OPTIONS, node_down
from test_released_run import assert_whole_state_resumed, load, unpack
from threaded_ranks import export

from ftrain.launch.reporting.status import read_status, status_text

pytestmark = pytest.mark.end_to_end

STORED = RELEASES / "b3a0ebf4"
KILL = ("faults=kill_rank", "faults.rank=1", "faults.at_step=26")


def launch(folder, kind, *options, arguments=(), **expected):
    options += ("launch.threads_per_rank=1",)
    arguments = kind, STOP_STEP, *arguments
    return run_launch(folder, *options, script=JOB.name, arguments=arguments, **expected)


def assert_ends_undisturbed(folder, kind):
    """Up to rounding, because the stored steps and the reference are from another CPU."""
    found = load(folder / "final-0.json")
    expected = load(STORED / kind / "undisturbed.json")
    assert (found["step"], found["lr"]) == (expected["step"], expected["lr"])
    for part in ("weights", "optimizer"):
        torch.testing.assert_close(found[part], expected[part], rtol=0, atol=1e-5)
    exported = {name: one.tolist() for name, one in export(folder / "run").items()}
    assert exported == found["weights"]


@pytest.mark.parametrize("kind", ["float8", "packed"])
def test_a_kill_is_exact_and_the_export_is_whole(tmp_path, kind):
    unpack(STORED / kind, tmp_path)
    shown = launch(tmp_path, kind, "--nproc-per-node=2", *KILL, checks=["exact"]).shown
    assert "Restarted from memory" in shown
    assert_ends_undisturbed(tmp_path, kind)


@pytest.mark.parametrize("kind", ["float8", "packed"])
def test_a_released_run_is_resized_once_it_has_a_new_checkpoint(tmp_path, kind):
    unpack(STORED / kind, tmp_path)
    refused = launch(tmp_path, kind, "--nproc-per-node=1", code=2).shown
    assert "saved layout on 2 ranks" in refused
    assert "another model" not in refused
    assert "--new" not in refused
    # The refused launch has saved nothing, so this one is no resize.
    assert "resharding" not in launch(tmp_path, kind, "--nproc-per-node=2").shown
    assert "was saved by 2 ranks" in launch(tmp_path, kind, "--nproc-per-node=1").shown
    assert load(tmp_path / "restored-0.json") == load(tmp_path / "final-0.json")
    assert_ends_undisturbed(tmp_path, kind)


def test_an_elastic_pipeline_loses_a_stage_and_goes_on_with_one_replica(tmp_path):
    unpack(STORED / "stages", tmp_path)
    elastic = "--local-nodes=1:2", "--nproc-per-node=2", "launch.last_call_s=0.5"
    shown = launch(tmp_path, "stages", *elastic, *OPTIONS, node_down(1, 29)).shown
    assert "resized from 2 to 1 node" in shown
    assert "can't be redistributed" not in shown
    assert load(tmp_path / "restored-0.json")["step"] > 20
    assert_ends_undisturbed(tmp_path, "stages")


@pytest.mark.parametrize(("ranks", "stages"), [(4, 4), (2, 1)])
def test_a_pipeline_resumes_with_other_stages(tmp_path, ranks, stages):
    unpack(STORED / "stages", tmp_path)
    launch(tmp_path, "stages", f"--nproc-per-node={ranks}", "--continue", arguments=[str(stages)])
    assert_whole_state_resumed(STORED / "stages", tmp_path)


OVERLAPPING = """
import pathlib, time, torch, torch.distributed as dist, ftrain
from torch.distributed.tensor import DTensor, Shard

dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (2,))
# Shard(0) stands for four rows on each rank.
local = torch.ones(5 if dist.get_rank() == 0 else 3, 2)
model = torch.nn.Module()
table = DTensor.from_local(local, mesh, [Shard(0)], shape=(8, 2), stride=(2, 1))
model.table = torch.nn.Parameter(table)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6).steps():
    optimizer.step()
    dist.barrier()
    time.sleep(0.02)
    if step == 12:
        pathlib.Path("trains").touch()
"""


def test_state_that_cannot_be_restored_is_reported_at_once_and_training_goes_on(tmp_path):
    options = "--nproc-per-node=2", "notify.command=tee -a sent"
    with launched(tmp_path, OVERLAPPING, *options, cannot_restart=True) as job:
        wait_for((tmp_path / "trains").exists, 150)
        wait_for(lambda: rows(tmp_path / "sent"))
        (warning,) = wait_for(lambda: job.events("cannot_restart"))
        assert warning["text"] in status_text(read_status(job.run_dir), single_job=True)
        job.popen.terminate()
        assert job.wait() == 75
    assert "shards of model/table overlap" in warning["text"]
    assert warning["text"] in status_text(read_status(job.run_dir), single_job=True)
    assert job.shown.count(warning["text"]) == 1
    assert rows(tmp_path / "sent")[0]["kind"] == "cannot_restart"
