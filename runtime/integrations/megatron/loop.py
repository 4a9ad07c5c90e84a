"""What the adapters for Megatron-LM and Megatron-Bridge share: their loops have the same shape.

A step ends when the trainer has decided whether to exit, so it includes the logging, the evaluation
and the checkpoint that follow its update.  The loaders continue from the consumed samples.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import NumericsError
from ftrain.comms.files import strict_path
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.experiment.ownership import Experiment, experiment_of
from ftrain.runtime.extensions.experiment.place import output_of
from ftrain.runtime.integrations import own_load, trainer_work
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.megatron.tracker import tracked
from ftrain.runtime.integrations.pauses import end_training, small_parts
from ftrain.runtime.session import driven
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.rewind import Rewind
from ftrain.runtime.step.status import Stage
from ftrain.snapshot.protocol.schedule import crossed

Call = Callable[..., Any]

# The settings that change what the load restores, and their defaults.  The scheduler's are not
# among them, because a restore follows those (``objects.py``).
_LOAD_OPTIONS = {
    "finetune": False,
    "load_optim": True,
    "load_rng": True,
    "load_main_params_from_ckpt": False,
    "override_ckpt_iteration": None,
}


class LoopAdapter(ABC):
    """Drives a Session's steps from one call of a trainer's ``pretrain()``.

    A subclass calls :meth:`_describe` first, :meth:`_hook_loop` before the trainer's set-up,
    :meth:`_open_session` once the model is built and loaded, and :meth:`_call_hooked` to run the
    trainer.
    """

    _trainer: Any  # the module with the loop
    _checkpoints: Any  # the module that writes the trainer's own
    _callbacks: Any  # the trainer's manager of them
    _rewind: Rewind | None = None  # from a restore until the start-of-training callbacks have run
    _loop: _LoopState
    _lifecycle: StepLifecycle
    _experiment: Experiment

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._config: Any = None  # once it is called
        self._base: str | None = None  # the checkpoint whose weights a new run starts from
        self._is_open = False  # from the Session's creation until the call ends
        self._after_update = ExitStack()
        self._stop: SystemExit | None = None
        # The newest step's batches.  After an error, Bridge destroys its microbatch calculator.
        self._batches = 1

    # ---- where the two trainers differ

    @abstractmethod
    def start_time(self) -> float:
        """The Unix time from which the trainer counts its exit duration."""

    @abstractmethod
    def set_start_time(self, start_time: float) -> None:
        """Set :meth:`start_time` to that of the launch's first process."""

    @property
    @abstractmethod
    def _iteration(self) -> int:
        """The trainer's count of its finished iterations."""

    @abstractmethod
    def _may_end_late(self) -> bool:
        """Whether the loop may end without a call of ``checkpoint_and_decide_exit``."""

    @abstractmethod
    def _skipped_result(self) -> tuple[Any, ...]:
        """What ``train_step`` returns after an overflow."""

    @abstractmethod
    def _save_now(self) -> None:
        """Write the trainer's own checkpoint."""

    @abstractmethod
    def _wait_for_saves(self, *, terminate: bool = False) -> None:
        """Complete the trainer's asynchronous checkpoints, and ``terminate`` their writer."""

    @abstractmethod
    def _announce_end(self, context: Any) -> None:
        """Call the callbacks for the end of training."""

    def _exits_before_next_step(self) -> bool:
        """Whether the loop will exit at its top, after ``checkpoint_and_decide_exit`` has not."""
        return False

    def _resume(self, train_state: Any) -> None:
        """After a restore: set what else the trainer's own load would have set."""
        self._trainer.update_num_microbatches(train_state.consumed_train_samples)

    def _batches_in_step(self) -> int:
        """How often a step draws from the training loader."""
        return int(self._trainer.get_num_microbatches())

    # ---- before the loop

    def _describe(self, config: Any) -> None:
        """Give ftrain what it needs to tell whether this is the saved run's experiment."""
        self._config = config
        call, saving = self._attachment.driver.call, config.checkpoint
        call.limit_names = ("train_iters",)
        call.output = output_of(config)
        call.rewrites_output = True  # see _train()
        # Read now, because the set-up changes `finetune`.
        self._base = saving.pretrained_checkpoint or (saving.load if saving.finetune else None)
        options = {
            name: None if (value := getattr(saving, name, default)) == default else value
            for name, default in _LOAD_OPTIONS.items()
        }
        folder = None if self._loads_own_folder else saving.load
        own_load.describe(
            call, weights=self._base, step=saving.ckpt_step, options=options, folder=folder
        )

    @property
    def _loads_own_folder(self) -> bool:
        folders = self._config.checkpoint.load, self._config.checkpoint.save
        return all(folders) and len(set(map(os.path.realpath, folders))) == 1

    def _hook_loop(self, patches: Patches) -> None:
        patches.wrap(self._trainer, "train_step", self._train_step)
        patches.wrap(self._trainer, "evaluate_and_print_results", self._evaluate)
        patches.wrap(self._trainer, "save_checkpoint_and_time", self._save)
        patches.wrap(self._trainer, "checkpoint_and_decide_exit", self._end_iteration)

    def _call_hooked(self, call: Callable[[], Any]) -> Any:
        try:
            with self._after_update:
                return call()
        except SystemExit as error:  # after a stop, the trainer's code is 0
            raise self._stop or error from None
        finally:
            self._is_open = False

    def _open_session(self, model: Any, optimizer: Any, scheduler: Any, train_state: Any) -> None:
        """Create the Session, before any callback or loader reads the iteration."""
        self._loop = _LoopState(self, self._callbacks, self._attachment.driver.environment)
        # Initial weights can't be compared if the load was left out.  PEFT's base is always loaded.
        has_peft = getattr(self._config, "peft", None) is not None
        lacks_base = self._base and not has_peft and self._attachment.will_resume()
        self._attachment.driver.call.from_checkpoint = bool(self._iteration or lacks_base)
        saving = self._config.checkpoint
        found = tracked(saving.load) if self._is_first_rank else None
        if self._loads_own_folder or (found and found.step < 0):  # not another run's steps
            self._attachment.driver.call.own_checkpoint = found
        session = self._attachment.session(
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            total_steps=self._config.train.train_iters,
            train_state=train_state,
            trainer=self._loop,
        )
        self._is_open = True
        # After the program's own.  They can't be removed, so they test ``_is_open``.
        self._callbacks.register("on_train_start", self._start)
        self._callbacks.register("on_train_end", self._finish)
        self._lifecycle = lifecycle = driven(session)
        self._experiment = experiment_of(lifecycle.run)
        if not self._experiment.is_restart:
            self._read_tracker()
        lifecycle.skips.batches_of = lambda step: self._batches
        ends_late = self._may_end_late()
        lifecycle.loop.configure(enters_skips=True, may_end_late=lambda: ends_late)
        if lifecycle.run.random is None:  # a new run counts on from the trainer's own checkpoint
            lifecycle.start_counting_at(self._iteration)
            lifecycle.run.start_code.begin()
        else:
            self._resume(train_state)
            # The trainer's set-up goes on, and changes its other objects for good reasons.
            self._rewind = Rewind(lifecycle, includes=lambda name: name.startswith("scheduler"))
            if saving.save and self._is_first_rank:
                self._check_own_checkpoints(saving.save)

    @property
    def _is_first_rank(self) -> bool:
        """Whether this is rank 0, which writes Megatron's tracker and chooses the state."""
        return self._attachment.driver.environment.rank == 0

    def _read_tracker(self) -> None:
        if self._is_first_rank:
            self._experiment.saw_own_checkpoint(tracked(self._config.checkpoint.save))

    def _check_own_checkpoints(self, folder: str) -> None:
        """After a restore: warn if Megatron's newest checkpoint is a later one, or incomplete."""
        newest = tracked(folder)
        saved = max(0, newest.step) if newest else 0
        # A new launch may follow training without ftrain.  A restart only repeats its own steps.
        if saved > self._iteration and not self._attachment.driver.environment.restart_count:
            notice(
                f"Megatron's checkpoint in {folder} is of iteration {saved}, but this run "
                f"continues from its own step {self._iteration}, and will save there again. To "
                "continue from that checkpoint, stop now, and load it in a launch with a new "
                "--run-dir"
            )
        # A finished run writes its final checkpoint again.  The legacy format has no `.metadata`.
        if self._lifecycle.run.finished or self._config.checkpoint.ckpt_format == "torch":
            return
        for path in _incomplete(Path(folder), range(saved + 1, self._iteration + 1)):
            notice(
                f"Megatron's checkpoint {path} is incomplete, and is not written again because the "
                "run continues after it. Delete it, or it may take the place of a complete one "
                "among those that Megatron keeps"
            )

    def _train(self, original: Call, *arguments: Any, **named: Any) -> Any:
        """A failure may have interrupted the final checkpoint, which the trainer may leave out."""
        complete = self._lifecycle.run.finished and self._attachment.will_resume()
        result = original(*arguments, **named)
        if complete:
            self._save_unless_saved()
        return result

    def _start(self, context: Any) -> None:
        if not self._is_open:
            return
        rewind, self._rewind = self._rewind, None
        if rewind is not None:
            rewind.undo()
        self._lifecycle.run.start_code.end()
        self._loop.loop_started(self._lifecycle.run.training.device)
        self._batches = self._batches_in_step()
        if self._experiment.record.paused:
            self._exit_again(context)
        self._lifecycle.begin_step(lambda: None)

    def _exit_again(self, context: Any) -> NoReturn:
        """A failure has followed a planned exit.  The trainer would decide only after a step."""
        self._lifecycle.start()
        self._save_unless_saved()  # the failure may have interrupted that
        self._wait_for_saves(terminate=True)
        self._announce_end(context)
        raise SystemExit(0)

    # ---- steps

    def _train_step(
        self, original: Call, step_function: Any, data: Any, *rest: Any, **named: Any
    ) -> Any:
        lifecycle = self._lifecycle
        self._batches = self._batches_in_step()
        self._count_skipped()
        if lifecycle.skipping:
            self._discard_batches(data)
            result = self._skipped_result()
        else:
            losses, _, _, rejected, *_ = result = original(step_function, data, *rest, **named)
            if rejected and lifecycle.generation.environment.config.numerics.enabled:
                lifecycle.guard.roll_back(self._rejection())
            if losses:  # only the last stage has them
                lifecycle.logged["loss"] = losses.get("lm loss", next(iter(losses.values())))
        self._after_update.enter_context(lifecycle.in_phase(Phase.DECLARED))
        return result

    def _count_skipped(self) -> None:
        """The trainer passes over its ``iterations_to_skip`` without calling a hook."""
        lifecycle, iteration = self._lifecycle, self._iteration
        while lifecycle.in_step_body and lifecycle.run.own_step < iteration:
            lifecycle.skips.counted(lifecycle.run.step + 1, stepped=False, skipped=True)
            lifecycle.end_step()
            lifecycle.begin_step(lambda: None)

    def _discard_batches(self, data: Any) -> None:
        for batches in data if isinstance(data, list) else [data]:
            for _ in range(self._batches if batches is not None else 0):
                next(batches)

    def _rejection(self) -> NumericsError:
        """The trainer would now exit, so that its user repeats the step on other GPUs."""
        step, machine = self._lifecycle.run.step, self._trainer.get_rerun_state_machine()
        call = machine.failed_validation_call if machine.rerun_requested else None
        why = f": {call.caller.message}" if call else " on another rank"
        text = f"Megatron's result validation has rejected step {own_step(step)}{why}"
        return NumericsError(text, FailureKind.NON_FINITE, step, origin=call is not None)

    def _evaluate(self, original: Call, *arguments: Any, **named: Any) -> Any:
        self._lifecycle.guard.check_state()
        return trainer_work.evaluate(self._lifecycle, partial(original, *arguments, **named))

    def _save(self, original: Call, *arguments: Any, **named: Any) -> Any:
        self._lifecycle.guard.check_state()
        result = trainer_work.save(self._lifecycle, partial(original, *arguments, **named))
        self._read_tracker()
        return result

    def _end_iteration(self, original: Call, *arguments: Any, **named: Any) -> bool:
        """Whether the trainer is to exit."""
        exits, lifecycle = original(*arguments, **named), self._lifecycle
        self._after_update.close()  # hangs are detected again
        trainer_work.prepare_for(lifecycle, _next_step(self._config, self._iteration + 1))
        if exits or self._exits_before_next_step():
            self._experiment.pause()
            lifecycle.generation.backend.request_snapshot()  # the exit may take long
        lifecycle.end_step()
        if exits:
            return True
        try:
            lifecycle.begin_step(lambda: None)
        except SystemExit as stop:  # the trainer completes its checkpoints and logs first
            self._stop = stop
            if self._config.train.exit_signal_handler:
                self._save_unless_saved()
        return self._stop is not None

    # ---- after the loop

    def _finish(self, _: Any) -> None:
        if not self._is_open:
            return
        lifecycle = self._lifecycle
        self._after_update.close()
        self._count_skipped()
        lifecycle.abandon_step()
        paused = not lifecycle.run.finished
        if self._experiment.record.paused and lifecycle.stage is Stage.BETWEEN_STEPS:
            end_training(lifecycle, paused=paused)
        else:  # also after a stop, or a rejected step that a restart is to repeat
            lifecycle.finish(paused=paused)

    def _save_unless_saved(self) -> None:
        folder, checkpoints = self._config.checkpoint.save, self._checkpoints
        if not folder:
            return
        self._wait_for_saves()
        newest = checkpoints.get_checkpoint_tracker_filename(folder)
        saved = checkpoints.read_metadata(newest)[0] if checkpoints.checkpoint_exists(folder) else 0
        if saved != self._iteration:
            self._save_now()


