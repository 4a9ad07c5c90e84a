"""How to save unsaved values: lines for the script, and entries of ``recovery.keep``."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from types import FunctionType

import torch

from ftrain.configs.schema import RecoveryConfig
from ftrain.runtime.extensions.checks.unsaved.findings import Finding
from ftrain.runtime.script.flow.analysis import ScriptAnalysis, is_code
from ftrain.runtime.script.functions import is_set_by_class
from ftrain.runtime.script.handles import is_queue
from ftrain.runtime.script.look import HeldObject, Look, Owner, is_plain
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import attributes, defines, module_of
from ftrain.runtime.state.user.found import DoubtError, Found, why_not
from ftrain.runtime.state.user.kept_objects import (
    can_keep,
    can_store,
    has_state,
    is_kept_in_parts,
    kept_parts,
)
from ftrain.runtime.state.user.storable import TooLargeError

_STATE_DICT = (
    "move the part that changes into an object with state_dict() and load_state_dict(), and "
    "register that"
)


@dataclass(frozen=True, slots=True)
class Remedy:
    """How to save one value.  It holds no reference to the value."""

    subject: str
    where: str = ""  # the call of ftrain.keep() belongs; "": there is none
    owner: str = ""  # its first argument; "": a lambda
    name: str = ""
    entry: str = ""  # of recovery.keep
    other: str = ""  # an edit other than that call
    doubt: str = ""  # why saving it may be wrong
    as_harmless: str = ""  # how to declare it harmless


def name_of(finding: Finding) -> str:
    """A variable's name, or a class and its attribute."""
    owner = finding.owner
    if finding.held is not None:
        return f"{finding.held.path}.{finding.name}"
    if owner is None:
        module, _, function = finding.scope.partition(":")
        home = f"{function.rpartition('<locals>.')[2]}()" if function else module
        return f"{home}.{finding.name}" if finding.elsewhere else finding.name
    named = owner.path and not owner.path.startswith("self")
    return f"{owner.path if named else type(owner.value).__name__}.{finding.name}"


def advice_for(finding: Finding, script: ScriptAnalysis) -> Remedy:
    """How to save one value, and how to declare it harmless."""
    return replace(_saving(finding, script), as_harmless=_as_harmless(finding))


def _as_harmless(finding: Finding) -> str:
    """An entry of ``recovery.ignore``, or a call of ``ftrain.ignore`` for a local variable."""
    if finding.held is not None:
        return f"{type(finding.held.value).__name__}.{finding.name}"
    if finding.owner is None and ":" in finding.scope:
        return f"ftrain.ignore(lambda: {finding.name})"
    return _entry(finding)


def ignore_line(remedies: Iterable[Remedy], entries: Sequence[str] = ()) -> str:
    """How to declare the values harmless.  ``entries``: the current ``recovery.ignore``."""
    ways = list(dict.fromkeys(one.as_harmless for one in remedies if one.as_harmless))
    lines = [f"add {one} before the loop" for one in ways if one.startswith("ftrain.ignore(")]
    if added := [one for one in ways if not one.startswith("ftrain.ignore(")]:
        lines.append(f"launch with 'recovery.ignore=[{','.join([*entries, *added])}]'")
    return " and ".join(lines)


def _saving(finding: Finding, script: ScriptAnalysis) -> Remedy:
    look, subject = script.look, name_of(finding)
    if finding.held is not None:
        entry = "" if finding.unstorable else _entry_for_held(finding.held, finding.name)
        return Remedy(subject, entry=entry, other="" if entry else _obstacle(finding, look))
    if other := _obstacle(finding, look):
        return Remedy(subject, other=other)
    finding = _holder_to_keep(finding, script) or finding
    remedy = Remedy(subject, entry=_entry(finding) if look.has_trainer else "")
    if other := _registration(finding, look):
        return replace(remedy, other=other)
    if finding.owner is not None and _may_not_exist_yet(finding, finding.owner, look):
        return replace(remedy, entry=_entry(finding))  # ftrain.keep() would refuse it
    where, owner = _place(finding, script)
    return replace(remedy, where=where, owner=owner, name=finding.name)


