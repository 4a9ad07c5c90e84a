"""Wraps methods of single objects, so that subclasses and other instances are left as they are."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, update_wrapper
from typing import Any

from ftrain.comms.errors import SessionError


class Patches(ExitStack):
    """Wraps methods of single objects.  Leaving its ``with`` block restores them."""

    def wrap(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        """Have ``owner.name(...)`` call ``around(original, ...)``."""
        original = getattr(owner, name, None)
        if original is None:
            raise SessionError(
                f"{type(owner).__name__} has no {name}(), which ftrain.attach() needs: this "
                "version of the framework is not supported, so install an earlier one"
            )
        if name in vars(owner):
            self.callback(vars(owner).__setitem__, name, vars(owner)[name])
        else:
            self.callback(vars(owner).pop, name, None)
        vars(owner)[name] = update_wrapper(partial(around, original), original)
