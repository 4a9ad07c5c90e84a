"""Ranks that abort as NCCL's watchdog does, or that take long to die, under ``ftrain launch``."""

import ctypes
import os
import signal

import pytest
from launching import launched, wait_for

from ftrain.comms.host.process import OomKills
from ftrain.launch.agent import ranks
from ftrain.launch.agent.rank_environment import RankPlacement
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.worker.rank_main import RankError
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence

WATCHDOG = "Process group watchdog thread terminated with exception: "
TIMEOUT = "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)"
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


def test_a_survivors_timeout_is_a_consequence_of_a_cuda_error(tmp_path):
    texts = {0: f"[Rank 0] {TIMEOUT}", 1: "CUDA error: misaligned address"}
    failures = []
    for number, text in texts.items():
        placement = RankPlacement(number, number, tmp_path / str(number), None)
        rank = LocalRank(placement, None, -1, pid=1, status=signal.SIGABRT)
        rank.stderr.take(f"{WATCHDOG}{text}\nException raised from run\n".encode())
        rank.stderr.take(b"")
        failures.append(RankGroup(None, (rank,)).failure(rank, number))
    assert [(f.kind, is_consequence(f)) for f in failures] == [("exception", True), ("cuda", False)]
    assert Trouble(tuple(failures)).describe(()) == f"rank 1 raised {texts[1]}"


@pytest.mark.parametrize(("written", "kind"), [("restore", "restore"), ("custom", "exception")])
def test_an_unknown_kind_in_the_error_file_counts_as_an_exception(tmp_path, written, kind):
    rank = LocalRank(RankPlacement(0, 0, tmp_path, None), None, -1, pid=1, status=1 << 8)
    failure = RankGroup(None, (rank,)).failure(rank, 1, RankError("E: text", kind=written))
    assert (failure.kind, failure.cause) == (kind, "E: text")


@pytest.mark.parametrize("kills", [0, 1])
def test_a_killed_loader_worker_is_explained_by_an_oom_kill(tmp_path, monkeypatch, kills):
    rank = LocalRank(RankPlacement(0, 0, tmp_path, None), None, -1, pid=1, status=1 << 8)
    monkeypatch.setattr(ranks, "oom_kills", lambda: OomKills(kills, 1))
    error = RankError("RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed.")
    failure = RankGroup(None, (rank,), ooms=OomKills(0, 0)).failure(rank, 1, error)
    assert ("memory ran out" in failure.cause) == bool(kills)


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
