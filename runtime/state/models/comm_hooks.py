"""The state of DDP communication hooks, such as PowerSGD's error feedback."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX
from ftrain.checkpoint.formats.value_types import DICTS, FrozenDict, attributes_of, set_attributes
from ftrain.comms.errors import StateError
from ftrain.runtime.script.put_back import HeldValue

_ERROR_FEEDBACK_BYTES_MAX = SMALL_BYTES_MAX // 2


class HookStates:
    """Saves each ``register_comm_hook`` state: its ``state_dict``, or else items or attributes."""

    def __init__(self, modules: Sequence[DistributedDataParallel]) -> None:
        self._modules = modules
        self._skipped: set[tuple[int, Any]] = set()  # module and attribute
        self.restored: Mapping[int, Any] = {}  # loaded when the loop starts

    def start(self, warn: Callable[[str], None]) -> None:
        """The loop starts, so the hooks are registered: check them, and load what was restored."""
        restored, self.restored = self.restored, {}
        for number, state in self._states():
            if not hasattr(state, "load_state_dict"):
                self._check(number, state, warn)
            kind, saved = restored.get(number, ("", None))
            if kind != type(state).__name__:
                continue  # the saved run had no hook, or another one
            if hasattr(state, "load_state_dict"):
                state.load_state_dict(saved)
            elif type(state) is FrozenDict:  # only what it holds can have changed
                HeldValue(state).refill(state, FrozenDict(saved))
            elif isinstance(state, dict):
                state.update(saved)
            elif isinstance(state, list):
                state[:] = [item for _, item in sorted((dict(enumerate(state)) | saved).items())]
            else:
                set_attributes(state, saved)

    def state(self) -> dict[int, Any]:
        """What to save, by number of the module."""
        return {n: (type(state).__name__, self._content(n, state)) for n, state in self._states()}

    def remember(self, undo: ExitStack, device: torch.device) -> None:
        """Have ``undo`` bring the states back.  Error feedback that is not saved is dropped."""
        encoded = encode_tree(self.state())

        def put_back() -> None:
            self.restored = decode_tree(encoded, device)
            self.start(lambda _: None)
            for number, state in self._states():
                if (number, "error_dict") in self._skipped:
                    state.error_dict.clear()

        undo.callback(put_back)

    def _states(self) -> Iterator[tuple[int, Any]]:
        for number, module in enumerate(self._modules):
            for _, state in module._comm_hooks:
                stateless = state is None or isinstance(state, dist.ProcessGroup)
                if not stateless and module.mixed_precision is None:  # which is DDP's own hook
                    yield number, state

    def _content(self, number: int, state: Any) -> Any:
        if hasattr(state, "load_state_dict"):
            return state.state_dict()
        if isinstance(state, list):
            state = dict(enumerate(state))
        return {
            key: value
            for key, value in (state if isinstance(state, DICTS) else attributes_of(state)).items()
            if (number, key) not in self._skipped
            and not (callable(value) or isinstance(value, dist.ProcessGroup))
        }

    def _check(self, number: int, state: Any, warn: Callable[[str], None]) -> None:
        name, problems = type(state).__name__, {}
        for key, value in self._content(number, state).items():
            try:
                encode_tree(value)
            except StateError:
                problems[key] = f"give {name} a state_dict() and a load_state_dict()"
        nbytes = sum(p.nbytes for p in self._modules[number].parameters() if p.requires_grad)
        if getattr(state, "use_error_feedback", False) and nbytes > _ERROR_FEEDBACK_BYTES_MAX:
            problems["error_dict"] = (
                f"it exceeds {_ERROR_FEEDBACK_BYTES_MAX >> 20} MiB; use_error_feedback=False "
                "resumes exactly"
            )
        for key, remedy in problems.items():
            self._skipped.add((number, key))
            warn(
                f"{name}.{key} of DDP's communication hook can't be saved, so a resumed run may "
                f"differ: {remedy}"
            )
