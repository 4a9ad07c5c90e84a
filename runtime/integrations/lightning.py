"""Connects Lightning's ``Trainer`` to a :class:`StepDriver`.

Callbacks can't choose the first epoch or see a batch being fetched, so the adapter wraps a few
methods of the trainer's loops.  Lightning's own restart logic is not used: it repeats the batches
of an interrupted epoch.
"""

from __future__ import annotations

import math
import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, Dataset

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.experiment.changes import limit_of
from ftrain.runtime.extensions.experiment.place import output_of
from ftrain.runtime.integrations import next_steps, trainer_work
from ftrain.runtime.integrations.accumulation import set_up_lightning
from ftrain.runtime.integrations.exits import may_exit, on_clean_exit
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.lightning_groups import join_trainer, prepare_fit
from ftrain.runtime.integrations.lightning_state import FitProgress, callbacks_of, stateless_objects
from ftrain.runtime.integrations.own_loops import OwnLoopWatch
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.state.data.dataset_summary import datasets_of
from ftrain.runtime.state.data.wrapped import WrappedPosition

_Call = Callable[..., Any]
_STRATEGIES = (
    "SingleDeviceStrategy",
    "DDPStrategy",
    "FSDPStrategy",
    "ModelParallelStrategy",
    "DeepSpeedStrategy",
)
# They replace the scheduler, the parameters or the loop while training runs.
_REFUSED_CALLBACKS = (
    "StochasticWeightAveraging",
    "ModelPruning",
    "LearningRateFinder",
    "BatchSizeFinder",
)
_BEFORE_UPDATE = (
    "on_train_batch_start",
    "training_step",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
)


class _SkippedBatch(Exception):
    """Leaves the epoch loop's ``advance()`` before any hook has seen the batch."""


