"""The trainers that this process has run so far, and the one that it is about to run."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ftrain.comms.monitoring.rank_tables import RECORDER_WORDS
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import VersionId
from ftrain.runtime.extensions.experiment.records import OwnCheckpoint, Record
from ftrain.runtime.step.generation import Generation

# The watchdog must take the next trainer for a process that is starting, and may compile.
_OF_ONE_TRAINER = (
    *(Word.GIL_BEAT, Word.STEPS_DONE, Word.STEP_MEDIAN_NS, Word.TRAINER_PAUSED),
    *RECORDER_WORDS,
)


@dataclass(slots=True)
class TrainerCall:
    """One call of a training method or function.  Its adapter adds what it knows."""

    name: str = ""
    loop: dict[str, str] = field(default_factory=dict)
    output: str = ""
    other_outputs: dict[str, str] = field(default_factory=dict)  # of a Session
    packages: set[str] = field(default_factory=set)  # that define the trainer's classes
    limits: list[float | None] | None = None  # as the user has given them; None: total_steps
    limit_names: tuple[str, ...] = ()  # the user's names for those, in the same order
    settings: dict[str, Any] = field(default_factory=dict)  # its arguments or ``hparams``
    # A description of the settings that are known before the trainer is set up, as of its load.
    configuration: dict[str, str] = field(default_factory=dict)
    overrides: bool = False  # the user asks to continue with changed hyperparameters
    folder: Callable[[], str] = str  # where it has put its checkpoints, once it has trained
    rewrites_output: bool = False  # so a finished run need not have its files any more
    epoch_steps: int = 0  # if its limit is a number of epochs, and their length is known
    seed: str = ""
    torch_seed: str = ""  # of this rank's generator, if the trainer names no seed
    batch: str = ""
    datasets: list[Any] | None = None  # None: those of the Session's data
    expects_state: bool | None = None  # what the adapter was told before it set the trainer up
    skips_checkpoint: bool = True  # if so, it has left out one of the framework's
    from_checkpoint: bool = False  # the weights are those of such a checkpoint
    load_folder: str = ""  # from which it is told to resume, if it does not save there
    own_checkpoint: OwnCheckpoint | None = None  # that it would resume from; None: not known


@dataclass(slots=True)
class History:
    """The trainers of one checkpoint directory."""

    records: list[Record] = field(default_factory=list)  # only rank 0 has all
    used: set[int] = field(default_factory=set)  # the numbers of this process's trainers
    count: int = 0  # of this process's trainers
    has_trained: bool = False  # so that the restore plan is outdated
    trained: set[int] = field(default_factory=set)  # the numbers of those that had steps left
    step: int = 0  # the run's newest
    token: str = ""  # of this process's newest trainer
    snapshot: VersionId | None = None  # the newest, if all nodes hold it and can write it


class Program:
    """The state that outlives a trainer's Session."""

    def __init__(self) -> None:
        self.call: TrainerCall | None = None  # while its Session is being created
        self.trainers_only = True  # the script has created no Session itself
        self.generation: Generation | None = None  # of the newest trainer
        self.succeeded = False  # the script has ended with exit code 0, and not for a stop
        self._at_end: list[Callable[[], None]] = []
        self._histories: dict[str, History] = {}

    def history(self, directory: str) -> History:
        """The history of ``directory``.  Under plain python, each trainer may have its own."""
        return self._histories.setdefault(directory, History())

    def begin(self, *, is_trainer: bool) -> None:
        """A Session follows: end the previous one's heartbeat and its snapshots' connection."""
        self.trainers_only &= is_trainer
        generation, self.generation = self.generation, None
        if generation is not None:
            generation.report_waiting(generation.page[Word.STEP])  # a stop needs no further step
            generation.close(_OF_ONE_TRAINER)

    def at_end(self, call: Callable[[], None]) -> None:
        """Have ``call`` called when the script has ended, in any way."""
        if not self._at_end:
            atexit.register(self._end)
        self._at_end.append(call)

    def _end(self) -> None:
        atexit.unregister(self._end)
        calls, self._at_end = self._at_end, []
        for call in calls:
            call()

    def forget(self) -> None:
        """The script is about to run again in this process, as if for the first time."""
        self._end()
        self.generation, self.trainers_only = None, True
        self._histories.clear()


PROGRAM = Program()
