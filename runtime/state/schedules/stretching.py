"""Moves a scheduler to the same share of a schedule whose length follows the number of ranks.

The saved state is edited, and the scheduler is not stepped: that would take minutes late in a run,
and lose what the script has done to the rate itself.  A warm-up of a fixed length is stretched with
the rest, since the rate would otherwise jump.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.state.resize.ratios import SizeChange, distance
from ftrain.runtime.state.schedules.curves import Curve, Schedule

Path = tuple[Any, ...]
_Numbers = dict[Path, float]

_POSITIONS = ("last_epoch", "last_batch_iteration")
_PROGRESS = (*_POSITIONS, "_step_count", "T_cur")  # also where it is back at its initial value
_ARGUMENTS = "arguments"  # the first part of the path of a number that is in no ``state_dict``
_TERMS_MAX = 6  # further numbers that may add up to a length
_PROBES = 50
_NEAR = 0.15  # of the rate: a warm-up of a fixed length changes the curve a little
_CONTINUOUS = 0.02  # of the rate, on top of the curve's own change


@dataclass(frozen=True, slots=True)
class Settings:
    """A scheduler as a script has made it."""

    state: Any
    arguments: Mapping[str, float]

    def numbers(self) -> _Numbers:
        """All numbers by their path, but for the position."""
        found = dict(_numbers({**_as_dict(self.state), _ARGUMENTS: dict(self.arguments)}, ()))
        return {path: value for path, value in found.items() if path[-1] not in _PROGRESS}


@dataclass(slots=True)
class Stretched:
    """The result of :func:`stretch`."""

    followed: set[Path] = field(default_factory=set)  # in the state: settings that are no edits
    arguments: set[str] = field(default_factory=set)  # of the functions: those that are no edits
    curve: Curve | None = None  # to use instead of the script's functions, which would jump
    fixed_end: str = ""  # the setting that has stayed, so that the run's end has moved from it


def stretch(
    schedule: Schedule, old: Settings, new: Settings, saved: Any, resize: SizeChange
) -> Stretched:
    """Edit the ``saved`` state, which a scheduler with the ``old`` settings has reached."""
    before, after = old.numbers(), new.numbers()
    shared = [path for path in before if path in after]
    lengths = {path: (before[path], after[path]) for path in shared}
    lengths = {path: pair for path, pair in lengths.items() if _is_length(path, *pair)}
    lengths |= _decay_lengths(before, after) | _milestones(old.state, new.state)
    changed = {path for path, (one, other) in lengths.items() if one != other}
    expected = resize.schedule_ratios(per_process=schedule.per_process)
    position = _position(saved)
    ratios = _ratios(lengths, changed, expected, resize) if changed else []
    # The old function can't be made again with other attributes of the script's objects.
    if schedule.functions and len(ratios) > 1 and not any("." in _name(one) for one in changed):
        steps = _probes(position or 0, sum(one for one, _ in lengths.values()))
        ratios.sort(key=lambda ratio: _mismatch(schedule, old.arguments, ratio, steps))
    if not ratios:
        # The user has also edited the schedule, or its length is out of sight.
        other = resize.stretch if changed else _hidden_ratio(schedule, saved, expected)
        result = Stretched(curve=None if changed else schedule.curve)
        if other is not None and other != 1:
            _edit(saved, old.state, {}, other, resize)
        elif not changed:
            result.fixed_end = _fixed_end(schedule, lengths, position, resize)
        return result
    ratio = ratios[0]
    has_fixed_part = any(path not in changed for path in lengths)
    own = {
        path: after[path] if path[-1] == "gamma" or not has_fixed_part else None
        for path in changed
        if path in after
    }
    # A warm-up's increase in each step, as timm keeps it.
    slopes = {path for path in shared if before[path] != after[path] and _counts_steps(path)}
    slopes = {path for path in slopes - changed if path[0] != _ARGUMENTS}
    if position is None and not _counters(saved, old.state):  # the script passes it a position
        for path in (path for path in own if path[0] != _ARGUMENTS):
            value_at(saved, path[:-1])[path[-1]] = after[path]
    else:
        _edit(saved, old.state, own, ratio, resize)
    for path in slopes:
        value_at(saved, path[:-1])[path[-1]] /= ratio
    changed |= slopes
    arguments = {path[1] for path in changed if path[0] == _ARGUMENTS}
    result = Stretched({path for path in changed if path[0] != _ARGUMENTS}, arguments)
    if schedule.functions and position is not None:
        earlier = schedule.curve or Curve(dict(old.arguments), 1.0)
        continued = Curve(earlier.arguments, earlier.stretch * ratio)
        if _jumps(schedule, earlier, continued, position, saved):
            result.curve = continued
    return result


def is_on_curve(schedule: Schedule, saved: Any) -> bool:
    """Whether the schedule's function gives about the saved rate, at the saved position."""
    position, factor = _position(saved), _factor(saved)
    if position is None or factor is None:
        return False
    function = schedule.factor_of(schedule.curve)
    near = [_value(function, at) for at in range(max(0, position - 1), position + 3)]
    if any(map(math.isnan, near)):
        return False
    return min(near) * (1 - _CONTINUOUS) <= factor <= max(near) * (1 + _CONTINUOUS)


