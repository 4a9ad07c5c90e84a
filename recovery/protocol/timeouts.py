"""The hang timeouts, and what extends them.

Nothing tells a slow step from a hung one except waiting.  The hang timeout is seconds and a step
may need minutes, so with the default three restarts it has to grow faster than by doubling,
each time that a hang ends the ranks at one step.  A wait that then ends by itself is the script's
own, so waits of its kind get as long at every step.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.configs.schema import DetectionConfig

HANG_SHARE = 0.75  # of the hang timeout for which evidence must hold; the rest is for sampling
WAIT_MARGIN = 2.0  # times the longest wait that has ended
_USUAL_MARGIN = 1.5  # less, so that a report comes before a restart
LOADING = "loading"  # the kind of wait of a rank that is idle in its data loader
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

    def with_retries(self, config: DetectionConfig, retry_s: int) -> Timeout:
        """The timeout, or else NCCL's retry time and ``hang_s`` for the transfer to complete."""
        if not retry_s:
            return self
        retries = Timeout(retry_s + config.hang_s, "NCCL_IB_TIMEOUT and detection.hang_s")
        return max(self, min(retries, Timeout.of(config, "user_stall_s")))


class EndedWaits:
    """The longest wait of each kind that has ended by itself.

    Each rule has kinds of its own, so a slow loader does not delay the verdict on a stuck GPU.
    A wait also ends when a peer dies, so it counts only once its rank has completed a step.
    """

    def __init__(self) -> None:
        self._ended_s: dict[str, float] = {}
        self._open: dict[int, dict[str, tuple[float, int]]] = {}  # by rank: length and steps done

    @property
    def known(self) -> tuple[tuple[str, float], ...]:
        """The kinds and their lengths, for :meth:`merge`."""
        return tuple(sorted(self._ended_s.items()))

    def merge(self, known: Iterable[tuple[str, float]]) -> None:
        """Add what another process or an earlier generation has seen."""
        for kind, seconds in known:
            self._ended_s[kind] = max(seconds, self._ended_s.get(kind, 0.0))

    def waiting(self, kind: str, seconds: float, rank: int, steps_done: int) -> None:
        """``rank`` has been in a wait for so long."""
        waits = self._open.setdefault(rank, {})
        if seconds > waits.get(kind, (0.0, 0))[0]:
            waits[kind] = seconds, steps_done

    def progressed(self, rank: int, steps_done: int) -> None:
        """``rank`` has completed at least so many steps."""
        waits = self._open.get(rank, {})
        for kind in [kind for kind, (_, before) in waits.items() if steps_done > before]:
            self.merge([(kind, waits.pop(kind)[0])])

    def longest_s(self, kind: str) -> float:
        """The longest wait of this kind that has ended; 0 if none has."""
        return self._ended_s.get(kind, 0.0)

    def is_usual(self, kind: str, seconds: float) -> bool:
        """Whether a wait of about this length has ended before, so that it needs no report."""
        return seconds <= _USUAL_MARGIN * self._ended_s.get(kind, 0.0)

    def allow(self, config: DetectionConfig, kind: str, timeout: Timeout) -> Timeout:
        """``timeout``, or more if such a wait has ended before, up to ``user_stall_s``."""
        ended_s = self._ended_s.get(kind, 0.0)
        setting = f"{timeout.setting}, extended because such a wait has ended after {ended_s:.1f} s"
        allowed = Timeout(round(WAIT_MARGIN * ended_s, 1), setting)
        allowed = min(allowed, Timeout.of(config, "user_stall_s"))
        return allowed if allowed.seconds > timeout.seconds else timeout


def hang_timeout_s(config: DetectionConfig, step_s: float, without_session: bool = False) -> float:
    """The hang timeout for a median step of ``step_s``, which is 0 while it is unknown.

    A script without a Session may never show a step, however long its steps are.
    """
    if without_session and not step_s:
        return max(config.hang_s, config.user_warn_s)
    return max(config.hang_s, config.hang_steps * step_s)


def may_be_warming_up(hangs: EarlierHangs, step: int, first_step: bool) -> bool:
    """Whether a wait may be for a compile or a connection, which later steps don't repeat.

    A restart may well begin with the step that has hung, and its waits do count.
    """
    return first_step and not (hangs.count and abs(step - hangs.step) <= 1)
