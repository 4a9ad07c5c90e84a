"""Slots lie in the CPUs' memory and on their rank's NUMA node, and ask for huge pages."""

import ctypes
import errno
import mmap
import os
import re
from contextlib import closing
from pathlib import Path

import pytest
from manager_process import Manager, Rank
from missing_calls import thread_without
from numa_hosts import CXL, GB200, GH200, GIB, MIB, numa_host, write

from ftrain.comms.errors import MemoryShortError
from ftrain.comms.host.numa import memory_nodes
from ftrain.comms.host.syscalls import memfd_create
from ftrain.launch.cli import doctor
from ftrain.runtime.step.backends.rank_file import LocalSlots
from ftrain.snapshot import client, memory, pages
from ftrain.snapshot.fetcher import Fetcher
from ftrain.snapshot.memory import Region
from ftrain.snapshot.protocol.messages import ChunkId
from ftrain.snapshot.store import SlotStore


def address_of(view):
    return f"{ctypes.addressof(ctypes.c_char.from_buffer(view)):x}"


def policy_of(view):
    """The NUMA policy that the kernel reports for a mapping."""
    maps = Path("/proc/self/numa_maps").read_text()
    return re.search(rf"^{address_of(view)} (\S+)", maps, re.M)[1]


def topology(monkeypatch, folder, *cpu_lists):
    if cpu_lists:
        numa_host(folder, {node: (cpus, 1024, 1024) for node, cpus in enumerate(cpu_lists)})
    monkeypatch.setattr(pages, "_ROOT", folder)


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


@pytest.mark.slow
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


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Make ftrain see another host.  The kernel keeps those nodes of a policy that it has."""
    monkeypatch.setattr(pages, "_ROOT", tmp_path)
    return lambda nodes, **more: numa_host(tmp_path, nodes, **more)


@pytest.fixture
def in_docker():
    """Call a function where mbind fails as under Docker's default seccomp profile."""
    with thread_without({"mbind": errno.EPERM}) as thread:
        yield lambda function, *arguments: thread.submit(function, *arguments).result()


@pytest.mark.parametrize("node", [-1, 0])
def test_beside_gpu_nodes_slots_are_bound_to_the_cpus_memory(host, node):
    skip_without_mbind()
    host(GH200 | {0: ("0-71", 480000, 0)}, cached={0: 400000}, nvidia=True)
    with closing(Region.create("ftrain-test", MIB, numa_node=node)) as region:
        memory.allocate(region.fd, 2 * MIB, numa_node=node)
        grown = mmap.mmap(region.fd, MIB, offset=MIB)
        assert [policy_of(region.view), policy_of(grown)] == ["bind:0"] * 2
        grown.close()


def test_the_binding_names_every_node_with_cpus_and_no_other(host, monkeypatch):
    calls = []
    monkeypatch.setattr(pages, "_mbind", lambda _, __, *policy: calls.append(policy))
    host(GB200)
    Region.create("ftrain-test", MIB, numa_node=1).close()
    assert calls == [(pages._MPOL_BIND, {0, 1})]


@pytest.mark.parametrize(("free_mib", "policy"), [(400000, "bind:0"), (1, "default")])
def test_buffers_are_bound_too_unless_the_cpus_memory_is_full(host, free_mib, policy):
    skip_without_mbind()
    host(GH200 | {0: ("0-71", 480000, free_mib)})
    fd = memfd_create("ftrain-test")
    pages.place_range(fd, MIB, 2 * MIB)
    os.ftruncate(fd, 3 * MIB)
    with mmap.mmap(fd, 2 * MIB, offset=MIB) as chunk:
        os.close(fd)
        assert policy_of(chunk) == policy
    assert policy_of(memory.map_lazily(2 * MIB)) == policy
    slots = LocalSlots(print)
    slots.reserve(2 * MIB)
    assert policy_of(slots._map) == policy
    slots.close()


def test_without_mbind_a_slot_is_allocated_on_the_cpus_of_its_node(host, in_docker):
    cpus = os.sched_getaffinity(0)
    host({0: (str(max(cpus)), 1024, 1024), 1: ("100000", 1024, 1024)})
    seen = []
    region = in_docker(Region.create, "test", MIB, lambda: seen.append(os.sched_getaffinity(0)), 0)
    region.close()
    assert seen == [{max(cpus)}]
    assert in_docker(os.sched_getaffinity, 0) == cpus


