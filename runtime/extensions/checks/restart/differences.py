"""Tells rounding errors from real differences between two runs of a step.

An error is measured against the change that the first run made to the value.  Rounding is a small
fraction of that change, and state that was not restored is at least as large.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.comms.monitoring.fingerprints import StateSample
from ftrain.runtime.extensions.checks.restart.digests import SnapshotSampler
from ftrain.runtime.script.guesses import Guesses
from ftrain.runtime.state.loading.resume_notes import BUFFER
from ftrain.runtime.state.tensors.fp8 import is_pickle

_ONE_TENSOR_FACTOR = 30.0  # a gradient that is all rounding noise differs by about its own size
_ONE_TENSOR_ELEMENTS_MIN = 4
_BIAS_DEVIATIONS = 4.5  # of a sign test
_LEAVES_MAX = 50_000
_COUNTER_MAX = 10**9  # larger integers are probably timestamps

_UNSAVED = "save values that carry over between steps with ftrain.keep()"
_STATE_DICT = "check that its state_dict() and load_state_dict() cover all that changes in it"
_RANDOM = (
    "look for code that draws random numbers only in a process's first step, or depending on the "
    "time, and give it its own generator"
)
_SCHEDULE = "pass the scheduler to Session, or compute the value from the step number"
# In the order of likely causes: a key path into the non-sharded state, its name, and the remedy.
_PARTS = (
    (("state", "groups"), "the hyperparameter ", _SCHEDULE),
    (("session.state",), "session.state", "don't overwrite it after the Session is made"),
    (("kept",), "the kept value ", "don't overwrite it in the first step after a restart"),
    (("state", "objects"), "the registered object ", _STATE_DICT),
    (("state", "numbers"), "the optimizer state ", _STATE_DICT),
    (("state", "state_dict"), "the state_dict entry ", _STATE_DICT),
    (("state", "extra"), "the extra state ", _STATE_DICT),
    (("state", "buffers"), BUFFER, "don't reset buffers after the Session is made"),
)
# In int16, these are the low bits of FusedAdam's master weights: under its key, and under ours.
_MASTER_LOW_BITS = ("/master_param", "/master_remainder")


@dataclass(frozen=True, slots=True)
class Difference:
    """Something that is not as in the first run."""

    subject: str
    remedy: str
    certain: bool = True  # False: it counts only as the cause of another difference
    computed: bool = False  # a tensor, so it may be the effect of another difference


BATCH = Difference(
    "the batch",
    "pass the loader to Session, seed its own generators, and give a custom dataset or sampler "
    "state_dict() and load_state_dict()",
)
LOSS = Difference("the loss", _UNSAVED)


def tensor_difference(
    sampler: SnapshotSampler,
    before: StateSample | None,
    first: StateSample,
    second: StateSample,
    tolerance: float,
) -> Difference | None:
    """A tensor that differs by more than rounding; ``before``: the restored snapshot.

    Optimizer state is named before the weights, which it changes.
    """
    starts = _start_values(sampler, before, first)
    kinds: dict[tuple[str, ...], list[tuple[str, torch.Tensor]]] = defaultdict(list)
    found = []
    for (segment, old), (_, new) in zip(*map(sampler.tensors, (first, second)), strict=False):
        with suppress(RuntimeError):  # a packed type, which can't be converted
            error, change = _error_and_change(starts.get(segment.name), old, new, segment.name)
            enough = len(error) >= _ONE_TENSOR_ELEMENTS_MIN and change.max() > 0
            if enough and error.median() > _ONE_TENSOR_FACTOR * change.max():
                found.append(segment.name)
            kinds[_kind(segment.name)].append((segment.name, _ratios(error, change)))
    found += [
        next(name for name, ratios in tensors if (ratios > tolerance).any())
        for tensors in kinds.values()
        if _exceeds(torch.cat([ratios for _, ratios in tensors]), tolerance)
    ]
    return _tensor(max(found, key=lambda name: len(_kind(name)))) if found else None


@dataclass(frozen=True, slots=True)
class Errors:
    """The errors of a step's second run, beyond the rounding of each tensor's own type."""

    size: float  # the median relative to the update, of the kind of changed tensor with the largest
    biased: bool  # one kind's errors have the same direction too often for chance


def measure_errors(
    sampler: SnapshotSampler, before: StateSample | None, first: StateSample, second: StateSample
) -> Errors:
    """Compare a step's ``second`` run with its ``first``; ``before``: the restored snapshot."""
    starts = _start_values(sampler, before, first)
    ratios: dict[tuple[str, ...], list[torch.Tensor]] = defaultdict(list)
    for (segment, old), (_, new) in zip(*map(sampler.tensors, (first, second)), strict=False):
        with suppress(RuntimeError):  # a packed type, which can't be converted
            start = starts.get(segment.name)
            error, change = _error_and_change(start, old, new, segment.name)
            moved = old.double() - (0.0 if start is None else start.double())
            direction = ((new.double() - old.double()) * moved).sign().nan_to_num(0.0)
            if direction.any():
                ratios[_kind(segment.name)].append(_ratios(error * direction, change))
    kinds = [one for one in map(torch.cat, ratios.values()) if len(one)]
    excesses = (one.sign().sum().abs() / one.count_nonzero().clamp(min=1).sqrt() for one in kinds)
    return Errors(
        max((float(one.abs().median()) for one in kinds), default=0.0),
        any(excess > _BIAS_DEVIATIONS for excess in excesses),
    )


