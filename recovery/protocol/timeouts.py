"""The hang timeouts at one step, which grow each time that a hang ends the ranks there.

Nothing tells a slow step from a hung one except waiting.  The hang timeout is seconds and a step
may need minutes, so with the default three restarts it has to grow faster than by doubling.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.configs.schema import DetectionConfig

HANG_SHARE = 0.75  # of the hang timeout for which evidence must hold; the rest is for sampling
_DOUBLINGS_MAX = 20


@dataclass(frozen=True, slots=True, order=True)
class Timeout:
    """A timeout, and the setting that it comes from."""

    seconds: float
    setting: str

    @property
    def ns(self) -> float:
        """The timeout in nanoseconds."""
        return self.seconds * 1e9

    @classmethod
    def of(cls, config: DetectionConfig, key: str) -> Timeout:
        """The value of ``detection.KEY``."""
        return cls(getattr(config, key), f"detection.{key}")

    @classmethod
    def of_hang(cls, config: DetectionConfig, hang_timeout_s: float) -> Timeout:
        """For how long evidence of a hang must hold."""
        key = "hang_steps" if hang_timeout_s > config.hang_s else "hang_s"
        return cls(HANG_SHARE * hang_timeout_s, f"detection.{key}")

    def extended(self, config: DetectionConfig, hangs: EarlierHangs, step: int) -> Timeout:
        """The timeout, doubled for each earlier hang at ``step``.

        It is at least ``user_warn_s`` after one, and at least ``user_stall_s`` after two.
        """
        count = min(hangs.at(step), _DOUBLINGS_MAX)
        if not count:
            return self
        least_s = config.user_stall_s * 2 ** (count - 2)
        if count == 1:
            least_s = min(config.user_warn_s, config.user_stall_s)
        seconds = max(self.seconds * 2**count, least_s)
        return Timeout(seconds, f"{self.setting}, extended because this step has hung before")
