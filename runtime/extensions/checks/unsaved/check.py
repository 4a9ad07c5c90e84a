"""Looks at the script in its first steps, saves the values that carry over, or warns."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from weakref import WeakSet

import torch

from ftrain.runtime.base.patching.catalog import UNSAVED_VALUES
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy, advice_for, warning
from ftrain.runtime.extensions.checks.unsaved.findings import (
    Finding,
    Findings,
    Sample,
    differs,
    reset_values,
)
from ftrain.runtime.extensions.checks.unsaved.library_objects import LibraryObjects, modules_to_read
from ftrain.runtime.extensions.checks.unsaved.reach import VALUES_MAX
from ftrain.runtime.extensions.checks.unsaved.saving import Saving
from ftrain.runtime.extensions.checks.unsaved.values import labelled_objects, look_at, read_values
from ftrain.runtime.extensions.replicas.identity import group_of
from ftrain.runtime.script.flow.analysis import ScriptAnalysis
from ftrain.runtime.script.look import Key, Look
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.loop_settings import unknown_loop
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

UPDATES = 4  # that are observed
_RESET_FOLDER, _FOUND_FOLDER = "reset", "found"
_AFTER_END_STEP = "it changes after end_step(), which takes the snapshot: change it before that"

_looked: WeakSet[RunState] = WeakSet()


@observer(Order.CHECKS + 5, UNSAVED_VALUES)
class UnsavedObserver(StepObserver):
    """Every rank looks, since ranks may run different code.

    Under a launcher each distinct result is a file in the run directory.  The rank that creates the
    file shows the warning, and restarted ranks read the files instead of looking again.  The names
    of the values that each step resets, and of those that are saved from now on, are passed on in
    the same way, in folders of their own.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._samples: list[Sample] | None = []  # None: done
        self._at_boundary: Sample | None = None  # of a loop that calls end_step()
        self._late: set[Key] = set()  # what has changed between such a boundary and the next batch
        self._libraries: LibraryObjects | None = None
        self._updates = -1  # at the newest sample
        self._environment = environment = self._generation.environment
        self._folder = (
            Path(environment.context.run_dir, "state", "unsaved") if environment.context else None
        )

    def loop_started(self) -> None:
        """Take over what earlier generations of this launch have found."""
        if self._run in _looked:  # a rollback in place
            self._samples = None
        if self._folder is None or self._samples is None:
            return
        self._take_over(self._folder.with_name(_RESET_FOLDER), self._run.reset_names)
        saved: list[str] = []
        self._take_over(self._folder.with_name(_FOUND_FOLDER), saved)
        is_early = saved and not self._run.found.subjects  # the snapshot is of the first steps
        if self._take_over(self._folder, self._run.unsaved_names) and not is_early:
            self._samples = None

    def _take_over(self, folder: Path, names: list[str]) -> bool:
        """Add what this launch has stored in ``folder`` to ``names``; False if there is no file."""
        environment = self._environment
        found = False
        with suppress(OSError):
            for path in sorted(folder.iterdir()):
                if environment.restart_count:
                    _add(names, path.read_text("utf-8", "replace").split())
                    found = True
                elif not environment.local_rank and not path.name.startswith(self._prefix()):
                    path.unlink(missing_ok=True)  # an earlier launch's, whose code may differ
        return found

    def before_snapshot(self) -> None:
        """Look at a boundary after which the script's own code runs on."""
        if self._samples is None or self._lifecycle.loop.may_end_late is not unknown_loop:
            self._mute("before_snapshot", "before_batch")
        elif self._lifecycle.stepped:
            self._at_boundary = self._sample()

    def before_batch(self) -> None:
        """Note what that code has changed.  The code between epochs runs again after a restart."""
        before, self._at_boundary = self._at_boundary, None
        if before is not None and before.epoch == self._run.data.epoch:
            now = self._sample()
            self._late.update(key for key in now.summaries if differs(key, before, now))

    def step_began(self, now_ns: int) -> None:
        """Look once before each of the first updates, and once after the last of them."""
        if self._samples is None:
            self._mute("step_began")
            return
        lifecycle = self._lifecycle
        if self._updates == lifecycle.optimizer_steps and not lifecycle.graphed:
            return
        self._updates = lifecycle.optimizer_steps
        with torch._C.DisableTorchFunction():
            self._look(self._samples)

    def _sample(self, look: Look | None = None) -> Sample:
        with torch._C.DisableTorchFunction():
            look = look or self._collect()
            identities = {look.own_key(k): id(one) for k, one in (look.values | look.held).items()}
            return Sample(self._run.data.epoch, read_values(look, self._run), identities)

    def _look(self, samples: list[Sample]) -> None:
        look = None
        if len(samples) <= UPDATES:
            look = self._collect()
            samples.append(self._sample(look))
        if len(samples) <= UPDATES:
            return
        reset, undecided = reset_values(samples)
        if look is not None or not undecided:
            self._report(look or self._collect(), samples, reset, undecided)

    def _collect(self) -> Look:
        look = look_at(self._run)
        self._libraries = self._libraries or LibraryObjects(look, VALUES_MAX)
        self._libraries.add_to(look)
        return look

    def _report(
        self, look: Look, samples: list[Sample], reset: set[Key], undecided: set[Key]
    ) -> None:
        """Save or warn, unless the result depends on the ``undecided``: then try later."""
        changed = (key for key in look.held if differs(key, samples[1], samples[-1]))
        script = ScriptAnalysis(look, look.modules | modules_to_read(look, changed))
        findings = list(Findings(script, samples, reset))
        if undecided and len(list(Findings(script, samples, reset | undecided))) != len(findings):
            return
        self._samples = None
        _looked.add(self._run)
        remedies = [advice_for(one, script) for one in findings]
        if reset:
            written = {advice_for(one, script).subject for one in Findings(script, samples)}
            reset_names = sorted(written.difference(one.subject for one in remedies))
            _add(self._run.reset_names, reset_names)
            self._pass_on(_RESET_FOLDER, reset_names)
        named = {one.key for one in findings} | self._late
        dormant = [f for f in Findings(script, samples, reset, dormant=True) if f.key not in named]
        saving = Saving(script, samples, labelled_objects(self._run), [*findings, *dormant])
        unsaved = self._save(list(zip(findings, remedies, strict=True)), dormant, saving, samples)
        names = sorted({one.subject for one in unsaved})
        _add(self._run.unsaved_names, names)
        if self._is_first(names) and unsaved and not group_of(self._environment):
            note(warning(unsaved, self._environment.config.recovery))

    def _save(
        self,
        findings: list[tuple[Finding, Remedy]],
        dormant: list[Finding],
        saving: Saving,
        samples: list[Sample],
    ) -> list[Remedy]:
        """Have snapshots hold what they can from now on, and return the remedies for the rest."""
        found = self._run.found
        first, last = samples[0], samples[-1]
        replaced = {key for key, one in last.identities.items() if first.identities.get(key) != one}
        known, unsaved, changed = found.subjects, [], []
        found.follow(saving.objects)
        for finding, remedy in findings:
            if finding.key in self._late and not finding.counts_loop:
                unsaved.append(Remedy(remedy.subject, other=_AFTER_END_STEP))
            elif remedy.subject in known:
                continue
            elif doubt := saving.doubt(finding):
                unsaved.append(replace(remedy, doubt=doubt))
            elif values := saving.values(finding, remedy):
                found.add(values, replaced)
                changed += [remedy.subject] * differs(finding.key, first, last)
            else:
                unsaved.append(remedy)
        found.add((one for finding in dormant for one in saving.dormant_values(finding)), replaced)
        found.state()  # it tells now of a value that can't be stored
        self._pass_on(_FOUND_FOLDER, found.subjects)
        if found.subjects != known:  # the next periodic snapshot may be minutes away
            self._generation.backend.request_snapshot()
        changed = [one for one in dict.fromkeys(changed) if one not in self._run.unsaved_names]
        if changed and not (self._environment.rank or group_of(self._environment)):
            note(f"snapshots now include these values, which steps change: {', '.join(changed)}")
        return unsaved

    def _pass_on(self, folder: str, names: list[str]) -> None:
        if names and self._folder is not None:
            with suppress(OSError):  # another rank has written it, or the directory fails
                self._write(self._folder.with_name(folder), names)

    def _prefix(self) -> str:
        context = self._environment.context
        return f"{context.epoch if context else 0}-"

    def _is_first(self, names: list[str]) -> bool:
        """Record the result; returns whether no other rank has done so."""
        is_rank_0 = not self._environment.rank
        if self._folder is None or not (names or is_rank_0):
            return is_rank_0
        try:
            self._write(self._folder, names)
        except FileExistsError:
            return False
        except OSError:
            return is_rank_0
        return True

    def _write(self, folder: Path, names: list[str]) -> None:
        text = "\n".join(names)
        digest = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
        folder.mkdir(exist_ok=True)
        with (folder / f"{self._prefix()}{digest}").open("x", encoding="utf-8") as file:
            file.write(text)


def _add(known: list[str], names: list[str]) -> None:
    known += [name for name in names if name not in known]
