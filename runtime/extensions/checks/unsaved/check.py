"""Looks at the script in its first steps, and warns of unsaved values once per job."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from weakref import WeakSet

import torch

from ftrain.runtime.base.patching.catalog import UNSAVED_VALUES
from ftrain.runtime.extensions.checks.unsaved.advice import advice_for, warning
from ftrain.runtime.extensions.checks.unsaved.findings import (
    Findings,
    Sample,
    differs,
    reset_values,
)
from ftrain.runtime.extensions.checks.unsaved.library_objects import LibraryObjects, modules_to_read
from ftrain.runtime.extensions.checks.unsaved.reach import VALUES_MAX
from ftrain.runtime.extensions.checks.unsaved.values import look_at
from ftrain.runtime.extensions.replicas.identity import group_of
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.flow.analysis import ScriptAnalysis
from ftrain.runtime.script.look import Key, Look, is_metric
from ftrain.runtime.script.objects import attributes, items
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.tensor_parts import storage_of
from ftrain.runtime.state.values.walker import Reading, Walker
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

UPDATES = 4  # that are observed
# Only a tensor that is read whole can count as reset.  On a GPU, it has to fit into its sample.
_BUDGET = Budget(items=512, nbytes=1 << 18, elements=1024)
_RESET_FOLDER = "reset"

_looked: WeakSet[RunState] = WeakSet()


@observer(Order.CHECKS + 5, UNSAVED_VALUES)
class UnsavedObserver(StepObserver):
    """Every rank looks, since ranks may run different code.

    Under a launcher each distinct result is a file in the run directory.  The rank that creates the
    file shows the warning, and restarted ranks read the files instead of looking again.  The names
    of the values that each step resets are passed on in the same way, in a folder of their own.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._samples: list[Sample] | None = []  # None: done
        self._libraries: LibraryObjects | None = None
        self._updates = -1  # at the newest sample
        self._environment = environment = self._generation.environment
        self._folder = (
            Path(environment.context.run_dir, "state", "unsaved") if environment.context else None
        )

    def restored(self) -> None:
        """Take over what earlier generations of this launch have found."""
        if self._run in _looked:  # a rollback in place
            self._samples = None
        if self._folder is None or self._samples is None:
            return
        self._take_over(self._folder.with_name(_RESET_FOLDER), self._run.reset_names)
        if self._take_over(self._folder, self._run.unsaved_names):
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

    def _look(self, samples: list[Sample]) -> None:
        look = None
        if len(samples) <= UPDATES:
            look = self._collect()
            samples.append(Sample(self._run.data.epoch, _read(look, self._run)))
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
        """Warn, unless the result depends on the ``undecided``: then a later update does it."""
        changed = (key for key in look.held if differs(key, samples[1], samples[-1]))
        script = ScriptAnalysis(look, look.modules | modules_to_read(look, changed))
        found = [advice_for(one, script) for one in Findings(script, samples, reset)]
        if undecided and len(list(Findings(script, samples, reset | undecided))) != len(found):
            return
        self._samples = None
        _looked.add(self._run)
        names = sorted({one.subject for one in found})
        _add(self._run.unsaved_names, names)
        if reset:
            written = {advice_for(one, script).subject for one in Findings(script, samples)}
            self._note_reset(sorted(written.difference(names)))
        if self._is_first(names) and found and not group_of(self._environment):
            note(warning(found, self._environment.config.recovery.keep))

    def _note_reset(self, names: list[str]) -> None:
        """A restart loses nothing of these values, but a step that is cut short leaves them set."""
        _add(self._run.reset_names, names)
        if names and self._folder is not None:
            with suppress(OSError):  # another rank has written it, or the directory fails
                self._write(self._folder.with_name(_RESET_FOLDER), names)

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


def _read(look: Look, run: RunState) -> dict[Key, Reading]:
    """Read the values, except what is saved under another name, such as a parameter's view."""
    storages = cache(lambda: set(map(storage_of, _saved_tensors(look, run))) - {0})
    restored = look.saved | look.data | look.user
    walker = Walker(
        restored,
        _BUDGET,
        ignored=lambda one: storage_of(one) in storages(),
        allowance=look.allowance(),
    )
    values = {
        key: value for key, value in (look.values | look.held).items() if not is_metric(value)
    }
    return dict(zip(values, walker.of_each(values.values()), strict=True))


def _saved_tensors(look: Look, run: RunState) -> Iterator[torch.Tensor]:
    for parameter in run.training.named_parameters().values():
        yield parameter
        if parameter.grad is not None:
            yield parameter.grad
    for layer in look.layers:
        for name, buffer in layer._buffers.items():
            if buffer is not None and name not in layer._non_persistent_buffers_set:
                yield buffer
    for optimizer in run.training.optimizers.values():
        for state in items(attributes(optimizer).get("state"), sys.maxsize)[1]:
            yield from (one for one in items(state, sys.maxsize)[1] if type(one) is torch.Tensor)
