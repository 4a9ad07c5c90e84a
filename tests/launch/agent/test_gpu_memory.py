"""Whose GPU memory an agent waits for, given what NVML shows on hosts and in containers."""

import asyncio
import os
import threading
import time

import pytest

from ftrain.launch.agent.gpu_memory import Footprint, GpuMemory
from ftrain.launch.agent.nvml import GpuUsage

GB = 10**9
PID_MAX = 1 << 22  # no process has a pid from here on
A, B, X, Y, Z = range(PID_MAX, PID_MAX + 5)
RANKS = (A, B)


def usage(processes, unlisted=1):
    listed = {pid: size * GB for pid, size in processes.items()}
    return {0: GpuUsage(sum(listed.values()) + unlisted * GB, listed)}


@pytest.mark.parametrize(
    ("training", "now", "certain", "likely"),
    [
        pytest.param({A: 30, B: 30}, usage({}), 0, 0, id="free"),
        pytest.param({A: 30, B: 30}, usage({B: 30}), 30, 0, id="listed"),
        pytest.param({A: 9, B: 9, X: 9}, usage({X: 50, Y: 9}), 0, 0, id="other jobs grow"),
        pytest.param({A: 30, B: 30}, usage({}, 61), 0, 60, id="no longer listed"),
        pytest.param({A: 30, B: 30}, usage({}, 5), 0, 0, id="a hidden job grows a little"),
        pytest.param({X: 30, Y: 30}, usage({Y: 30}), 0, 30, id="host pids"),
        pytest.param({X: 9, Y: 9, Z: 9}, usage({Z: 9}), 0, 0, id="host pids, shared GPU"),
        pytest.param({X: 9}, usage({X: 9}), 0, 0, id="CPU job in a container"),
        pytest.param({1: 9, os.getpid(): 9}, usage({1: 9}), 0, 0, id="CPU job on a host"),
    ],
)
def test_only_the_old_ranks_memory_counts(training, now, certain, likely):
    footprint = Footprint().sampled(usage(training), RANKS)
    assert sum(footprint.certain(now, RANKS).values()) == certain * GB
    assert sum(footprint.likely(now, RANKS).values()) == likely * GB


def test_processes_from_before_the_start_are_foreign_even_with_a_ranks_pid():
    now = usage({A: 9, X: 9, Y: 9})
    footprint = Footprint(foreign=frozenset((A, X, Y))).sampled(now, RANKS)
    assert footprint.certain(now, RANKS) == footprint.likely(now, RANKS) == {}


class Driver:
    def __init__(self):
        self.now, self.answering = usage({}), threading.Event()
        self.answering.set()

    def usage(self):
        self.answering.wait()
        return self.now

    def close(self):
        pass


def wait(driver, after_kill, killed_ago_s, needed=lambda said: True):
    """What the agent says while it waits for ranks that had host pids."""
    said = []

    async def scenario():
        memory = GpuMemory(driver, 60.0, lambda kind, text: said.append(text))
        try:
            assert memory._thread.flush(60)
            driver.now, sampled = usage({X: 30, Y: 30}), asyncio.Event()
            memory.follow(RANKS, lambda: sampled.set() or True)
            await sampled.wait()
            after_kill()
            killed_s = time.monotonic() - killed_ago_s
            await memory.wait_until_free(RANKS, killed_s, lambda: needed(said))
        finally:
            driver.answering.set()
            memory._thread.close(60)

    asyncio.run(asyncio.wait_for(scenario(), 60))
    return said


def test_weak_signs_end_the_wait_before_the_node_would_be_quarantined():
    (said,) = wait(Driver(), lambda: None, killed_ago_s=31)
    assert said.endswith("any longer for GPU memory: GPU 0 holds 60 GB, perhaps for another job")


def test_a_driver_that_does_not_answer_blocks_neither_the_loop_nor_the_restart():
    driver = Driver()
    assert "does not answer" in wait(driver, driver.answering.clear, killed_ago_s=31)[-1]


def test_listed_memory_is_waited_for_until_the_agent_leaves():
    driver = Driver()
    said = wait(driver, lambda: setattr(driver, "now", usage({A: 30})), 61, lambda said: not said)
    assert "is not free after 60 s (GPU 0 holds 30 GB)" in said[-1]
