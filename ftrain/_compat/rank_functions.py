"""Released functions of a rank that ftrain itself does not call.

Any failed attribute lookup in their former modules imports this one, also in a rank without a
Session.  So each function imports what it needs when it is called.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any


def wrap_method(
    owner: Any, name: str, wrapper: Callable[..., Callable[..., Any]], undo: ExitStack
) -> None:
    """Replace a method of ``owner`` by ``wrapper(method)`` until ``undo`` closes."""
    from ftrain.runtime.base.collective_kernels import never_compiled
    from ftrain.runtime.base.patching.patches import Patches

    replacement = never_compiled(wrapper(getattr(owner, name)))
    undo.enter_context(Patches()).replace(owner, name, replacement)


def left_by_break() -> bool:
    """Whether the script has left its loop by ``break`` or ``return``.

    Call this from the generator that the loop iterates, while that is being closed.
    """
    from ftrain.runtime.script.bytecode import is_dropping_iterator
    from ftrain.runtime.script.frames import loop_frame

    frame = loop_frame()
    return frame is not None and is_dropping_iterator(frame)


def was_created() -> bool:
    """Whether this process has created a Session."""
    session = sys.modules.get("ftrain.runtime.session")
    return session is not None and session._current is not None


def state_dict_name(name: str) -> str:
    """Return a parameter's name without the prefixes that wrappers put into it."""
    from ftrain.runtime.state.models.modules import plain_name

    return plain_name(name)
