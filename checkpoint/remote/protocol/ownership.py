"""The record that says which job owns a prefix, and the rules for changing it.

docs/design/checkpoints.md explains the protocol.  The lease only decides when another job may take
over.  What a replaced job can still do depends on no clock.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

LEASE_S = 30.0
RENEW_EVERY_S = 5.0
_FORMER_MAX = 50


class OwnerState(StrEnum):
    """What the owner has last said of itself."""

    RUNNING = "running"
    ENDING = "ending"  # it saves or uploads for the last time, so the next job waits for it
    RELEASED = "released"


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A job that owns a prefix, or wants to."""

    token: str
    description: str  # for the user of another job
    lease_s: float = LEASE_S
    # Names something that only one launch can have at a time, such as a run directory's lock.
    lock: str = ""
    # Once known, it counts as a token: hosts that come after the end have no other.
    launch: str = ""
    pid_space: str = ""  # with `pid`, for a job on one host: the process that it can't outlive
    pid: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnerRecord:
    """The content of ``owner.json``."""

    holder: Holder
    state: OwnerState = OwnerState.RUNNING
    # Grows with every write, because a store's tag may be a digest of the content.
    revision: int = 0
    renewals: int = 0  # the writes that show that the job's coordinator or supervisor is alive
    reserved: int = 0  # the highest generation under which any owner so far may write
    rescuer: str = ""  # the token of the previous launch, while its surviving nodes may still save
    former: tuple[str, ...] = ()  # the latest tokens that were replaced
    spaced_writes: bool = False  # the store refused the owner's probe two writes within a second

    def is_held_by(self, token: str) -> bool:
        """Whether ``token`` may change anything.  Only another job ends that, not a release."""
        return bool(token) and token in (self.holder.token, self.holder.launch)

    def lets_publish(self, token: str) -> bool:
        """Whether ``token`` may add checkpoints under the generations that are reserved."""
        return self.is_held_by(token) or (bool(token) and token == self.rescuer)

    def left_s(self, age_s: float) -> float:
        """How much longer a record of this age keeps other jobs out."""
        if self.state is OwnerState.RELEASED:
            return 0.0
        return max(0.0, self.holder.lease_s - max(0.0, age_s))

    def is_relaunch(self, holder: Holder) -> bool:
        """Whether ``holder`` has the owner's lock, which shows that the owner has lost it."""
        return bool(holder.lock) and holder.lock == self.holder.lock

    def taken_by(self, holder: Holder) -> OwnerRecord:
        """The record after a takeover."""
        rescuer = (self.rescuer or self.holder.token) if self.is_relaunch(holder) else ""
        former = (*self.former, self.holder.token)[-_FORMER_MAX:]
        return replace(self, holder=holder, rescuer=rescuer, former=former)

    def renewed(self, holder: Holder, state: OwnerState) -> OwnerRecord:
        """The record after a sign of life."""
        holder = replace(holder, token=self.holder.token)  # a late host knows only the launch
        return replace(self, holder=holder, state=state, renewals=self.renewals + 1)

    def reserving(self, generation: int) -> OwnerRecord:
        """The record after the owner has reserved a generation, which hides any later rescue."""
        if generation <= self.reserved:
            return self
        return replace(self, reserved=generation, rescuer="")

    def runs_since(self, earlier: OwnerRecord) -> bool:
        """Whether a job that does not mean to end has been alive since the ``earlier`` record."""
        return self.state is OwnerState.RUNNING and self.renewals > earlier.renewals
