"""The first cause of a failure is shown first, and its consequences only in the logs."""

import asyncio
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from coordinated_job import LEASE, STOPPED, running

from ftrain.comms.protocol.messages import RankFailure
from ftrain.launch.agent import output, peer_errors
from ftrain.launch.agent.output import OutputPump
from ftrain.launch.agent.peer_errors import PeerErrorFilter
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.recovery.protocol.membership.roster import Trouble

GLOO = "RuntimeError: [gloo/transport/tcp/pair.cc:598] Connection closed by peer"
ABORT = "[rank0]:[E1 ProcessGroupNCCL.cpp:2068] Process group watchdog thread terminated with exc"


def traceback(error, prefix=""):
    lines = ["Traceback (most recent call last):", '  File "train.py", line 3', "    f()", error]
    return "".join(f"{prefix}{line}\n" for line in lines).encode()


@pytest.mark.parametrize(
    ("node_1", "expected"),
    [
        ("is silent", ["restarting the ranks: node 1 was lost"]),
        ("raises", ["restarting the ranks: rank 1 (node 1) raised ValueError", "rank 1 (node 1)"]),
        ("is healthy", ["restarting the ranks: rank 0 (node 0) raised Runtime", "rank 0 (node 0)"]),
    ],
)
def test_a_lost_peer_is_shown_only_if_nothing_else_has_failed(node_1, expected):
    shown = []

    def show(notice, node=None):
        shown.append(notice.text)

    async def scenario():
        job, _ = running()
        cause = FirstCause(job.machine, SimpleNamespace(show=show, announce=show))
        cause.on_phase()
        job.say(0, state=STOPPED, failures=(RankFailure(0, "exception", GLOO, 1, "G"),))
        cause.on_report(job.reports[0])
        cause.show()
        assert not shown
        if node_1 == "is silent":
            for _ in range(LEASE + 1):
                job.say(0)
                job.tick()
        else:
            failure = RankFailure(1, "exception", "ValueError: bad", 2, "V")
            job.say(1, state=STOPPED, failures=(failure,) * (node_1 == "raises"))
            cause.on_report(job.reports[1])
        cause.on_phase()
        cause.on_report(job.reports[0])  # reports repeat their failures
        cause.show()

    asyncio.run(scenario())
    assert [text[: len(start)] for text, start in zip(shown, expected, strict=True)] == expected


@pytest.mark.parametrize(
    ("printed", "hidden"),
    [
        (traceback(GLOO), True),
        (traceback(GLOO, "[rank3]: "), True),
        (traceback("ValueError: Connection closed"), False),
        (traceback(GLOO) + traceback("KeyError: 'in the handler'"), False),
        (b"Traceback (most recent call last):\n  cut short by a kill\n", False),
        (f"{ABORT}eption: NCCL error\nncclRemoteError: gone\nframe #0: f\n".encode(), True),
        (f"{ABORT}eption: CUDA error: misaligned address\nframe #0: f\n".encode(), False),
    ],
)
def test_only_a_peers_error_is_kept_off_the_terminal(printed, hidden):
    for chunks in ([printed], printed.splitlines(keepends=True)):
        errors = PeerErrorFilter()
        shown = b"".join(errors.take(chunk) for chunk in (b"before\n", *chunks, b""))
        assert shown == b"before\n" + printed * (not hidden)


@pytest.mark.parametrize(("name", "hidden"), [("timeout", True), ("fault", False)])
def test_the_stacks_of_a_rank_that_nccl2_ends_for_a_peer_are_kept_off_the_terminal(name, hidden):
    log = (Path(__file__).parents[2] / "comms/nccl_logs" / f"{name}-2.16.log").read_bytes()
    reason = log.partition(b"Fatal Python error")[0]
    stacks = b"Fatal Python error: Aborted\n\nThread 0x1 (most recent call first):\n"
    for chunks in ([reason + stacks], (reason + stacks).splitlines(keepends=True)):
        errors = PeerErrorFilter()
        assert b"".join(map(errors.take, (*chunks, b""))) == reason + stacks * (not hidden)


def test_the_log_has_it_and_a_rank_that_lives_on_shows_it(tmp_path, monkeypatch):
    terminal = tmp_path / "terminal"
    fd = os.open(terminal, os.O_WRONLY | os.O_CREAT)
    monkeypatch.setitem(output._CONSOLE, "stderr", fd)
    pump = OutputPump(pytest.fail)
    try:
        monkeypatch.setattr(peer_errors, "_HOLD_S", 0.01)
        lives = pump.open("stderr", tmp_path / "0", "[lives] ")
        os.write(lives, traceback(GLOO))
        deadline_s = time.monotonic() + 60
        while GLOO not in terminal.read_text() and time.monotonic() < deadline_s:
            time.sleep(0.01)
        assert GLOO in terminal.read_text()
        os.close(lives)
        monkeypatch.setattr(peer_errors, "_HOLD_S", 600.0)
        ends = pump.open("stderr", tmp_path / "1", "[ends] ")
        os.write(ends, traceback(GLOO) + b"bye\n")
        os.close(ends)
    finally:
        pump.close(60)
        os.close(fd)
    assert terminal.read_bytes() == traceback(GLOO, "[lives] ") + b"[ends] bye\n"
    assert (tmp_path / "1/stderr.log").read_bytes() == traceback(GLOO) + b"bye\n"


def test_a_hang_during_the_restart_is_named_after_the_death_that_caused_the_restart():
    killed = RankFailure(1, "signal", "SIGKILL", 1)
    hung = RankFailure(1, "stall", "rank 1 is idle", 2, job_wide=True)
    assert Trouble((killed, hung)).describe(()) == "rank 1 died: SIGKILL; rank 1 is idle"


def test_the_last_traceback_of_a_watched_rank_gives_its_error():
    first = "Traceback (most recent call last):\n  File 'a.py', line 1\nKeyError: 'handled'\n"
    last = "Traceback (most recent call last):\n  File 'a.py', line 2\n    f()\nValueError: bad\n"
    prefixed = "".join(f"[rank3]: {line}" for line in last.splitlines(keepends=True))
    for text in (last, prefixed):
        assert peer_errors.last_error_line(f"{first}loss 0.3\n{text}bye\n") == "ValueError: bad"
    assert peer_errors.last_error_line("ValueError: only mentioned\n") == ""
