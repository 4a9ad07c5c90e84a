"""The warning about unsaved values, with the lines that save them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from types import FunctionType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import take_apart
from ftrain.runtime.unsaved.findings import Finding
from ftrain.runtime.values.objects import attributes, defines, is_scripts, items, module_of

_SIMPLE = (int, float, complex, str, bytes, np.generic, np.ndarray, torch.Tensor, Enum)


def name_of(finding: Finding) -> str:
    """A variable's name, or a class and its attribute."""
    owner = finding.owner
    if owner is None:
        module, _, function = finding.scope.partition(":")
        home = f"{function.rpartition('<locals>.')[2]}()" if function else module
        return f"{home}.{finding.name}" if finding.elsewhere else finding.name
    named = owner.path and not owner.path.startswith("self")
    return f"{owner.path if named else type(owner.value).__name__}.{finding.name}"


def advice_for(finding: Finding, *, has_trainer: bool) -> str:
    """How to save one value."""
    if advice := _other_advice(finding, has_trainer):
        return advice
    where, owner = _place(finding, has_trainer)
    advice, kind = (
        f"{where}, add {_call(owner, [finding.name])}",
        type(finding.owner and finding.owner.value),
    )
    if has_trainer and finding.owner is not None and not issubclass(kind, type | FunctionType):
        return f"{advice}, or launch with recovery.keep=[{kind.__name__}.{finding.name}]"
    if has_trainer and finding.owner is None and ":" not in finding.scope:
        return f"{advice}, or launch with recovery.keep=[{finding.scope}:{finding.name}]"
    return advice


def warning(findings: Sequence[Finding], *, has_trainer: bool) -> str:
    """One sentence, and a line of advice for each function or object."""
    names = dict.fromkeys(map(name_of, findings))
    kept: dict[tuple[str, str], dict[str, None]] = {}  # by where the line goes, and its owner
    others: dict[str, None] = {}
    for one in findings:
        if advice := _other_advice(one, has_trainer):
            others[f"{name_of(one)}: {advice}"] = None
        else:
            kept.setdefault(_place(one, has_trainer), {})[one.name] = None
    lines = [f"{where}, add: {_call(owner, list(names))}" for (where, owner), names in kept.items()]
    return "\n  ".join(
        [
            "warning: these values carry over between steps but are in no snapshot, so a restart "
            f"resets them and may change the results: {', '.join(names)}",
            *lines,
            *others,
        ]
    )


def _call(owner: str, names: list[str]) -> str:
    if owner:
        quoted = ", ".join(f'"{name}"' for name in names)
        return f"ftrain.keep({owner}, {quoted})"
    return f"ftrain.keep(lambda: {names[0] if len(names) == 1 else '(' + ', '.join(names) + ')'})"


def _place(finding: Finding, has_trainer: bool) -> tuple[str, str]:
    owner, scope = finding.owner, finding.scope
    if owner is not None:
        kind = type(owner.value)
        if issubclass(kind, type):
            return "before training starts", owner.path
        if owner.variable is None or not owner.path:
            if is_scripts(module_of(kind)):
                return f"at the end of {kind.__name__}.__init__()", "self"
            return f"before training starts, for each {kind.__name__} `one`", "one"
        scope = owner.variable[0]
    module, _, function = scope.partition(":")
    where = f" in {function.rpartition('<locals>.')[2]}()" if function else ""
    where += f" in {module}" if module != "__main__" else ""
    if finding.elsewhere:
        return where.strip() or "after its first assignment", ""
    when = "training starts" if has_trainer else "the training loop"
    return f"before {when}{where}", owner.path if owner is not None else ""


def _other_advice(finding: Finding, has_trainer: bool) -> str:
    """For a value that ``ftrain.keep`` can't save, or not as well."""
    kind, name = type(finding.value), finding.name
    call = "ftrain.attach(trainer, {})" if has_trainer else "ftrain.Session(…, {})"
    if finding.counts_loop:
        return "it counts from the start again; use session.step, or session.batch_index"
    if _has_state(kind):
        if finding.owner is None and issubclass(kind, torch.nn.Module | torch.optim.Optimizer):
            is_model = issubclass(kind, torch.nn.Module)
            argument = f"{name}={name}" if is_model else f"optimizer=[…, {name}]"
            if is_model or not has_trainer:
                return f"register it: {call.format(argument)}"
        return ""
    if defines(kind, "__next__"):
        return (
            "an iterator's position can't be saved; give its source to ftrain.Session(data=…), or "
            "choose its item by the step number"
        )
    if not _can_store(finding.value):
        return (
            "ftrain can't store all of it; move the part that changes into an object with "
            f"state_dict() and load_state_dict(), and register that: {call.format('name=that')}"
        )
    return ""


def _has_state(kind: type) -> bool:
    return defines(kind, "state_dict") and defines(kind, "load_state_dict")


def _can_store(value: Any, depth: int = 0) -> bool:
    kind = type(value)
    if value is None or issubclass(kind, _SIMPLE):
        return not (issubclass(kind, torch.Tensor) and value.requires_grad and value.is_leaf)
    if issubclass(kind, dict | list | tuple | set) or module_of(kind) == "collections":
        inside = items(value, 16)[1]
    elif defines(kind, "__dataclass_fields__") or module_of(kind) in ("types", "argparse"):
        inside = list(attributes(value).values())
    else:
        return not is_scripts(module_of(kind)) and take_apart(value) is not None
    return depth > 3 or all(_can_store(one, depth + 1) for one in inside)
