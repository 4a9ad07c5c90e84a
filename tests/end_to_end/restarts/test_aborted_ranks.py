"""Ranks that abort as NCCL's watchdog does, or that take long to die, under ``ftrain launch``."""

import ctypes
import os
import signal

import pytest
from launching import launched, wait_for

PTRACE_CONT, PTRACE_SEIZE, WAIT_ALL = 7, 0x4206, 0x40000000
SCRIPT = """
import os, pathlib, resource, time
rank, attempt = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
if attempt == "0":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    pathlib.Path(f"pid-{rank}").write_text(str(os.getpid()))
    while not os.path.exists(f"go-{rank}"):
        time.sleep(0.01)
    error = "CUDA error: uncorrectable ECC error encountered\\nFor debugging consider passing"
    os.write(2, f"Process group watchdog thread terminated with exception: {error}\\n".encode())
    os.abort()
"""


@pytest.mark.end_to_end
def test_a_rank_that_is_slow_to_die_is_the_cause_and_is_waited_for(tmp_path):
    """The agent can't reap a rank before its tracer does, as if the driver were still busy."""
    with launched(tmp_path, SCRIPT, "--nproc-per-node=2") as launch:
        path = tmp_path / "pid-1"
        slow = int(wait_for(lambda: path.exists() and path.read_text(), 120))
        if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, slow, None, None):
            pytest.skip("this system does not let a test trace its own processes")
        try:
            (tmp_path / "go-1").touch()
            while os.waitid(os.P_PID, slow, os.WEXITED | os.WNOWAIT).si_code == os.CLD_TRAPPED:
                number = os.WSTOPSIG(os.waitpid(slow, WAIT_ALL)[1])  # pass its signals on
                ctypes.CDLL(None).ptrace(PTRACE_CONT, slow, None, ctypes.c_long(number))
            wait_for(lambda: "for killed ranks to exit: rank 1" in launch.shown)
        finally:
            os.kill(slow, signal.SIGKILL)
            os.waitpid(slow, WAIT_ALL)
        assert launch.wait() == 0
    (incident,) = launch.events("incident")
    assert incident["cause"] == (
        "rank 1 (node 0) raised CUDA error: uncorrectable ECC error encountered"
    )
    assert "quarantined" not in launch.shown