@pytest.mark.parametrize(
    ("nodes", "more", "nbytes", "refused"),
    [
        (GH200, {"nvidia": True}, MIB, False),
        (GH200, {"nvidia": True}, 3 * MIB, True),
        (GH200, {"nvidia": True, "allowed": "0"}, 3 * MIB, False),  # the cpuset protects the GPU
        (CXL | {1: ("32-63", 256000, 0)}, {}, 3 * MIB, False),
    ],
)
def test_without_mbind_page_cache_does_not_push_a_slot_into_gpu_memory(
    host, in_docker, nodes, more, nbytes, refused
):
    host(nodes | {0: ("0-31", 480000, 1002)}, cached={0: 400000}, reserved=1000, **more)
    if refused:
        with pytest.raises(MemoryShortError, match=r"would take GPU memory.*--cap-add SYS_NICE"):
            in_docker(Region.create, "ftrain-test", nbytes)
    else:
        with closing(in_docker(Region.create, "ftrain-test", nbytes)) as region:
            assert os.fstat(region.fd).st_blocks * 512 >= nbytes


def test_without_mbind_pages_that_reach_a_gpu_are_given_back(host, in_docker, monkeypatch):
    monkeypatch.setattr(memory, "_ALLOCATION_BYTES", MIB)
    host(GH200, nvidia=True, shared={1: 500})
    with closing(in_docker(Region.create, "ftrain-test", MIB)) as region:
        region.view[:4] = b"kept"
        with pytest.raises(MemoryShortError, match="would take GPU memory"):
            in_docker(memory.allocate, region.fd, 8 * MIB, lambda: host(GH200, shared={1: 600}))
        assert (os.fstat(region.fd).st_size, bytes(region.view[:4])) == (MIB, b"kept")


def test_without_mbind_fetched_chunks_are_not_cached_in_gpu_memory(host, in_docker):
    host(GH200 | {0: ("0-71", 480000, 2)}, cached={0: 400000}, nvidia=True)
    store = SlotStore(run_id="run", slots=2, memory_share_max=0.5)
    fetcher = Fetcher(store, identity=None, secret=b"", notify=print, network=object())
    cached = [in_docker(fetcher._make_room, ChunkId(digest=b"", nbytes=n * MIB)) for n in (3, 1)]
    assert cached == [False, True]


def test_an_allocation_stops_when_others_take_the_free_memory(monkeypatch):
    monkeypatch.setattr(memory, "_ALLOCATION_BYTES", MIB)
    free = iter([GIB, GIB, MIB])
    monkeypatch.setattr(memory, "available_memory_bytes", lambda: next(free))
    with pytest.raises(MemoryShortError, match=r"no 8 MiB of memory .*\(1 MiB are free\)"):
        Region.create("ftrain-test", 8 * MIB)


def test_the_doctor_names_the_counted_nodes_and_a_refused_mbind(host, in_docker, monkeypatch):
    skip_without_mbind()
    root = host(GB200, nvidia=True)
    monkeypatch.setattr(doctor, "memory_nodes", lambda: memory_nodes(root))
    (free,), (confined,) = doctor._numa_nodes(), in_docker(list, doctor._numa_nodes())
    assert (free.state, free.words) == ("ok", "only the memory of 0, 1 is counted")
    assert confined.state == "note"
    assert "--cap-add SYS_NICE" in confined.words


def test_a_range_that_begins_inside_a_page_is_populated():
    with mmap.mmap(-1, 4 * mmap.PAGESIZE) as probe:
        try:
            probe.madvise(memory._MADV_POPULATE_WRITE)
        except OSError:
            pytest.skip("the kernel is older than Linux 5.14")
    fd = memfd_create("ftrain-test")
    os.ftruncate(fd, 4 * mmap.PAGESIZE)
    with closing(Region(fd)) as region:
        memory.populate(region.view[mmap.PAGESIZE + 64 : 2 * mmap.PAGESIZE + 64])
        assert os.fstat(fd).st_blocks * 512 >= 2 * mmap.PAGESIZE


def huge_pages(monkeypatch, root, mode, nbytes):
    files = {"shmem_enabled": mode, "hpage_pmd_size": nbytes} if mode else {}
    write(root / pages._HUGE_PAGES, files)
    monkeypatch.setattr(pages, "_ROOT", root)


@pytest.mark.parametrize(("huge_bytes", "least"), [(2 * MIB, 32 * MIB), (512 * MIB, 8 * GIB)])
def test_only_slots_of_many_huge_pages_ask_for_them(monkeypatch, tmp_path, huge_bytes, least):
    huge_pages(monkeypatch, tmp_path, "[advise] never", huge_bytes)
    assert [pages.huge_pages_need_advice(n) for n in (least - 1, least)] == [False, True]


@pytest.mark.skipif(not pages.huge_page_bytes(), reason="the kernel has no huge pages")
@pytest.mark.parametrize("mode", ["[advise] never", "advise [never]", None])
def test_huge_pages_are_asked_for_where_the_kernel_wants_advice(monkeypatch, tmp_path, mode):
    huge_pages(monkeypatch, tmp_path, mode, 2 * MIB)
    monkeypatch.setattr(pages, "_HUGE_PAGES_MIN", 1)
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
