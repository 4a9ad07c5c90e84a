"""The counters, logged metrics and callback state of a Lightning ``Trainer``."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

from ftrain.runtime.integrations.kept_checkpoints import CheckpointFinder
from ftrain.runtime.integrations.lightning_checkpoints import CheckpointCallbacks
from ftrain.runtime.integrations.lightning_metrics import LoggedMetrics
from ftrain.runtime.state.tensors.fsdp1 import local_state_dict


class FitProgress:
    """Saves and loads what the trainer holds besides the model, optimizers and schedulers."""

    def __init__(self, trainer: Any, package: str) -> None:
        self._trainer, self._package = trainer, package
        self.epoch = 0  # of the newest batch that was asked for
        self.loader_epoch = 0  # in which the training loader was created
        self.step_batches = 1  # the most that a step has had
        self.constant_batch = False  # the accumulation follows the world size
        self._metrics = LoggedMetrics(trainer, package)
        self._loaded: dict[str, Any] = {}
        self.checkpoints = CheckpointCallbacks(trainer)

    def save(self) -> dict[str, Any]:
        """The state at a step boundary."""
        trainer = self._trainer
        loop, datamodule = trainer.fit_loop, trainer.datamodule
        fetcher = loop._data_fetcher
        return {
            "epoch": self.epoch,
            "loader_epoch": max(0, loop._last_train_dl_reload_epoch),
            "step_batches": self.step_batches,
            "accumulation": trainer.accumulate_grad_batches,
            "counters": {name: dict(_numbers(one)) for name, one in self._counters(loop, "fit")},
            "batches_that_stepped": loop.epoch_loop._batches_that_stepped,
            "fetched": fetcher.fetched if fetcher is not None else 0,
            "should_stop": trainer.should_stop,
            "callbacks": {one.state_key: one.state_dict() for one in trainer.callbacks},
            "checkpoints": self.checkpoints.save(),
            "lost_best": self.checkpoints.lost_best,
            "lost_scores": self.checkpoints.lost_scores,
            "datamodule": datamodule.state_dict() if datamodule is not None else None,
            "hooks": self._from_hooks(),
            "metrics": self._metrics.save(),
            "validation_workers": any(one._iterator for one in self._validation_loaders()),
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Load what :meth:`save` returned."""
        trainer, self._loaded = self._trainer, saved
        self.epoch, self.loader_epoch = saved["epoch"], saved["loader_epoch"]
        self.step_batches = saved.get("step_batches", 1)
        for name, counter in self._counters(trainer.fit_loop, "fit"):
            vars(counter).update(saved["counters"].get(name, {}))
        trainer.fit_loop.epoch_loop._batches_that_stepped = saved["batches_that_stepped"]
        if self.constant_batch and (before := saved.get("accumulation")):
            total = trainer.fit_loop.epoch_loop.batch_progress.total  # validation goes by it
            for name, batches in list(_numbers(total)):
                setattr(total, name, batches * trainer.accumulate_grad_batches // before)
        self.checkpoints.load(saved["checkpoints"], saved["callbacks"])
        self.checkpoints.lost_best = saved.get("lost_best", [])
        self.checkpoints.lost_scores = saved.get("lost_scores", {})
        for callback in trainer.callbacks:
            state = saved["callbacks"].get(callback.state_key)
            if state and callback not in trainer.checkpoint_callbacks:
                callback.load_state_dict(state)
        if saved["datamodule"] and trainer.datamodule is not None:
            trainer.datamodule.load_state_dict(saved["datamodule"])
        self._to_hooks(saved["hooks"])
        self._metrics.load(saved["metrics"])

    def find_checkpoints(self, finder: CheckpointFinder | None) -> list[str]:
        """See :meth:`CheckpointCallbacks.find`."""
        return self.checkpoints.find(finder)

    def use_found_checkpoints(self) -> None:
        """See :meth:`CheckpointCallbacks.use_found`."""
        self.checkpoints.use_found()

    def objects(self) -> list[Any]:
        """The objects whose attributes the script's hooks may use."""
        trainer = self._trainer
        return [trainer, trainer.lightning_module, trainer.datamodule, *trainer.callbacks]

    def stop_criteria(self) -> list[bool]:
        """Whether each ``EarlyStopping`` has stopped, and each time limit of the run is reached."""
        trainer = self._trainer
        met = [_has_stopped(one) for one in callbacks_of(trainer, "EarlyStopping")]
        for timer in callbacks_of(trainer, "Timer"):
            # A subclass that does not restore the elapsed time limits one launch only.
            own = (_overrides(timer, f"{verb}state_dict", self._package) for verb in ("", "load_"))
            if (left_s := timer.time_remaining()) is not None and not any(own):
                met.append(left_s <= 0)
        return [trainer.strategy.reduce_boolean_decision(one, all=False) for one in met]

    def may_swap_weights(self) -> bool:
        """Whether a hook may put other weights into the model for the time of a validation."""
        trainer = self._trainer
        owners = [trainer.lightning_module, *trainer.callbacks]
        hooks = ("on_validation_start", "on_validation_epoch_start")
        own = (_overrides(owner, hook, self._package) for owner in owners for hook in hooks)
        return any(own) or bool(callbacks_of(trainer, "WeightAveraging"))

    def rewound(self, saved: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
        """``saved`` as it was ``before`` a pause, but checkpoint callbacks keep newer files."""
        state = saved | before | {k: saved[k] for k in ("checkpoints", "batches_that_stepped")}
        writers = {key: saved["callbacks"][key] for key in saved["checkpoints"]}
        return state | {"callbacks": state["callbacks"] | writers}

    def stand_before_epoch(self, epoch: int) -> None:
        """Set the counters so that Lightning begins ``epoch`` next."""
        loop = self._trainer.fit_loop
        for counter in (loop.epoch_progress.total, loop.epoch_progress.current):
            vars(counter).update(dict.fromkeys(vars(counter), epoch))
        loop.epoch_loop.batch_progress.reset_on_run()

    def continue_epoch(self, resharded_by: int) -> None:
        """The loaded epoch was replayed, to a batch index that may differ from the saved one."""
        trainer, saved = self._trainer, self._loaded
        loop = trainer.fit_loop
        for counter in (loop.epoch_progress.total, loop.epoch_progress.current):
            counter.processed = counter.completed = self.epoch  # max_steps may have ended it
        loop.epoch_loop.batch_progress.current.increment_by(resharded_by)
        loop._data_fetcher.fetched = saved["fetched"] + resharded_by
        trainer.should_stop = saved["should_stop"] and not loop._can_stop_early
        if saved["validation_workers"]:  # they draw a seed when they start
            trainer.validating = True
            loop.epoch_loop.val_loop.setup_data()
            trainer.training = True
            for loader in self._validation_loaders():
                iter(loader)

    def _validation_loaders(self) -> list[DataLoader[Any]]:
        """The validation loaders that have persistent workers."""
        combined = self._trainer.fit_loop.epoch_loop.val_loop._combined_loader
        loaders = combined.flattened if combined is not None else ()
        return [one for one in loaders if isinstance(one, DataLoader) and one.persistent_workers]

    def _counters(self, owner: Any, path: str) -> Iterator[tuple[str, Any]]:
        """The progress trackers of a loop and of the loops inside it."""
        progress = sys.modules[f"{self._package}.loops.progress"]._BaseProgress
        loop = sys.modules[f"{self._package}.loops.loop"]._Loop
        for name, value in vars(owner).items():
            if isinstance(value, progress):
                yield f"{path}.{name}", value
            if isinstance(value, progress | loop):
                yield from self._counters(value, f"{path}.{name}")

    # ---- on_save_checkpoint and on_load_checkpoint

    def _from_hooks(self) -> dict[str, Any]:
        """The entries that the script's hooks add to a checkpoint."""
        hooked = self._hooked()
        if not hooked:
            return {}
        checkpoint = self._bare_checkpoint()
        standard = set(checkpoint)
        for owner, arguments in hooked:
            owner.on_save_checkpoint(*arguments, checkpoint)
        return {key: value for key, value in checkpoint.items() if key not in standard}

    def _to_hooks(self, entries: dict[str, Any]) -> None:
        for owner, arguments in self._hooked() if entries else ():
            owner.on_load_checkpoint(*arguments, self._bare_checkpoint() | entries)

    def _hooked(self) -> list[tuple[Any, tuple[Any, ...]]]:
        trainer, module = self._trainer, self._trainer.lightning_module
        owners = [*((one, (trainer, module)) for one in trainer.callbacks), (module, ())]
        return [pair for pair in owners if _has_checkpoint_hooks(pair[0], self._package)]

    def _bare_checkpoint(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": sys.modules[self._package].__version__,
            "state_dict": local_state_dict(trainer.lightning_module),
            "hyper_parameters": dict(trainer.lightning_module.hparams),
            "loops": {},
            "callbacks": {},
            "optimizer_states": [],
            "lr_schedulers": [],
        }


def callbacks_of(trainer: Any, name: str) -> list[Any]:
    """The callbacks of the class ``name``, or of a subclass."""
    return [
        callback
        for callback in trainer.callbacks
        if any(kind.__name__ == name for kind in type(callback).__mro__)
    ]


def _has_stopped(early_stopping: Any) -> bool:
    reason = getattr(early_stopping, "stopping_reason", None)  # not in all supported versions
    impatient = early_stopping.wait_count >= max(1, early_stopping.patience)
    return bool(impatient or early_stopping.stopped_epoch or (reason and reason.value))


def stateless_objects(trainer: Any, package: str) -> list[Any]:
    """The script's own callbacks, and its module, if they have no way to save state."""
    module = trainer.lightning_module
    own = [one for one in trainer.callbacks if not _is_lightnings(type(one), package)]
    found = [one for one in own if not _overrides(one, "state_dict", package)]
    if not _overrides(module, "get_extra_state", package):
        found.append(module)
    return [one for one in found if not _has_checkpoint_hooks(one, package)]


def _numbers(counter: Any) -> Iterator[tuple[str, int]]:
    return ((name, value) for name, value in vars(counter).items() if isinstance(value, int))


def _has_checkpoint_hooks(owner: Any, package: str) -> bool:
    """Whether it overrides both hooks.  One that only saves holds no state, and may write files."""
    return all(_overrides(owner, f"on_{verb}_checkpoint", package) for verb in ("save", "load"))


def _overrides(owner: Any, name: str, package: str) -> bool:
    return not _is_lightnings(getattr(type(owner), name), package)


def _is_lightnings(definition: Any, package: str) -> bool:
    return (getattr(definition, "__module__", "") or "").startswith((f"{package}.", "torch."))
