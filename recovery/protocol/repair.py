"""Decides what follows when replicas differ: go back to their last agreement, report, or stop.

Replicas that differ in the first comparisons of a launch do so on purpose, and are only reported.
Otherwise the job goes back.  If they differ again before they have agreed on that step, the script
is the likely cause.  Where no rank stands out, as under local SGD, training continues.  Where
one does, the job stops, unless a spare has taken the suspect's place.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from ftrain.comms.protocol.diagnosis_messages import FIRST_COMPARISONS
from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Location

_RANKS_MAX = 32  # that fail because of one verdict


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairState:
    """What one launch knows about its replicas.  Each input returns the next state."""

    launch: str = ""
    listens_from: int = 0  # digests of earlier generations no longer count
    agreed: int = -1  # the replicas were equal up to this step of the current history
    established: bool = False  # they were equal in the first comparisons
    on_purpose: bool = False  # they were not, or they differ again and no rank stands out
    epoch: int = 0  # the generation of the newest verdict that is repaired
    step: int = 0  # the earliest at which they have differed without agreeing on it since
    tries: int = 0  # verdicts since then
    cause: str = ""
    ranks: tuple[int, ...] = ()
    suspects: tuple[int, ...] = ()  # nodes; none without a majority

    @property
    def pin(self) -> int | None:
        """Retention must keep the newest checkpoint at or before this step."""
        always_differed = self.on_purpose and not self.established
        return None if always_differed or self.agreed < 0 else self.agreed

    @property
    def going_back(self) -> bool:
        """Whether no generation has begun since the verdict."""
        return self.epoch > 0 and self.listens_from == self.epoch

    @property
    def reason(self) -> str:
        """Why the checkpoints after ``agreed`` are unsound."""
        return f"replicas were last equal after {self.agreed} steps, and differed after {self.step}"

    def began(self, epoch: int, step: int) -> RepairState:
        """Generation ``epoch`` resumes at ``step``: what it computes anew is not compared yet."""
        return replace(self, listens_from=epoch, agreed=min(self.agreed, step))

    def equal(self, epoch: int, step: int, comparisons: int) -> RepairState:
        """The replicas of ``epoch`` were equal in all ``comparisons``, the last after ``step``."""
        if not self._listens(epoch):
            return self
        return replace(
            self,
            agreed=max(self.agreed, step),
            established=self.established or comparisons >= FIRST_COMPARISONS,
            tries=0 if step >= self.step else self.tries,
        )

    def differ(self, epoch: int, verdict: Diagnosis) -> RepairState:
        """The state after replicas differ in ``epoch``; it has that epoch if a repair is due."""
        if not self._listens(epoch):
            return self
        if not self.established or (self.tries and verdict.location is not Location.RANK):
            return replace(self, on_purpose=True)
        return replace(
            self,
            listens_from=epoch,
            epoch=epoch,
            step=min(self.step, verdict.step) if self.tries else verdict.step,
            tries=self.tries + 1,
            cause=verdict.text,
            ranks=verdict.ranks[:_RANKS_MAX],
            suspects=verdict.nodes if verdict.location is Location.RANK else (),
        )

    def failures(self, epoch: int, now_ns: int) -> tuple[RankFailure, ...]:
        """What ends generation ``epoch``; nothing if it may run."""
        return tuple(
            RankFailure(rank, FailureKind.CORRUPTION, self.cause, now_ns, job_wide=True)
            for rank in (self.ranks if epoch == self.epoch else ())
        )

    def has_failed(self, nodes: Collection[int], tries_max: int) -> bool:
        """Whether to stop rather than start on ``nodes``; a spare gets one more try."""
        swapped = any(node not in nodes for node in self.suspects)
        return self.going_back and self.tries >= tries_max + swapped

    def _listens(self, epoch: int) -> bool:
        return epoch >= self.listens_from and epoch > self.epoch and not self.on_purpose