class LightningAdapter:
    """Drives one Lightning ``Trainer``.  Raises SessionError for unsupported settings."""

    def __init__(self, trainer: Any, attachment: Attachment) -> None:
        modules = {kind.__module__ for kind in type(trainer).__mro__}
        old_name = "pytorch_lightning.trainer.trainer" in modules
        package = "pytorch_lightning" if old_name else "lightning.pytorch"
        self._trainer, self._driver, self._package = trainer, attachment.driver, package
        self._progress = FitProgress(trainer, package)
        self._patches = Patches()
        self._own_loop = OwnLoopWatch(package, ())
        self._stepped_before = 0  # Lightning's count of updates, before the newest batch
        self._epoch_ended = False  # after its last batch, and until the next epoch's first
        self._weights_swapped = False  # perhaps, by a validation that an exit has cut short
        _require_supported(trainer, package)

    def __call__(self, fit: _Call, *arguments: Any, **named: Any) -> Any:
        """Run ``trainer.fit()``."""
        trainer, driver = self._trainer, self._driver
        loop, epoch_loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        driver.require_unused("fit")
        driver.call.limits = [limit_of(trainer.max_epochs), limit_of(trainer.max_steps)]
        driver.call.limit_names = ("max_epochs", "max_steps")
        routes = (
            (trainer, ("fit", "_fit_impl", "_run", "_run_stage", "fit_loop")),
            (loop, ("run", "advance", "epoch_loop")),
            (epoch_loop, ("run", "advance")),
        )
        self._own_loop = OwnLoopWatch(self._package, routes)
        with self._patches as patches:
            patches.callback(self._own_loop.close)
            self._own_loop.watch()
            patches.wrap(trainer, "_run", self._run_trainer)
            connector = trainer._callback_connector
            patches.wrap(connector, "_attach_model_callbacks", self._attach_model_callbacks)
            fit_module = sys.modules[f"{self._package}.loops.fit_loop"]
            patches.wrap(fit_module, "_select_data_fetcher", self._select_data_fetcher)
            if driver.accumulation:
                set_up_lightning(trainer, self._package, driver.accumulation, patches)
                self._progress.constant_batch = True
            signals = trainer._signal_connector
            patches.wrap(signals, "register_signal_handlers", self._register_signal_handlers)
            patches.wrap(loop, "run", self._run)
            patches.wrap(loop, "on_advance_start", self._on_epoch_start)
            patches.wrap(loop, "on_advance_end", self._on_epoch_end)
            patches.wrap(loop, "on_run_start", self._on_run_start)
            patches.wrap(loop, "on_run_end", self._on_run_end)
            patches.wrap(trainer, "save_checkpoint", self._save_checkpoint)
            patches.wrap(epoch_loop, "advance", self._advance)
            patches.wrap(epoch_loop.automatic_optimization, "run", self._optimize)
            patches.wrap(epoch_loop.manual_optimization, "run", self._optimize)
            patches.wrap(epoch_loop.val_loop, "run", self._validate)
            if driver.group is not None:
                join_trainer(trainer, driver.group, patches, fit_module)
            result = fit(*arguments, **named)
        self._own_loop.returned()
        return result

    def _save_checkpoint(self, save: _Call, /, *arguments: Any, **named: Any) -> Any:
        driver = self._driver
        result = driver.save(save, *arguments, **named)
        path = str(arguments[0] if arguments else named.get("filepath"))
        if driver.is_open and self._progress.checkpoints.is_best(path):
            driver.best.saved(driver.lifecycle, path)
        return result

    def _run_trainer(self, run: _Call, model: Any, ckpt_path: Any = None, **named: Any) -> Any:
        if self._driver.group is not None and ckpt_path not in ("last", "hpc"):  # these may be none
            self._driver.group.checkpoint = ckpt_path
        self._driver.call.skips_checkpoint = ckpt_path not in (None, "last", "hpc")
        reference = weakref.ref(self._trainer)
        # ModelCheckpoint chooses its folder during the set-up.
        self._driver.call.folder = lambda: output_of(reference())
        # The checkpoint that the run began with may be deleted by now.
        return run(model, ckpt_path=None if self._driver.will_resume() else ckpt_path, **named)

    def _attach_model_callbacks(self, attach: _Call) -> None:
        """Check all callbacks now: ``Tuner``'s finders hide theirs before they run the loop."""
        attach()
        _require_supported(self._trainer, self._package)

    def _run(self, run: _Call) -> None:
        trainer, driver = self._trainer, self._driver
        _require_supported(trainer, self._package)  # a hook may have added a callback
        try:
            self._open()
            with on_clean_exit(self._exit):
                if driver.saved is None:
                    run()
                else:
                    self._run_resumed(run)
        finally:
            driver.close()

    def _exit(self) -> None:
        """Count the newest batch as Lightning would have after the hook that has exited."""
        driver, loop = self._driver, self._trainer.fit_loop.epoch_loop
        batches = loop.batch_progress.current
        is_reloaded = driver.position is None or driver.position.epoch != self._progress.epoch
        complete = batches.processed == batches.ready and not (is_reloaded or self._weights_swapped)
        if complete and driver.lifecycle.updated:
            if batches.completed < batches.processed:
                loop.batch_progress.increment_completed()
            loop._batches_that_stepped = self._stepped_before + (not loop._should_accumulate())
        driver.exit(step_complete=complete, epoch_done=self._epoch_ended)

    def _open(self) -> None:
        trainer, driver = self._trainer, self._driver
        if not trainer.optimizers or type(trainer.optimizers[0]).__name__ == "_MockOptimizer":
            raise SessionError(
                "ftrain.attach() needs configure_optimizers() to return an optimizer"
            )
        automatic = trainer.lightning_module.automatic_optimization
        durations = [getattr(one, "_duration", None) for one in callbacks_of(trainer, "Timer")]
        driver.limits = [trainer.max_epochs, trainer.max_steps, *durations]
        averages: dict[str, Any] = {
            f"{type(callback).__name__}.{name}": value
            for callback in trainer.callbacks
            for name, value in vars(callback).items()
            if isinstance(value, AveragedModel)
        }
        # DeepSpeed accumulates across the end of an epoch, and global_step misses those updates.
        counts_all = automatic and not (
            trainer.strategy.handles_gradient_accumulation and trainer.accumulate_grad_batches > 1
        )
        total_steps = trainer.max_steps if counts_all and trainer.max_steps > 0 else None
        if driver.group is not None:
            total_steps = prepare_fit(trainer, driver.group, self._patches)
        else:
            driver.files.follow_lightning(callbacks_of(trainer, "ModelCheckpoint"), self._patches)
        self._progress.checkpoints.protect_other_folders(self._patches)
        if total_steps is None and 0 < trainer.num_training_batches < math.inf:
            updates = trainer.num_training_batches / trainer.accumulate_grad_batches
            driver.call.epoch_steps = math.ceil(updates)
        driver.call.settings = dict(getattr(trainer.lightning_module, "hparams", {}))
        driver.call.datasets = _training_datasets(trainer.fit_loop._data_source.instance)
        driver.open(
            self._progress,
            trainer.world_size,
            trainer.fit_loop.epoch_loop._batches_that_stepped,
            stateless_objects(trainer, self._package),
            model=trainer.model,
            optimizer=trainer.optimizers[0] if automatic else trainer.optimizers,
            scheduler=[config.scheduler for config in trainer.lr_scheduler_configs],
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            total_steps=total_steps,
            **averages,
        )
        if (limit := driver.moved_limit) is not None:
            trainer.fit_loop.epoch_loop.max_steps = limit
        driver.lifecycle.loop.configure(overlap_closures=True)
        driver.next_step = partial(self._next_step, callbacks_of(trainer, "ModelCheckpoint"))
        hook = getattr(trainer.lightning_module.on_train_batch_start, "__qualname__", "")
        driver.ends_in_steps = hook != "ModelHooks.on_train_batch_start"  # it may return -1
        owners = [trainer.lightning_module, *trainer.callbacks]
        driver.ends_in_steps |= may_exit(owners, _BEFORE_UPDATE)

    def _next_step(self, checkpoints: list[Any]) -> trainer_work.NextStep:
        trainer = self._trainer
        batches = trainer.accumulate_grad_batches
        if not trainer.lightning_module.automatic_optimization:
            batches = self._progress.step_batches
        step_s = self._driver.lifecycle.generation.records.median_s
        return next_steps.of_lightning(trainer, checkpoints, batches, step_s)

    def _register_signal_handlers(self, register: _Call) -> None:
        """Except under torchrun, SIGTERM is left to ftrain and the script.  Lightning's handler
        starts a collective wherever the rank is, and then exits without saving the last step."""
        register()
        environment, connector = self._driver.environment, self._trainer._signal_connector
        before = connector._original_handlers.get(signal.SIGTERM)
        if (environment.context is not None or not environment.run_id) and before is not None:
            connector._register_signal(signal.SIGTERM, before)

    def _run_resumed(self, run: _Call) -> None:
        driver, progress, loop = self._driver, self._progress, self._trainer.fit_loop
        progress.stand_before_epoch(progress.loader_epoch)
        loop.setup_data()
        progress.stand_before_epoch(progress.epoch + driver.extended)
        if driver.complete or loop.done:
            driver.end_restored_run()
            loop.on_run_start()
            driver.resume()
            loop.on_run_end()
        else:
            run()

    def _on_run_start(self, on_run_start: _Call) -> None:
        on_run_start()
        if self._driver.extended:
            self._resume()
            self._progress.stand_before_epoch(self._progress.epoch + 1)

    def _on_run_end(self, on_run_end: _Call) -> None:
        trainer, saved = self._trainer, self._driver.saved
        epoch_done = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        if saved is not None:  # nothing was trained
            below_limit = bool(saved["ended"] and saved["ended"].get("paused"))
        else:
            out_of_epochs = epoch_done and 0 <= trainer.max_epochs <= trainer.current_epoch
            below_limit = self._stops_early() and not out_of_epochs
        self._own_loop.entered()  # also if no batch was left
        checkpoints = self._progress.checkpoints
        self._driver.finish(
            epoch_done=epoch_done,
            below_limit=below_limit,
            complete_best=checkpoints.complete_best if self._driver.best.is_kept else None,
        )
        for warning in checkpoints.replace_lost_best():
            self._driver.lifecycle.warn(warning)
        self._own_loop.watch()
        on_run_end()

    def _stops_early(self) -> bool:
        trainer = self._trainer
        out_of_steps = 0 <= trainer.max_steps <= trainer.global_step
        return bool(trainer.should_stop and trainer.fit_loop._can_stop_early and not out_of_steps)

    def _interrupts_epoch(self) -> bool:
        epoch_loop = self._trainer.fit_loop.epoch_loop
        return self._stops_early() and not epoch_loop._num_ready_batches_reached()

    def _on_epoch_start(self, on_advance_start: _Call) -> None:
        self._driver.before_start_hooks()
        on_advance_start()

    def _on_epoch_end(self, on_advance_end: _Call) -> None:
        if self._interrupts_epoch():
            self._progress.epoch = self._trainer.current_epoch  # it may have had no batch
            self._driver.interrupt_epoch()
        self._epoch_ended = self._trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        on_advance_end()

    def _advance(self, advance: _Call, fetcher: Any) -> None:
        self._stepped_before = self._trainer.fit_loop.epoch_loop._batches_that_stepped
        self._epoch_ended = False
        with suppress(_SkippedBatch):
            advance(fetcher)
            return
        self._count_skipped_batch(fetcher.done)

    def _count_skipped_batch(self, last_of_epoch: bool) -> None:
        """Count a batch as Lightning counts one that is None, but advance ``global_step`` too."""
        loop, driver = self._trainer.fit_loop.epoch_loop, self._driver
        loop.batch_progress.increment_by(1, is_last_batch=last_of_epoch)
        loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        if last := loop._num_ready_batches_reached():
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        if not self._trainer.lightning_module.automatic_optimization:
            if last or driver.batches >= self._progress.step_batches:
                driver.end_skip()
            return
        if ends_step := not loop._should_accumulate():
            loop.automatic_optimization.optim_progress.optimizer.step.increment_ready()
            loop.automatic_optimization.optim_progress.optimizer.step.increment_completed()
        if self._trainer.strategy.handles_gradient_accumulation:  # DeepSpeed, across epochs
            ends_step = driver.batches >= self._trainer.accumulate_grad_batches
        if ends_step:
            driver.end_skip()

    def _optimize(self, optimize: _Call, *arguments: Any, **named: Any) -> Any:
        self._driver.before_batch()
        outputs = optimize(*arguments, **named)
        self._driver.add_loss(outputs.get("loss") if isinstance(outputs, dict) else None)
        if self._driver.lifecycle.stepped:
            self._progress.step_batches = max(self._progress.step_batches, self._driver.batches)
            self._driver.pause()
        return outputs

    def _validate(self, validate: _Call) -> Any:
        if self._trainer.sanity_checking:
            return validate()
        self._driver.pause()
        if self._interrupts_epoch() and not self._validation_is_due():
            self._driver.interrupt_epoch()
        connector = self._trainer._logger_connector
        first_iteration = connector._first_loop_iter
        modes = {module: module.training for module in self._trainer.lightning_module.modules()}

        def leave_validation() -> None:
            connector._first_loop_iter = first_iteration
            for module, training in modes.items():
                module.training = training
            self._weights_swapped = self._progress.may_swap_weights()

        with on_clean_exit(leave_validation):
            return self._driver.evaluate(validate)

    def _validation_is_due(self) -> bool:
        """Whether Lightning would validate now even if it were not about to stop."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        trainer.should_stop = False
        due = loop.epoch_loop._should_check_val_fx(loop._data_fetcher)
        trainer.should_stop = True
        return bool(due)

    # ---- data

    def _select_data_fetcher(self, select: _Call, *arguments: Any) -> Any:
        fetcher = select(*arguments)
        base: Any = type(fetcher)
        if base.__name__ != "_PrefetchDataFetcher":
            raise SessionError(
                "training_step(dataloader_iter) is not supported by ftrain.attach(): take a batch"
            )
        if self._driver.position is not None:  # the loader is reloaded: end the old one's workers
            self._driver.position.next_epoch()
        self._driver.position = None
        adapter = weakref.proxy(self)  # a cache may keep the class, but must not keep the model
        methods = {
            "__iter__": lambda fetcher: adapter._iterate(fetcher, base),
            "__next__": lambda fetcher: adapter._next_batch(fetcher),
        }
        fetcher.__class__ = type(base.__name__, (base,), methods)
        return fetcher

    def _iterate(self, fetcher: Any, base: Any) -> Any:
        trainer, driver = self._trainer, self._driver
        if driver.position is None:
            data = _Fetches(fetcher, base)
            loader = data.loaders[0] if len(data.loaders) == 1 else None
            size = getattr(loader, "batch_size", None)
            place = trainer.global_rank, trainer.world_size
            driver.position = WrappedPosition(data, loader, None, *place, size or 1)
            driver.position.sets_epoch = False
        elif driver.saved is not None:
            return fetcher  # the replay is about to make a new iterator
        driver.position.multiple = trainer.accumulate_grad_batches
        driver.position.open_epoch(trainer.current_epoch)
        driver.position.prefetches = fetcher.length is None
        return fetcher

    def _next_batch(self, fetcher: Any) -> Any:
        driver = self._driver
        self._own_loop.entered()
        if driver.saved is not None:
            self._resume()
        self._progress.epoch = self._trainer.current_epoch
        batch = driver.next_batch()
        driver.has_prefetched = bool(fetcher.batches)
        if self._awaits_end_of_stream():
            driver.has_prefetched = False  # so that each boundary is described in advance
            if fetcher.done:
                driver.lifecycle.keep_update()
        if driver.skipping:
            raise _SkippedBatch
        return batch, self._trainer.fit_loop.batch_idx + 1, 0

    def _awaits_end_of_stream(self) -> bool:
        """Whether a long validation follows the last batch, which shows only once it is drawn."""
        trainer = self._trainer
        return (
            trainer.val_check_batch == math.inf
            and trainer.fit_loop.epoch_loop._should_check_val_epoch()
            and not trainer_work.evaluation_is_short(self._driver.lifecycle)
        )

    def _resume(self) -> None:
        trainer, driver = self._trainer, self._driver
        position, saved = driver.position, driver.saved
        assert position is not None
        assert saved is not None
        position.multiple = trainer.accumulate_grad_batches
        position.load(saved["data"])
        resharded_by = position.offset - saved["offset"]
        driver.resume(lambda: self._progress.continue_epoch(resharded_by))


class _Fetches:
    """What Lightning's own fetcher yields.  The data position finds the loaders in it."""

    def __init__(self, fetcher: Any, base: Any) -> None:
        self.loaders = list(fetcher.combined_loader.flattened)
        self._begin = partial(base.__iter__, fetcher)
        self._next = partial(base.__next__, fetcher)

    def __iter__(self) -> Iterator[Any]:
        self._begin()
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        with suppress(StopIteration):
            while True:
                yield self._next()[0]  # without its index, which a replay with a gap would change


