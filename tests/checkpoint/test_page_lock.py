"""What ftrain makes of the codes of ``cudaHostRegister``, which are those of driver_types.h."""

import pytest
import torch

from ftrain.checkpoint import device

FAILED_GPU = {
    "ECCUncorrectable": 214,
    "NvlinkUncorrectable": 220,
    "Contained": 226,
    "IllegalAddress": 700,
    "Assert": 710,
    "LaunchFailure": 719,
    "Unknown": 999,
}


def pin(monkeypatch, code):
    monkeypatch.setattr(device, "_told_of_refusal", False)
    monkeypatch.setattr(device, "_call_runtime", lambda *arguments: code)
    said = []
    lock = device.pin_or_warn(memoryview(bytearray(4096)), [torch.device("cuda", 0)], said.append)
    return lock.refusal, said


@pytest.mark.parametrize("name", FAILED_GPU)
def test_a_failed_gpu_is_no_refusal_to_pin(monkeypatch, name):
    assert pin(monkeypatch, FAILED_GPU[name]) == (0, [])


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        pytest.param(2, ": check the host's free memory", id="MemoryAllocation"),
        pytest.param(712, "", id="HostMemoryAlreadyRegistered"),
        pytest.param(801, "", id="NotSupported"),
    ],
)
def test_a_refusal_blames_the_hosts_memory_only_if_the_driver_does(monkeypatch, code, advice):
    refusal, (message,) = pin(monkeypatch, code)
    assert refusal == code
    assert message.endswith(
        f"(CUDA error {code}), so copies to it are several times slower{advice}"
    )
