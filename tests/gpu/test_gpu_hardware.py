"""The agent's NVML queries, through nvidia-ml-py, on the emulator."""

import ctypes
from contextlib import closing

import pynvml
import pytest
from gpu_health import set_health

from ftrain.launch.common.cluster.hardware import GpuReader
from ftrain.recovery.protocol.hardware import GpuState

pytestmark = [pytest.mark.emulated_only, pytest.mark.gpus(2, shared=False)]


@pytest.mark.parametrize(
    ("controls", "found"),
    [
        ({"corrected_errors": 5, "clock_reasons": pynvml.nvmlClocksEventReasonSwPowerCap}, []),
        ({"error": pynvml.NVML_ERROR_NOT_SUPPORTED}, []),
        ({"error": pynvml.NVML_ERROR_UNKNOWN}, []),
        ({"error": pynvml.NVML_ERROR_RESET_REQUIRED}, ["needs a reset"]),
        (
            {"lost": True, "xids": [13, 79]},
            ["has fallen off the bus", "had Xid 79 (fallen off the bus)"],
        ),
        (
            {"recovery_action": pynvml.NVML_GPU_RECOVERY_ACTION_NODE_REBOOT},
            ["needs a reboot of its node"],
        ),
        (
            {"ecc_errors": 1, "remap_pending": True},
            ["will remap a memory row at its next reset", "had an uncorrectable ECC error"],
        ),
        ({"remap_failed": True}, ["has failed to remap a memory row"]),
        ({"nvlinks": [1, 0, 0]}, ["has lost NVLink 1"]),
        (
            {"clock_reasons": pynvml.nvmlClocksEventReasonHwPowerBrakeSlowdown},
            ["is throttled (power brake)"],
        ),
    ],
)
def test_the_reader_finds_what_nvml_reports(controls, found):
    set_health(1, nvlinks=[1, 1, 0], xids=[13])
    with closing(GpuReader()) as reader:
        before = reader.read()
        set_health(1, **controls)
        now = reader.read()
        assert not any(gpu.xids for gpu in reader.read().values())
    healthy = {"recovery_action": 0, "ecc_errors": 0, "clock_reasons": 0}
    assert now["GPU 0"] == GpuState(uuid="GPU-e0000000-0000-4000-8000-000000000000", **healthy)
    gpu, first = now["GPU 1"], before["GPU 1"]
    assert [one.text for one in (*gpu.conditions("", first), *gpu.events("", first))] == found


@pytest.fixture
def closed_nvml():
    """torch opens NVML in this process, and never closes it."""
    library, users = ctypes.CDLL("libnvidia-ml.so.1"), 0
    while library.nvmlShutdown() == 0:
        users += 1
    yield
    for _ in range(users):
        library.nvmlInit_v2()


def test_a_lost_gpu_is_lost_to_every_new_reading_until_it_answers(closed_nvml):
    with closing(GpuReader()) as reader, closing(GpuReader()) as of_a_later_launch:
        reader.read()
        set_health(1, lost=True)
        assert reader.read()["GPU 1"].lost
        reader.close()
        for one in (reader, of_a_later_launch):
            assert [gpu.lost for gpu in one.read().values()][:2] == [False, True]
        with pytest.raises(pynvml.NVMLError_Unknown):
            pynvml.nvmlDeviceGetHandleByIndex(1)
        set_health(1, lost=False, handle_error=pynvml.NVML_ERROR_NO_PERMISSION)
        assert reader.read()["GPU 1"].lost
        set_health(1, handle_error=0)
        assert not reader.read()["GPU 1"].lost


@pytest.mark.parametrize(
    ("error", "found"),
    [
        (pynvml.NVML_ERROR_NO_PERMISSION, []),
        (pynvml.NVML_ERROR_RESET_REQUIRED, ["recovery_action"]),
        (pynvml.NVML_ERROR_INSUFFICIENT_POWER, ["gpu_lost"]),
        (pynvml.NVML_ERROR_IRQ_ISSUE, ["gpu_lost"]),
        (pynvml.NVML_ERROR_UNKNOWN, ["gpu_lost"]),
    ],
)
def test_a_gpu_without_a_handle(error, found):
    set_health(1, handle_error=error)
    with closing(GpuReader()) as reader:
        gpu = reader.read()["GPU 1"]
    assert [one.kind for one in gpu.conditions("", gpu)] == found


@pytest.mark.parametrize(
    ("fabric", "domain"),
    [
        (
            [pynvml.NVML_GPU_FABRIC_STATE_COMPLETED, 171, 7],
            "ab000000-0000-0000-0000-000000000000.7",
        ),
        ([pynvml.NVML_GPU_FABRIC_STATE_COMPLETED, 0, 7], ""),
        ([pynvml.NVML_GPU_FABRIC_STATE_IN_PROGRESS, 171, 7], ""),
    ],
)
def test_an_nvlink_domain_is_the_fabrics_cluster_and_clique(fabric, domain):
    set_health(1, fabric=fabric)
    with closing(GpuReader()) as reader:
        assert [gpu.nvlink_domain for gpu in reader.read().values()][:2] == ["", domain]
