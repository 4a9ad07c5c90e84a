"""Chooses the time between uploads for machines that may vanish together with their disks."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt

# The mean lifetime of spot GPU machines in the traces of "Can't Be Late" (NSDI 2024).
_ASSUMED_LIFETIME_S = 2 * 3600.0
# A quarter of those machines lived for under ten minutes, so a launch uploads after this time.
FIRST_UPLOAD_S = 60.0
_INTERVAL_S_MAX = 1800.0
# An upload holds a snapshot's memory, so there is a gap between two.
_INTERVAL_UPLOADS_MIN = 1.25
# An upload shares the network with training.  That is not measured, so it is assumed to cost at
# least this share of its duration.
_COST_SHARE_MIN = 0.005
# An upload's CPU time slows training as far as the cores are busy.  Idle ones still share caches
# and memory with training, so at least this share of that time is assumed to count.
_BUSY_SHARE_MIN = 0.25
# The rest of a notice is for hearing it, ending the step, and publishing.
_NOTICE_SHARE_MAX = 0.75
# Notices are best effort, so this share of the machines is assumed to vanish without one.
_UNANNOUNCED_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class Machines:
    """How long a run has trained, and how often it has lost all of its disks."""

    launch: str = ""  # the newest; "" if it has ended without losing its machines
    trained_s: float = 0.0
    losses: int = 0
    replaced: bool = False  # the newest launch began with such a loss

    def after_launch(self, launch: str, *, same_disk: bool) -> Machines:
        """The history once ``launch`` has begun, on the previous launch's disk or another."""
        if launch == self.launch:
            return self
        lost = bool(self.launch) and not same_disk
        return replace(self, launch=launch, losses=self.losses + lost, replaced=lost)

    @property
    def lifetime_s(self) -> float:
        """The expected time until the next loss.  The assumed lifetime counts as one sample."""
        return (self.trained_s + _ASSUMED_LIFETIME_S) / (self.losses + 1)


def fits_notice(upload_s: float, notice_s: float) -> bool:
    """Whether a stop can save within a notice."""
    return upload_s < _NOTICE_SHARE_MAX * notice_s


def upload_cost_s(snapshot_s: float, cpu_s: float, busy_share: float) -> float:
    """The training time that an upload takes, with its snapshot.

    ``cpu_s`` is its CPU time over the number of cores, of which ``busy_share`` were busy meanwhile.
    """
    return snapshot_s + cpu_s * max(busy_share, _BUSY_SHARE_MIN)


def upload_interval_s(
    upload_s: float, cost_s: float, lifetime_s: float, notice_s: float = 0.0
) -> float:
    """Young's interval for an upload that takes ``upload_s``, and ``cost_s`` of training time."""
    if fits_notice(upload_s, notice_s):
        lifetime_s /= _UNANNOUNCED_SHARE
    cost_s = max(cost_s, _COST_SHARE_MIN * upload_s)
    best_s = min(sqrt(2 * cost_s * lifetime_s), _INTERVAL_S_MAX)
    return max(best_s, _INTERVAL_UPLOADS_MIN * upload_s, FIRST_UPLOAD_S)
