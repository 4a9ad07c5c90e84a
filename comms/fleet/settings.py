"""How a peer takes part in a fleet."""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.comms.fleet.ring.rendezvous import RingSettings


@dataclass(frozen=True, slots=True)
class FleetSettings:
    """One peer's settings; ``ring`` must be equal on all peers."""

    ring: RingSettings = field(default_factory=RingSettings)
    tick_s: float = 0.05
    stall_s: float = 0.2  # without progress, before the coordinator is told
    build_s: float = 2.5  # to connect to the neighbours; well below the coordinator's change_ticks
    report_s: float = 2.0  # between reports of the outgoing link's counters, at least
    resend_s: float = 0.25
    hold_s: float = 0.5  # after which operations go on although the coordinator said nothing
    alone_s: float = 5.0  # without a coordinator, before who is to end gives up what waits for it

    def ticks(self, seconds: float) -> int:
        """Convert seconds to ticks, at least one."""
        return max(1, round(seconds / self.tick_s))
