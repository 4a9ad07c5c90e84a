"""Which parameters training has frozen or unfrozen.

Only changes since the script's set-up are saved, so a later launch may freeze other layers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter

import torch

from ftrain.checkpoint.formats.codec import Deferred, decode_tree, encode_tree


class Trainable:
    """Saves and restores ``requires_grad`` of the ``parameters()``, by name."""

    def __init__(self, parameters: Callable[[], Mapping[str, torch.Tensor]]) -> None:
        self._parameters = parameters
        self._set_up: dict[str, bool] | None = None  # once the set-up has ended
        self.changed: dict[str, bool] = {}  # a name stays, since a later set-up may differ
        self._known = True  # False: restored from a checkpoint that did not save them
        self._flags: list[bool] | None = None  # that _encoded stands for
        self._encoded = encode_tree({})

    def end_set_up(self) -> dict[str, bool]:
        """Later changes are those of training.  Applies a loaded state; returns what that set."""
        if self._set_up is not None:
            return {}
        self._set_up = {name: one.requires_grad for name, one in self._parameters().items()}
        return self._apply()

    def step_began(self) -> None:
        """Treat the live ``requires_grad`` flags as the run's from now on."""
        self._known = True

    def state(self, parameters: list[torch.Tensor]) -> bytes | None:
        """The changes, encoded.  ``parameters`` are listed for a quick comparison."""
        if not self._known:
            return None
        flags = list(map(attrgetter("requires_grad"), parameters))
        if self._set_up is not None and flags != self._flags:
            self.changed = {
                name: one.requires_grad
                for name, one in self._parameters().items()
                if self._set_up.setdefault(name, one.requires_grad) != one.requires_grad
                or name in self.changed
            }
            self._flags, self._encoded = flags, encode_tree(self.changed)
        return self._encoded

    def deferred_state(self, parameters: list[torch.Tensor]) -> Deferred | None:
        """:meth:`state`, read only if the boundary is saved.

        If the first or the last flag has changed by then, the script has frozen the model after
        the boundary, and the flags of the newest full reading stand.
        """
        if not self._known:
            return None
        ends = parameters[:1] + parameters[-1:]
        flags = [one.requires_grad for one in ends]
        if self._flags is None or flags != self._flags[:1] + self._flags[-1:]:
            self.state(parameters)
        encoded = self._encoded

        def read() -> bytes | None:
            changed_since = flags != [one.requires_grad for one in ends]
            return encoded if changed_since else self.state(parameters)

        return Deferred(read)

    def load(self, state: bytes | None) -> None:
        """Load what :meth:`state` returned.  During the set-up it takes effect at its end."""
        self.changed = decode_tree(state) if state else {}
        self._known, self._flags = state is not None, None
        self._encoded = encode_tree(self.changed)
        self._apply()

    def _apply(self) -> dict[str, bool]:
        if self._set_up is None:
            return {}
        wanted, applied = self._set_up | self.changed, {}
        for name, parameter in self._parameters().items():
            if wanted.get(name, parameter.requires_grad) != parameter.requires_grad:
                parameter.requires_grad_(wanted[name])
                applied[name] = wanted[name]
        return applied
