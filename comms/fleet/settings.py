"""The timeouts and ring settings of one peer's ``Fleet``."""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.comms.fleet.ring.rendezvous import RingSettings


@dataclass(frozen=True, slots=True)
class FleetSettings:
    """One peer's settings.  The coordinator's timeouts are ``Limits`` in :mod:`.protocol.peers`.

    Attributes:
        ring: the chunk size and transport.  :class:`RingSettings` says what all peers must share.
        tick_s: the interval at which the peer's state machine ticks and stalls are checked.
        stall_s: how long pending operations may make no progress before the peer reports a stall.
        build_s: the timeout for connecting to the ring's neighbours.  It must be well below the
            coordinator's ``change_ticks``, so that a failure is reported before that expires.
        report_s: the shortest interval between reports of the outgoing link's counters.
        resend_s: the interval at which the peer repeats a status that has not been acknowledged.
        hold_s: how long the peer holds back new operations for a planned view change.  Without
            word from the coordinator by then, it goes on in the current view.
        alone_s: how long the coordinator may be unreachable before the outage is reported, and
            before a peer that is about to end gives up operations that are blocked.
    """

    ring: RingSettings = field(default_factory=RingSettings)
    tick_s: float = 0.05
    stall_s: float = 0.2
    build_s: float = 2.5
    report_s: float = 2.0
    resend_s: float = 0.25
    hold_s: float = 0.5
    alone_s: float = 5.0

    def ticks(self, seconds: float) -> int:
        """Convert seconds to ticks, at least one."""
        return max(1, round(seconds / self.tick_s))
