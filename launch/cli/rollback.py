"""``ftrain checkpoints rollback``: make the next launch resume from an earlier checkpoint."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.protocol.marks import MarkKind, Marks
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lock import hold, hold_versions
from ftrain.checkpoint.storage.versions import Survey, VersionStore
from ftrain.comms.errors import ObjectStoreError, RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.protocol.messages import Skip
from ftrain.launch.common.checkpoints.checkpoint_location import (
    copies_of,
    is_address,
    open_place,
    store_text,
    survey_job,
)
from ftrain.launch.common.checkpoints.copied_runs import check_change, remote_conflict
from ftrain.runtime.extensions.trackers.history import forget_logged_values

_RANGE = re.compile(r"([0-9]{1,18}):([0-9]{1,18})")
_STOP_FIRST = "stop the job and roll back then"


def rollback(
    place: str, step: int, ranges: Sequence[str], generation: int | None = None
) -> dict[str, Any]:
    """End the run's history at ``step``; returns what was done, with the lines in ``text``.

    ``generation`` chooses among checkpoints of that step: the one that published it.
    One file is replaced in each store, so a crash leaves the run as it was or rolled back.

    Raises:
        UsageError: there is not exactly one sound checkpoint of that step, or a range is wrong.
        RunDirectoryError: the job is running, the directory can't be written, or ``place`` is a
            copy of the run that it belongs to.
        ObjectStoreError: ``place`` is a store that can't be used.
    """
    skips = [_parse_skip(text, step) for text in ranges]
    with ExitStack() as stack:
        store = stack.enter_context(open_place(place))
        if isinstance(store, DurableStore):
            check_change(place, store.directory)
            _hold(stack, Path(place), store)
        stores, surveys, notes = [store], [survey_job(store)], []
        copies = copies_of(place)
        if copies and (conflict := remote_conflict(Path(place), copies)):
            notes.append(f"{conflict}; they are left as they are")
        elif copies:
            try:
                remote = stack.enter_context(open_place(copies))
                survey = remote.survey()
                if _same_run(surveys[0], survey):
                    stores, surveys = [store, remote], [*surveys, survey]
            except ObjectStoreError as error:
                notes.append(f"{error}; the next launch that reaches the store rolls it back too")
        target = _choose(surveys, step, generation, store.name, notes)
        before = Marks()
        for one in stores:
            before = before.merged(one.marks())
        fences = {number: fence for one in stores for number, fence in one.fences().items()}
        history = [version.version for survey in surveys for version in survey.versions]
        number = max(survey.fence for survey in surveys) + 1
        marks = before.rolled_back(number, target.version, fences.values(), history, skips)
        if target not in _candidates(surveys[0]):
            source = stores[-1]
            assert isinstance(source, RemoteStore)
            assert isinstance(store, DurableStore)
            fetch(source, source.stated(*target.key), store)
            notes.append(f"step {step} was downloaded from {source.name}")
        store.add_marks(marks)
        forget_logged_values(Path(place))
        failures = _copy_marks(marks, stores[1:])
        places = [store_text(one) for one in ([store] if failures else stores)]
    assert marks.rollback is not None
    aside = sorted({version.step for version in history if not marks.rollback.shows(version)})
    newest = max((version.key for one in surveys for version in one.versions), default=target.key)
    dropped = [one for one in before.skips_from(step) if replace(one, runs_body=True) not in skips]
    return {
        "places": places,
        "step": step,
        "set_aside": aside,
        "skips": [[skip.step, skip.step + skip.count] for skip in skips],
        "text": [
            f"rolled back the checkpoints in {' and '.join(places)}",
            *_describe(place, step, aside, newest, skips, dropped),
            *notes,
            *failures,
        ],
    }


def _parse_skip(text: str, step: int) -> Skip:
    found = _RANGE.fullmatch(text)
    if found is None or int(found[1]) >= int(found[2]):
        raise UsageError(
            f"--skip {text} is no range of steps: give A:B with A below B, as in Python "
            "(15:18 leaves out steps 15, 16 and 17)"
        )
    first, end = int(found[1]), int(found[2])
    if first < step:
        raise UsageError(
            f"--skip {text} begins before step {step}, whose checkpoint has already trained on "
            f"step {first}: roll back to step {first} or earlier, or begin the range at {step}"
        )
    return Skip(first, end - first, runs_body=True)


def _hold(stack: ExitStack, run: Path, store: DurableStore) -> None:
    """Keep launches out meanwhile; raises ``RunDirectoryError`` if one is running."""
    if run != store.directory and strict_path.is_file(run / "lock"):
        stack.callback(os.close, hold(run / "lock", f"the run directory {run}", _STOP_FIRST))
    if (fd := hold_versions(store.directory, _STOP_FIRST)) < 0:
        raise RunDirectoryError(f"{store.name} can't be written to, so nothing was rolled back")
    stack.callback(os.close, fd)


def _candidates(survey: Survey[PublishedVersion]) -> list[PublishedVersion]:
    aside = [one.version for one in survey.marked if one.mark.kind is MarkKind.SET_ASIDE]
    return [*survey.versions, *aside]


def _same_run(here: Survey[PublishedVersion], there: Survey[PublishedVersion]) -> bool:
    ours, theirs = ({v.manifest.run_id for v in _candidates(one)} for one in (here, there))
    return not (ours and theirs) or bool(ours & theirs)


def _choose(
    surveys: Sequence[Survey[PublishedVersion]],
    step: int,
    generation: int | None,
    name: str,
    notes: Sequence[str],
) -> PublishedVersion:
    """The checkpoint of ``step``: a local one before its copy."""
    marked = [one for survey in surveys for one in survey.marked]
    unsound = {one.version.key: one for one in marked if one.mark.kind is MarkKind.UNSOUND}
    usable = [v for survey in surveys for v in _candidates(survey) if v.key not in unsound]
    if found := [version for version in usable if version.step == step]:
        chosen = [version for version in found if generation in (None, version.fence)]
        if len({version.version for version in chosen}) == 1:
            return chosen[0]
        numbers = " or ".join(map(str, sorted({version.fence for version in found})))
        raise UsageError(
            f"{name} has step {step} of generation {numbers}: choose one with --generation; "
            "`ftrain checkpoints list` shows which are set aside"
        )
    why = [str(one) for one in unsound.values() if one.version.step == step]
    why += [one.damage for s in surveys for one in s.damaged if one.version.step == step]
    because = f" ({why[0]})" if why else "".join(f" ({note.split(';')[0]})" for note in notes)
    steps = ", ".join(map(str, sorted({version.step for version in usable}))) or "none"
    raise UsageError(
        f"there is no usable checkpoint of step {step} in {name}{because}: it has steps {steps}"
    )


def _copy_marks(marks: Marks, stores: Sequence[VersionStore]) -> list[str]:
    try:
        for store in stores:
            store.add_marks(marks)
    except ObjectStoreError as error:
        return [f"{error}; the next launch that reaches the store rolls it back too"]
    return []


def _describe(
    place: str,
    step: int,
    aside: Sequence[int],
    undo: VersionKey,
    skips: Sequence[Skip],
    dropped: Sequence[Skip],
) -> list[str]:
    lines = [f"the next launch resumes at step {step}"]
    if aside:
        run = "URI" if is_address(place) else place
        lines.append(
            f"set aside, not deleted: steps {', '.join(map(str, aside))}; to undo this: "
            f"ftrain checkpoints rollback {run} --step {undo[1]} --generation {undo[0]}"
        )
    lines += [f"ftrain launch leaves out {_batches(skip)}, counted from 0" for skip in skips]
    lines += [f"no longer left out: {_batches(skip)}" for skip in dropped]
    return lines


def _batches(skip: Skip) -> str:
    last = skip.step + skip.count - 1
    if skip.count == 1:
        return f"the batch of step {last}"
    return f"the {skip.count} batches of steps {skip.step} to {last}"
