"""``ftrain status URI``: the state of a run, from its object store alone.  It only reads."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass
from enum import StrEnum

from ftrain.checkpoint.remote.ownership import OWNER_NAME
from ftrain.checkpoint.remote.protocol.ownership import OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.comms.errors import RunDirectoryError
from ftrain.launch.common.checkpoints.checkpoint_location import (
    group_prefixes,
    open_place,
    place_text,
)
from ftrain.launch.common.checkpoints.kept_runs import KeptRuns, kept_runs
from ftrain.launch.common.checkpoints.saved_runs import SavedRuns, read_runs, step_text
from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.reporting.diagnosis import printable
from ftrain.launch.reporting.hosts import RunState
from ftrain.launch.reporting.trainers import TrainerStatus, trainer_lines, trainer_status, with_pins


class Ownership(StrEnum):
    """What the prefix shows of the job that has taken it last."""

    RUNNING = "running"
    ENDING = "ending"
    RELEASED = "released"
    SILENT = "silent"  # its lease has run out


_STATES = {
    Ownership.RUNNING: RunState.RUNNING,
    Ownership.ENDING: RunState.RUNNING,
    Ownership.RELEASED: RunState.NOT_RUNNING,
    Ownership.SILENT: RunState.UNKNOWN,
}
_OWNERS = {
    Ownership.RUNNING: "a job owns the prefix, and renewed its claim {age} ago",
    Ownership.ENDING: "a job that is saving for the last time renewed its claim {age} ago",
    Ownership.RELEASED: "the last job released the prefix {age} ago",
    Ownership.SILENT: "the last job has been silent for {age}, so a launch would take over",
}


@dataclass(frozen=True, slots=True)
class OwnerStatus:
    """The job that has taken the prefix last."""

    state: Ownership
    job: str
    age_s: float  # of its last sign of life, by this machine's clock

    def __str__(self) -> str:
        return f"{_OWNERS[self.state].format(age=age_text(self.age_s))}: {self.job}"


@dataclass(frozen=True, slots=True)
class BucketStatus:
    """Everything that ``ftrain status`` shows of one job's prefix."""

    place: str
    run_id: str  # "": there is no checkpoint
    state: RunState  # unknown for a silent job, which may only have lost the store
    running: bool
    owner: OwnerStatus | None  # None: no job has claimed it, as with early releases
    step: int  # of the newest checkpoint, as stored; -1: none
    age_s: float | None  # of that checkpoint
    finished: bool | None  # the newest run or trainer; None: not recorded
    trainers: tuple[TrainerStatus, ...]  # also a single one
    best_step: int | None  # the trainer's, as stored; None: the newest checkpoint names none
    has_best: bool  # whether that step has its checkpoint
    problems: tuple[str, ...]  # damage, and newer checkpoints that are not resumed
    kept: KeptRuns | None = None  # the earlier runs' checkpoints


def show_bucket_status(uri: str, *, as_json: bool) -> int:
    """Print the state of a prefix, or of each replica group's; returns 0 if a job owns one, else 1.

    Raises as :func:`open_place`, and RunDirectoryError if the prefix has no run.
    """
    groups: list[str] = []
    with open_place(uri, patient=False) as store:
        assert isinstance(store, RemoteStore)
        found = {"": _read(store)}
        if found[""] is None:
            groups = group_prefixes(store)
    base, mark, options = uri.partition("?")
    for group in groups:
        with open_place(f"{base.rstrip('/')}/{group}{mark}{options}", patient=False) as store:
            assert isinstance(store, RemoteStore)
            found[group] = _read(store)
    shown = {name: one for name, one in found.items() if one is not None}
    if not shown:
        raise RunDirectoryError(
            f"there is no run in {place_text(uri)}: name the launch's checkpoint.remote"
        )
    if as_json:
        objects = {name: asdict(status) for name, (status, _) in shown.items()}
        print(json.dumps(objects if groups else objects[""], indent=2))
    else:
        print(printable("\n".join(_text(*one, uri.rstrip("/")) for one in shown.values())))
    return 0 if any(status.running for status, _ in shown.values()) else 1


def _read(store: RemoteStore) -> tuple[BucketStatus, SavedRuns] | None:
    """None if no job has written there."""
    survey = store.survey()
    runs = read_runs(store, survey)
    pinned = store.pinned() & {version.key for version in survey.versions}
    owner = _owner(store)
    if not (survey.fence or owner or runs.records or runs.problem):
        return None
    state = _STATES[owner.state] if owner else RunState.UNKNOWN
    newest = next(iter(survey.versions), None)
    # A pin is uploaded later than the record that names it, and the user may have removed it.
    records = with_pins(runs.records, pinned)
    status = BucketStatus(
        place=store.name,
        run_id=newest.manifest.run_id if newest else "",
        state=state,
        running=state is RunState.RUNNING,
        owner=owner,
        step=newest.step if newest else -1,
        age_s=max(0.0, time.time() - newest.manifest.written_s) if newest else None,
        finished=runs.records[-1].ended if runs.records else None,
        trainers=tuple(map(trainer_status, records)),
        best_step=newest.best_step if newest else None,
        has_best=newest is not None and survey.best_of(newest) is not None,
        problems=(*survey.problems, *map(str, survey.passed_over), *filter(None, [runs.problem])),
        kept=kept_runs(survey, runs, pinned),
    )
    return status, runs


def _owner(store: RemoteStore) -> OwnerStatus | None:
    """A launch reads the store's clock by writing an object, which this command must not do."""
    record = store.ownership.read()
    found = store.place.get_tagged(OWNER_NAME)
    if record is None or found is None:
        return None
    age_s = max(0.0, time.time() - found.modified_s)
    is_silent = record.state is not OwnerState.RELEASED and not record.left_s(age_s)
    state = Ownership.SILENT if is_silent else Ownership(record.state)
    return OwnerStatus(state, record.holder.description, age_s)


def _text(status: BucketStatus, runs: SavedRuns, uri: str) -> str:
    state = "state unknown" if status.state is RunState.UNKNOWN else status.state
    lines = [f"{status.place}: {state}", str(status.owner or "no job has claimed the prefix")]
    if status.age_s is None:
        lines.append("no checkpoint can be used" if status.problems else "there is no checkpoint")
    else:
        newest = runs.versions[0]
        step = step_text(newest, runs.holder(newest))
        lines.append(f"newest checkpoint: {step}, {age_text(status.age_s)} old")
        if status.best_step is not None:
            kept = "in the bucket" if status.has_best else "not in the bucket"
            lines.append(f"best model: step {runs.own_best_step(newest)}, {kept}")
        if not runs.records:
            lines.append("whether the run has finished is not recorded")
    lines += trainer_lines(status.trainers)
    if status.kept is not None:
        # The place's name lacks the options and credentials that the user has typed.
        lines += status.kept.lines(status.place if status.place.startswith(uri) else "URI")
    return "\n".join((*lines, *status.problems))
