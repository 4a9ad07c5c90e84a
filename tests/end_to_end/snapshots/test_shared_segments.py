"""Named shared memory that a killed rank has created is removed, as under torchrun."""

import os
import uuid
from pathlib import Path

import pytest
from launching import launched

SCRIPT = """
import multiprocessing, os, signal
from multiprocessing import resource_tracker
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

attempt = len(list(Path().glob("attempt-*")))
Path(f"attempt-{{attempt}}").touch()
own = SharedMemory("{name}-own", create=True, size=8)  # raises if it is still there
opened = SharedMemory("{name}-foreign")
if attempt == 0:
    kept = SharedMemory("{name}-kept", create=True, size=8)
    resource_tracker.unregister(kept._name, "shared_memory")
    lock = multiprocessing.Lock()
    Path("semaphore").write_text(lock._semlock.name)
    os.kill(os.getpid(), signal.SIGKILL)
resource_tracker.unregister(opened._name, "shared_memory")
os._exit(0)
"""


@pytest.mark.end_to_end
def test_a_restart_finds_only_the_segments_that_were_meant_to_stay(tmp_path):
    name, memory = uuid.uuid4().hex, Path("/dev/shm")
    dead_agent = f"agent-{os.stat('/proc/self/ns/pid').st_ino}-{2**22 + 1}"
    try:
        for kind in ("foreign", "own", "made_anew"):
            (memory / f"{name}-{kind}").write_bytes(bytes(8))
        inode = str((memory / f"{name}-own").stat().st_ino)
        for kind in ("own", "made_anew"):
            (memory / f".{name}-{kind}.{dead_agent}").symlink_to(inode)
        with launched(tmp_path, SCRIPT.format(name=name)) as launch:
            assert launch.wait() == 0
        assert len(list(tmp_path.glob("attempt-*"))) == 2
        left = {path.name.partition("-")[2] for path in memory.glob(f"*{name}*")}
        assert left == {"foreign", "kept", "made_anew"}
        assert not list(memory.glob(f"*{(tmp_path / 'semaphore').read_text().lstrip('/')}*"))
    finally:
        for path in memory.glob(f"*{name}*"):
            path.unlink()