def remedy_lines(remedies: Iterable[Remedy], entries: Sequence[str]) -> list[str]:
    """A line of advice per function or object.  ``entries``: the current ``recovery.keep``."""
    kept: dict[tuple[str, str], dict[str, None]] = {}  # by where the line goes, and its owner
    distinct = list(dict.fromkeys(remedies))
    for one in (one for one in distinct if one.where):
        kept.setdefault((one.where, one.owner), {})[one.name] = None
    lines = [f"{where}, add: {_call(owner, list(names))}" for (where, owner), names in kept.items()]
    others: dict[str, list[str]] = {}
    for one in (one for one in distinct if one.other):
        others.setdefault(one.other, []).append(one.subject)
    lines += (f"{', '.join(subjects)}: {other}" for other, subjects in others.items())
    if added := [one.entry for one in distinct if one.entry]:
        either = all(one.entry and (one.where or one.other) for one in distinct)
        setting = f"'recovery.keep=[{','.join(dict.fromkeys([*entries, *added]))}]'"
        lines.append(f"{'or ' * either}launch with {setting}")
    return lines


def warning(remedies: Sequence[Remedy], config: RecoveryConfig) -> str:
    """One sentence, and the lines of advice."""
    names = dict.fromkeys(one.subject for one in remedies)
    doubts = dict.fromkeys(f"{one.subject}: {one.doubt}" for one in remedies if one.doubt)
    lines = [*doubts, *remedy_lines(remedies, config.keep)]
    return _warning(", ".join(names), lines, ignore_line(remedies, config.ignore))


def late_warning(value: Found, error: Exception) -> str:
    """The warning for a found value that a snapshot has left out because of ``error``."""
    remedy = value.keep if isinstance(error, DoubtError | TooLargeError) else _STATE_DICT
    lines = [f"{value.subject}: it {why_not(error)}", remedy]
    return _warning(value.subject, lines, value.ignore)


def _warning(names: str, lines: list[str], to_ignore: str) -> str:
    sentence = (
        "warning: these values carry over between steps but are in no snapshot, so a restart "
        f"resets them and may change the results: {names}"
    )
    harmless = to_ignore and f"if training does not depend on that, {to_ignore}"
    return "\n  ".join(filter(None, [sentence, *lines, harmless]))


def _call(owner: str, names: list[str]) -> str:
    if owner:
        quoted = ", ".join(f'"{name}"' for name in names)
        return f"ftrain.keep({owner}, {quoted})"
    return f"ftrain.keep(lambda: {names[0] if len(names) == 1 else '(' + ', '.join(names) + ')'})"


def _may_not_exist_yet(finding: Finding, owner: Owner, look: Look) -> bool:
    """Whether other code than its object's class adds the attribute, possibly in a hook."""
    kind = type(owner.value)
    if is_code(owner) or defines(kind, finding.name) or is_set_by_class(kind, finding.name):
        return False
    return finding.is_new or (look.has_trainer and not is_plain(owner.value))


def _place(finding: Finding, script: ScriptAnalysis) -> tuple[str, str]:
    owner, scope = finding.owner, finding.scope
    when = "before training starts" if script.look.has_trainer else "before the training loop"
    if owner is not None:
        kind = type(owner.value)
        if issubclass(kind, type):
            return "before training starts", owner.path
        if owner.variable is None or not owner.path:
            if is_scripts(module_of(kind)):
                return f"at the end of {kind.__name__}.__init__()", "self"
            return f"before training starts, for each {kind.__name__} `one`", "one"
        scope = owner.variable[0]
        if any(owner.variable in level.may_set for level in script.levels[1:]):
            when = f"after the assignment to {owner.variable[1]}"  # in each epoch
    module, _, function = scope.partition(":")
    where = f" in {function.rpartition('<locals>.')[2]}()" if function else ""
    where += f" in {module}" if module != "__main__" else ""
    if finding.elsewhere:
        return where.strip() or "after its first assignment", ""
    return when + where, owner.path if owner is not None else ""


