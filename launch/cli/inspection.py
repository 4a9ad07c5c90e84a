"""``ftrain checkpoints list | show | verify``."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ftrain.checkpoint.catalogue import SavedTensor, catalogue
from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.non_finite_scan import NonFinite, names_text
from ftrain.checkpoint.protocol.marks import Mark, MarkKind
from ftrain.checkpoint.storage.versions import Survey, VersionStore, all_readable, find_version
from ftrain.comms.errors import CorruptionError, ObjectStoreError, UsageError
from ftrain.launch.common.checkpoints.checkpoint_location import (
    copies_of,
    open_place,
    place_text,
    survey_job,
)
from ftrain.launch.common.checkpoints.saved_runs import read_runs, records_in
from ftrain.launch.common.output.formatting import (
    age_text,
    count_text,
    print_table,
    progress_bar,
    size_text,
)
from ftrain.runtime.extensions.experiment.records import Record

_COLUMNS = ("step", "age", "location", "ranks", "size", "complete", "verified", "")
_OPTIMIZER = "optim"  # how the names of optimizer state begin
_LOCATIONS = {"L3": "disk", "L4": "object store"}


@dataclass(slots=True)
class _Row:
    """A checkpoint with a readable manifest."""

    store: VersionStore
    version: PublishedVersion
    counts: bool = True  # as part of the run's history; of a damaged one it is not asked
    damage: str = ""  # a file that is missing or has another size
    pinned: bool = False
    best: bool = False  # it is kept as a trainer's best step
    trainer: Record | None = None  # if the program has several
    found: list[str] | None = None  # damage that was found in reading all of it; None: not read
    mark: Mark | None = None
    values: NonFinite = field(default_factory=NonFinite)
    non_finite: tuple[str, ...] = ()  # tensors with such values, without masks

    def told(self, now_s: float) -> dict[str, Any]:
        """The row as a JSON object."""
        manifest = self.version.manifest
        return {
            "step": manifest.step,
            "fence": manifest.fence,
            "epoch": manifest.epoch,
            "run_id": manifest.run_id,
            "written_s": manifest.written_s,
            "age_s": now_s - manifest.written_s,
            "level": self.store.level,
            "world_size": manifest.world_size,
            "bytes": self.version.nbytes,
            "complete": not (self.damage or self.version.lost_stages),
            "lost_stages": [lost.stage for lost in self.version.lost_stages],
            "verified": None if self.found is None else not self.found,
            "damage": self.found or [],
            "counts": self.counts,
            "pinned": self.pinned,
            "best": self.best,
            "trainer": self.trainer and self.trainer.number,
            "mark": self.mark and {"kind": self.mark.kind, "reason": self.mark.reason},
            "non_finite": list(self.non_finite),
            "manifest": f"{_folder(self.store, self.version)}.json",
        }

    def cells(self, now_s: float) -> tuple[str, ...]:
        """The row as table cells."""
        remarks = [self.trainer.at(self.version.step)] if self.trainer else []
        remarks += ["pinned"] * self.pinned + ["best"] * self.best
        if self.version.lost_stages:
            remarks.append(self.version.incompleteness)
        if (since := self.version.overflows_since) is not None:
            offset = self.trainer.offset if self.trainer else 0
            remarks.append(f"updates skipped since step {since - offset}")
        if not self.counts:
            remarks.append(str(self.mark or "not of the run's history"))
        verified = "" if self.found is None else ("no" if self.found else "yes")
        return (
            str(self.version.step),
            age_text(now_s - self.version.manifest.written_s),
            _LOCATIONS[self.store.level],
            str(self.version.world_size),
            size_text(self.version.nbytes),
            "no" if self.damage or self.version.lost_stages else "yes",
            verified,
            ", ".join(remarks),
        )


def list_versions(place: str, *, remote: bool, verify: bool, as_json: bool) -> int:
    """Print the checkpoints; returns 1 if something is damaged, else 0.

    ``remote`` adds the copies in ``checkpoint.remote``, and gives 1 if they can't be listed. Raises
    as :func:`open_place` and :class:`VersionStore`, and if the run has no copies.
    """
    copies = copies_of(place)
    if remote and not copies:
        raise UsageError(f"no copies are known of: {place_text(place)} has no checkpoint.remote")
    with ExitStack() as stack:
        store = stack.enter_context(open_place(place, patient=verify))
        rows, problems = _rows(store)
        places = [store.name]
        if remote:
            copied = stack.enter_context(open_place(copies, patient=verify))
            places.append(copied.name)
            try:
                more, wrong = _rows(copied)
            except ObjectStoreError as error:
                more, wrong = [], [str(error)]
            rows += more
            problems += wrong
            rows.sort(key=lambda row: row.version.key, reverse=True)
        if verify:
            problems += _verify(rows)
        _print_list(rows, problems, places, "" if remote else copies, as_json=as_json)
    return 1 if problems else 0


def _print_list(
    rows: list[_Row], problems: list[str], places: list[str], copies: str, *, as_json: bool
) -> None:
    """``copies``: URI of what is not among the rows."""
    now_s = time.time()
    if as_json:
        told = [row.told(now_s) for row in rows]
        print(json.dumps({"places": places, "versions": told, "problems": problems}, indent=2))
        return
    if rows:
        print_table([_COLUMNS, *(row.cells(now_s) for row in rows)])
    held = {row.store.name for row in rows}
    empty = [place for place in places if place not in held]
    if empty and not (rows and problems):  # else it is told why nothing is seen there
        print(f"no checkpoint in {' or '.join(empty)}")
    if copies:
        print(f"copies are in {place_text(copies)}: list them too with --remote")
    for problem in problems:
        print(problem)


def verify_versions(place: str, step: int | None, *, as_json: bool) -> int:
    """Read every byte of one checkpoint, or all; prints each damage and returns 1 if any, else 0.

    Raises as :func:`open_place` and :class:`VersionStore`, and if there is no checkpoint.
    """
    with open_place(place) as store:
        rows, problems = _rows(store)
        if step is not None:
            rows = [row for row in rows if row.version.step == step]
            problems = [row.damage for row in rows if row.damage]
        unlisted = len(problems) > sum(bool(row.damage) for row in rows)
        if not rows:
            store.find(step)  # says what there is
        began_s = time.monotonic()
        problems += _verify(rows)
        took_s = time.monotonic() - began_s
    if as_json:
        told = [row.told(time.time()) for row in rows]
        print(json.dumps({"versions": told, "damage": problems, "seconds": took_s}, indent=2))
        return 1 if problems else 0
    for problem in problems:
        print(problem)
    total = sum(row.version.nbytes for row in rows if row.found is not None)
    for row in (row for row in rows if row.mark):
        print(f"step {row.version.step} is {row.mark}")
    unsound = [row for row in rows if row.mark and row.mark.kind is MarkKind.UNSOUND]
    good = sum(row.found == [] and row not in unsound for row in rows)
    rate = f", {size_text(int(total / took_s))}/s" if took_s > 0.1 else ""
    what = "checkpoints" if not unlisted else "checkpoints whose manifests can be read"
    print(
        f"{good} of {len(rows)} {what} {'are' if len(rows) != 1 else 'is'} intact: "
        f"{size_text(total)} read in {took_s:.1f} s{rate}"
    )
    return 1 if problems else 0


def _verify(rows: list[_Row]) -> list[str]:
    """Verify the checkpoints that have their files, and return the error messages.  A checkpoint
    that was deleted meanwhile is removed from ``rows``."""
    whole = [row for row in rows if not row.damage]
    problems: list[str] = []
    gone: list[_Row] = []
    with progress_bar("verifying", sum(row.version.nbytes for row in whole)) as progress:
        for row in whole:
            row.found = damage_of(row.store, row.version, progress, row.values)
            if row.found and not _is_there(row):
                gone.append(row)  # the run swept it meanwhile
            else:
                problems += row.found
    rows[:] = [row for row in rows if row not in gone]
    for row in rows:
        if row.found is not None and (names := _non_finite(row, rows)):
            row.non_finite = tuple(sorted(names))
            row.found.append(
                f"step {row.version.step} in {row.store.name} has NaN or infinity in "
                f"{names_text(names)}: resume from an earlier one with ftrain checkpoints rollback"
            )
            problems.append(row.found[-1])
    return problems


def _non_finite(row: _Row, rows: Iterable[_Row]) -> set[str]:
    """Tensors with a NaN, or with an infinity that is no mask: masks are not optimizer state, and
    are in every earlier checkpoint too."""
    names = row.values.nan | {n for n in row.values.infinite if n.startswith(_OPTIMIZER)}
    for earlier in (other for other in rows if other.version.step < row.version.step):
        names |= row.values.new_since(earlier.values)
    return names


def _is_there(row: _Row) -> bool:
    """Whether the version is still published."""
    survey = row.store.survey()
    known = [*survey.versions, *survey.incomplete, *survey.hidden]
    known += [one.version for one in survey.damaged] + [one.version for one in survey.marked]
    return any(version.key == row.version.key for version in known)


def damage_of(
    store: VersionStore,
    version: PublishedVersion,
    progress: Callable[[int], None],
    values: NonFinite | None = None,
) -> list[str]:
    """One message for everything in a version's files that is not as it was written.

    The non-finite tensors are added to ``values``.
    """
    values = values or NonFinite()
    found: list[str] = []
    with store.opened(version) as files:
        readers = [file for file in files if isinstance(file, SegmentReader)]
        found += [str(file) for file in files if isinstance(file, CorruptionError)]
        for reader in readers:
            found += map(str, reader.damage(progress, partial(values.add_chunk, reader)))
        if len(readers) == len(files):
            found += _lacking(f"{_folder(store, version)}.json", readers)
    return found


def show_version(place: str, step: int | None, *, as_json: bool) -> int:
    """Print what is in a checkpoint; returns 0.

    Raises as :func:`open_place` and :class:`VersionStore`, and if there is no checkpoint;
    CorruptionError if a file's footer is damaged.
    """
    with ExitStack() as stack:
        store = stack.enter_context(open_place(place))
        survey = survey_job(store)
        version = find_version(survey, store.name, step)
        passed = [*survey.problems, *map(str, survey.passed_over)] if step is None else []
        mark = next((one.mark for one in survey.marked if one.version.key == version.key), None)
        readers = all_readable(stack.enter_context(store.opened(version)))
        tensors = catalogue(readers)
        runs = read_runs(store, survey)
        trainer = runs.holder(version) if runs.has_several else None
        if runs.has_several and mark is not None:  # later steps have taken its number
            trainer = next(reversed(records_in(readers[0])), None)
        told = _told(store, survey, version, mark, readers, tensors) | {"not_used": list(passed)}
        told["trainer"] = trainer and trainer.number
    if as_json:
        print(json.dumps(told, indent=2))
        return 0
    manifest = version.manifest
    written = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(manifest.written_s))
    later = f", published in generation {manifest.fence}" * (manifest.fence != manifest.epoch)
    print(
        f"step {manifest.step} of run {manifest.run_id}, written {written} by "
        f"{count_text(manifest.world_size, 'rank')} in generation {manifest.epoch}{later}"
    )
    print(f"{size_text(version.nbytes)} in {_folder(store, version)}")
    if trainer is not None:
        print(trainer.at(manifest.step))
    if mark is not None:
        print(mark)
    for key, value in manifest.extra.items():
        print(f"{key}: {value}")
    print()
    print_table([("file", "size", "tensors", "non-sharded", "footer"), *_file_cells(readers)])
    print()
    rows = [
        (t.label, t.dtype, str(list(t.shape)), size_text(t.nbytes), layout_text(t)) for t in tensors
    ]
    print_table([("tensor", "type", "shape", "size", "saved as"), *rows])
    for problem in passed:
        print(f"not used: {problem}")
    return 0


def layout_text(tensor: SavedTensor) -> str:
    """How the ranks had a tensor, as text."""
    boxes = tensor.boxes
    if tensor.owner:
        return f"ranks {tensor.owner}'s own"
    if len(boxes) < 2:
        files = len({(s.share, s.start) for s in tensor.segments if s.nbytes})
        return "whole" if files < 2 else f"whole, in {files} pieces"
    cut = [d for d in range(len(tensor.shape)) if len({box.origin[d] for box in boxes}) > 1]
    dims = ", ".join(str(d) for d in cut)
    return f"{len(boxes)} shards along dimension {dims}"


def _rows(store: VersionStore) -> tuple[list[_Row], list[str]]:
    """Every version whose manifest can be read, newest first, and a message for each damage."""
    survey = survey_job(store)
    pinned = store.pinned()
    bests = survey.bests(pinned)
    runs = read_runs(store, survey)
    rows = [_Row(store, version) for version in (*survey.versions, *survey.incomplete)]
    rows += [_Row(store, version, counts=False) for version in survey.hidden]
    rows += [_Row(store, one.version, counts=False, mark=one.mark) for one in survey.marked]
    rows += [_Row(store, one.version, damage=one.damage) for one in survey.damaged]
    for row in rows:
        row.pinned = row.version.key in pinned
        row.best = row.version.key in bests
        row.trainer = runs.holder(row.version) if row.counts and runs.has_several else None
    rows.sort(key=lambda row: row.version.key, reverse=True)
    return rows, [*survey.defects, *filter(None, [runs.problem])]


def _folder(store: VersionStore, version: PublishedVersion) -> str:
    """The folder with a checkpoint's files; the manifest lies beside it."""
    return f"{store.name}/{version.fence}/{version.step}"