# ---- the ratio of the lengths


def _is_length(path: Path, before: float, after: float) -> bool:
    """A number that has changed counts steps if it is large enough, and another by its name."""
    if before == after:
        is_named = path[0] == _ARGUMENTS or _counts_steps(path)
        return is_named and before >= 1 and before == int(before) and not _is_rate(path)
    return max(before, after) > 1 and not _is_rate(path)


def _name(path: Path) -> str:
    return next(part for part in reversed(path) if isinstance(part, str))


def _is_rate(path: Path) -> bool:
    return bool(Rules.SCHEDULE_RATE.search(_name(path)))


def _counts_steps(path: Path) -> bool:
    return bool(Rules.SCHEDULE_LENGTH.search(_name(path))) and not _is_rate(path)


def _decay_lengths(before: _Numbers, after: _Numbers) -> dict[Path, tuple[float, float]]:
    """A ``gamma`` that is computed from the run's length, as the steps for a decay to a tenth."""
    pairs = {path: (before[path], after.get(path, 0)) for path in before if path[-1] == "gamma"}
    return {
        path: (math.log(0.1, one), math.log(0.1, other))
        for path, (one, other) in pairs.items()
        if one != other and 0 < one < 1 and 0 < other < 1
    }


def _milestones(old: Any, new: Any) -> dict[Path, tuple[float, float]]:
    """The last of MultiStepLR's milestones, which are the keys of a Counter."""
    others = dict(_leaves(new, ()))
    return {
        path: (max(value), max(others[path]))
        for path, value in _leaves(old, ())
        if isinstance(value, Counter) and value and others.get(path)
    }


def _ratios(
    lengths: Mapping[Path, tuple[float, float]],
    changed: set[Path],
    expected: list[float],
    resize: SizeChange,
) -> list[float]:
    """The ratios of the new length to the old one that the resize explains, the best first.

    The length is the largest number, or its sum with others, as of a decay and its warm-up.
    """
    largest, *others = sorted(lengths, key=lambda path: -lengths[path][0])
    sized = [resize.growth, *resize.epoch_ratios, *(one for one in expected if one != 1)]
    edited = {p for p in changed if not any(resize.explains(*lengths[p], one) for one in sized)}
    found: dict[float, list[float]] = {}  # by the expected ratio that they are nearest to
    for count in range(3):
        for more in itertools.combinations(others[:_TERMS_MAX], count):
            terms = {largest, *more}
            if edited - (terms if more else set()) and not resize.in_launch:
                continue
            before, after = map(sum, zip(*(lengths[path] for path in terms), strict=True))
            fitting = [one for one in expected if resize.explains(before, after, one)]
            if fitting:
                nearest = min(fitting, key=lambda one: distance(after / before, [one]))
                found.setdefault(nearest, []).append(after / before)
    # A function may multiply by the world size itself, which only its curve can show.
    arguments = (lengths[path] for path in changed if path[0] == _ARGUMENTS)
    if found and any(math.isclose(after, before * resize.growth) for before, after in arguments):
        found |= {one: [one] for one in expected if one not in found}

    def error(ratio: float) -> float:
        return round(distance(ratio, expected), 9)

    return sorted((min(ratios, key=error) for ratios in found.values()), key=error)