def _holder_to_keep(finding: Finding, script: ScriptAnalysis) -> Finding | None:
    """The variable or attribute with the finding's object, if keeping the finding would not do:
    training replaces the object, or adds the attribute."""
    owner, look = finding.owner, script.look
    if owner is None or owner.saved or (key := owner.parent or owner.variable) is None:
        return None
    value = owner.value
    if look.values.get(key) is not value or not (is_kept_in_parts(value) or can_store(value)):
        return None
    in_epochs = look.has_trainer or owner.parent is not None  # else each epoch can keep its own
    levels = script.levels if in_epochs else script.levels[:1]
    replaced = any(script.name(key) in level.may_set for level in levels)
    exists = not finding.is_new or is_set_by_class(type(value), finding.name)
    if exists and not replaced:
        return None
    if owner.parent is None:
        on_stack = any(key[0] in (one.scope, one.scope.partition(":")[0]) for one in look.loops)
        return Finding(key[1], value, str(key[0]), elsewhere=not on_stack)
    return Finding(key[1], value, "", look.owners[owner.parent[0]])


def _entry(finding: Finding) -> str:
    if (owner := finding.owner) is None:
        module, _, function = finding.scope.partition(":")
        is_hidden = function and finding.name in getattr(sys.modules.get(module), "__dict__", ())
        return "" if is_hidden else f"{module}:{finding.name}"
    if not issubclass(type(owner.value), type | FunctionType):
        return f"{type(owner.value).__name__}.{finding.name}"
    has_it = any(path == finding.name for path, *_ in kept_parts(owner.value))
    return f"{owner.value.__module__}:{owner.value.__name__}" if has_it else ""


def _entry_for_held(held: HeldObject, name: str) -> str:
    """A ``recovery.keep`` entry, if possible for the whole object, whose rest may change later."""
    whole, kind = vars(held.layer).get(held.attribute), type(held.value)
    parts = kept_parts(whole) if is_kept_in_parts(whole) else ()
    if has_state(type(whole)) or any(of is held.value and k == name for _, of, k, _ in parts):
        return f"{type(held.layer).__name__}.{held.attribute}"
    return f"{kind.__name__}.{name}" if can_store(attributes(held.value).get(name)) else ""


def _registration(finding: Finding, look: Look) -> str:
    """Advice to register a module or optimizer, which ``ftrain.keep`` would copy in every step."""
    kind, name = type(finding.value), finding.name
    if finding.owner is None and issubclass(kind, torch.nn.Module):
        return f"register it: {_register(f'{name}={name}', look)}"
    if finding.owner is None and issubclass(kind, torch.optim.Optimizer) and not look.has_trainer:
        return f"register it: {_register(f'optimizer=[…, {name}]', look)}"
    return ""


def _register(argument: str, look: Look) -> str:
    call = "ftrain.attach(trainer, {})" if look.has_trainer else "ftrain.Session(…, {})"
    return call.format(argument)


def _obstacle(finding: Finding, look: Look) -> str:
    """What to do about a value that ``ftrain.keep`` can't save."""
    value, name = finding.value, name_of(finding)
    if finding.counts_loop:
        return "it counts from the start again; use session.step, or session.batch_index"
    if _is_default_argument(finding.owner, finding.name):
        return "it is a default argument; move it into a variable, and keep that"
    if can_keep(value) and not finding.unstorable:
        return ""
    if defines(type(value), "__next__"):
        if look.loader is None and not look.has_trainer:
            how = f"pass it as ftrain.Session(…, data={name}), and replace next({name}) in the loop"
            return f"an iterator's position can't be saved; {how} by the step's batch"
        return f"an iterator's position can't be saved; compute next({name}) from the step number"
    if is_queue(value):
        return (
            "a restart loses the queue's items; register an object whose state_dict() says what "
            "steps have taken from it, have the producer go on from there, and ignore the queue"
        )
    return f"ftrain can't store all of it; {_STATE_DICT}: {_register('name=that', look)}"


def _is_default_argument(owner: Owner | None, name: str) -> bool:
    return owner is not None and type(owner.value) is FunctionType and name not in vars(owner.value)
