"""What ``ftrain checkpoints export`` says about the run that it has written, and the other runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import UsageError
from ftrain.launch.common.checkpoints.saved_runs import SavedRuns, step_text
from ftrain.runtime.extensions.experiment.records import Record

_OTHERS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class ExportedRun:
    """The run or trainer whose state a checkpoint holds."""

    runs: SavedRuns
    version: PublishedVersion
    record: Record | None  # as it was at that step; None: neither checkpoint nor place has one

    @classmethod
    def of(cls, runs: SavedRuns, version: PublishedVersion, own: Sequence[Record]) -> ExportedRun:
        """``own`` are the checkpoint's records, which also hold if it was set aside."""
        return cls(runs, version, own[-1] if own else runs.holder(version))

    @property
    def step_text(self) -> str:
        """The run and its own step."""
        return step_text(self.version, self.record)

    def notes(self, *, wants_end: bool = True) -> list[str]:
        """Lines for a user who may expect the final weights of the only run."""
        lines = [self.runs.problem] if self.runs.problem else []
        others = self._others()
        if len(others) > _OTHERS_SHOWN:
            count = len(others) - _OTHERS_SHOWN
            lines.append(f"also there: {count} earlier, which `ftrain checkpoints list` shows")
        lines += map(self._other_text, others[-_OTHERS_SHOWN:])
        if (now := self._now()) is None:
            return lines
        lines += (f"in {now.name}, {clause}" for clause in self._history())
        if not now.ended:
            lines.append(f"{now.name} is {_state_text(now)}")
        elif wants_end and now.last_step > self.version.step:
            lines.append(f"{now.name} has finished later, at step {now.last_step - now.offset}")
        return lines

    def as_json(self) -> dict[str, Any]:
        """The fields for ``--json``."""
        now = self._now()
        others = [(one, self.runs.checkpoint_of(one.number)) for one in self._others()]
        return {
            "run_id": self.version.manifest.run_id,
            "trainer": self.record.number if self.record else None,
            "step_offset": self.record.offset if self.record else 0,
            "finished": now.ended if now else None,
            "changes": self._history(),
            "others": [
                {"trainer": one.number, "finished": one.ended, "step": kept.step if kept else None}
                for one, kept in others
            ],
        }

    def _history(self) -> list[str]:
        """The changes that the exported state has gone through."""
        return self.record.up_to(self.version.step).history() if self.record else []

    def _now(self) -> Record | None:
        """The run as it is by now.  A checkpoint outside the history has only its own word."""
        if self.record is None or all(one.key != self.version.key for one in self.runs.versions):
            return self.record
        return self.runs.latest.get(self.record.number, self.record)

    def _others(self) -> list[Record]:
        number = self.record.number if self.record else None
        return [one for one in self.runs.latest.values() if one.number != number]

    def _other_text(self, record: Record) -> str:
        text = f"also there: {record.name}, {_state_text(record)}"
        if (kept := self.runs.checkpoint_of(record.number)) is None:
            return f"{text}; it has no checkpoint"
        offset = (self.runs.holder(kept) or record).offset
        return f"{text}; --step {kept.step} exports its step {kept.step - offset}"


def require_best(
    survey: Survey[PublishedVersion], runs: SavedRuns, version: PublishedVersion
) -> PublishedVersion:
    """The checkpoint of the best step up to ``version``; raises UsageError if there is none."""
    if (best := survey.best_of(version)) is not None:
        return best
    holder = runs.holder(version)
    if version.best_step is None:
        raise UsageError(
            f"{step_text(version, holder)} names no best step: a job keeps one if it has "
            "checkpoint.remote, and a trainer that has saved a best checkpoint. Leave out --best"
        )
    raise UsageError(f"{_lost_text(runs, version)}: leave out --best to export the last step")


def best_note(
    survey: Survey[PublishedVersion], runs: SavedRuns, version: PublishedVersion, *, exported: bool
) -> list[str]:
    """A line on the best step up to ``version``, if it has one."""
    holder = runs.holder(version)
    if version.best_step is None:
        return []
    if (best := survey.best_of(version)) is None:
        return [_lost_text(runs, version)]
    if exported or best.key == version.key:
        return [f"this is the trainer's best step up to {step_text(version, holder)}"]
    return [f"the trainer's best model is {step_text(best, runs.holder(best))}: --best exports it"]


def _lost_text(runs: SavedRuns, version: PublishedVersion) -> str:
    step = runs.own_best_step(version)
    return f"the trainer's best model was that of step {step}, which has no checkpoint here"


def _state_text(record: Record) -> str:
    if record.ended:
        return "finished"
    if record.returned and not record.identity.trainer:  # early stopping, or a limit on its time
        return "unfinished, unless its script has left the loop for good"
    return "unfinished"
