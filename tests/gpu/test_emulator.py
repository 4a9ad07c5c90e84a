"""The GPU emulator behaves as CUDA documents it. Most of these tests also hold on real GPUs."""

import gpu_controls
import pytest
import torch


@pytest.mark.gpus(1)
def test_kernels_run_after_the_launch_returns():
    ones = torch.ones(4, device="cuda")
    gpu_controls.busy(0.5)
    assert not torch.cuda.current_stream().query()
    assert ones.sum().item() == 4
    assert 0 in gpu_controls.contexts()
