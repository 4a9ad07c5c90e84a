"""The self-test's reading of a host's GPUs and InfiniBand ports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from ftrain.comms.background import off_loop
from ftrain.comms.environment import inherited_environment
from ftrain.launch.common.hardware import GpuReader, read_ports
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
        return await asyncio.gather(
            gpus, limited("InfiniBand", lambda: describe_ports(read_ports()))
        )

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


def describe_ports(ports: Mapping[str, PortState]) -> _Result:
    """An inactive port is no warning: it may have no cable."""
    active = sum(port.state == "ACTIVE" for port in ports.values())
    return f"{active} of {len(ports)} InfiniBand ports active" if ports else "", []
