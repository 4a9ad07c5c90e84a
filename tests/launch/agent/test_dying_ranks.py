"""How an agent explains a rank's death from its error file and its output."""

import signal
from pathlib import Path

import pytest

from ftrain.comms.host.process import OomKills
from ftrain.launch.agent import ranks
from ftrain.launch.agent.rank_environment import RankPlacement
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.worker.rank_main import RankError
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence

WATCHDOG = "Process group watchdog thread terminated with exception: "
TIMEOUT = "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)"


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


LOG = "[rank1]:[E1229 21:14:56.704460203 ProcessGroupNCCLUtils.cpp:351] [TC][rank=1][name=0] "
FAILED = "torch.distributed.DistBackendError: NCCL operation failed"
ASYNC = "c10::DistBackendError: nccl hit async error: "
SYSTEM = "unhandled system error (run with NCCL_DEBUG=INFO for details)"
REMOTE = "remote process exited or there was a network error"
INTERNAL = "internal error - please report this issue to the NCCL developers"
MISALIGNED = "CUDA error: misaligned address"


@pytest.mark.parametrize("status", [1 << 8, signal.SIGABRT, None], ids=["exits", "aborts", "waits"])
@pytest.mark.parametrize(
    ("logged", "cause", "consequence"),
    [
        ("", FAILED, True),
        (f"nccl hit async error on rank 1: {REMOTE}", ASYNC + REMOTE, True),
        (f"nccl hit async error on rank 1: {SYSTEM}", ASYNC + SYSTEM, True),
        (f"Async error on rank 1: {SYSTEM} (reconfigurable mode)", ASYNC + SYSTEM, True),
        (f"nccl hit async error on rank 1: {INTERNAL}", ASYNC + INTERNAL, False),
        (f"CUDA error during end event query: {MISALIGNED}", MISALIGNED, False),
    ],
)
def test_a_failed_wait_is_judged_by_what_nccl2_has_logged(
    tmp_path, status, logged, cause, consequence
):
    rank = LocalRank(RankPlacement(0, 0, tmp_path, None), None, -1, pid=1, status=status)
    Path(rank.placement.error_file).write_text(f'{{"message": "{FAILED}"}}')
    rank.stderr.take(f"{LOG}{logged}\n{LOG}Waiting 15000ms for health check\n".encode())
    rank.stderr.take(b"")
    failure = RankGroup(None, (rank,)).failure(rank, 1)
    assert (failure.cause, is_consequence(failure)) == (cause, consequence)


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


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        ("uncorrectable ECC error encountered", True),
        ("an illegal memory access was encountered", False),
    ],
)
def test_a_hardware_error_is_reported_although_a_peers_failure_has_killed_its_rank(
    tmp_path, error, reported
):
    rank = LocalRank(RankPlacement(0, 0, tmp_path, None), None, -1, pid=1)
    Path(rank.placement.error_file).write_text(
        f'{{"message": "RuntimeError: CUDA error: {error}"}}'
    )
    found = [(one.kind, one.cause) for one in ranks.late_failures([rank], 1)]
    assert found == [("cuda", f"CUDA error: {error}")] * reported
