"""Which memory counts as the host's: NUMA nodes, cpusets and cgroups."""

import os
from pathlib import Path

import pytest
from numa_hosts import CXL, GB200, GH200, GIB, MI300A, MIB, numa_host, write

from ftrain.comms.host.host_memory import HostMemory, host_memory, unused_bytes
from ftrain.comms.host.numa import memory_nodes, node_cpus, node_meminfo

NO_LIMIT = 9223372036854710272  # cgroup v1, with pages of 64 KiB


def in_mib(root):
    memory = host_memory(root)
    return memory.limit_bytes // MIB, memory.free_bytes // MIB


@pytest.mark.parametrize(
    ("nodes", "allowed", "expected"),
    [
        (GB200, "0-2,10,18,26", (489935 + 489795, 370318 + 465004)),
        (GB200, "1,18,26", (489795, 465004)),  # half a tray
        (GH200, "0-1", (480000, 400000)),
        (GH200, "1", (96000, 96000)),  # nothing else can be had
        (CXL, "0-2", (512000, 300000)),
        (MI300A, "0-3", (512000, 400000)),  # CPUs and GPUs have the same memory
        (MI300A, "2", (128000, 100000)),
        ({0: ("0-7", 0, 0), 1: ("", 900, 800), 2: ("", 900, 700)}, "1-2", (1800, 1500)),
    ],
)
def test_only_the_allowed_nodes_with_cpus_count(tmp_path, nodes, allowed, expected):
    assert in_mib(numa_host(tmp_path, nodes, allowed=allowed)) == expected


def test_what_happens_in_gpu_memory_changes_nothing(tmp_path):
    full = GH200 | {1: ("", 96000, 0)}
    for name, nodes, cached in (("a", GH200, 0), ("b", full, 0), ("c", full, 90000)):
        root = numa_host(tmp_path / name, nodes, cached={0: 50000, 1: cached}, reserved=20000)
        assert in_mib(root) == (480000, 400000 + 50000 - 20000)
        assert unused_bytes(memory_nodes(root), root) == (400000 - 20000) * MIB


def test_a_cpuset_bears_its_part_of_the_kernels_reserve(tmp_path):
    assert in_mib(numa_host(tmp_path, MI300A, allowed="1", reserved=4000)) == (128000, 99000)


@pytest.mark.parametrize(
    ("policy", "limit"),
    [
        ("bind:1", 489795),
        ("bind=static:0,2", 489935),
        ("prefer:1", 489935 + 489795),
        ("default", 489935 + 489795),
    ],
)
def test_numactls_membind_is_a_limit(tmp_path, policy, limit):
    line = f"aaaab2a60000 {policy} file=/usr/bin/python3.12 mapped=90 N0=90 kernelpagesize_kB=64"
    root = write(numa_host(tmp_path, GB200), {"proc/self/numa_maps": line})
    assert in_mib(root)[0] == limit


def test_a_container_with_its_own_meminfo_keeps_that_limit(tmp_path):
    """As with lxcfs, which leaves the nodes' files as they are."""
    meminfo = "MemTotal: 8192 kB\nMemFree: 4096 kB\nMemAvailable: 4096 kB"
    assert in_mib(write(numa_host(tmp_path, GB200), {"proc/meminfo": meminfo})) == (8, 4)


def test_hidden_node_files_leave_the_hosts_figures(tmp_path):
    root = numa_host(tmp_path, GH200)
    (root / "sys/devices/system/node/node0/meminfo").unlink()
    assert in_mib(root) == (576000, 496000)


def with_cgroups(root, own, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    return write(numa_host(root, GH200), {"proc/self/cgroup": own, **files})


def test_a_slurm_step_has_the_limits_of_its_job_and_is_stalled_at_memory_high(tmp_path):
    job = "system.slice/slurmstepd.scope/job_7"
    files = {
        f"{job}/memory.max": 110 * GIB,
        f"{job}/memory.high": 100 * GIB,
        f"{job}/memory.current": 60 * GIB,
        f"{job}/memory.stat": f"inactive_file {5 * GIB}\nslab_reclaimable {GIB}\nshmem {9 * GIB}",
        f"{job}/step_0/user/task_0/memory.max": "max",
        f"{job}/step_0/user/task_0/memory.high": "max",
        f"{job}/step_0/user/task_0/memory.current": GIB,
    }
    root = with_cgroups(tmp_path, f"0::/{job}/step_0/user/task_0", files)
    assert host_memory(root) == HostMemory(100 * GIB, 46 * GIB)


@pytest.mark.parametrize(
    ("limit_gib", "expected"),
    [(200, HostMemory(200 * GIB, 50 * GIB)), (560, HostMemory(480000 * MIB, 400000 * MIB))],
)
def test_a_cgroups_pages_in_gpu_memory_count_against_its_limit(tmp_path, limit_gib, expected):
    files = {
        "memory.max": limit_gib * GIB,
        "memory.current": 150 * GIB,
        "memory.numa_stat": f"anon N0={70 * GIB} N1={80 * GIB}",
    }
    assert host_memory(with_cgroups(tmp_path, "0::/", files)) == expected


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({"memory.stat": f"hierarchical_memory_limit {NO_LIMIT}"}, (480000, 400000)),
        ({"memory.stat": f"hierarchical_memory_limit {50 * MIB}"}, (50, 40)),
        (
            {"memory.memsw.limit_in_bytes": 50 * MIB, "memory.memsw.usage_in_bytes": 30 * MIB},
            (50, 20),
        ),
    ],
)
def test_a_v1_container_sees_its_pods_limit_and_that_with_swap(tmp_path, more, expected):
    files = {"memory.limit_in_bytes": NO_LIMIT, "memory.usage_in_bytes": 10 * MIB, **more}
    files = {f"memory/{name}": text for name, text in files.items()}
    assert in_mib(with_cgroups(tmp_path, "4:memory:/kubepods/pod1/main", files)) == expected


@pytest.mark.skipif(not Path("/sys/devices/system/node").exists(), reason="a kernel without NUMA")
def test_this_kernels_files_are_understood():
    assert os.sched_getaffinity(0) <= frozenset().union(*node_cpus().values())
    total_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    nodes = node_meminfo(range(64))
    assert nodes["MemTotal"] == total_bytes
    assert {"MemFree", "Active(file)", "Inactive(file)", "SReclaimable", "Shmem"} <= nodes.keys()
    assert 0 < host_memory().free_bytes < host_memory().limit_bytes <= total_bytes
