"""Connects Megatron-Bridge's ``pretrain()`` to a Session.  Its ``finetune()`` calls that too.

A job that can't be protected trains as it would without ``--attach``, after a warning.  Some of
the reasons show only once the model is built, and only on some ranks, so the ranks then agree.
"""

from __future__ import annotations

import importlib
import inspect
from functools import partial
from typing import Any

import torch.distributed as dist

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.notices import notice, show_once
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.megatron import BRIDGE_VERSIONS, VERSIONS
from ftrain.runtime.integrations.megatron.loop import Call, LoopAdapter
from ftrain.runtime.integrations.megatron.support import (
    UnsupportedError,
    gathers_fp8,
    require_supported_model,
    require_supported_optimizer,
)
from ftrain.runtime.integrations.versions import check_version

_PACKAGE = "megatron.bridge.training"
_UNPROTECTED = (
    "warning: Megatron-Bridge trains without snapshots, so a failure takes it back to its own "
    "checkpoint"
)


class BridgeAdapter(LoopAdapter):
    """One ``pretrain()`` call."""

    _state: Any  # Bridge's GlobalState
    _manager: Any  # of its checkpoints
    _model: Any
    _optimizer: Any
    _scheduler: Any

    def __init__(self, attachment: Attachment) -> None:
        super().__init__(attachment)
        self._patches = Patches()

    def __call__(self, pretrain: Call, /, *arguments: Any, **named: Any) -> Any:
        """Call ``pretrain`` with the hooks in place, or without any if it can't be protected."""
        if self._config is not None:
            notice(
                f"{_UNPROTECTED}: this is the program's second call of pretrain() or finetune(). "
                "Train each phase in its own `ftrain launch --run-dir DIR`"
            )
            return pretrain(*arguments, **named)
        call = inspect.signature(pretrain).bind(*arguments, **named)
        self._describe(call.arguments["config"])
        with self._patches:
            try:
                for tested in (VERSIONS, BRIDGE_VERSIONS):
                    check_version(tested)
                _require_supported_settings(self._config)
                self._hook()
            except SessionError as error:
                notice(self._give_up(str(error)))
                return pretrain(*arguments, **named)
            callbacks = importlib.import_module(f"{_PACKAGE}.callbacks")
            self._callbacks = callbacks.normalize_callbacks(call.arguments.get("callbacks") or [])
            call.arguments["callbacks"] = self._callbacks
            return self._call_hooked(partial(pretrain, *call.args, **call.kwargs))

    def _hook(self) -> None:
        patches = self._patches
        entry, set_up, self._trainer, self._checkpoints = (
            importlib.import_module(f"{_PACKAGE}.{name}")
            for name in ("pretrain", "setup", "train", "checkpointing")
        )
        patches.wrap(entry, "setup", self._set_up)
        patches.wrap(set_up, "setup_optimizer", self._set_up_optimizer)
        if self._attachment.will_resume():
            patches.wrap(set_up, "_should_load_checkpoint", lambda *_, **__: False)
        # The first call after Bridge has loaded its own checkpoint.
        patches.wrap(set_up, "finalize_tensor_inspect_post_model_initialization", self._loaded)
        patches.wrap(entry, "train", self._train)
        self._hook_loop(patches)

    def _give_up(self, reason: str) -> str:
        """Remove the hooks, and return the warning.  SessionError if the run has state to lose."""
        self._patches.close()
        if self._attachment.will_resume():
            raise SessionError(
                f"this run has saved state, which Megatron-Bridge would not get: {reason}. Or "
                "start from Bridge's own checkpoint with a new --run-dir"
            ) from None
        return f"{_UNPROTECTED}: {reason}"

    # ---- the set-up

    def _set_up(self, original: Call, state: Any, *arguments: Any, **named: Any) -> Any:
        self._state = state
        result = original(state, *arguments, **named)
        self._manager = result.checkpoint_manager
        return result

    def _set_up_optimizer(self, original: Call, *arguments: Any, **named: Any) -> Any:
        self._optimizer, self._scheduler = built = original(*arguments, **named)
        self._model = named["model"]
        first_rank, reason = _first_obstacle(self._model, self._optimizer)
        if reason:
            warning = self._give_up(reason)
            if dist.get_rank() == first_rank:
                show_once(warning)
        return built

    def _loaded(self, original: Call, *arguments: Any, **named: Any) -> Any:
        self._open_session(self._model, self._optimizer, self._scheduler, self._state.train_state)
        return original(*arguments, **named | {"current_training_step": self._iteration})

    # ---- see LoopAdapter

    def start_time(self) -> float:
        """See :meth:`LoopAdapter.start_time`."""
        return float(self._state.start_time)

    def set_start_time(self, start_time: float) -> None:
        """See :meth:`LoopAdapter.set_start_time`."""
        self._state.start_time = start_time

    @property
    def _iteration(self) -> int:
        return int(self._state.train_state.step)

    def _may_end_late(self) -> bool:
        return bool(self._config.train.iterations_to_skip)

    def _batches_in_step(self) -> int:
        """The loaders for fine-tuning yield all of a step's samples at once."""
        is_packed = self._trainer.global_batch_packing_enabled(self._config.model)
        if self._config.dataset.dataloader_type == "batch" and not is_packed:
            return 1
        return super()._batches_in_step()

    def _skipped_result(self) -> tuple[Any, ...]:
        return {}, 1, False, False, 0, None, None, None

    def _wait_for_saves(self, *, terminate: bool = False) -> None:
        self._manager.finalize_async_saves(state=self._state, blocking=True, terminate=terminate)

    def _announce_end(self, context: Any) -> None:
        self._callbacks.fire("on_train_end", context)

    def _save_now(self) -> None:
        # With an interval of 0, Bridge writes no final checkpoint.
        exits = self._stop is not None or self._experiment.record.paused
        if not exits and self._config.checkpoint.save_interval == 0:
            return
        self._trainer.save_checkpoint_and_time(
            self._state,
            self._model,
            self._optimizer,
            self._scheduler,
            self._state.train_state.floating_point_operations_so_far,
            self._manager,
            callback_manager=self._callbacks,
        )


def _require_supported_settings(config: Any) -> None:
    """Raise UnsupportedError for what the configuration alone shows."""
    if config.validation.skip_train:
        raise UnsupportedError("validation.skip_train", "it makes no updates to save")
    if config.inprocess_restart and config.inprocess_restart.enabled:
        raise UnsupportedError("inprocess_restart", "turn it off, since ftrain restarts the ranks")
    dataset = config.dataset
    if dataset.dataloader_type == "external" or getattr(dataset, "dataloader_save", None):
        raise UnsupportedError(
            f"a loader that keeps its own position ({type(dataset).__name__})",
            "use a dataset whose dataloader_type is single, cyclic or batch",
        )


def _first_obstacle(model: Any, optimizer: Any) -> tuple[int, str]:
    """On all ranks: the lowest rank whose objects can't be saved, and a reason; "" if none is."""
    reason = ""
    try:
        require_supported_model(model)
        require_supported_optimizer(optimizer, has_fp8_parameters=any(map(gathers_fp8, model)))
    except UnsupportedError as error:
        reason = str(error)
    ranks = dist.get_world_size()
    own = dist.get_rank() if reason else ranks
    if (rank := -Agreement().most([-own])[0]) == ranks:
        return rank, ""
    return rank, reason or f"ftrain can't save the model or the optimizer of rank {rank}"
