"""The self-test's reading of a host's GPUs and InfiniBand ports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping

from ftrain.comms.environment import inherited_environment
from ftrain.comms.files.background import off_loop
from ftrain.launch.common.cluster.hardware import GpuReader, read_ports
from ftrain.launch.selftest import rdma
from ftrain.recovery.protocol.hardware import GpuState, PortState, gpus_of_job

_TIMEOUT_S = 20.0
_Result = tuple[str, list[str]]  # what was read, and warnings


def read_hardware(gpus_max: int | None) -> _Result:
    """Reads the first ``gpus_max`` visible GPUs, and all ports."""

    async def limited(name: str, read: Callable[[], _Result]) -> _Result:
        try:
            return await asyncio.wait_for(off_loop(read), _TIMEOUT_S)
        except TimeoutError:
            return "", [f"the {name} driver does not answer"]

    async def both() -> tuple[_Result, _Result]:
        gpus = limited("NVIDIA", lambda: _read_gpus(gpus_max))
        return await asyncio.gather(gpus, limited("InfiniBand", _read_ports))

    gpus, ports = asyncio.run(both())
    return "; ".join(filter(None, (gpus[0], ports[0]))), gpus[1] + ports[1]


def _read_gpus(gpus_max: int | None) -> _Result:
    try:
        reader = GpuReader()
    except OSError:
        return "", []
    except ImportError as error:
        return "", [f"the GPUs' health can't be read ({error}): pip install nvidia-ml-py"]
    gpus = reader.read()
    reader.close()
    visible = inherited_environment().get("CUDA_VISIBLE_DEVICES")
    used = gpus_of_job(gpus, visible, gpus_max or len(gpus), {})
    return describe_gpus({name: gpu for name, gpu in gpus.items() if name in used})


def describe_gpus(gpus: Mapping[str, GpuState]) -> _Result:
    """Names the queries that a GPU does not answer, so that no warning is not taken for health."""
    warnings = [str(one) for name, gpu in gpus.items() for one in gpu.conditions(name, gpu)]
    warnings += [
        f"{name} has had uncorrectable ECC errors ({gpu.ecc_errors}) since the driver was loaded"
        for name, gpu in gpus.items()
        if gpu.ecc_errors
    ]
    text = f"NVML read for {', '.join(gpus)}" if gpus else ""
    queries = {"recovery_action": "recovery action", "ecc_errors": "ECC", "clock_reasons": "clocks"}
    if unread := [q for f, q in queries.items() if None in (getattr(g, f) for g in gpus.values())]:
        text += f" (not available: {', '.join(unread)})"
    active = sum(len(gpu.nvlinks) for gpu in gpus.values())
    if links := active + sum(len(gpu.nvlinks_down) for gpu in gpus.values()):
        text += f"; {active} of {links} NVLinks active"
    return text, warnings


def _read_ports() -> _Result:
    ports, devices = read_ports(), rdma.openable_devices()
    text, warnings = describe_ports(ports, devices)
    if any(port.state == "ACTIVE" for port in ports.values()):
        warnings += rdma.process_warnings()
    return text, warnings


def describe_ports(
    ports: Mapping[str, PortState], devices: Collection[str] | None = None
) -> _Result:
    """``devices``: the adapters that can be opened, if that was tried.

    An inactive port is no warning: it may have no cable.  Nor is a pod that gets only some ports.
    """
    active = [name for name, port in ports.items() if port.state == "ACTIVE"]
    text = f"{len(active)} of {len(ports)} InfiniBand ports active" if ports else ""
    if devices is None or not active:
        return text, []
    usable = sum(name.removeprefix("port ").rpartition(":")[0] in devices for name in active)
    warning = (
        "no active InfiniBand port can be opened in /dev/infiniband, so NCCL would use TCP between"
        f" hosts: give the container an RDMA device, or load ib_uverbs ({rdma.HELP})"
    )
    return f"{text}, {usable} usable", [] if usable else [warning]
