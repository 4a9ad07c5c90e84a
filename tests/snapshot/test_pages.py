"""Slots lie on their rank's NUMA node, and ask for huge pages."""

import ctypes
import os
import re
from pathlib import Path

import pytest
from manager_process import Manager, Rank

from ftrain.snapshot import client, memory, pages
from ftrain.snapshot.memory import Region


def address_of(view):
    return f"{ctypes.addressof(ctypes.c_char.from_buffer(view)):x}"


def policy_of(view):
    """The NUMA policy that the kernel reports for a mapping."""
    maps = Path("/proc/self/numa_maps").read_text()
    return re.search(rf"^{address_of(view)} (\S+)", maps, re.M)[1]


def topology(monkeypatch, folder, *cpu_lists):
    for node, cpus in enumerate(cpu_lists):
        (folder / f"node{node}").mkdir()
        (folder / f"node{node}" / "cpulist").write_text(f"{cpus}\n")
    monkeypatch.setattr(pages, "_NODES", folder)


@pytest.mark.parametrize(
    ("cpu_lists", "allowed", "node"),
    [
        (("0-3,8-11", "4-7,12"), {5, 12}, 1),
        (("0-3,8-11", "4-7,12"), {3, 4}, -1),
        (("0-7", ""), {1}, -1),  # the other node has only memory
        (("0-3", "what"), {1}, -1),
        ((), {1}, -1),
    ],
)
def test_a_ranks_node_has_all_its_cpus(monkeypatch, tmp_path, cpu_lists, allowed, node):
    topology(monkeypatch, tmp_path, *cpu_lists)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: allowed)
    assert pages.bound_numa_node() == node


def skip_without_mbind():
    word = ctypes.c_long
    number = pages._SYS_MBIND.get(os.uname().machine)
    if number is None or ctypes.CDLL(None).syscall(word(number), *[word(0)] * 6):
        pytest.skip("this kernel or sandbox has no mbind")


def test_the_manager_puts_slots_and_blocks_on_the_ranks_node(monkeypatch, tmp_path):
    skip_without_mbind()
    topology(monkeypatch, tmp_path, ",".join(map(str, os.sched_getaffinity(0))), "100000")
    with Manager(tmp_path) as manager:
        manager.group(ranks=2)
        with Rank(manager, world_size=2) as rank:
            rank.client.reserve(1 << 20)  # they grow
            views = [slot.view for slot in rank.client._slots.values()]
            views.append(rank.client.open_block(1 << 20, True))
            assert [policy_of(view) for view in views] == ["prefer:0"] * 4
            del views
        monkeypatch.setattr(client, "bound_numa_node", lambda: 1000)  # there is no such node
        with Rank(manager, 1, world_size=2) as rank:
            assert rank.capture(1)
            assert policy_of(rank.client._slots[0].view) == "default"


@pytest.mark.skipif(not pages._HUGE_PAGE_MODE.exists(), reason="the kernel has no huge pages")
@pytest.mark.parametrize("mode", ["[advise] never", "advise [never]", None])
def test_huge_pages_are_asked_for_where_the_kernel_wants_advice(monkeypatch, tmp_path, mode):
    if mode is not None:
        (tmp_path / "mode").write_text(mode)
    monkeypatch.setattr(pages, "_HUGE_PAGE_MODE", tmp_path / "mode")
    monkeypatch.setattr(pages, "_HUGE_BYTES_MIN", 1)
    monkeypatch.setattr(memory, "_ALLOCATION_BYTES", 2 << 20)
    region = Region.create("ftrain-test", 3_000_001)
    region.view[-4:] = b"kept"
    memory.allocate(region.fd, 5_000_001)
    status, maps = os.fstat(region.fd), Path("/proc/self/smaps").read_text()
    flags = re.search(rf"^{address_of(region.view)}-.*?VmFlags:(.*?)$", maps, re.M | re.S)[1]
    kept = bytes(region.view[-4:])
    region.close()
    assert ("hg" in flags.split()) == (mode == "[advise] never")
    assert (kept, status.st_size) == (b"kept", 5_000_001)
    assert status.st_blocks * 512 >= 5_000_001
