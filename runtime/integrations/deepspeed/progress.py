"""A DeepSpeed engine's optimizer steps: hooks around them, their counters and the loss scale."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from ftrain.runtime.base.patching.catalog import DEEPSPEED_SESSION
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate, grad_scaler_update
from ftrain.runtime.state.optimizers.step_hooks import StepHooks

_COUNTERS = (
    "global_steps",
    "global_samples",
    "micro_steps",
    "skipped_steps",
    "_global_grad_norm",
    "_step_applied",
)
_LOSS_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")


class EngineStepHooks(StepHooks):
    """Offers a torch optimizer's step hooks around the engine's whole update.

    Hooks on the inner optimizer would run once per partition, and not at all after an overflow.
    Lightning Fabric bypasses the engine and steps DeepSpeed's optimizer, which counts too.
    """

    def __init__(self, engine: Any) -> None:
        super().__init__(DEEPSPEED_SESSION)
        self._engine = engine
        self.around(engine, "_take_model_step")
        self.around(engine.optimizer, "step")
        self._autocast_update: ScaledUpdate | None = None
        if (grad_scaler := _grad_scaler(engine)) is not None:
            self._patches.wrap(grad_scaler, "update", self._before_scale_changes)

    def _before_scale_changes(self, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._autocast_update = grad_scaler_update(_grad_scaler(self._engine))
        update(*args, **kwargs)

    def scaled_update(self) -> ScaledUpdate | None:
        """See :meth:`StepHooks.scaled_update`."""
        engine, wrapper = self._engine, self._engine.optimizer
        update, self._autocast_update = self._autocast_update, None
        if self._cancelled or update is not None:
            return update
        overflow = getattr(wrapper, "overflow", False)
        if (grad_scaler := _grad_scaler(engine)) is not None and grad_scaler.is_enabled():
            return ScaledUpdate((overflow,), grad_scaler._scale)  # ZeRO did not get as far as it
        if not engine.fp16_enabled():
            return None
        scaler = getattr(wrapper, "loss_scaler", getattr(wrapper, "loss_scale_config", wrapper))
        return ScaledUpdate((overflow,), scaler.cur_scale, getattr(scaler, "delayed_shift", 1))

    @property
    def dropped_update(self) -> bool:
        """In a post-hook: the gradients were not finite, and no loss scale explains that."""
        engine = self._engine
        if self._cancelled or not getattr(engine.optimizer, "overflow", False):
            return False
        return not engine.fp16_enabled() and _grad_scaler(engine) is None


def prevent_training(engine: Any, patches: Patches, on_update: Callable[[], None]) -> None:
    """Leave the engine only its forward pass: ZeRO has no way to drop accumulated gradients."""

    def forward(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with torch.no_grad():  # no backward pass would free the activations
            return original(*args, **kwargs)

    def step(*_: Any, **__: Any) -> None:
        on_update()
        engine.micro_steps += 1  # the script may ask for the accumulation's boundary

    patches.wrap(engine, "forward", forward)
    patches.wrap(engine, "backward", lambda _, loss, *args, **kwargs: loss)
    patches.wrap(engine, "step", step)


def progress_of(engine: Any) -> dict[str, Any]:
    """The engine's counters and loss scale."""
    scaler, grad_scaler = _loss_scaler(engine), _grad_scaler(engine)
    return {
        "counters": {name: getattr(engine, name) for name in _COUNTERS},
        "accumulation": engine.gradient_accumulation_steps(),
        "loss_scale": {key: getattr(scaler, key) for key in _LOSS_SCALE if hasattr(scaler, key)},
        "grad_scaler": grad_scaler.state_dict() if grad_scaler is not None else {},
    }


def load_progress(engine: Any, saved: Mapping[str, Any]) -> None:
    """Load what :func:`progress_of` returned."""
    for name in _COUNTERS:
        setattr(engine, name, saved["counters"][name])
    if saved["accumulation"] != engine.gradient_accumulation_steps():
        engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()
    if (scaler := _loss_scaler(engine)) is not None:
        for key in saved["loss_scale"].keys() & _LOSS_SCALE:
            setattr(scaler, key, saved["loss_scale"][key])
    if (grad_scaler := _grad_scaler(engine)) is not None and saved["grad_scaler"]:
        grad_scaler.load_state_dict(saved["grad_scaler"])


def is_accumulating(engine: Any) -> bool:
    """Whether the engine's own count says that it holds gradients for the next update."""
    counts = getattr(engine, "managed_gradient_accumulation", lambda: True)()
    if not counts or engine._is_gradient_accumulation_boundary is not None:
        return False
    return bool(engine.micro_steps % engine.gradient_accumulation_steps())


def _loss_scaler(engine: Any) -> Any:
    """What holds a dynamic loss scale; None for a static one, which the configuration sets."""
    wrapper = engine.optimizer
    config = getattr(wrapper, "loss_scale_config", wrapper)
    dynamic = getattr(config, "dynamic_loss_scale", False)
    return getattr(wrapper, "loss_scaler", config) if dynamic else None


def _grad_scaler(engine: Any) -> Any:
    """The GradScaler of ``torch_autocast`` with float16."""
    own = getattr(engine.optimizer, "torch_autocast_gradscaler", None)
    return own or engine.torch_autocast_z0_gradscaler