def _fixed_end(
    schedule: Schedule,
    lengths: Mapping[Path, tuple[float, float]],
    position: int | None,
    resize: SizeChange,
) -> str:
    """The length of a schedule that counts updates, if the run now has more or fewer of them."""
    if resize.stretch is None or position is None or position < resize.updates / 2:
        return ""  # unknown, or it counts epochs
    needed = resize.stretch * (resize.growth if schedule.per_process else 1)
    for path, (length, _) in lengths.items():
        is_ahead = Rules.SCHEDULE_END.search(_name(path)) and length > position
        if is_ahead and not resize.explains(length, length, needed):
            return _name(path)
    return ""


def _probes(position: int, total: float) -> list[int]:
    """Steps up to beyond ``total``, and around ``position``, as the numbers may count tokens."""
    spread = (1.25 * total * probe / _PROBES for probe in range(1, _PROBES + 1))
    near = ((position + 1) * 2 ** (probe / 4) for probe in range(-8, 16))
    return list(map(round, (*spread, *near)))


def _mismatch(
    schedule: Schedule, old: Mapping[str, float], ratio: float, steps: list[int]
) -> float:
    """How much the script's function differs from the old one, if that is stretched."""
    earlier = schedule.factor_of(Curve(dict(old), 1.0))
    own = schedule.factor_of(None)
    gaps = (_value(earlier, at) - _value(own, round(at * ratio)) for at in steps)
    return round(sum(abs(gap) for gap in gaps if not math.isnan(gap)), 9)


def _hidden_ratio(schedule: Schedule, saved: Any, expected: list[float]) -> float | None:
    """For a function that reads its length from elsewhere: the ratio that gives the saved rate."""
    position, factor = _position(saved), _factor(saved)
    if not schedule.functions or position is None or factor is None:
        return None
    function = schedule.factor_of(schedule.curve)
    gaps = {one: abs(_value(function, int(position * one)) - factor) for one in expected}
    gaps = {one: gap for one, gap in gaps.items() if not math.isnan(gap)}
    best = min(gaps, key=gaps.__getitem__, default=1.0)
    return best if gaps and gaps[best] <= _NEAR * factor else None


def _jumps(schedule: Schedule, earlier: Curve, continued: Curve, was_at: int, saved: Any) -> bool:
    """Whether the script's function leaves the curve that the run has followed so far."""
    remade = _value(schedule.factor_of(earlier), was_at)
    if not math.isclose(remade, _factor(saved) or 0, rel_tol=_CONTINUOUS):
        return False  # the old function can't be made again
    position = _position(saved) or 0
    near = [_value(schedule.factor_of(continued), position + more) for more in (0, 1)]
    now = _value(schedule.factor_of(None), position)
    return not min(near) * (1 - _CONTINUOUS) <= now <= max(near) * (1 + _CONTINUOUS)


def _value(function: Callable[[int], float], step: int) -> float:
    try:
        return float(function(step))
    except Exception:  # beyond its end, or it needs variables that the script sets later
        return math.nan


def _factor(saved: Any) -> float | None:
    """The saved rate of the first group, over its base rate."""
    try:
        return float(saved["_last_lr"][0]) / float(saved["base_lrs"][0])
    except LookupError, TypeError, ZeroDivisionError:
        return None


# ---- editing the state


