"""Reads GPUs from NVML and InfiniBand ports from sysfs.  Any call may block in a driver."""

from __future__ import annotations

import ctypes
import importlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

from ftrain.recovery.protocol.hardware import (
    GPU_RESET,
    GpuState,
    PortState,
    gpu_name,
    numbered_as,
    still_lost,
)

INFINIBAND = Path("/sys/class/infiniband")
_EVENTS_MAX = 256  # in one reading
_RECOVERY_ACTION = 230  # NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, which nvidia-ml-py 12.560 lacks
_FABRIC_COMPLETED = 3
# Why a GPU that the driver counts has no handle, if the GPU is at fault: its power cables, its
# interrupts, or "Unknown Error", which a lost GPU gives once NVML has been opened again.
_NO_HANDLE = frozenset({8, 11, 999})


class _FabricInfo(ctypes.Structure):
    """``nvmlGpuFabricInfo_v2_t``.  nvidia-ml-py may ask for a version that the driver lacks."""

    _fields_ = (
        ("version", ctypes.c_uint),
        ("cluster_uuid", ctypes.c_uint8 * 16),
        ("status", ctypes.c_uint),
        ("clique_id", ctypes.c_uint),
        ("state", ctypes.c_uint8),
        ("health_mask", ctypes.c_uint),
    )


def load_nvml() -> Any:
    """The module of nvidia-ml-py.  Raises OSError without a driver, and ImportError."""
    ctypes.CDLL("libnvidia-ml.so.1")  # hosts without GPUs skip the import
    return importlib.import_module("pynvml")


class GpuReader:
    """For one thread at a time.  Raises what :func:`load_nvml` raises."""

    def __init__(self) -> None:
        self._nvml = load_nvml()
        self._open = False
        self._first: list[GpuState] = []
        self._newest: Sequence[GpuState] = ()
        self._events: Any = None  # NVML records Xids only while this set exists
        self._registered: dict[int, int] = {}  # address of a handle -> index
        self._errors: set[int] = set()  # of the queries of the current GPU

    def read(self) -> dict[str, GpuState]:
        """Every GPU, whatever ``CUDA_VISIBLE_DEVICES`` says; none if NVML can't be used."""
        if not self._open:
            try:
                self._nvml.nvmlInit()
            except self._nvml.NVMLError:
                return {}
            self._open, self._events = True, self._ask("EventSetCreate")
        if (count := self._ask("DeviceGetCount")) is None:
            return {}
        gpus = [self._read_gpu(index) for index in range(count)]
        for _ in range(_EVENTS_MAX if self._registered else 0):
            if (event := self._ask("EventSetWait_v2", self._events, 0)) is None:
                break
            if (index := self._registered.get(_address(event.device), count)) < count:
                gpus[index] = replace(gpus[index], xids=(*gpus[index].xids, event.eventData))
        self._first = self._first or gpus
        self._newest = still_lost(self._newest, numbered_as(self._first, gpus))
        return {gpu_name(index): gpu for index, gpu in enumerate(self._newest)}

    def close(self) -> None:
        """Close the devices until the next :meth:`read`: an open GPU can't be reset."""
        if self._open:
            if self._events is not None:
                self._ask("EventSetFree", self._events)
            self._ask("Shutdown")
            self._open, self._registered = False, {}

    def _read_gpu(self, index: int) -> GpuState:
        nvml, ask, state = self._nvml, self._ask, GpuState()
        self._errors = set()
        if (gpu := ask("DeviceGetHandleByIndex", index)) is not None:
            if self._events is not None and _address(gpu) not in self._registered:
                self._registered[_address(gpu)] = index
                ask("DeviceRegisterEvents", gpu, nvml.nvmlEventTypeXidCriticalError, self._events)
            *_, pending, failed = ask("DeviceGetRemappedRows", gpu) or (0, 0)
            links = range(self._field(gpu, nvml.NVML_FI_DEV_NVLINK_LINK_COUNT) or 0)
            active = {link: ask("DeviceGetNvLinkState", gpu, link) for link in links}
            uncorrected = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
            state = GpuState(
                uuid=str(ask("DeviceGetUUID", gpu) or ""),
                recovery_action=self._field(gpu, _RECOVERY_ACTION),
                ecc_errors=ask("DeviceGetTotalEccErrors", gpu, *uncorrected),
                remap_pending=bool(pending),
                remap_failed=bool(failed),
                nvlinks=frozenset(link for link in links if active[link]),
                nvlinks_down=frozenset(link for link in links if active[link] == 0),
                clock_reasons=ask("DeviceGetCurrentClocksEventReasons", gpu),
                nvlink_domain=self._nvlink_domain(gpu),
            )
        if nvml.NVML_ERROR_RESET_REQUIRED in self._errors:
            state = replace(state, recovery_action=GPU_RESET)
        has_no_handle = gpu is None and not _NO_HANDLE.isdisjoint(self._errors)
        return replace(state, lost=has_no_handle or nvml.NVML_ERROR_GPU_IS_LOST in self._errors)

    def _nvlink_domain(self, gpu: object) -> str:
        """A name that GPUs share if NVLink connects them: the fabric's cluster and clique."""
        info = _FabricInfo(version=2 << 24 | ctypes.sizeof(_FabricInfo))
        if self._ask("DeviceGetGpuFabricInfoV", gpu, ctypes.byref(info)) is None:
            return ""
        # A host whose NVSwitches connect only its own GPUs has a cluster of zeros.
        if info.state != _FABRIC_COMPLETED or info.status or not any(info.cluster_uuid):
            return ""
        return f"{UUID(bytes=bytes(info.cluster_uuid))}.{info.clique_id}"

    def _field(self, gpu: object, field: int) -> int | None:
        values = self._ask("DeviceGetFieldValues", gpu, [field])
        if values is None:
            return None
        self._errors.add(values[0].nvmlReturn)  # the call succeeds although the field has failed
        return None if values[0].nvmlReturn else int(values[0].value.uiVal)

    def _ask(self, function: str, *arguments: object) -> Any:
        """Call an NVML function; returns None after an error."""
        try:
            return getattr(self._nvml, f"nvml{function}")(*arguments)
        except self._nvml.NVMLError as error:
            self._errors.add(error.value)
        except AttributeError:  # the old package "pynvml" hides nvidia-ml-py's module
            pass
        return None


def _address(handle: Any) -> int:
    return ctypes.cast(handle, ctypes.c_void_p).value or 0


def read_ports(root: Path = INFINIBAND) -> dict[str, PortState]:
    """Every port, by a name such as ``port mlx5_0:1``."""
    ports = {}
    with suppress(OSError):  # a device may go away meanwhile
        for port in sorted(root.glob("*/ports/*")):
            downed = _text(port / "counters" / "link_downed")
            ports[f"port {port.parent.parent.name}:{port.name}"] = PortState(
                state=_text(port / "state").rpartition(" ")[2],  # "4: ACTIVE"
                link_downed=int(downed) if downed.isdecimal() else None,
            )
    return ports


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
