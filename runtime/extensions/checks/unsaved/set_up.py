"""Notes what the script's set-up has made its values, and then restores the found ones."""

from __future__ import annotations

import sys
from typing import Any
from weakref import WeakSet

import torch
import xxhash

from ftrain.runtime.base.attempts import launch_of
from ftrain.runtime.base.patching.catalog import UNSAVED_VALUES
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.extensions.checks.unsaved.advice import late_warning
from ftrain.runtime.extensions.checks.unsaved.library_objects import LibraryObjects
from ftrain.runtime.extensions.checks.unsaved.reach import VALUES_MAX
from ftrain.runtime.extensions.checks.unsaved.values import (
    is_driver,
    labelled_objects,
    loader_of,
    look_at,
    read_values,
)
from ftrain.runtime.extensions.replicas.identity import group_of
from ftrain.runtime.script.look import Key, Look
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import CONTAINERS, items
from ftrain.runtime.script.source import text_of
from ftrain.runtime.state.data.resharding import batch_size_of
from ftrain.runtime.state.data.wrapped import known_batches
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.user.found import Circumstances, Found, SetUp
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_started: WeakSet[RunState] = WeakSet()


@observer(Order.CHECKS - 2, UNSAVED_VALUES)
class FoundValuesObserver(StepObserver):
    """A Session's set-up ends at its loop.  A trainer's ends before its start-up hooks.

    The observer follows the experiment's, which has to see the values that the script has set.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._run.found.open(_Console(self._run.unsaved_names))

    def ready(self) -> None:
        """A trainer's start-up hooks may read the restored values."""
        if is_driver(self._run.training.objects.get("trainer")):
            self._end_set_up()
            self._run.found.assign()

    def loop_started(self) -> None:
        """The script is where its loop begins."""
        self._end_set_up()
        loader = loader_of(self._run)
        self._run.found.start_loop((batch_size_of(loader), known_batches(loader)))
        self._run.found.assign()

    def before_batch(self) -> None:
        """All start-up code has run."""
        self._mute("before_batch")
        self._run.found.end_restore()

    def close(self) -> None:
        """After an error of this feature, the values would become outdated."""
        if not is_on(UNSAVED_VALUES):
            self._run.found.stop()

    def _end_set_up(self) -> None:
        if self._run not in _started:
            _started.add(self._run)
            with torch._C.DisableTorchFunction():
                self._note_set_up()

    def _note_set_up(self) -> None:
        run, environment = self._run, self._generation.environment
        look = look_at(run)
        LibraryObjects(look, VALUES_MAX).add_to(look)
        share = (environment.rank, group_of(environment), environment.world_size)
        launch = launch_of(environment) if environment.config.launch.run == "continue" else ""
        now = Circumstances(share, _program_digest(look), launch)
        run.found.follow(labelled_objects(run))
        run.found.start(_set_up(look, run), now)


class _Console:
    """Any rank may be the one that has something to tell."""

    def __init__(self, unsaved_names: list[str]) -> None:
        self._unsaved_names = unsaved_names

    def unsaved(self, value: Found, error: Exception) -> None:
        if value.subject not in self._unsaved_names:
            self._unsaved_names.append(value.subject)
            note(late_warning(value, error))

    def not_restored(self, text: str) -> None:
        note(text)


def _set_up(look: Look, run: RunState) -> dict[Key, SetUp]:
    values, readings = look.values | look.held, read_values(look, run)
    return {look.own_key(key): SetUp(one, _is_empty(values[key])) for key, one in readings.items()}


def _is_empty(value: Any) -> bool:
    return value is None or (issubclass(type(value), CONTAINERS) and not items(value, 0)[0])


def _program_digest(look: Look) -> int:
    modules = [variables for name, variables in look.modules.items() if is_scripts(name)]
    texts = sorted(text_of(str(one.get("__file__")), one) for one in modules)
    return xxhash.xxh32_intdigest(ascii([sys.argv[1:], texts]).encode())
