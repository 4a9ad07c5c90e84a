"""The agent gives up on a helper process that hangs, but not on one that is slow or starved."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from ftrain.launch.agent import liveness
from ftrain.launch.agent.liveness import POLL_S, Liveness

IDLE_POLLS = 4
BUSY = ["sh", "-c", "while :; do :; done"]


@contextmanager
def running(command):
    with subprocess.Popen(command) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def wait_for_state(pid, state):
    deadline_s = time.monotonic() + 30
    while Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != state:
        assert time.monotonic() < deadline_s
        time.sleep(0.002)


def stop(pid):
    os.kill(pid, signal.SIGSTOP)
    wait_for_state(pid, "T")


def polls_until_expired(watch):
    return next(polls for polls in range(1, 100) if watch.expired())


def follow(pid):
    return Liveness(lambda: pid, IDLE_POLLS * POLL_S)


def test_a_process_that_sleeps_is_stopped_or_is_missing_expires():
    with running(["sleep", "60"]) as pid:
        wait_for_state(pid, "S")
        assert polls_until_expired(follow(pid)) == IDLE_POLLS
    with running(BUSY) as pid:
        stop(pid)
        assert polls_until_expired(follow(pid)) == IDLE_POLLS
    assert polls_until_expired(follow(0)) == IDLE_POLLS


def test_a_runnable_process_is_waited_for_until_it_has_used_too_much_cpu(monkeypatch):
    with running(BUSY) as pid:
        wait_for_state(pid, "R")
        watch = follow(pid)
        assert not any(watch.expired() for _ in range(10 * IDLE_POLLS))
        monkeypatch.setattr(liveness, "_CPU_S_MAX", 0.01)
        polls = 0
        while not watch.expired():
            polls += 1
            time.sleep(0.01)
        assert polls * POLL_S < liveness._ACTIVE_S_MAX / 2


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="no scheduler statistics")
def test_a_throttled_process_is_waited_for_although_every_poll_finds_it_stopped():
    with running(BUSY) as pid:
        stop(pid)
        watch = follow(pid)
        for _ in range(3):
            assert not any(watch.expired() for _ in range(IDLE_POLLS - 1))
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.03)
            stop(pid)
        assert polls_until_expired(watch) == 1 + IDLE_POLLS


def test_a_crash_loop_does_not_extend_the_wait():
    with running(BUSY) as first, running(BUSY) as second, running(BUSY) as third:
        pids = iter([first, second])
        watch = Liveness(lambda: next(pids, third), IDLE_POLLS * POLL_S)
        assert polls_until_expired(watch) <= 2 + IDLE_POLLS