def _incomplete(folder: Path, iterations: range) -> Iterator[Path]:
    """The checkpoints of these ``iterations`` whose asynchronous save was interrupted."""
    for path in folder.glob("iter_*"):
        number = path.name.removeprefix("iter_")
        if (
            number.isdigit()
            and int(number) in iterations
            and not strict_path.exists(path / ".metadata")
        ):
            yield path


def _next_step(config: Any, iteration: int) -> trainer_work.NextStep:
    """As the trainer will decide after the update of ``iteration``, which counts from 1."""

    def is_due(every: int | None) -> bool:
        return crossed(every or 0, iteration - 1, iteration)

    saving = config.checkpoint
    saves = is_due(saving.save_interval) or is_due(saving.non_persistent_save_interval)
    evaluates = is_due(config.validation.eval_interval)
    return trainer_work.NextStep(evaluates, saves and bool(saving.save))


class _LoopState:
    """What ``pretrain()`` keeps outside its checkpoints: the callbacks' ``user_state``, and the
    time from which its exit duration counts, which a restart must not reset."""

    position = attributes = None  # the loaders save nothing, and there is no subclass

    def __init__(self, adapter: LoopAdapter, callbacks: Any, environment: RankEnvironment) -> None:
        self._adapter, self._callbacks, self._environment = adapter, callbacks, environment
        self._saved: dict[str, bytes] = {}

    def state_dict(self) -> dict[str, Any]:
        named = {key: one for key, one in self._callbacks.user_state.items() if type(key) is str}
        return {
            "launch": launch_of(self._environment),
            "start_time": self._adapter.start_time(),
            "user_state": small_parts(named),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if not is_later_launch(self._environment, saved["launch"]):
            self._adapter.set_start_time(saved["start_time"])
        self._saved = saved["user_state"]

    def loop_started(self, device: torch.device) -> None:
        """Restore ``user_state``, after the start-of-training callbacks have reset it."""
        for key, encoded in self._saved.items():
            self._callbacks.user_state[key] = decode_tree(encoded, device)

    def watched(self) -> list[tuple[Any, bool]]:
        """The program's callbacks, for the restart check and ``recovery.keep``; none is saved."""
        manager = self._callbacks
        calls = (call for event in sorted(manager.events) for call in manager.list_callbacks(event))
        owners = [
            *(getattr(call, "__self__", call) for call in calls),
            *manager.user_state.values(),
        ]
        distinct = {id(one): one for one in owners if not isinstance(one, LoopAdapter)}
        return [(one, False) for one in distinct.values()]
