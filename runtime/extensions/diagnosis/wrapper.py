"""The wrapper that diagnosis puts around each collective and each wait.

It runs for every hooked call, so it is written to need as few Python frames and calls as possible.
"""

from __future__ import annotations

from collections.abc import Callable
from time import thread_time_ns
from typing import Any

from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.catalog import DIAGNOSIS
from ftrain.runtime.base.patching.switches import contained, is_on, with_own_code
from ftrain.runtime.step.budget.hook_cost import HookCost
from ftrain.runtime.step.monitor.frames import wrapper_files

Begin = Callable[[tuple[Any, ...]], Any]  # takes the positional arguments, and returns a state
End = Callable[[Any, Any], None]  # takes that state, and the original's result or RAISED
RAISED = object()  # stands for the result if the original has raised an error


def wrapped(
    original: Callable[..., Any], begin: Begin, end: End, cost: HookCost, lower_keys: Any = None
) -> Callable[..., Any]:
    """Return a function that runs ``original`` between ``begin`` and ``end``.

    ``end`` is skipped if ``begin`` returns None.  An error in either turns diagnosis off, and never
    reaches the script.  ``shielded`` (``runtime/base/patching/``) does the same, but in four Python
    frames instead of one.

    Args:
        cost: counts the calls, and gets the CPU time of ``begin`` and ``end`` for a sample of them.
        lower_keys: for a kernel, whose first argument is its dispatch keys: the keys to pass on.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        if lower_keys is not None:
            args = (args[0] & lower_keys, *args[1:])
        state = None
        result = RAISED
        spent_ns = 0  # stays 0 unless this call's cost is sampled
        cost.calls += 1
        try:
            if is_on(DIAGNOSIS):
                if cost.calls < cost.next_sample:
                    state = begin(args)
                else:
                    began_ns = thread_time_ns()
                    cost.dispatch()  # costs as much as torch's dispatch to this hook did
                    state = begin(args)
                    spent_ns = thread_time_ns() - began_ns
        except Exception:  # the script must not see it
            with contained(DIAGNOSIS):
                raise
        try:
            result = original(*args, **kwargs)
        finally:
            try:
                began_ns = thread_time_ns() if spent_ns else 0
                if state is not None:
                    end(state, result)
                if spent_ns:
                    cost.add_sample(spent_ns + thread_time_ns() - began_ns)
            except Exception:  # the script must see only the original's errors
                with contained(DIAGNOSIS):
                    raise
        return result

    return never_compiled(with_own_code(call))


# Code that tells from a stack where the training thread waits has to skip this file's frames.
wrapper_files.add(wrapped.__code__.co_filename)