def _lacking(manifest: str, readers: Iterable[SegmentReader]) -> Iterator[str]:
    try:
        for tensor in catalogue(readers):
            if tensor.missing_bytes:
                gap = f"{tensor.missing_bytes} bytes of {tensor.label}"
                yield f"{manifest}: {gap} are in no file"
    except CorruptionError as error:
        yield str(error)


def _file_cells(readers: Sequence[SegmentReader]) -> Iterator[tuple[str, ...]]:
    for rank, reader in enumerate(readers):
        names = {segment.name for segment in reader.segments}
        small = size_text(reader.footer.small_bytes)
        yield f"rank{rank}", size_text(reader.nbytes), str(len(names)), small, reader.digest


def _told(
    store: VersionStore,
    survey: Survey[PublishedVersion],
    version: PublishedVersion,
    mark: Mark | None,
    readers: Sequence[SegmentReader],
    tensors: Sequence[SavedTensor],
) -> dict[str, Any]:
    """What :func:`show_version` shows, for programs."""
    pinned = store.pinned()
    row = _Row(store, version, not mark, pinned=version.key in pinned, mark=mark)
    row.best = version.key in survey.bests(pinned)
    files = [
        {
            "rank": reader.identity.rank,
            "bytes": reader.nbytes,
            "data_bytes": reader.footer.data_bytes,
            "small_bytes": reader.footer.small_bytes,
            "footer": reader.digest,
            "codecs": dict(Counter(chunk.codec for chunk in reader.footer.chunks)),
        }
        for reader in readers
    ]
    return {
        **row.told(time.time()),
        "topology": version.manifest.topology,
        "extra": version.manifest.extra,
        "files": files,
        "tensors": [
            {
                "name": t.label,
                "dtype": t.dtype,
                "shape": list(t.shape),
                "bytes": t.nbytes,
                "owner": t.owner,
                "boxes": [[list(box.origin), list(box.shape)] for box in t.boxes],
            }
            for t in tensors
        ],
    }
