"""The folders, paths and scores that Lightning's checkpoint callbacks keep over a restart."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.best_checkpoint import EndOfTraining
from ftrain.runtime.integrations.kept_checkpoints import (
    KEEP_BEST_ADVICE,
    CheckpointFinder,
    exists,
    is_inside,
)

# ModelCheckpoint's attributes.  Its default folder is numbered anew by each process.
_FIELDS = (
    "dirpath",
    "current_score",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",
)
_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path", "_last_checkpoint_saved")
_PERIODS = "'every_n_train_steps'"  # in a state key, they follow the monitor and the mode


class CheckpointCallbacks:
    """Restores a trainer's checkpoint callbacks, which Lightning resets in another folder."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.lost_best: list[str] = []  # the state keys of those whose best file was missing
        self.lost_scores: dict[str, float] = {}  # by state key: the best score without a file
        self._saved_folders: dict[str, str] = {}
        self._found: dict[str, dict[str, str]] = {}  # by state key and path; "": it is missing
        # Lightning fills in the others' folders when fit() begins.
        self._own_folders = [c for c in trainer.checkpoint_callbacks if getattr(c, "dirpath", None)]

    def save(self) -> dict[str, Any]:
        """What their ``state_dict()`` leaves out."""
        return {
            one.state_key: {k: v for k, v in vars(one).items() if k in _FIELDS}
            for one in self._trainer.checkpoint_callbacks
        }

    def load(self, fields: dict[str, Any], states: dict[str, Any]) -> None:
        """Load what :meth:`save` and each ``state_dict()`` returned, with the paths as saved."""
        for callback in self._trainer.checkpoint_callbacks:
            key = self._saved_key(callback, fields)
            saved = dict(fields.get(key, {}))
            if folder := saved.pop("dirpath", None):
                self._saved_folders[callback.state_key] = str(folder)
                if self._is_next_version(callback, str(folder)):
                    callback.dirpath = folder
            vars(callback).update(saved)
            if state := states.get(key):
                same_folder = {"dirpath": callback.dirpath} if "dirpath" in state else {}
                callback.load_state_dict(state | same_folder)

    def _saved_key(self, callback: Any, saved: dict[str, Any]) -> str:
        """A callback that saves at another period than before has another key."""
        key = str(callback.state_key)
        unclaimed = saved.keys() - {one.state_key for one in self._trainer.checkpoint_callbacks}
        start = key.partition(_PERIODS)[0]
        alike = [one for one in unclaimed if one.partition(_PERIODS)[0] == start]
        return alike[0] if key not in saved and len(alike) == 1 else key

    def _is_next_version(self, callback: Any, saved: str) -> bool:
        """Whether its folder is a logger's ``VERSION/checkpoints``, beside the saved one."""
        if callback in self._own_folders or not self._trainer.loggers:
            return False
        now = str(callback.dirpath)
        parents = {os.path.dirname(os.path.dirname(one)) for one in (saved, now)}
        return len(parents) == 1 and os.path.basename(now) == "checkpoints"

    def _with_paths(self) -> list[Any]:
        return [one for one in self._trainer.checkpoint_callbacks if hasattr(one, "best_k_models")]

    def _selecting(self) -> Any:
        """The callback whose best checkpoint is kept in the bucket: the first with a monitor."""
        return next((one for one in self._with_paths() if one.monitor is not None), None)

    def is_best(self, path: str) -> bool:
        """Whether the checkpoint that is being saved to ``path`` is the best so far."""
        callback = self._selecting()
        return callback is not None and str(callback.best_model_path) == path

    def protect_other_folders(self, patches: Patches) -> None:
        """Lightning deletes no local file outside a callback's folder, but any URL."""

        def remove(callback: Any, call: Callable[..., Any], trainer: Any, filepath: Any) -> None:
            if "://" not in str(filepath) or is_inside(str(filepath), str(callback.dirpath)):
                call(trainer, filepath)

        for callback in self._with_paths():
            patches.wrap(callback, "_remove_checkpoint", partial(remove, callback))

    def find(self, finder: CheckpointFinder | None) -> list[str]:
        """Look for the callbacks' files, and return warnings.  A collective.

        ``finder``: None if another replica group writes the files.
        """
        warnings = []
        for callback in self._with_paths():
            places = {}
            if finder is not None and self._trainer.is_global_zero:
                places = self._places(callback, finder)
            self._found[callback.state_key] = places = self._trainer.strategy.broadcast(places)
            missing = [path for path in callback.best_k_models if places.get(path) == ""]
            if missing and callback.monitor is not None:
                warnings.append(_warning(callback, missing, is_first=callback is self._selecting()))
        return warnings

    def use_found(self) -> None:
        """Point the callbacks to what :meth:`find` has found."""
        for callback in self._with_paths():
            self._follow_files(callback, self._found.pop(callback.state_key, {}))

    def _follow_files(self, callback: Any, places: dict[str, str]) -> None:
        """Give ``callback`` new paths, and remember a best checkpoint whose place is empty."""
        key = callback.state_key
        best = callback.best_model_path
        if callback.monitor is not None and best and places.get(best) == "":
            score = float(callback.best_model_score)
            if key not in self.lost_scores or _beats(callback, score, self.lost_scores[key]):
                self.lost_scores = self.lost_scores | {key: score}
        _move(callback, places)
        if best and not callback.best_model_path:
            self.lost_best = sorted({*self.lost_best, key})

    def _places(self, callback: Any, finder: CheckpointFinder) -> dict[str, str]:
        now = str(callback.dirpath)
        before = self._saved_folders.get(callback.state_key, now)
        paths = {*callback.best_k_models, *(getattr(callback, name) for name in _PATHS)}
        places = {path: finder.find(str(path), before, now) for path in paths if path}
        best = callback.best_model_path
        if callback is self._selecting() and finder.has_copy(best) and not places[best]:
            places[best] = finder.moved(best, before, now)
        if self._writes_to_its_paths(callback):
            return places
        return {path: place for path, place in places.items() if place}

    def _writes_to_its_paths(self, callback: Any) -> bool:
        """A subclass or a plugin may store a checkpoint under another name, or elsewhere."""
        plugin = self._trainer.strategy.checkpoint_io
        plugin = getattr(plugin, "checkpoint_io", None) or plugin  # inside AsyncCheckpointIO
        writers = (
            type(callback)._save_checkpoint,
            type(self._trainer).save_checkpoint,
            type(self._trainer.strategy).save_checkpoint,
            type(plugin).save_checkpoint,
        )
        packages = {"lightning", "lightning_fabric", "pytorch_lightning"}
        return all(one.__module__.partition(".")[0] in packages for one in writers)

    def complete_best(self, end: EndOfTraining) -> None:
        """On all ranks: write the best checkpoint again if it is missing, or else forget it."""
        trainer = self._trainer
        callback = self._selecting()
        if callback is None or not callback.best_model_path:
            return
        path = str(callback.best_model_path)
        # Rank 0 writes a single file, but each rank its own part of a folder.
        is_folder = end.on_any_rank(os.path.isdir(path))
        needs_it = (trainer.is_global_zero or is_folder) and self._writes_to_its_paths(callback)
        if not end.on_any_rank(needs_it and not exists(path)):
            return
        write = partial(trainer.save_checkpoint, path, callback.save_weights_only)
        if why_not := end.write_again(path, write):
            end.lifecycle.warn(f"{path} is missing on a host, and {why_not}")
            self._follow_files(callback, {callback.best_model_path: ""})

    def replace_lost_best(self) -> list[str]:
        """Training has ended: save the last model where ``ckpt_path="best"`` would find none.

        Returns a warning for each callback whose lost checkpoint would still be its best.
        """
        trainer = self._trainer
        warnings = []
        for callback in self._with_paths():
            lost = self.lost_scores.get(callback.state_key)
            score = callback.best_model_score
            if callback.state_key in self.lost_best and not callback.best_model_path:
                candidates = callback._monitor_candidates(trainer)
                callback._save_none_monitor_checkpoint(trainer, candidates)
            if lost is not None and (score is None or _beats(callback, lost, float(score))):
                instead = "the last model" if score is None else f"with {float(score):g}"
                warnings.append(
                    f"warning: the best checkpoint, with a {callback.monitor} of {lost:g}, is "
                    f"lost: its place is taken by {callback.best_model_path}, {instead}"
                )
        return warnings


