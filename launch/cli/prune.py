"""``ftrain checkpoints prune``: delete checkpoints by the retention rules that a run uses."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass

from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Survey, VersionStore, find_version
from ftrain.comms.errors import UsageError
from ftrain.launch.common.checkpoints.checkpoint_location import open_place, store_text, survey_job
from ftrain.launch.common.checkpoints.copied_runs import check_change
from ftrain.launch.common.checkpoints.kept_runs import checkpoints_of, pins_of
from ftrain.launch.common.checkpoints.saved_runs import SavedRuns, read_runs
from ftrain.launch.common.output.formatting import size_text


@dataclass(frozen=True, slots=True)
class PruneRequest:
    """What the user asked for."""

    keep_last: int | None
    keep_every: int
    dry_run: bool
    pin: tuple[int, ...]
    unpin: tuple[int, ...]
    marked: bool = False  # also delete those that are unsound or set aside
    runs: frozenset[int] = frozenset()  # also delete those of these earlier runs or trainers


def prune(place: str, request: PruneRequest, *, as_json: bool) -> int:
    """Pin and unpin, then delete what is not to be kept; returns 0.

    Only published versions are touched, so a run may go on meanwhile; the newest version stays.

    Raises:
        UsageError: there is nothing to do, or a step or a run is unknown.
        RunDirectoryError: something can't be deleted, there is no version, or ``place`` is a copy
            of the run that they belong to.
        ObjectStoreError: the store can't be used.
    """
    has_target = request.pin or request.unpin or request.marked or request.runs
    if request.keep_last is None and not has_target:
        raise UsageError("say how many checkpoints to keep: --keep-last 3 (try it with --dry-run)")
    if request.keep_last is None and request.keep_every:
        raise UsageError("--keep-every is what to keep besides --keep-last: give that as well")
    with open_place(place) as store:
        if isinstance(store, DurableStore) and not request.dry_run:
            check_change(place, store.directory)
        return _prune(store, request, as_json=as_json)


def _prune(store: VersionStore, request: PruneRequest, *, as_json: bool) -> int:
    survey = survey_job(store)
    pinned = set(store.pinned())
    pins = [(find_version(survey, store.name, step).key, True) for step in request.pin]
    pins += [(key, False) for step in request.unpin for key in _pinned_at(step, pinned, store.name)]
    runs = _earlier_runs(store, survey, request.runs)
    # The user's own --pin and --unpin come last, and so decide.
    of_runs = [(key, False) for key in pins_of(runs, request.runs) & pinned]
    for key, wanted in (*of_runs, *pins):
        (pinned.add if wanted else pinned.discard)(key)
        if not request.dry_run:
            store.pin(key, pinned=wanted)
    doomed = _to_delete(survey, request, frozenset(pinned))
    doomed += [
        one for one in checkpoints_of(survey, runs, request.runs, pinned) if one not in doomed
    ]
    if doomed and not request.dry_run:
        store.remove(doomed)
    kept = [version.step for version in survey.versions if version not in doomed]
    where = store_text(store)
    if as_json:
        told = {
            "places": [where],
            "dry_run": request.dry_run,
            "removed": [{"step": v.step, "fence": v.fence, "bytes": v.nbytes} for v in doomed],
            "kept": kept,
            "pinned": sorted(step for _, step in pinned),
        }
        print(json.dumps(told, indent=2))
        return 0
    would = "would be deleted" if request.dry_run else "deleted"
    print(f"checkpoints in {where}:")
    for version in doomed:
        whose = _whose(runs, version)
        print(f"step {version.step} {would}: {size_text(version.nbytes)}{whose}")
    if request.keep_last is not None or request.marked or request.runs:
        total = size_text(sum(version.nbytes for version in doomed))
        count = f"{len(doomed)} checkpoint{'s' if len(doomed) != 1 else ''}"
        print(f"{count} of {total} {would}; kept: {', '.join(map(str, kept)) or 'none'}")
    is_ = "would be" if request.dry_run else "is"
    for (_, step), wanted in pins:
        print(f"step {step} {is_} {'pinned' if wanted else 'no longer pinned'}")
    return 0


def _earlier_runs(
    store: VersionStore, survey: Survey[PublishedVersion], numbers: Collection[int]
) -> SavedRuns:
    """The store's runs, if ``numbers`` names any; raises UsageError unless all are earlier ones."""
    if not numbers:
        return SavedRuns((), survey.versions)
    runs = read_runs(store, survey)
    earlier = runs.latest.keys() - {one.number for one in runs.records[-1:]}
    if others := set(numbers) - earlier:
        what = "is the newest" if min(others) in runs.latest else "is not"
        raise UsageError(
            f"run {min(others)} {what} in {store.name}: --runs takes the earlier runs that "
            "`ftrain status` lists"
        )
    return runs


def _whose(runs: SavedRuns, version: PublishedVersion) -> str:
    """The end of a checkpoint's line, if ``--runs`` has had the runs read."""
    if (holder := runs.holder(version)) is None:
        return ""
    state = "finished" if runs.latest[holder.number].ended else "unfinished"
    return f"; {holder.at(version.step)}, which is {state}"


def _pinned_at(step: int, pinned: Collection[VersionKey], name: str) -> list[VersionKey]:
    """Every pinned version of a step, also one that is damaged or left the history since."""
    found = sorted(key for key in pinned if key[1] == step)
    if not found:
        there = ", ".join(str(step) for _, step in sorted(pinned)) or "nothing"
        raise UsageError(f"no checkpoint of step {step} is pinned in {name}: {there} is")
    return found


def _to_delete(
    survey: Survey[PublishedVersion], request: PruneRequest, pinned: frozenset[VersionKey]
) -> list[PublishedVersion]:
    marked = [one.version for one in survey.marked if one.version.key not in pinned]
    if request.keep_last is None:
        return marked if request.marked else []
    try:
        policy = Retention(request.keep_last, request.keep_every)
    except UsageError:
        raise UsageError(
            f"--keep-last {request.keep_last} --keep-every {request.keep_every}: at least the "
            "newest checkpoint stays, with --keep-last 1; --keep-every is 0 or more"
        ) from None
    retired = policy.retired(version.key for version in survey.versions) - pinned
    retired -= survey.before_overflows | survey.bests(pinned)
    doomed = [version for version in survey.versions if version.key in retired]
    if policy.satisfied(version.key for version in survey.versions):
        doomed += [version for version in survey.superseded if version.key not in pinned]
    stay = frozenset() if request.marked else survey.marked_kept(policy)
    return doomed + [version for version in marked if version.key not in stay]
