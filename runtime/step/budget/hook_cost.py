"""What diagnosis costs this rank's training, for the overhead budget."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from ftrain.runtime.base.collective_kernels import KEY, keys_below, library, never_compiled

_SAMPLES = 16
_SET_UP_CALLS = 2  # a hook's first calls describe groups and start threads
# The gap between two samples grows to so many calls, and varies so that it matches no step.
_GAP_MIN, _GAPS = 64, 17
_OBJECT = "__torch__.torch.classes.c10d.ReduceOp"

_recording_ns = _digest_ns = 0


def recording_ns() -> int:
    """What diagnosis has cost in this process so far; 0 if it is off.

    It covers the hooks on collectives, and the replica digests.  A digest is spread over the
    steps that follow it, so that each step shows its share.
    """
    return _recording_ns


def digest_ns() -> int:
    """What the digests have taken so far, each counted at its own step boundary."""
    return _digest_ns


class HookCost:
    """Counts the calls of one hook, and estimates their CPU time from samples.

    A call with cold caches takes many times as long as one in a loop, so it is timed in place.
    ``dispatch`` repeats the work that torch does to call the hook, which the hook can't time.
    """

    __slots__ = ("_charged", "_samples", "_taken", "calls", "dispatch", "mean_ns", "next_sample")

    def __init__(self, dispatch: Callable[[], object]) -> None:
        self.dispatch = dispatch
        self.calls = self.mean_ns = self._charged = self._taken = 0
        self.next_sample = _SET_UP_CALLS + 1
        self._samples: deque[int] = deque(maxlen=_SAMPLES)

    def add_sample(self, spent_ns: int) -> None:
        """The newest call has taken ``spent_ns``, with its dispatch."""
        self._samples.append(spent_ns)
        self._taken += 1
        self.mean_ns = sum(self._samples) // len(self._samples)
        self.next_sample = self.calls + min(self._taken, _GAP_MIN + self._taken % _GAPS)

    def take_ns(self) -> int:
        """The cost of the calls since it was last asked."""
        before, self._charged = self._charged, self.calls
        return (self._charged - before) * self.mean_ns


class CostAccount:
    """Adds the costs of one generation to :func:`recording_ns`, step by step."""

    def __init__(self) -> None:
        self._hooks: list[HookCost] = []
        self._uncharged_ns = self._per_step_ns = 0  # of digests
        self._steps = 0  # since the newest one

    def add_hook(self, dispatch: Callable[[], object] = lambda: None) -> HookCost:
        """The counter for another hook."""
        self._hooks.append(cost := HookCost(dispatch))
        return cost

    def add_digest(self, spent_ns: int) -> None:
        """Spread a digest's time over as many steps as have passed since the previous one."""
        global _digest_ns
        _digest_ns += spent_ns
        self._uncharged_ns += spent_ns
        self._per_step_ns, self._steps = -(-self._uncharged_ns // max(1, self._steps)), 0

    def end_step(self, exposed: float, hooked: bool = True) -> int:
        """Charge a step's costs; ``exposed`` is the share of host time that holds up training.

        Returns the hooks' part.  Without ``hooked``, their few calls are charged to a later step.
        """
        global _recording_ns
        hooks_ns = int(exposed * sum(hook.take_ns() for hook in self._hooks)) if hooked else 0
        share_ns = min(self._uncharged_ns, self._per_step_ns)
        self._uncharged_ns -= share_ns
        self._steps += 1
        _recording_ns += hooks_ns + share_ns
        return hooks_ns


def dispatch_probes(undo: ExitStack) -> tuple[Callable[[], object], Callable[[], object]]:
    """Calls that cost what a Python kernel's dispatch does: of a collective, and of a wait.

    torch converts a kernel's arguments to Python and back, and then its results.  It makes the
    same four conversions if Python calls an operator whose kernel returns its arguments.
    """
    core: Any = torch._C
    tensor, boxed = torch.empty(0, device="cpu"), torch.classes.c10d.ReduceOp()
    lower_keys = keys_below()
    probes = library("ftrain_diagnosis", undo, "FRAGMENT")

    def probe(name: str, signature: str, result: Any, *args: Any) -> Callable[[], object]:
        def kernel(keys: Any, *args: Any) -> Any:
            keys & lower_keys
            return result

        probes.define(name + signature)
        probes.impl(name, never_compiled(kernel), KEY, with_keyset=True)
        call = getattr(torch.ops.ftrain_diagnosis, name).default._handle.redispatch_boxed
        return functools.partial(call, core.DispatchKeySet(getattr(core.DispatchKey, KEY)), *args)

    collective = f"(Tensor[] a, {_OBJECT} b, {_OBJECT} c, bool d) -> (Tensor[], {_OBJECT})"
    return (
        probe("collective", collective, ([tensor], boxed), [tensor], boxed, boxed, False),
        probe("wait", "(Tensor a) -> Tensor", tensor, tensor),
    )
