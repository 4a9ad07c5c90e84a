"""Records whether a run's start code has ever written to the weights.

*Start code* runs before an epoch's first step, or is one of a trainer's start hooks.  A resumed
process runs it again, and ``step/rewind.py`` undoes that.  But a write by start code that has never
written before is new to the run, and ``--continue`` keeps it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.values.samples import Sample

STATE_KEY = "start_code_leaves_weights"


class StartCode:
    """Compares the parameters before and after start code, without waiting for a GPU.

    Version counters miss writes through ``.data``, so a sample of each parameter is compared too.

    Attributes:
        is_watched: there is a record, so a snapshot has to ask :meth:`leaves_weights`.
        is_running: :meth:`end` has to be called before the next step.
    """

    def __init__(self, training: TrainingState) -> None:
        self._training = training
        self.is_watched = False
        self.is_running = False
        self._has_written = False
        self._before: tuple[list[int], Sample] | None = None
        self._uncompared: list[tuple[Sample, Sample]] = []

    def begin(self) -> None:
        """Start code is about to run for the first time at this point of the run."""
        if not (self._has_written or self.is_running):
            self._compare()
            self.is_watched = self.is_running = True
            self._before = self._read()

    def end(self) -> None:
        """The start code has run."""
        before, self._before, self.is_running = self._before, None, False
        if before is not None:
            versions, sample = self._read()
            self._has_written |= versions != before[0]
            self._uncompared.append((before[1], sample))

    def wrote(self) -> None:
        """A write of start code stays in the weights."""
        self._has_written = True

    def leaves_weights(self) -> bool:
        """Whether start code is known not to have written to the weights so far."""
        if self._uncompared:
            self._compare()
        return self.is_watched and not (self._has_written or self._uncompared or self.is_running)

    def load(self, small: Mapping[str, Any]) -> None:
        """Take the record of a saved run.  One without it may have written."""
        self.is_watched = bool(small.get(STATE_KEY))
        self._has_written = not self.is_watched
        self._before, self._uncompared, self.is_running = None, [], False

    def _read(self) -> tuple[list[int], Sample]:
        parameters = self._training.named_parameters().values()
        return [one._version for one in parameters if not one.is_inference()], Sample(parameters)

    def _compare(self) -> None:
        while self._uncompared and all(one.ready for one in self._uncompared[0]):
            before, after = self._uncompared.pop(0)
            self._has_written |= before.of() != after.of()