def _start_values(
    sampler: SnapshotSampler, before: StateSample | None, first: StateSample
) -> dict[str, torch.Tensor]:
    if before is None or before.layout != first.layout:
        return {}
    return {segment.name: values for segment, values in sampler.tensors(before)}


def _kind(name: str) -> tuple[str, ...]:
    """Equal for the weights of one model, for all ``exp_avg`` of one optimizer, and so on."""
    owner, *rest = name.split("/")
    return (owner, rest[-1]) if len(rest) > 1 else (owner.partition(".")[0],)


def _tensor(name: str) -> Difference:
    return Difference(name, f"{_UNSAVED}, and pass Session every object that training changes")


def _error_and_change(
    before: torch.Tensor | None, first: torch.Tensor, second: torch.Tensor, name: str = ""
) -> tuple[torch.Tensor, torch.Tensor]:
    """Per element: the difference beyond the type's own rounding, and the first run's change."""
    old, new = first.double(), second.double()
    if first.dtype.is_floating_point:
        rounding = 2 * torch.finfo(first.dtype).eps * old.abs()
    elif first.dtype is torch.int16 and name.endswith(_MASTER_LOW_BITS):
        rounding = torch.tensor(float(2**16))  # they wrap around, so any value is possible
    else:
        rounding = torch.tensor(float(first.dtype in (torch.int8, torch.uint8)))  # quantized
    error = ((new - old).abs() - rounding).clamp(min=0).nan_to_num(0.0)  # NaN: equal infinities
    return error, (old if before is None else old - before.double()).abs().nan_to_num(0.0)


def _ratios(error: torch.Tensor, change: torch.Tensor) -> torch.Tensor:
    """``error / change`` for the elements that the first run changed."""
    return (error / change)[change > 0]


def _exceeds(ratios: torch.Tensor, tolerance: float) -> bool:
    return len(ratios) > 0 and bool(ratios.median() > tolerance)


def small_differences(
    before: StateSample | None,
    first: StateSample,
    second: StateSample,
    tolerance: float,
    ignored_objects: Collection[str],
) -> list[Difference]:
    """What differs in the non-sharded state, likely causes first."""
    if not (before and before.small and first.small and second.small):
        return []
    trees = [decode_tree(one.small, plain=True) for one in (before, first, second)]
    found = list(_generator_differences(*(tree["random"] for tree in trees)))
    for tree in trees:
        for name in ignored_objects:
            tree["state"]["objects"].pop(name, None)
    for keys, prefix, remedy in _PARTS:
        start, old, new = (_leaves_at(tree, keys) for tree in trees)
        for path, value in old.items():
            if path not in start or not _is_number(value) or _equal(start[path], value):
                continue  # only what the step changes: set-up code may note a pid or count starts
            if is_pickle(value):  # it shows only through its effect on training
                continue
            certain = "groups" in keys or _is_counter_or_tensor(value)
            if (certain and not Guesses.MEASUREMENT.search(path)) and _is_far(
                start[path], value, new.get(path), tolerance
            ):
                name = path if prefix == "session.state" else _without_brackets(path)
                computed = isinstance(value, torch.Tensor) and "groups" not in keys
                found.append(Difference(prefix + name, remedy, computed=computed))
    return found


def _generator_differences(*states: Mapping[str, Any]) -> Iterator[Difference]:
    """The RNG states that differ.  Python's is uncertain: libraries' threads use it at any time."""
    for name in ("torch", "cuda", "numpy", "python"):
        start, old, new = (dict(_leaves(state.get(name), "")) for state in states)
        if _any_differs(start, old) and _any_differs(old, new):
            yield Difference(f"the {name} RNG state", _RANDOM, certain=name != "python")


def _any_differs(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    return any(not _equal(value, second.get(path)) for path, value in first.items())


def _leaves_at(tree: Any, keys: tuple[str, ...]) -> dict[str, Any]:
    for key in keys:
        tree = tree.get(key, {})
    return dict(islice(_leaves(tree, ""), _LEAVES_MAX))


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _leaves(inner, f"{path}[{key!r}]")
    elif isinstance(value, list | tuple):
        for index, inner in enumerate(value):
            yield from _leaves(inner, f"{path}[{index}]")
    else:
        yield path, value


def _without_brackets(path: str) -> str:
    return re.sub(r"^\['(.*?)'\]", r"\1", path)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number | np.ndarray | torch.Tensor)


def _is_counter_or_tensor(value: Any) -> bool:
    """A float may be a time under any name, so it shows only through its effect on training."""
    if isinstance(value, int):
        return abs(value) < _COUNTER_MAX
    return isinstance(value, torch.Tensor | np.ndarray)


def _equal(first: Any, second: Any) -> bool:
    if isinstance(first, torch.Tensor) and isinstance(second, torch.Tensor):
        with suppress(RuntimeError):
            return torch.equal(first, second)
        return True  # it can't be compared
    return bool(np.array_equal(first, second)) if _is_number(first) else True


def _is_far(start: Any, first: Any, second: Any, tolerance: float) -> bool:
    if _equal(first, second):
        return False
    if not _is_number(second):
        return True
    with suppress(RuntimeError, TypeError, ValueError, OverflowError):
        before, old, new = (
            one if isinstance(one, torch.Tensor) else torch.from_numpy(np.array(one))
            for one in (start, first, second)
        )
        if old.shape != new.shape or old.is_complex():
            return old.shape != new.shape
        return _exceeds(_ratios(*_error_and_change(before, old, new)), tolerance)
    return False
