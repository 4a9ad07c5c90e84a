"""Whether a loss that is not finite speaks against the version that was restored."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

import torch

from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.non_finite_scan import Worst
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SuspectError
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.state.tensors.sharding import local_part

_FIRST_LOSSES = 5  # after a restore; if none of them is finite, the batches are not the cause


class LossWatch:
    """Looks at the logged losses of the first boundaries after a restore.

    A batch without labels has a NaN loss and does no harm.  So a loss counts only if it has reached
    the gradients or the state, or if the restored state gives no finite loss at all.

    A script whose loss was not finite shortly before the version was captured has its own reasons
    for that, and its versions are not suspected: each carries :attr:`odd`.
    """

    def __init__(self, steps: int, *, skips: bool = False) -> None:
        """``steps``: how many boundaries are "soon" and "shortly"; 0: nothing is suspected.

        ``skips``: the job expects bad batches, so one finite loss clears the restored version.
        """
        self._steps, self._skips = steps, skips
        self._restored = -1  # boundary that was restored and can be suspected; -1: none
        self._step = 0  # boundary of the newest logged loss
        self._odd_step = -1  # ... of the newest one that was not finite; -1: none
        self._losses = self._bad_losses = 0

    @classmethod
    def of(cls, environment: RankEnvironment) -> LossWatch:
        """This rank's watch, active only if the launcher can choose an older snapshot."""
        context = environment.context
        if context is None or not context.smp_socket or context.formation.restore.trusted:
            return cls(0)
        if context.formation.restore.replay_until >= 0:  # the replay expects a bad step
            return cls(0)
        detection, numerics = context.config.detection, context.config.numerics
        skips = numerics.enabled and numerics.skips_max > 0 and not context.config.fleet.coordinator
        return cls(detection.suspect_steps if detection.enabled else 0, skips=skips)

    def restored(self, step: int, *, odd: bool) -> None:
        """Note the restore of boundary ``step``, which was saved with this :meth:`odd` value."""
        if odd:
            self._step = self._odd_step = step
        elif self._steps > 0:
            self._restored = step

    def odd(self, step: int) -> bool:
        """Whether, at boundary ``step``, losses were not finite of late."""
        if self._odd_step < 0:
            return False
        return self._odd_step == self._step or step - self._odd_step < self._steps

    def suspects(self, step: int) -> bool:
        """Whether a non-finite loss before boundary ``step`` would raise an error."""
        return 0 <= self._restored < step <= self._restored + self._steps

    def see(self, step: int, loss: float, has_spread: Callable[[], bool] = lambda: True) -> None:
        """Check the loss logged before boundary ``step``.

        Raises SuspectError if it is not finite, too soon after the restore to be a coincidence.
        ``has_spread``: whether the gradients or the state are bad too, which is costly to find out.
        """
        self._step, self._losses = step, self._losses + 1
        if math.isfinite(loss):
            if self._skips:
                self._restored = -1
            return
        self._odd_step, self._bad_losses = step, self._bad_losses + 1
        never_finite = self._losses == self._bad_losses >= _FIRST_LOSSES
        since = step - self._restored
        if self.suspects(step) and (never_finite or has_spread()):
            raise SuspectError(
                f"the loss is {loss} at step {own_step(step)}, {since} step{'s' * (since > 1)} "
                f"after step {own_step(self._restored)} was restored: that state is suspect",
                step,
            )


def has_bad_values(state: Sequence[StateTensor], parameters: Iterable[torch.Tensor]) -> bool:
    """Whether the state has a NaN, or a gradient is not finite; waits for the GPU.

    An infinity in the state may be a mask.
    """
    if Worst.NAN in FiniteCheck(state).baseline.values():
        return True
    gradients = (local_part(one.grad) for one in parameters if one.grad is not None)
    dense = (one for one in gradients if one.layout is torch.strided and one.element_size() > 1)
    return not all(one.isfinite().all() for one in dense)
