"""``ftrain checkpoints export | import``."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ftrain.checkpoint.formats.dtypes import ITEM_BYTES
from ftrain.checkpoint.storage.lock import held_versions
from ftrain.checkpoint.storage.versions import find_version
from ftrain.comms.errors import CorruptionError, RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.files.paths import require_local_path
from ftrain.comms.files.run_files import make_run_directory
from ftrain.launch.cli.exported_run import ExportedRun, best_note, require_best
from ftrain.launch.common.checkpoints.checkpoint_location import (
    is_address,
    new_place,
    open_place,
    survey_job,
)
from ftrain.launch.common.checkpoints.copied_runs import check_change
from ftrain.launch.common.checkpoints.saved_runs import read_runs, records_in
from ftrain.launch.common.output.formatting import parse_size, progress_bar, size_text

if TYPE_CHECKING:
    from ftrain.runtime.integrations.interop.outline import Item
    from ftrain.runtime.integrations.interop.whole import WholeVersion

_Write = Callable[[Callable[[int], None]], None]  # takes what to tell of the bytes written


def export_version(
    place: str,
    out: str,
    kind: str,
    *,
    step: int | None,
    everything: bool,
    model: str,
    shard_size: str,
    best: bool = False,
) -> dict[str, Any]:
    """Write a version as ``kind`` to ``out``; returns what was done, and ``text`` for people.

    Raises:
        RunDirectoryError: ``out`` is there already or can't be written, or there is no version.
        CorruptionError: a part is damaged, and there is no other copy of it; without ``step``: nor
            an older version.
        ObjectStoreError: the store can't be used.
        UsageError, StateError: it can't be exported so.
    """
    shard_bytes = parse_size("--shard-size", shard_size)
    target = _new_target(out)  # before a version is looked for in a large directory
    if everything and kind == "huggingface":
        raise UsageError("--to huggingface exports one model: leave out --all")
    from ftrain.runtime.integrations.interop.whole import whole_version

    with open_place(place) as store:
        survey = survey_job(store)
        version = find_version(survey, store.name, step)
        runs = read_runs(store, survey)
        about_best = best_note(survey, runs, version, exported=best)
        version = require_best(survey, runs, version) if best else version
        older = [v for v in survey.versions if v.key < version.key and step is None and not best]
        passed = [*survey.problems, *map(str, survey.passed_over)] if step is None else []
        while True:
            try:
                with whole_version(store.opened(version)) as whole:
                    run = ExportedRun.of(runs, version, records_in(whole.files[0]))
                    items, write, note = _plan(
                        kind, whole, None if everything else model, target, shard_bytes
                    )
                    tensors = [item for item in items if item.is_tensor and not item.tied_to]
                    total = sum(item.nbytes for item in tensors)
                    with progress_bar(f"exporting {run.step_text}", total) as progress:
                        write(progress)
                    repaired = list(whole.repaired)
                break
            except CorruptionError as error:
                if not older:
                    raise
                passed.append(str(error))
                version, *older = older
    text = [f"not used: {problem}" for problem in passed]
    text += [f"{text}: taken from another copy" for text in repaired]
    text += [str(one) for one in survey.marked if one.version.key == version.key]
    text += [note] if note else []
    text += run.notes(wants_end=not best)
    text += about_best
    text.append(f"{run.step_text}: {len(tensors)} tensors, {size_text(total)}, written to {out}")
    return {
        "step": version.step,
        **run.as_json(),
        "out": out,
        "format": kind,
        "tensors": len(tensors),
        "bytes": total,
        "repaired": repaired,
        "text": text,
    }


def _new_target(out: str) -> Path:
    _refuse_address("OUT", out)
    if strict_path.exists(Path(out)):
        raise RunDirectoryError(f"{out} exists already: choose a new name, nothing is overwritten")
    return Path(out)


def _plan(
    kind: str, whole: WholeVersion, model: str | None, target: Path, shard_bytes: int
) -> tuple[list[Item], _Write, str]:
    """What to export, the call that writes it, and a note for the user; no ``model``: all."""
    from ftrain.runtime.integrations.interop.outline import all_items, model_items
    from ftrain.runtime.integrations.interop.pretrained import pretrained_folder, safetensors_folder
    from ftrain.runtime.integrations.interop.safetensors_files import (
        write_folder,
        write_safetensors,
    )

    if model is not None and kind in ("safetensors", "huggingface"):
        folder = (safetensors_folder if kind == "safetensors" else pretrained_folder)(whole, model)
        return folder.items, partial(write_folder, whole, folder, target, shard_bytes), folder.note
    items = all_items(whole) if model is None else model_items(whole, model)
    if kind == "safetensors":
        return items, partial(write_safetensors, whole, items, target, shard_bytes), ""
    if kind == "torch":
        from ftrain.runtime.integrations.interop.torch_file import write_torch

        return items, partial(write_torch, whole, items, target), ""
    from ftrain.runtime.integrations.interop.dcp_directory import write_dcp

    return items, partial(write_dcp, whole, items, target), ""


def _refuse_address(name: str, text: str) -> None:
    """Refuse a URI: other formats are read and written on a file system only."""
    if is_address(text):
        raise UsageError(f"{name} is an address: name a file or directory of this machine")
    require_local_path(name, text)


def import_version(path: str, place: str, kind: str, *, model: str, dtype: str) -> dict[str, Any]:
    """Make the first version of a new run from ``path``; returns what was done.

    Raises:
        RunDirectoryError: the run has versions already, or can't be written.
        UsageError, CorruptionError, StateError: ``path`` is not what it is said to be.
    """
    if dtype and (dtype not in ITEM_BYTES or "float" not in dtype):
        floats = ", ".join(name for name in ITEM_BYTES if "float" in name)
        raise UsageError(f"--dtype {dtype} is no floating-point type: it is one of {floats}")
    _refuse_address("PATH", path)
    store = new_place(place)
    require_local_path("RUN", place)
    check_change(place, store.directory)
    from ftrain.runtime.integrations.interop.importing import import_model

    if kind == "safetensors":
        from ftrain.runtime.integrations.interop.safetensors_files import read_safetensors as read
    elif kind == "torch":
        from ftrain.runtime.integrations.interop.torch_file import read_torch as read
    else:
        from ftrain.runtime.integrations.interop.dcp_directory import read_dcp as read
    origin = read(Path(path))
    # held_versions reports a directory that can't be written.
    with suppress(OSError):
        make_run_directory(Path(place))
    with (
        held_versions(store.directory, "import into a new directory"),
        progress_bar("importing", origin.nbytes) as progress,
    ):
        version = import_model(
            kind, path, store, origin, model=model, dtype=dtype, progress=progress
        )
    text = [
        f"{len(origin.tensors)} tensors of {model}, {size_text(version.nbytes)}, are step 0 in "
        f"{store.directory}",
        "The model only: optimizer, scheduler, data and random numbers start fresh.",
        f"Begin with your usual command and this option: --run-dir {shlex.quote(place)}",
    ]
    return {
        "step": 0,
        "directory": str(store.directory),
        "format": kind,
        "tensors": len(origin.tensors),
        "bytes": version.nbytes,
        "text": text,
    }
