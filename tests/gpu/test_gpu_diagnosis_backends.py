"""The recorder under torch's NCCL backends, and the private interfaces of the CUDA build."""

import os
import subprocess
import sys
from pathlib import Path

import gpu_controls
import pytest
from launching import SHARE_GPU
from locations import GPU_SCRIPTS

from ftrain.checkpoint import device
from ftrain.runtime.base.patching import catalog

JOB = str(Path(__file__).parents[1] / "runtime/extensions/recorder_job.py")


def test_torch_has_every_private_interface_that_ftrain_uses():
    assert not any(catalog.survey(["torch"]).values())


@pytest.mark.gpus(2)
@pytest.mark.parametrize("backend", gpu_controls.NCCL_BACKENDS)
def test_collectives_are_recorded_without_the_flight_recorder(tmp_path, backend):
    run_two_ranks(tmp_path, JOB, backend, os.environ | {"TORCH_FR_BUFFER_SIZE": "0"})


@pytest.mark.gpus(2)
@pytest.mark.parametrize("entries", ["2000", "1048576"])
def test_the_flight_recorder_explains_steps_that_are_not_timed(tmp_path, entries):
    paths = [*filter(None, [os.environ.get("PYTHONPATH")]), str(GPU_SCRIPTS)]
    job = str(Path(JOB).with_name("sampled_job.py"))
    variables = {"PYTHONPATH": os.pathsep.join(paths), "TORCH_FR_BUFFER_SIZE": entries}
    run_two_ranks(tmp_path, job, "nccl", os.environ | variables)


def run_two_ranks(folder, job, backend, environment):
    command = [sys.executable, job, backend, str(folder / "store")]
    hosts = [{"NCCL_HOSTID": rank} if SHARE_GPU in environment else {} for rank in "01"]
    with (
        subprocess.Popen([*command, "0"], env=environment | hosts[0]) as first,
        subprocess.Popen([*command, "1"], env=environment | hosts[1]) as second,
    ):
        try:
            assert first.wait(280) == 0
            assert second.wait(60) == 0
        finally:
            first.kill()
            second.kill()


@pytest.mark.gpus(1)
def test_events_are_read_through_the_driver_as_torch_reads_them(monkeypatch):
    if gpu_controls.EMULATED:  # its runtime's functions take the same arguments
        find = device._driver_function
        monkeypatch.setattr(device, "_driver_function", lambda name: find(f"cuda{name[2:]}"))
    assert device._driver_function("cuEventQuery") is not None
    start = device.timing_event()
    with gpu_controls.held():
        end = device.timing_event()
        assert not device.has_passed(end)
    end.synchronize()
    assert device.has_passed(end)
    assert device.seconds_between(start, end) == pytest.approx(start.elapsed_time(end) / 1e3)
