"""A rank that has used CUDA and NCCL is finalized, also with its process group still open."""

import zipfile

import pytest
from launching import launched

SCRIPT = """
import os, torch, ftrain, torch.distributed as dist
rank = int(os.environ["RANK"])
torch.cuda.set_device(rank % torch.cuda.device_count())
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
optimizer = torch.optim.Adam(model.parameters())
writer = torch._C.PyTorchFileWriter(f"archive{rank}")  # its destructor completes it
writer.write_record("in", b"e", 1)
for _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=5).steps():
    model(torch.ones(4, device="cuda")).sum().backward()
    optimizer.step()
"""


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.usefixtures("cold_start")  # a warm rank skips torch's static destructors
def test_native_finalizers_neither_hang_nor_crash(tmp_path):
    with launched(tmp_path, SCRIPT, "--nproc-per-node=2") as launch:
        assert launch.wait() == 0
    assert all(zipfile.is_zipfile(tmp_path / f"archive{rank}") for rank in range(2))
    assert "native finalizers" not in launch.shown
    assert "leaked" not in launch.shown