def _edit(
    saved: Any, initial: Any, own: Mapping[Path, float | None], ratio: float, resize: SizeChange
) -> None:
    """Multiply the positions and lengths in ``saved``.

    ``own``: the settings that the script has changed, with the values to take instead, if any.
    """
    # With rounded epochs, the run may have one step more left than its share says.  Some schedulers
    # raise an error after their end, so the position stays a step behind.
    is_exact = distance(ratio, (1, resize.growth, 1 / resize.growth)) < 1e-9
    lag = 0 if is_exact else 1
    at_start = dict(_numbers(_as_dict(initial), ()))
    numbers = dict(_numbers(_as_dict(saved), ()))
    counters = _counters(saved, initial)
    furthest = max(counters, key=numbers.__getitem__, default=None)
    edited = {}
    for path, value in numbers.items():
        if path[-1] in _PROGRESS or path == furthest or (path in counters and _counts_steps(path)):
            edited[path] = max(0, math.floor(value * ratio + 1e-9) - lag) if value > 0 else value
        elif (new := own.get(path)) is not None and value == at_start.get(path):
            edited[path] = new
        elif path in own or (_counts_steps(path) and value >= 1):
            edited[path] = value ** (1 / ratio) if path[-1] == "gamma" else _longer(value, ratio)
    _keep_phases(saved, numbers, edited, ratio)
    for path, value in edited.items():
        value_at(saved, path[:-1])[path[-1]] = value


def _counters(saved: Any, initial: Any) -> list[Path]:
    """The integers that have grown, apart from the length of the present cycle."""
    at_start = dict(_numbers(_as_dict(initial), ()))
    return [
        path
        for path, value in _numbers(_as_dict(saved), ())
        if type(value) is int and value > at_start.get(path, value) and path[-1] != "T_i"
    ]


def _longer(length: float, ratio: float) -> float:
    return math.ceil(length * ratio - 1e-9) if type(length) is int else length * ratio


def _keep_phases(saved: Any, before: _Numbers, edited: _Numbers, ratio: float) -> None:
    """Rounding must not move the position across a milestone, which would repeat or omit it."""
    for path in [path for path in edited if path[-1] == "last_epoch"]:
        state, size = value_at(saved, path[:-1]), (*path[:-1], "step_size")
        old = before[path]
        if size in edited and old > 0:  # StepLR
            began = old // before[size] * edited[size]
            edited[path] = min(max(began, edited[path]), began + edited[size] - 1)
        new = edited[path]
        if isinstance(state.get("milestones"), Counter):
            moved: Counter[float] = Counter()
            for step, count in state["milestones"].items():
                moved[_beside(_longer(step, ratio), new, passed=step <= old)] += count
            state["milestones"] = moved
        for at, step in enumerate(state.get("_milestones", ())):
            milestone = (*path[:-1], "_milestones", at)
            edited[milestone] = _beside(edited.get(milestone, step), new, passed=step <= old)


def _beside(milestone: float, position: float, *, passed: bool) -> float:
    return min(milestone, position) if passed else max(milestone, position + 1)


def _position(state: Any) -> int | None:
    return next((state[key] for key in _POSITIONS if key in _as_dict(state)), None)


def _as_dict(state: Any) -> dict[Any, Any]:
    return dict(state) if isinstance(state, Mapping) else {}


def value_at(tree: Any, path: Path) -> Any:
    """What ``path`` leads to in nested dicts and lists."""
    for part in path:
        tree = tree[part]
    return tree


def _numbers(tree: Any, path: Path) -> Iterator[tuple[Path, float]]:
    for place, value in _leaves(tree, path):
        if type(value) in (int, float) and math.isfinite(value):
            yield place, value


def _leaves(tree: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    if type(tree) is dict:
        for key, child in tree.items():
            yield from _leaves(child, (*path, key))
    elif type(tree) is list:
        for at, child in enumerate(tree):
            yield from _leaves(child, (*path, at))
    else:
        yield path, tree