def _training_datasets(source: Any) -> list[Any]:
    """Find the datasets without calling ``train_dataloader()``, which may draw random numbers."""
    if not hasattr(source, "train_dataloader"):
        return datasets_of(SimpleNamespace(loaders=source))
    values = (one for name, one in vars(source).items() if not Rules.EVALUATION_DATA.search(name))
    found = (one.dataset if isinstance(one, DataLoader) else one for one in values)
    return [one for one in found if isinstance(one, Dataset)]


def _require_supported(trainer: Any, package: str) -> None:
    strategy = trainer.strategy
    # A subclass is judged by the class of Lightning's that it extends.
    own = (kind for kind in type(strategy).__mro__ if kind.__module__.startswith(f"{package}."))
    name = next(own).__name__
    if name not in _STRATEGIES:
        raise SessionError(
            f"Lightning's {name} is not supported by ftrain.attach(): use one of "
            f"{', '.join(_STRATEGIES)}"
        )
    if (method := getattr(strategy, "_start_method", "popen")) != "popen":
        raise SessionError(
            f"Lightning's ddp_{method} is not supported by ftrain.attach(): use strategy='ddp', "
            "and let `ftrain launch` start the processes"
        )
    if getattr(strategy, "_model_averaging_period", None):
        raise SessionError(
            "model_averaging_period is not supported by ftrain.attach(): leave it out"
        )
    for refused in _REFUSED_CALLBACKS:
        if callbacks_of(trainer, refused):
            raise SessionError(
                f"Lightning's {refused} is not supported by ftrain.attach(): remove the callback, "
                "or run it with a Trainer that is not attached"
            )
