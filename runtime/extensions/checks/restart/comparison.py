"""Compares the steps that a restarted rank repeats with their first run, until it has a result."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass

from ftrain.comms.monitoring.fingerprints import FingerprintLog, StateSample, StepFingerprint
from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.extensions.checks.restart.differences import (
    BATCH,
    LOSS,
    Difference,
    Errors,
    measure_errors,
    small_differences,
    tensor_difference,
)
from ftrain.runtime.extensions.checks.restart.digests import WORD_BYTES, SnapshotSampler
from ftrain.runtime.state.loading.resume_notes import BUFFER
from ftrain.runtime.state.optimizers.optimizer_state import STAGES_ADVICE

UPDATES_MAX = 9  # that it compares, while it waits for a state whose fingerprint is known
_SIZE_MIN = 1e-6
_TEXT_MAX = 150  # bytes of a name from the script


@dataclass(frozen=True, slots=True)
class Tolerance:
    """Beyond these errors a step differs for certain.  Smaller ones need not be rounding."""

    loss: float  # relative to the loss
    state: float  # relative to the update


DETERMINISTIC = Tolerance(loss=1e-4, state=0.02)  # threads may still sum in another order
NONDETERMINISTIC = Tolerance(loss=1e-2, state=0.25)  # GPU kernels, possibly in 16 bits


class Comparison:
    """Each method takes the next fingerprint, and returns the result once there is one.

    Args:
        log: holds the first run's fingerprints, which must not be overwritten meanwhile.
        step: the restored boundary.
        unsaved: returns the names of values that are known to be in no snapshot.
        ignored_objects: registered parts of the data, which prefetching changes at any time.
        lost_optimizer: describes one that had trained the restored weights, and was not saved.
    """

    def __init__(
        self,
        log: FingerprintLog,
        epoch: int,
        rank: int,
        step: int,
        tolerance: Tolerance,
        unsaved: Callable[[], Collection[str]],
        ignored_objects: Collection[str],
        lost_optimizer: str = "",
    ) -> None:
        self._lost = lost_optimizer and f"no snapshot holds {shown(lost_optimizer)}"
        self._log, self._epoch, self._rank, self._start = log, epoch, rank, step
        self._tolerance, self._unsaved, self._ignored = tolerance, unsaved, ignored_objects
        self._states = log.states(step)
        self._updates = 0
        self._same_data: bool | None = None
        self._first: tuple[int, Difference] | None = None  # of batches and losses; its step
        self._same_losses = True
        self._same_forward: bool | None = None  # the losses before the first update; None: unknown
        self.suspicious = False  # an unchecked result has seen a difference
        self._later_loss = False  # one was compared that depends on a repeated update
        self._rounded = False  # a digest of the state differs, and no sample says by how much

    def step_began(self, now: StepFingerprint) -> RestartCheck | None:
        """The step has its batch."""
        if (first := self._log.step(now.step)) is None:
            return self.conclude("no earlier run of the next step is recorded")
        if first.skipped != now.skipped:
            return self.conclude(f"step {own_step(now.step)} is skipped in only one of its runs")
        if first.batch and now.batch and self._same_data is not False:
            self._same_data = first.batch == now.batch
            if not self._same_data:
                self._first = self._first or (now.step, BATCH)
        return None

    def step_ended(self, now: StepFingerprint, *, updated: bool) -> RestartCheck | None:
        """The step has its loss, and its snapshot has not begun."""
        first = self._log.step(now.step)
        if first is not None and not (math.isnan(first.loss) or math.isnan(now.loss)):
            self._later_loss = self._updates > 0
            self._same_losses &= first.loss == now.loss
            if not self._updates:
                self._same_forward = self._same_losses
            tolerance = self._tolerance.loss * (self._updates + 1)
            if not math.isclose(first.loss, now.loss, rel_tol=tolerance, abs_tol=1e-6):
                subject = f"the loss ({now.loss:.6g}, before {first.loss:.6g})"
                self._first = self._first or (now.step, Difference(subject, LOSS.remedy))
        self._updates += updated
        if self._awaits_state(now.step, first):
            return None
        if self._later_loss or self._updates > 1 or self._log.step(now.step + 1) is None:
            return self.conclude("no repeated step has a fingerprint of its result")
        return None

    def _awaits_state(self, step: int, first: StepFingerprint | None) -> bool:
        if self._updates >= UPDATES_MAX:
            return False
        if any(boundary > step for boundary in self._states):
            return True
        return first is not None and bool(first.tensors or first.sampled) and not self._rounded

    def needs_live_sample(self, boundary: int, *, has_snapshot: bool) -> bool:
        """Whether the first run's state at ``boundary`` can be compared only with a live sample."""
        if boundary in self._states:
            return not has_snapshot
        first = self._log.step(boundary - 1)
        return first is not None and bool(first.sampled)

    def state_recorded(
        self, now: StepFingerprint, sampler: SnapshotSampler, sample: StateSample
    ) -> RestartCheck | None:
        """The state after the step has a snapshot or a live sample, and ``now`` has its digest."""
        first, state = self._log.step(now.step), self._states.get(sample.step)
        if first is None or first.layout != now.layout:
            return None
        whole, before = bool(first.tensors and now.tensors), self._states.get(self._start)
        if state is None:  # as after a restore from an old checkpoint
            return self._digests_compared(first, now, whole=whole)
        same = first.tensors == now.tensors if whole else not sampler.changed(state, sample)
        tolerance = self._tolerance.state * max(1, self._updates)
        small = small_differences(before, state, sample, tolerance, self._ignored)
        found = [one for one in small if one.certain]
        if not same:  # else another batch had no effect on training
            if self._first is not None and self._first[1] is BATCH:
                return self._differs(*self._first, of_state=True)
            if tensor := tensor_difference(sampler, before, state, sample, tolerance):
                # A loss only explains: the script may log a running mean that it does not save.
                causes = [one for one in small if not one.computed]
                # The forward pass has changed a buffer before the update has changed the rest.
                if buffer := next((one for one in small if one.subject.startswith(BUFFER)), None):
                    subject = f"{buffer.subject} and {tensor.subject}"
                    tensor = Difference(subject, f"{buffer.remedy}, or else {tensor.remedy}")
                found = [*causes, *([self._first[1]] if self._first else []), tensor]
        if found:
            return self._differs(now.step, found[0], of_state=True)
        if same and not whole and not _shows_update(sampler, before, state):
            return None
        if same:
            return self._equal(now.step, CheckOutcome.EXACT, of_state=True, sampled=not whole)
        return self._small_difference(now.step, measure_errors(sampler, before, state, sample))

    def _small_difference(self, step: int, errors: Errors) -> RestartCheck:
        """Rounding needs evidence: two runs of the step that began with the same state, as their
        equal losses show, and whose errors are as often up as down."""
        size = f"{errors.size:.2g}" if errors.size >= _SIZE_MIN else f"less than {_SIZE_MIN:g}"
        how = f"differs by {size} of the update"
        if self._same_forward and self._same_data is not False and not errors.biased:
            return self._equal(step, CheckOutcome.CLOSE, of_state=True, how=how)
        if self._same_forward is None:
            why = "no logged loss shows that the step began with the same state"
        elif self._same_forward and errors.biased:
            why = "its errors have a direction, unlike rounding"
        else:
            why = "so does the batch" if self._same_forward else "so does the logged loss before it"
        subject = f"the state after step {own_step(step)}"
        return self._unchecked(f"{subject} {how}, and {why}", of_state=True)

    def _unchecked(self, why: str, *, of_state: bool = False) -> RestartCheck:
        """The "unchecked" result for a difference that may or may not matter."""
        self.suspicious = True
        return RestartCheck(
            self._epoch, CheckOutcome.UNCHECKED, why, "", self._same_data, of_state, of_state
        )

    def _digests_compared(
        self, first: StepFingerprint, now: StepFingerprint, *, whole: bool
    ) -> RestartCheck | None:
        if not (whole or (first.sampled and now.sampled)):
            return None
        self._rounded = first.tensors != now.tensors if whole else first.sampled != now.sampled
        if self._rounded or (not whole and self._same_data is False):
            return None
        return self._equal(now.step, CheckOutcome.EXACT, of_state=True, sampled=not whole)

    def conclude(self, why: str) -> RestartCheck:
        """The result from the batches and losses so far; ``why`` there may be none."""
        step, difference = self._first or (self._start, None)
        if difference is not None and (difference is BATCH or step > self._start):
            return self._differs(step, difference, of_state=False)
        if difference is not None:
            why = f"{difference.subject} differs, which is harmless only for a running mean"
        elif self._rounded:
            why = "the state has other bits, and no sample of its first run says by how much"
        elif not self._same_losses:
            why = "the loss differs slightly, and no fingerprint of the state says why"
        elif self._later_loss:
            return self._equal(self._start, CheckOutcome.EXACT, of_state=False)
        elif not self._lost:
            return RestartCheck(self._epoch, CheckOutcome.UNCHECKED, why, same_data=self._same_data)
        return self._unchecked(self._lost or why)

    def _equal(
        self,
        step: int,
        outcome: CheckOutcome,
        *,
        of_state: bool,
        sampled: bool = False,
        how: str = "is the same",
    ) -> RestartCheck:
        if self._lost:  # the repeated steps may not have used it
            return self._unchecked(self._lost)
        own = own_step(step)
        subject = f"the state after step {own}" if of_state else f"the loss from step {own} on"
        subject = f"a sample of {subject}" if sampled else subject
        how += ", without a direction and from the same loss" * (outcome is CheckOutcome.CLOSE)
        names = shown(", ".join(self._unsaved()))
        caveat = f"Later steps may differ, because no snapshot holds {names}" if names else ""
        return RestartCheck(self._epoch, outcome, f"{subject} {how}", caveat, True, of_state)

    def _differs(self, step: int, difference: Difference, *, of_state: bool) -> RestartCheck:
        remedy = difference.remedy
        if difference is not BATCH and self._lost:
            remedy = f"{STAGES_ADVICE}, because {self._lost}"
        elif difference is not BATCH and (names := self._unsaved()):
            remedy = f"follow the warning about {shown(', '.join(names))}, which no snapshot holds"
        reason = f"{shown(difference.subject)} of step {own_step(step)} on rank {self._rank}"
        return RestartCheck(
            self._epoch, CheckOutcome.DIFFERS, reason, remedy, self._same_data, of_state
        )


def _shows_update(sampler: SnapshotSampler, before: StateSample | None, after: StateSample) -> bool:
    """Whether the samples show an update.  A sparse or skipped one may change only counters."""
    if before is None or before.layout != after.layout:
        return True
    return any(segment.nbytes > WORD_BYTES for segment in sampler.changed(before, after))


def shown(text: str, limit: int = _TEXT_MAX) -> str:
    """A name from the script, short and printable."""
    text = "".join(one if one.isprintable() else "?" for one in text[:limit])
    return text.encode()[:limit].decode(errors="ignore")
