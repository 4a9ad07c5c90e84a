"""Connects ``megatron.training.pretrain()`` to a Session.

A step ends when Megatron has decided whether to exit, so it includes the logging, the evaluation
and the checkpoint that follow its update.  Its loaders continue from the consumed samples.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import NumericsError, SessionError
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations import trainer_work
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.megatron.layout import unsupported
from ftrain.runtime.integrations.pauses import small_parts
from ftrain.runtime.session import driven
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.snapshot.protocol.schedule import crossed

_Call = Callable[..., Any]


class PretrainAdapter:
    """One ``pretrain()`` call."""

    _loop: _LoopState  # once it is called
    _lifecycle: StepLifecycle  # once the model is built

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._megatron: Any = importlib.import_module("megatron.training.training")
        self._checkpoints: Any = importlib.import_module("megatron.training.checkpointing")
        self._config: Any = None
        self._callbacks: Any = None  # Megatron's manager of them
        self._after_update = ExitStack()
        self._stop: SystemExit | None = None

    def __call__(self, pretrain: _Call, /, *arguments: Any, **named: Any) -> Any:
        """Call ``pretrain`` with the hooks in place."""
        if self._config is not None:
            raise SessionError(
                "pretrain() was called a second time, and would resume the first call's run: "
                "train each phase in its own `ftrain launch --run-dir DIR`"
            )
        megatron, call = self._megatron, inspect.signature(pretrain).bind(*arguments, **named)
        given = call.arguments
        self._config = given["cfg_container"]
        if option := self._without_updates(given):
            if self._attachment.will_resume():
                raise SessionError(
                    f"with {option}, Megatron would use its own checkpoint and not this run's "
                    "state: if it has one of the step that you want, launch with a new --run-dir. "
                    "To write one, launch without that option, with --save DIR --exit-interval 1"
                )
            notice(f"with {option}, pretrain() makes no updates, so ftrain saves nothing")
            return pretrain(*arguments, **named)
        if given.get("inprocess_call_wrapper") is not None:
            raise unsupported(
                "--inprocess-restart", "leave it out, since ftrain restarts the ranks"
            )
        self._check_data(has_hook=given.get("next_train_iterator") is not None)
        callbacks = given["callbacks"] = megatron.normalize_callbacks(given.get("callbacks"))
        self._callbacks = callbacks
        self._attachment.driver.call.parts = {"config": self._config}
        self._loop = _LoopState(megatron, callbacks, self._attachment.driver.environment)
        callbacks.register("on_train_start", self._start)
        callbacks.register("on_train_end", self._finish)
        with Patches() as patches, self._after_update:
            if self._attachment.will_resume():
                patches.wrap(megatron, "load_checkpoint", lambda *_, **__: (0, 0))
                megatron.get_args().moe_use_upcycling = False  # it is for a run's first launch
            patches.wrap(megatron, "setup_model_and_optimizer", self._set_up)
            patches.wrap(megatron, "train", self._train)
            patches.wrap(megatron, "train_step", self._train_step)
            patches.wrap(megatron, "evaluate_and_print_results", self._evaluate)
            patches.wrap(megatron, "save_checkpoint_and_time", self._save)
            patches.wrap(megatron, "checkpoint_and_decide_exit", self._end_iteration)
            try:
                return pretrain(*call.args, **call.kwargs)
            except SystemExit as error:  # after a stop, Megatron's code is 0
                raise self._stop or error from None

    def _without_updates(self, given: Mapping[str, Any]) -> str:
        options = {
            "--skip-train": self._config.validation.skip_train,
            "--ckpt-convert-format": self._config.checkpoint.ckpt_convert_format,
            "run_train_loop_without_updates": given.get("run_train_loop_without_updates"),
        }
        return next((name for name, value in options.items() if value), "")

    def _check_data(self, *, has_hook: bool) -> None:
        loader = self._config.data.dataloader
        if getattr(self._megatron.get_args(), "dataloader_save", None):
            raise unsupported(
                "a loader that keeps its position in Megatron's checkpoints (--dataloader-save)",
                "use --dataloader-type single or cyclic, or a Session in a loop of your own",
            )
        if has_hook or loader.dataloader_type == "external":
            notice(
                "the program has its own training data loader, whose position ftrain does not "
                "save. Unless it continues from Megatron's consumed_train_samples, a resumed run "
                "trains on other data: run `ftrain verify` before a long run"
            )

    # ---- before the loop

    def _set_up(self, original: _Call, *arguments: Any, **named: Any) -> Any:
        """Create the Session, before any callback or loader reads the iteration."""
        model, optimizer, scheduler = built = original(*arguments, **named)
        state, settings = self._megatron.get_train_state(), self._config.train
        session = self._attachment.session(
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            total_steps=settings.train_iters,
            train_state=state,
            trainer=self._loop,
        )
        self._lifecycle = lifecycle = driven(session)
        lifecycle.skips.batches_of = lambda step: self._megatron.get_num_microbatches()
        # Megatron exits at the top of its loop when the batch size changes.
        ends_late = bool(settings.step_batch_size_schedule or settings.iterations_to_skip)
        lifecycle.loop.configure(enters_skips=True, may_end_late=lambda: ends_late)
        if lifecycle.run.random is None:  # a new run counts on from Megatron's own checkpoint
            lifecycle.start_counting_at(state.iteration)
        else:
            state.resume_iteration = state.iteration
            state.resume_num_floating_point_operations = state.num_floating_point_operations_so_far
            self._checkpoints.set_loaded_iteration(state.iteration)
            self._megatron.update_num_microbatches(state.consumed_train_samples)
            self._warn_of_later_checkpoint(state.iteration)
        return built

    def _warn_of_later_checkpoint(self, step: int) -> None:
        """Warn in a new launch, which may follow training without ftrain; not in a restart."""
        folder, saved = self._config.checkpoint.save, 0
        if folder and not self._attachment.driver.environment.restart_count:
            newest = Path(self._checkpoints.get_checkpoint_tracker_filename(folder))
            with suppress(OSError, ValueError):
                saved = int(newest.read_text())
        if saved > step:
            notice(
                f"Megatron's checkpoint in {folder} is of iteration {saved}, but this run "
                f"continues from its own step {step}, and will save there again. To continue from "
                "that checkpoint, stop now and launch with --load and a new --run-dir"
            )

    def _train(self, original: _Call, *arguments: Any, **named: Any) -> Any:
        """A failure may have interrupted the final checkpoint, which Megatron would leave out."""
        complete = self._lifecycle.run.finished and self._attachment.will_resume()
        result = original(*arguments, **named)
        if complete:
            self._save_unless_saved()
        return result

    def _start(self, _: Any) -> None:
        self._loop.loop_started(self._lifecycle.run.training.device)
        self._lifecycle.begin_step(lambda: None)

    # ---- steps

    def _train_step(
        self, original: _Call, step_function: Any, data: Any, *rest: Any, **named: Any
    ) -> Any:
        lifecycle = self._lifecycle
        self._count_skipped()
        if lifecycle.skipping:
            result = self._skip(data)
        else:
            losses, _, _, rejected, *_ = result = original(step_function, data, *rest, **named)
            if rejected and lifecycle.generation.environment.config.numerics.enabled:
                lifecycle.guard.roll_back(self._rejection())
            if losses:  # only the last stage has them
                lifecycle.logged["loss"] = losses.get("lm loss", next(iter(losses.values())))
        self._after_update.enter_context(lifecycle.in_phase(Phase.DECLARED))
        return result

    def _count_skipped(self) -> None:
        """Megatron passes over ``--iterations-to-skip`` without calling a hook."""
        lifecycle, iteration = self._lifecycle, self._megatron.get_train_state().iteration
        while lifecycle.in_step_body and lifecycle.run.own_step < iteration:
            lifecycle.skips.counted(lifecycle.run.step + 1, stepped=False, skipped=True)
            lifecycle.end_step()
            lifecycle.begin_step(lambda: None)

    def _skip(self, data: Any) -> tuple[Any, ...]:
        """Discard a step's batches, and return what ``train_step`` does after an overflow."""
        count = self._megatron.get_num_microbatches()
        for batches in data if isinstance(data, list) else [data]:
            for _ in range(count if batches is not None else 0):
                next(batches)
        return {}, 1, False, False, 0, None, None, 0, None, count

    def _rejection(self) -> NumericsError:
        """Megatron would now exit, so that its user repeats the step on other GPUs."""
        step, machine = self._lifecycle.run.step, self._megatron.get_rerun_state_machine()
        call = machine.failed_validation_call if machine.rerun_requested else None
        why = f": {call.caller.message}" if call else " on another rank"
        text = f"Megatron's result validation has rejected step {own_step(step)}{why}"
        return NumericsError(text, FailureKind.NON_FINITE, step, origin=call is not None)

    def _evaluate(self, original: _Call, *arguments: Any, **named: Any) -> Any:
        self._lifecycle.guard.check_state()
        return trainer_work.evaluate(self._lifecycle, partial(original, *arguments, **named))

    def _save(self, original: _Call, *arguments: Any, **named: Any) -> Any:
        self._lifecycle.guard.check_state()
        return trainer_work.save(self._lifecycle, partial(original, *arguments, **named))

    def _end_iteration(self, original: _Call, *arguments: Any, **named: Any) -> bool:
        """Whether Megatron is to exit."""
        exits, lifecycle = original(*arguments, **named), self._lifecycle
        self._after_update.close()  # hangs are detected again
        iteration = self._megatron.get_train_state().iteration + 1
        trainer_work.prepare_for(lifecycle, _next_step(self._config, iteration))
        lifecycle.end_step()
        if exits:
            return True
        try:
            lifecycle.begin_step(lambda: None)
        except SystemExit as stop:  # Megatron completes its checkpoints and logs first
            self._stop = stop
            if self._config.train.exit_signal_handler:
                self._save_unless_saved()
        return self._stop is not None

    # ---- after the loop

    def _finish(self, _: Any) -> None:
        lifecycle = self._lifecycle
        self._after_update.close()
        self._count_skipped()
        lifecycle.abandon_step()
        lifecycle.finish(paused=not lifecycle.run.finished)

    def _save_unless_saved(self) -> None:
        context, folder = self._callbacks.callback_context, self._config.checkpoint.save
        state, checkpoints = context.train_state, self._checkpoints
        if not folder:
            return
        self._megatron.maybe_finalize_async_save(blocking=True)
        newest = checkpoints.get_checkpoint_tracker_filename(folder)
        saved = checkpoints.read_metadata(newest)[0] if checkpoints.checkpoint_exists(folder) else 0
        if saved != state.iteration:
            self._megatron.save_checkpoint_and_time(
                state.iteration,
                context.model,
                context.optimizer,
                context.scheduler,
                state.num_floating_point_operations_so_far,
                context.checkpointing_context,
                callback_manager=self._callbacks,
            )


