"""A torch optimizer's step hooks, for an update that a framework wraps around its own."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils.hooks import RemovableHandle

from ftrain.runtime.base.patching.catalog import SESSION, Feature
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate

_Hook = Callable[..., None]


class StepHooks:
    """Runs the hooks once around the outermost of the methods that were given to :meth:`around`."""

    def __init__(self, feature: Feature = SESSION) -> None:
        self._before: OrderedDict[int, _Hook] = OrderedDict()
        self._after: OrderedDict[int, _Hook] = OrderedDict()
        self._cancelled = self._updating = False
        self._result: Any = None  # of the newest update
        self._patches = Patches(feature)

    def around(self, owner: Any, name: str, cancelled: Any = None) -> None:
        """Hook the update method ``owner.name``; a cancelled update returns ``cancelled``."""
        self._patches.wrap(owner, name, partial(self._step, cancelled))

    def register_step_pre_hook(self, hook: _Hook) -> RemovableHandle:
        """Call ``hook(self)`` before each update."""
        return _register(self._before, hook)

    def register_step_post_hook(self, hook: _Hook) -> RemovableHandle:
        """Call ``hook(self)`` after each update."""
        return _register(self._after, hook)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Cancel this update, so that the weights stay as they are; for use in a pre-hook."""
        self._cancelled = True

    def scaled_update(self) -> ScaledUpdate | None:
        """In a post-hook: what the framework's loss scaler did, if it has one."""
        return None

    def _step(
        self, cancelled: Any, update: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        if self._updating:
            return update(*args, **kwargs)
        self._cancelled = False
        for hook in self._before.values():
            hook(self)
        self._updating = True
        try:
            result = self._result = cancelled if self._cancelled else update(*args, **kwargs)
        finally:
            self._updating = False
        for hook in self._after.values():
            hook(self)
        return result


def _register(hooks: OrderedDict[int, _Hook], hook: _Hook) -> RemovableHandle:
    handle = RemovableHandle(hooks)
    hooks[handle.id] = hook
    return handle
