"""Decides which of the early warning's findings ftrain saves by itself, and gives their addresses.

A *guard* is a value that is assigned under a condition on itself, as ``current`` is in
``if shard != current: file, current = open(shard), shard``.  It may stand for work that each
process has to do itself, so it is saved only together with what it guards.  Likewise, a buffer's
size or write position is saved only together with that buffer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from ftrain.runtime.extensions.checks.unsaved.advice import Remedy, ignore_line, remedy_lines
from ftrain.runtime.extensions.checks.unsaved.findings import Finding, Sample, differs
from ftrain.runtime.script.flow.analysis import ScriptAnalysis
from ftrain.runtime.script.flow.influence import LIBRARY_CALL
from ftrain.runtime.script.flow.program import Name
from ftrain.runtime.script.handles import is_queue
from ftrain.runtime.script.look import Owner
from ftrain.runtime.script.objects import defines, is_atom
from ftrain.runtime.state.user.addresses import Address, Step
from ftrain.runtime.state.user.found import Found


class Saving:
    """Answers for each finding of ``script``, whose look the last of the ``samples`` has read.

    Args:
        objects: the registered objects and layers, by their labels.
        findings: all of them.
    """

    def __init__(
        self,
        script: ScriptAnalysis,
        samples: Sequence[Sample],
        objects: Mapping[str, Any],
        findings: Sequence[Finding],
    ) -> None:
        self._script, self._look, self._samples = script, script.look, samples
        self.objects = objects
        self._names = {name for name in map(self._name, findings) if name is not None}
        self._labels = {id(one): label for label, one in objects.items()}

    def doubt(self, finding: Finding) -> str:
        """Why only the user can tell whether to save the value; "" if there is no such reason."""
        name = self._name(finding)
        if name is not None and self._script.follows_process(name):
            return "it follows the clock or a signal"
        if type(finding.value) is not bool:
            return ""
        key, (first, second, *_, last) = finding.key, self._samples
        is_of_first_step = differs(key, first, second) and not differs(key, second, last)
        if is_of_first_step or (name and LIBRARY_CALL in self._script.influence.guarded_by(name)):
            return "it may guard a set-up that each process has to repeat"
        return ""

    def values(self, finding: Finding, remedy: Remedy) -> list[Found]:
        """What to save for the finding; [] if ftrain can't."""
        kind = type(finding.value)
        if finding.counts_loop or is_queue(finding.value) or defines(kind, "__next__"):
            return []
        if issubclass(kind, torch.optim.Optimizer):  # it has to be hooked, too
            return []
        keep, ignore = "; ".join(remedy_lines([remedy], ())), ignore_line([remedy])
        found: list[Found] = []
        beside, elsewhere = self._needs(finding)
        for address in self._addresses(finding):
            needs = tuple(dict.fromkeys([*map(address.beside, beside), *elsewhere]))
            found.append(Found(address, remedy.subject, keep, ignore, needs))
            found += map(Found, needs)
        return found

    def dormant_values(self, finding: Finding) -> list[Found]:
        """What to save for a dormant finding, of which the user hears nothing."""
        name = self._name(finding)
        if name is None or self.doubt(finding):
            return []
        if LIBRARY_CALL in self._script.influence.guarded_by(name):
            return []
        return self.values(finding, Remedy(""))

    def _name(self, finding: Finding) -> Name | None:
        return None if finding.held or finding.counts_loop else self._script.name(finding.key)

    def _addresses(self, finding: Finding) -> list[Address]:
        if (held := finding.held) is not None:
            return self._in_each(held.layer, (held.attribute, *held.steps, finding.name))
        if finding.owner is None:
            return [Address(finding.scope, (finding.name,))]
        return self._of_attribute(finding.owner, (finding.name,))

    def _of_attribute(self, owner: Owner, steps: tuple[Step, ...]) -> list[Address]:
        if id(owner.value) in self._labels:
            return self._in_each(owner.value, steps)
        if owner.parent is not None:
            parent, attribute = owner.parent
            return self._of_attribute(self._look.owners[parent], (attribute, *steps))
        if owner.variable is None:
            return []
        scope, variable = owner.variable
        return [Address(scope, (variable, *steps))]

    def _in_each(self, registered: object, steps: tuple[Step, ...]) -> list[Address]:
        """The look has only the first objects of a class, such as the first layers."""
        alike = (label for label, one in self.objects.items() if type(one) is type(registered))
        return [Address(label, steps) for label in alike]

    def _needs(self, finding: Finding) -> tuple[list[str], list[Address]]:
        """What it guards or indexes: attributes of its own object, and other values."""
        script, look, name = self._script, self._look, self._name(finding)
        if name is None:
            return [], []
        influence = script.influence
        guarded = influence.guarded_by(name) & influence.relevant
        if is_atom(finding.value):
            guarded |= {one for one in self._names - {name} if influence.is_index(name, one)}
        family = script.family(finding.owner) if finding.owner else ""
        own = {one for one in guarded if family and script.program.attribute(family, one[1]) == one}
        others, elsewhere = guarded - own, list[Address]()
        for key in (key for key in look.values if others and script.name(key) in others):
            if (owner := look.owners.get(key[0])) is not None:
                elsewhere += self._of_attribute(owner, (key[1],))
            elif key in self._samples[0].summaries:  # else a step sets it before it reads it
                elsewhere.append(Address(key[0], (key[1],)))
        return sorted(attribute for _, attribute in own), elsewhere
