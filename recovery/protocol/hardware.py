"""Turns readings of a node's GPUs and InfiniBand ports into findings.

A **condition** holds at the newest reading.  An **event** happened between two readings.  Only
conditions demand a reset, because only their end shows that the reset was done.  What could not be
read is None or empty, and is never a finding.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import HardwareFinding

KINDS = (
    *("gpu_lost", "recovery_action", "ecc", "row_remap", "xid"),
    *("nvlink", "throttling", "infiniband", "no_answer"),
)
GPU_RESET = 1
# nvmlDeviceGpuRecoveryAction_t: what it means, and whether that is a reset.
_ACTIONS = {
    GPU_RESET: ("needs a reset", True),
    2: ("needs a reboot of its node", True),
    3: ("needs its peer-to-peer traffic drained", False),
    4: ("needs to be drained and reset", True),
    5: ("needs its IMEX domain recovered", False),
    6: ("needs a reset of its PCIe bus", True),
    7: ("needs a reboot of its system", True),
}
# Bits of nvmlClocksEventReasons.  The others, such as the power cap, are set on healthy GPUs too.
_THROTTLING = {0x08: "hardware slowdown", 0x60: "temperature", 0x80: "power brake"}
_XID_CLEANUP = 45  # the driver may log it for any killed process
_XIDS = {
    13: "exception in a kernel",
    31: "invalid memory access",
    43: "channel stopped after a program's fault",
    48: "double-bit ECC error",
    63: "row remapping",
    64: "row remapping failed",
    74: "NVLink error",
    79: "fallen off the bus",
    94: "contained memory error",
    95: "uncontained memory error",
    119: "GSP timeout",
    120: "GSP error",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuState:
    """One reading of a GPU."""

    uuid: str = ""
    lost: bool = False
    recovery_action: int | None = None
    ecc_errors: int | None = None  # uncorrectable ones since the driver was loaded
    remap_pending: bool = False
    remap_failed: bool = False
    nvlinks: frozenset[int] = frozenset()  # active
    nvlinks_down: frozenset[int] = frozenset()
    clock_reasons: int | None = None
    xids: tuple[int, ...] = ()  # since the previous reading
    nvlink_domain: str = ""  # if its NVLinks lead to other hosts

    def conditions(self, name: str, first: GpuState) -> Iterator[HardwareFinding]:
        """What is wrong now.  A link that was never active may not be connected at all."""
        if self.lost:
            yield HardwareFinding("gpu_lost", name, "has fallen off the bus", needs_reset=True)
        if action := self.recovery_action:
            text, reset = _ACTIONS.get(action, (f"needs recovery action {action}", False))
            yield HardwareFinding("recovery_action", name, text, needs_reset=reset)
        if self.remap_failed:
            yield HardwareFinding("row_remap", name, "has failed to remap a memory row")
        elif self.remap_pending:
            yield HardwareFinding("row_remap", name, "will remap a memory row at its next reset")
        if down := sorted(self.nvlinks_down & first.nvlinks):
            yield HardwareFinding("nvlink", name, f"has lost NVLink {', '.join(map(str, down))}")
        if why := [text for bits, text in _THROTTLING.items() if bits & (self.clock_reasons or 0)]:
            yield HardwareFinding("throttling", name, f"is throttled ({', '.join(why)})")

    def events(self, name: str, previous: GpuState) -> Iterator[HardwareFinding]:
        """What has happened since the previous reading."""
        if _grew(previous.ecc_errors, self.ecc_errors):
            yield HardwareFinding("ecc", name, "had an uncorrectable ECC error")
        for xid in self.xids:
            if xid != _XID_CLEANUP:
                meaning = f" ({_XIDS[xid]})" if xid in _XIDS else ""
                yield HardwareFinding("xid", name, f"had Xid {xid}{meaning}")


@dataclass(frozen=True, slots=True, kw_only=True)
class PortState:
    """One reading of an InfiniBand or RoCE port."""

    state: str = ""  # ACTIVE, DOWN, INIT, ...
    link_downed: int | None = None

    def conditions(self, name: str, first: PortState) -> Iterator[HardwareFinding]:
        """What is wrong now.  A port that was never active may have no cable."""
        if first.state == "ACTIVE" and self.state not in ("", "ACTIVE"):
            yield HardwareFinding("infiniband", name, f"is {self.state}, and was ACTIVE")

    def events(self, name: str, previous: PortState) -> Iterator[HardwareFinding]:
        """What has happened since the previous reading."""
        if _grew(previous.link_downed, self.link_downed):
            yield HardwareFinding("infiniband", name, "had a link failure")


def _grew(before: int | None, now: int | None) -> bool:
    return before is not None and now is not None and now > before


def gpu_name(index: int) -> str:
    """A GPU's name in messages, with the number that nvidia-smi shows."""
    return f"GPU {index}"


def numbered_as(first: Sequence[GpuState], now: Sequence[GpuState]) -> Sequence[GpuState]:
    """``now`` in the order of ``first``: the driver renumbers the GPUs when it drops one."""
    if len(now) >= len(first):
        return now
    known = {gpu.uuid: gpu for gpu in now if gpu.uuid}
    identified = all(gpu.uuid or gpu.lost for gpu in now)  # else it is unknown which is missing
    return [known.get(gpu.uuid, GpuState(lost=identified and bool(gpu.uuid))) for gpu in first]


def still_lost(previous: Sequence[GpuState], now: Sequence[GpuState]) -> list[GpuState]:
    """``now``, in which a GPU that was lost stays so until it gives its UUID."""
    lost = {index for index, gpu in enumerate(previous) if gpu.lost}
    return [
        replace(gpu, lost=True) if index in lost and not gpu.uuid else gpu
        for index, gpu in enumerate(now)
    ]


def gpus_of_job(
    gpus: Mapping[str, GpuState], visible: str | None, ranks: int, observed: Mapping[int, bool]
) -> set[str]:
    """The names of the GPUs that a node's ``ranks`` use.

    ``observed`` says for a GPU whether ranks were seen on it while they trained.  Without that,
    local rank ``n`` is expected on entry ``n`` of ``visible``, which is ``CUDA_VISIBLE_DEVICES``.
    """
    expected = list(gpus) if visible is None else []
    for entry in map(str.strip, visible.split(",") if visible else ()):
        by_uuid = [name for name, gpu in gpus.items() if entry and gpu.uuid.startswith(entry)]
        names = [gpu_name(int(entry))] if entry.isdecimal() else by_uuid
        if len(names) != 1 or names[0] not in gpus:
            break  # CUDA ignores the rest too
        expected += names
    used = {gpu_name(index): seen for index, seen in observed.items()}
    return {name for name in gpus if used.get(name, name in expected[:ranks])}
