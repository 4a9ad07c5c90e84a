"""How scripts end under ``ftrain launch``: their native finalizers."""

import zipfile

import pytest
from launching import launched

pytestmark = pytest.mark.end_to_end

FINALIZERS = """
import atexit, ctypes, threading, time, torch, ftrain
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
class Model(torch.nn.Linear):
    pass
def main():
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    for _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=3).steps():
        torch.distributed.all_reduce(torch.ones(1))
        optimizer.step()
    model.writer = torch._C.PyTorchFileWriter(f"archive{rank}")  # its destructor completes it
    model.writer.write_record("in", b"e", 1)
main()
def slowly(name):
    time.sleep(3)
    open(name, "w").close()
libc = ctypes.CDLL(None)
if rank == 0:
    threading.Thread(target=slowly, args=["thread"]).start()
    atexit.register(slowly, "atexit")
else:
    libc["__cxa_atexit"](libc.pause if rank == 1 else libc.abort, None, None)
"""


def test_only_native_finalizers_have_a_limit_and_they_fail_no_job(tmp_path):
    options = ("--nproc-per-node=3", "--max-restarts=0", "detection.stop_timeout_s=2")
    with launched(tmp_path, FINALIZERS, *options) as launch:
        assert launch.wait() == 0
    assert (tmp_path / "thread").exists()
    assert (tmp_path / "atexit").exists()
    assert all(zipfile.is_zipfile(tmp_path / f"archive{rank}") for rank in range(3))
    said = "rank {}'s script has ended well, but its native finalizers "
    assert said.format(0) not in launch.shown
    assert said.format(1) + "were killed after 2 s" in launch.shown
    assert said.format(2) + "have crashed (SIGABRT)" in launch.shown
    assert launch.events("incident") == []
