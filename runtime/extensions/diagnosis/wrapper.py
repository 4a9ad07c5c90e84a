"""The wrapper that diagnosis puts around each collective and each wait."""

from __future__ import annotations

from collections.abc import Callable
from time import thread_time_ns
from typing import Any

from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.catalog import DIAGNOSIS
from ftrain.runtime.base.patching.switches import contained, is_on, with_own_code
from ftrain.runtime.step.budget.hook_cost import HookCost
from ftrain.runtime.step.monitor.main_thread import wrapper_files

Begin = Callable[[tuple[Any, ...]], Any]  # takes the positional arguments
End = Callable[[Any, Any], None]  # takes what `Begin` has returned, and the result or RAISED
RAISED = object()


def wrapped(
    original: Callable[..., Any], begin: Begin, end: End, cost: HookCost, lower_keys: Any = None
) -> Callable[..., Any]:
    """``original`` between ``begin`` and ``end``; without ``end`` if ``begin`` returns None.

    Like :func:`shielded` it keeps their errors from the caller, but in one Python frame instead
    of four.  A kernel passes on only the ``lower_keys`` of its dispatch keys.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        if lower_keys is not None:
            args = (args[0] & lower_keys, *args[1:])
        state, result, spent_ns = None, RAISED, 0
        cost.calls += 1
        try:
            if is_on(DIAGNOSIS):
                if cost.calls < cost.next_sample:
                    state = begin(args)
                else:
                    began_ns = thread_time_ns()
                    cost.dispatch()
                    state = begin(args)
                    spent_ns = thread_time_ns() - began_ns
        except Exception:  # the script must not see it
            with contained(DIAGNOSIS):
                raise
        try:
            result = original(*args, **kwargs)
        finally:
            try:
                began_ns = spent_ns and thread_time_ns()
                if state is not None:
                    end(state, result)
                if spent_ns:
                    cost.add_sample(spent_ns + thread_time_ns() - began_ns)
            except Exception:  # the script must see only the original's
                with contained(DIAGNOSIS):
                    raise
        return result

    return never_compiled(with_own_code(call))


wrapper_files.add(wrapped.__code__.co_filename)
