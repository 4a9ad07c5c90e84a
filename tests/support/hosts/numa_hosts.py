"""The /proc and /sys files of hosts that the test machine is not."""

from pathlib import Path

MIB = 1 << 20
GIB = 1 << 30

# Node -> (CPUs, MiB of memory, MiB free).  From `numactl -H` on a GB200 tray, as published in
# NVIDIA's TensorRT-LLM blog; the other 28 nodes are empty.
GB200 = {
    **dict.fromkeys(range(34), ("", 0, 0)),
    0: ("0-71", 489935, 370318),
    1: ("72-143", 489795, 465004),
    2: ("", 188416, 188415),
    **dict.fromkeys((10, 18, 26), ("", 188416, 188416)),
}
# These have the nodes of the real hosts, and round sizes.
GH200 = {**dict.fromkeys(range(9), ("", 0, 0)), 0: ("0-71", 480000, 400000), 1: ("", 96000, 96000)}
MI300A = {n: (f"{24 * n}-{24 * n + 23}", 128000, 100000) for n in range(4)}
CXL = {0: ("0-31", 256000, 200000), 1: ("32-63", 256000, 100000), 2: ("", 512000, 512000)}


def write(root: Path, files: dict[str, object]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


def numa_host(root, nodes, *, cached=None, shared=None, reserved=0, allowed="0-63", nvidia=False):
    """Write a host's files.  ``cached`` and ``shared`` are MiB by node; ``reserved`` is MiB."""
    rows = {
        node: {
            "MemTotal": total,
            "MemFree": free,
            "Inactive(file)": (cached or {}).get(node, 0),
            "Shmem": (shared or {}).get(node, 0),
        }
        for node, (_, total, free) in nodes.items()
    }
    host = {key: sum(row[key] for row in rows.values()) for key in rows[0]}
    host["MemAvailable"] = host["MemFree"] + host["Inactive(file)"] - reserved
    folder = "sys/devices/system/node"
    files = {
        "proc/meminfo": _meminfo("", host),
        "proc/self/status": f"Mems_allowed:\tffffffff\nMems_allowed_list:\t{allowed}",
        f"{folder}/has_cpu": ",".join(str(n) for n in sorted(nodes) if nodes[n][0]),
        f"{folder}/has_memory": ",".join(str(n) for n in sorted(nodes) if nodes[n][1]),
    }
    for node, row in rows.items():
        files[f"{folder}/node{node}/cpulist"] = nodes[node][0]
        files[f"{folder}/node{node}/meminfo"] = _meminfo(f"Node {node} ", row)
    if nvidia:
        files["proc/driver/nvidia/gpus/0009:01:00.0/numa_status"] = "Node: 1\nStatus: online"
    return write(root, files)


def _meminfo(prefix, row):
    lines = [f"{prefix}{key + ':':<16}{mib * 1024:>8} kB" for key, mib in row.items()]
    return "\n".join([*lines, f"{prefix}HugePages_Total:     0"])
