"""How long a fleet's transfers take over a measured link, for ``ftrain check-site``.

The formulas follow the code that moves the data, and count no time for computing.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import SiteReport
from ftrain.configs.schema import DilocoConfig

_FLOAT_BYTES = 4
# The ring's defaults, and the size of a DiLoCo join's pieces.  Their modules import torch.
RING_CHUNK_BYTES = 1 << 20
RING_STARTS = 3
PIECE_ELEMENTS = 1 << 22
_REQUEST_ROUND_TRIPS = 5  # TCP, TLS, two for the secret, and the request itself
_FIRST_WINDOW_BYTES = 10 * 1448  # Linux's, which then doubles in each round trip


@dataclass(frozen=True, slots=True)
class Estimates:
    """Times in seconds for ``sites`` that all have the link in ``report``.

    A site's ``ranks`` each send their share of the ``parameters``.
    """

    report: SiteReport
    parameters: int
    sites: int = 2
    ranks: int = 1

    def round_s(self, diloco: DilocoConfig) -> float:
        """The exchanges of all fragments in one round of DiLoCo."""
        elements = self.parameters / diloco.fragments
        if diloco.error_feedback:  # each site's packed values travel to all others
            nbytes = elements * diloco.bits / 8
            sum_s = self._ring_s(nbytes, hops=self.sites - 1, share=1.0)
        else:
            sum_s = self._all_reduce_s(elements, diloco.bits)
        # The headers go round first, and each of the two operations ends with a round of votes.
        control_s = 3 * (self.sites - 1) * self.report.round_trip_s / 2
        return diloco.fragments * (sum_s + control_s)

    def sync_step_s(self) -> float:
        """The average of float32 gradients."""
        votes_s = (self.sites - 1) * self.report.round_trip_s / 2
        return self._all_reduce_s(self.parameters, 32) + votes_s

    def join_s(self, diloco: DilocoConfig) -> float:
        """The transfer of the outer weights and momentum, with two new connections for a piece."""
        elements = self.parameters / diloco.fragments / self.ranks
        whole, rest = divmod(elements, PIECE_ELEMENTS)
        fragment_s = whole * self._piece_s(PIECE_ELEMENTS) + (self._piece_s(rest) if rest else 0)
        return diloco.fragments * fragment_s

    def _all_reduce_s(self, elements: float, bits: int) -> float:
        segment_bytes = elements * _FLOAT_BYTES / self.sites
        return self._ring_s(segment_bytes, hops=2 * (self.sites - 1), share=bits / 32)

    def _ring_s(self, nbytes: float, *, hops: int, share: float) -> float:
        """Each site starts ``nbytes`` on a way of ``hops`` links, compressed to a ``share``."""
        report = self.report
        bytes_per_s = min(report.inbound.bytes_per_s, report.outbound.bytes_per_s)
        way_s = hops * report.round_trip_s / 2
        sending_s = hops * nbytes * share / bytes_per_s + report.round_trip_s / 2
        # A rank has only a few chunks under way, however wide the link and however small they pack.
        chunk_bytes = min(nbytes / self.ranks, RING_CHUNK_BYTES)
        turns = math.ceil(nbytes / self.ranks / (RING_STARTS * RING_CHUNK_BYTES))
        waiting_s = turns * (way_s + hops * chunk_bytes * share / bytes_per_s)
        return max(sending_s, waiting_s)

    def _piece_s(self, elements: float) -> float:
        round_trip_s = self.report.round_trip_s
        bytes_per_s = self.report.fetch_bytes_per_s / self.ranks
        nbytes = 2 * _FLOAT_BYTES * elements
        window_bytes = min(nbytes, bytes_per_s * round_trip_s)
        slow_start = math.log2(max(1.0, window_bytes / _FIRST_WINDOW_BYTES))
        return (2 * _REQUEST_ROUND_TRIPS + slow_start) * round_trip_s + nbytes / bytes_per_s
