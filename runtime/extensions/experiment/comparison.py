"""Compares what this process has set up with the saved records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from dataclasses import replace as changed
from typing import Any

from msgspec.structs import replace

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.files.withheld import load_texts, save_texts
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.experiment.changes import (
    changes_of,
    circumstances_of,
    identify,
    place_of,
    training_data,
)
from ftrain.runtime.extensions.experiment.differences import UNKNOWN, Difference
from ftrain.runtime.extensions.experiment.facts import Facts, Folder, OtherWeights, Situation
from ftrain.runtime.extensions.experiment.place import add_outputs
from ftrain.runtime.extensions.experiment.program import History, TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.set_up import (
    LoopValues,
    describe_set_up,
    lines_of_callers,
)
from ftrain.runtime.state.data.content import Content, digest_content
from ftrain.runtime.state.loading.owner import ReadSaved
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.restore.restorer import collector_paused

_UNCHECKED = Content("", "the settings, the code, the weights and the data")
_NO_DATA = Content("", "the data, which ftrain is not given")


@dataclass(slots=True)
class _Compared:
    """What was found out about one record.  All but the loop is read before the restore."""

    record: Record
    situation: Situation
    now: Identity
    frozen: OtherWeights = field(default_factory=OtherWeights)
    trainable: OtherWeights = field(default_factory=OtherWeights)
    of_loop: list[Difference] = field(default_factory=list)


class Comparison:
    """Created before any restore.  ``call`` has no name for the script's own Session."""

    def __init__(
        self, run: RunState, environment: RankEnvironment, call: TrainerCall, history: History
    ) -> None:
        self.now, self.weights = identify(run, call, history.count, environment)
        self._run = run
        self._environment = environment
        self._call = call
        self._written = history.written
        self._set_up_lines = {} if call.name else lines_of_callers()
        # By whether it is in full, and whether it has the digests of version 0.5.0.
        self._descriptions: dict[tuple[bool, bool], dict[str, str]] = {}
        self._content: Content | None = None
        self._saved_objects: Mapping[str, Any] = {}
        self._restored_names: set[str] = set()  # of the values that saved objects have too
        self._compared: dict[int, _Compared] = {}  # by the record's number
        self._of_loop: dict[str, Any] = {}  # the fields of an Identity that a Session's loop sets

    # ---- before the restore

    def described(
        self, saved: Record | None, situation: Situation, *, to_compare: bool = False
    ) -> Identity:
        """This set-up, to store or ``to_compare``.  A restart takes most of it from ``saved``."""
        now = self.now
        before = saved.identity if saved else Identity()
        is_same_place = (before.position, before.world_size) == (now.position, now.world_size)
        describes = not (self._call.name and self._environment.rank)  # rank 0 does for a trainer
        if situation.restart and is_same_place and (before.configuration or not describes):
            quick = self._description(in_full=False) if describes else {}
            return replace(
                now,
                configuration=before.configuration | quick,
                loop_values=before.loop_values,
                limits=[*now.limits, *before.limits[len(now.limits) :]],
                resolves_calls=before.resolves_calls,
                content=before.content,
                uncompared=before.uncompared,
            )
        released = to_compare and bool(before.configuration) and not before.resolves_calls
        self._content = self._content or self._read_content() or _UNCHECKED
        return replace(
            now,
            configuration=self._description(in_full=True, released=released) if describes else {},
            resolves_calls=not released,
            content=self._content.digest,
            uncompared=self._content.uncompared,
        )

    def _description(self, *, in_full: bool, released: bool = False) -> dict[str, str]:
        if (in_full, released) not in self._descriptions:
            describe = guarded(FINGERPRINTS)(describe_set_up)
            with collector_paused():  # a large code base's syntax trees have millions of objects
                found = describe(self._run, self._call, in_full=in_full, released=released)
            written = dict.fromkeys(self._written, UNKNOWN)
            self._descriptions[in_full, released] = {} if found is None else found | written
        return self._descriptions[in_full, released]

    @guarded(FINGERPRINTS)
    def _read_content(self) -> Content:
        datasets = [one for one in training_data(self._run, self._call) if one is not None]
        return digest_content(datasets) if datasets else _NO_DATA

    def see_objects(self, saved: Mapping[str, Any]) -> None:
        """Take the ``saved`` states of the registered objects, which show what a restore sets."""
        training = self._run.training
        self._saved_objects = {
            name: state
            for name, state in saved.items()
            if not (
                training.overrides
                and training.hyperparameters.is_scheduler(training.objects.get(name))
            )
        }

    def compare(self, saved: Record, situation: Situation, read: ReadSaved | None) -> Facts:
        """Compare the set-up with ``saved``, whose tensors ``read`` may give."""
        if self._environment.rank == 0 and not situation.restart:
            load_texts(self._environment.run_dir)
        now = self.described(saved, situation, to_compare=True)
        self._restored_names |= {n for n in now.configuration if _has(self._saved_objects, n)}
        compared = self._compared[saved.number] = _Compared(saved, situation, now)
        weights = self.weights
        # The run may have trained on under this very set-up.
        if (
            weights
            and saved.identity.weights != now.weights
            and weights.digest not in saved.accepted
        ):
            compared.frozen, compared.trainable = weights.compare(saved.identity.weights, None)
            facts = self.facts(saved.number)
            decides = compared.frozen or facts.loaded_weights or facts.unknown_weights
            if decides and read is not None and facts.changes.folder is not Folder.OTHER:
                compared.frozen, compared.trainable = weights.compare(saved.identity.weights, read)
        return self.facts(saved.number)

    def release(self) -> None:
        """The restore is over: drop what would keep GPU memory or the trainer allocated."""
        self.weights = None
        self._call.parts = {}
        self._saved_objects = {}
        self._descriptions.clear()

    # ---- at any time

    def facts(self, number: int, situation: Situation | None = None) -> Facts:
        """All that is known by now of a compared record."""
        self.save_texts()  # before any message has their markers
        one = self._compared[number]
        now = replace(one.now, **self._of_loop)
        record, known = one.record, situation or one.situation
        if not self._compares_settings(record):
            now = replace(now, configuration={}, settings={}, torch_seed="")
        changes = changes_of(record, now, known, one.of_loop, self._restored_names.__contains__)
        return Facts(
            record, now, changed(changes, frozen=one.frozen, trainable=one.trainable), known
        )

    def save_texts(self) -> None:
        """Keep the strings that the records withhold, for this and later launches' messages."""
        context = self._environment.context
        if self._environment.rank == 0 and not (context and context.formation.warm_up):
            save_texts(self._environment.run_dir)

    def _compares_settings(self, saved: Record) -> bool:
        """After a resize, only rank 0 surely has a record of its own."""
        is_own = saved.identity.world_size == self.now.world_size and not self._call.name
        return is_on(FINGERPRINTS) and (is_own or self._environment.rank == 0)

    # ---- a Session's loop

    def loop_began(self, epochs: float | None) -> dict[str, Any]:
        """Compare the loop that begins now with each record.  Returns its part of an Identity."""
        call = self._call
        if not call.output:  # the script may name its folder after it has created the Session
            guarded(FINGERPRINTS)(add_outputs)(call, files=False)
        place = place_of(call, self.now.position, self._environment)
        self._of_loop = {
            name: place[name] for name in ("output", "output_from_run", "other_outputs")
        }
        self._of_loop["limits"] = [*self.now.limits, epochs]
        values = self._read_loop(self._compared.values()) or {}
        self.save_texts()
        return self._of_loop | {"loop_values": values}

    @guarded(FINGERPRINTS)
    def _read_loop(self, compared: Iterable[_Compared]) -> dict[str, str]:
        arguments = self._run, self._set_up_lines, self._call.output
        values = {True: LoopValues(*arguments)}  # by Identity.resolves_calls
        for one in compared:
            saved = one.record.identity
            if not (saved.loop_values and self._compares_settings(one.record)):
                continue
            if saved.resolves_calls not in values:
                values[False] = LoopValues(*arguments, released=True)
            circumstances = circumstances_of(saved, self.now, one.situation)
            one.of_loop = values[saved.resolves_calls].differences(saved.loop_values, circumstances)
        return values[True].stored()


def _has(state: Any, name: str) -> bool:
    """Whether a saved state has a value at the path ``name``, such as "ema.decay"."""
    for part in name.split("."):
        if isinstance(state, Mapping) and part in state:
            state = state[part]
        elif isinstance(state, list | tuple) and part.isdigit() and int(part) < len(state):
            state = state[int(part)]
        else:
            return False
    return state is not None