def _next_step(config: Any, iteration: int) -> trainer_work.NextStep:
    """As Megatron will decide after the update of ``iteration``, which counts from 1."""

    def is_due(every: int | None) -> bool:
        return crossed(every or 0, iteration - 1, iteration)

    saving = config.checkpoint
    saves = is_due(saving.save_interval) or is_due(saving.non_persistent_save_interval)
    evaluates = is_due(config.validation.eval_interval)
    return trainer_work.NextStep(evaluates, saves and bool(saving.save))


class _LoopState:
    """What ``pretrain()`` keeps outside its checkpoints: the callbacks' ``user_state``, and the
    time from which ``--exit-duration-in-mins`` counts, which a restart must not reset."""

    position = attributes = None  # the loaders save nothing, and there is no subclass

    def __init__(self, megatron: Any, callbacks: Any, environment: RankEnvironment) -> None:
        self._megatron, self._callbacks, self._environment = megatron, callbacks, environment
        self._saved: dict[str, bytes] = {}

    def state_dict(self) -> dict[str, Any]:
        named = {key: one for key, one in self._callbacks.user_state.items() if type(key) is str}
        return {
            "launch": launch_of(self._environment),
            "start_time": self._megatron._TRAIN_START_TIME,
            "user_state": small_parts(named),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if not is_later_launch(self._environment, saved["launch"]):
            self._megatron.set_startup_timestamps(program_start=saved["start_time"])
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
        distinct = {id(one): one for one in owners if not isinstance(one, PretrainAdapter)}
        return [(one, False) for one in distinct.values()]
