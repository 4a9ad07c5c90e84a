"""Connects Megatron-LM's ``megatron.training.pretrain()`` to a Session."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.megatron.loop import Call, LoopAdapter
from ftrain.runtime.integrations.megatron.support import UnsupportedError


class PretrainAdapter(LoopAdapter):
    """One ``pretrain()`` call."""

    def __init__(self, attachment: Attachment) -> None:
        super().__init__(attachment)
        self._trainer = importlib.import_module("megatron.training.training")
        self._checkpoints = importlib.import_module("megatron.training.checkpointing")
        self._exits_for_batch_size = True

    def __call__(self, pretrain: Call, /, *arguments: Any, **named: Any) -> Any:
        """Call ``pretrain`` with the hooks in place."""
        if self._config is not None:
            raise SessionError(
                "pretrain() was called a second time, and would resume the first call's run: "
                "train each phase in its own `ftrain launch --run-dir DIR`"
            )
        megatron, call = self._trainer, inspect.signature(pretrain).bind(*arguments, **named)
        given = call.arguments
        self._describe(given["cfg_container"])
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
            raise UnsupportedError(
                "--inprocess-restart", "leave it out, since ftrain restarts the ranks"
            )
        self._check_data(has_hook=given.get("next_train_iterator") is not None)
        self._exits_for_batch_size = not given.get("suppress_microbatch_rampup_handling")
        self._callbacks = given["callbacks"] = megatron.normalize_callbacks(given.get("callbacks"))
        with Patches() as patches:
            if self._attachment.will_resume():
                patches.wrap(megatron, "load_checkpoint", lambda *_, **__: (0, 0))
                megatron.get_args().moe_use_upcycling = False  # it is for a run's first launch
            patches.wrap(megatron, "setup_model_and_optimizer", self._set_up)
            patches.wrap(megatron, "train", self._train)
            self._hook_loop(patches)
            return self._call_hooked(partial(pretrain, *call.args, **call.kwargs))

    def _without_updates(self, given: Mapping[str, Any]) -> str:
        options = {
            "--skip-train": self._config.validation.skip_train,
            "--ckpt-convert-format": self._config.checkpoint.ckpt_convert_format,
            "run_train_loop_without_updates": given.get("run_train_loop_without_updates"),
        }
        return next((name for name, value in options.items() if value), "")

    def _check_data(self, *, has_hook: bool) -> None:
        loader = self._config.data.dataloader
        if getattr(self._trainer.get_args(), "dataloader_save", None):
            raise UnsupportedError(
                "a loader that keeps its position in Megatron's checkpoints (--dataloader-save)",
                "use --dataloader-type single or cyclic, or a Session in a loop of your own",
            )
        if has_hook or loader.dataloader_type == "external":
            notice(
                "the program has its own training data loader, whose position ftrain does not "
                "save. Unless it continues from Megatron's consumed_train_samples, a resumed run "
                "trains on other data: run `ftrain verify` before a long run"
            )

    def _set_up(self, original: Call, *arguments: Any, **named: Any) -> Any:
        model, optimizer, scheduler = built = original(*arguments, **named)
        self._open_session(model, optimizer, scheduler, self._trainer.get_train_state())
        return built

    # ---- see LoopAdapter

    def start_time(self) -> float:
        """See :meth:`LoopAdapter.start_time`."""
        return float(self._trainer._TRAIN_START_TIME)

    def set_start_time(self, start_time: float) -> None:
        """See :meth:`LoopAdapter.set_start_time`."""
        self._trainer.set_startup_timestamps(program_start=start_time)

    @property
    def _iteration(self) -> int:
        return int(self._trainer.get_train_state().iteration)

    def _may_end_late(self) -> bool:
        # Megatron exits at the top of its loop when the batch size changes.
        settings = self._config.train
        return bool(settings.step_batch_size_schedule or settings.iterations_to_skip)

    def _resume(self, train_state: Any) -> None:
        operations = train_state.num_floating_point_operations_so_far
        train_state.resume_iteration = train_state.iteration
        train_state.resume_num_floating_point_operations = operations
        self._checkpoints.set_loaded_iteration(train_state.iteration)
        super()._resume(train_state)

    def _skipped_result(self) -> tuple[Any, ...]:
        return {}, 1, False, False, 0, None, None, 0, None, self._batches

    def _exits_before_next_step(self) -> bool:
        megatron, config = self._trainer, self._config
        if not (config.train.step_batch_size_schedule and config.checkpoint.save):
            return False
        # The loop begins with the same two calls, and compares with its own copies of the sizes.
        before = megatron.get_num_microbatches(), megatron.get_current_global_batch_size()
        samples = megatron.get_train_state().consumed_train_samples
        megatron.update_num_microbatches(samples, consistency_check=False, verbose=True)
        is_last = self._iteration >= config.train.train_iters
        changes = megatron.is_batch_size_transition(*before, True)
        return bool(changes) and self._exits_for_batch_size and not is_last

    def _wait_for_saves(self, *, terminate: bool = False) -> None:
        self._trainer.maybe_finalize_async_save(blocking=True, terminate=terminate)

    def _announce_end(self, context: Any) -> None:
        self._callbacks.trigger("on_train_end")

    def _save_now(self) -> None:
        context = self._callbacks.callback_context
        self._trainer.save_checkpoint_and_time(
            context.train_state.iteration,
            context.model,
            context.optimizer,
            context.scheduler,
            context.train_state.num_floating_point_operations_so_far,
            context.checkpointing_context,
            callback_manager=self._callbacks,
        )