def _beats(callback: Any, score: float, other: float) -> bool:
    return score < other if callback.mode == "min" else score > other


def _move(callback: Any, places: dict[str, str]) -> None:
    """Give a ``ModelCheckpoint`` new paths.  It forgets those whose place is "", with the score."""
    before = callback.best_k_models
    moved = ((places.get(path, path), score) for path, score in before.items())
    scores = callback.best_k_models = {path: score for path, score in moved if path}
    for name in _PATHS:
        path = getattr(callback, name)
        setattr(callback, name, places.get(path, path))
    if len(scores) == len(before):
        return
    is_min = callback.mode == "min"
    ranked = sorted(scores, key=lambda path: float(scores[path]), reverse=not is_min)
    callback.best_model_path = ranked[0] if ranked else ""
    callback.best_model_score = scores.get(callback.best_model_path)
    callback.kth_best_model_path = ranked[-1] if ranked else ""
    worst = torch.tensor(torch.inf if is_min else -torch.inf)
    callback.kth_value = scores.get(callback.kth_best_model_path, worst)


def _warning(callback: Any, missing: list[str], *, is_first: bool) -> str:
    best = callback.best_model_path
    if best not in missing:
        more = f" and {len(missing) - 1} more" * (len(missing) > 1)
        return f"ModelCheckpoint's top k no longer has {missing[0]}{more}, which can't be found"
    advice = "A bucket keeps only the best of the first ModelCheckpoint with a monitor"
    return (
        f"warning: the best checkpoint {best} is missing, and ftrain has no copy of it. Its "
        f"callback's best will be the one with the best {callback.monitor} among those that "
        f"remain or follow, or else the last model. {KEEP_BEST_ADVICE if is_first else advice}"
    )
