"""Compares what this process has set up with the saved records."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from dataclasses import replace as changed
from functools import cached_property
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.files.withheld import load_texts, save_texts
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.experiment.changes import (
    changes_of,
    identify,
    place_of,
    training_data,
)
from ftrain.runtime.extensions.experiment.facts import (
    Facts,
    Folder,
    Origin,
    OtherWeights,
    Situation,
)
from ftrain.runtime.extensions.experiment.inputs import LaunchInputs, OtherInputs
from ftrain.runtime.extensions.experiment.new_runs import ended_s
from ftrain.runtime.extensions.experiment.outputs import Outputs, record_written
from ftrain.runtime.extensions.experiment.place import add_outputs
from ftrain.runtime.extensions.experiment.program import History, TrainerCall
from ftrain.runtime.extensions.experiment.reads import READS
from ftrain.runtime.extensions.experiment.records import Identity, Inputs, Record
from ftrain.runtime.extensions.experiment.settings import describe_set_up, has_stepped
from ftrain.runtime.state.data.content import Content, digest_content
from ftrain.runtime.state.loading.owner import ReadSaved
from ftrain.runtime.state.run_state import RunState

_UNCHECKED = Content("", "the arguments, the files, the weights and the data")
_NO_DATA = Content("", "the data, which ftrain is not given")


@dataclass(slots=True)
class _Compared:
    """What was found out about one record.  All but the inputs is read before the restore."""

    record: Record
    situation: Situation
    now: Identity
    inputs: OtherInputs
    frozen: OtherWeights = field(default_factory=OtherWeights)
    trainable: OtherWeights = field(default_factory=OtherWeights)


class Comparison:
    """Created before any restore.  ``call`` has no name for the script's own Session."""

    def __init__(
        self,
        run: RunState,
        environment: RankEnvironment,
        directory: str,
        call: TrainerCall,
        history: History,
    ) -> None:
        self.now, self.weights = identify(run, call, history.count, environment)
        self._run = run
        self._environment = environment
        self._directory = directory
        self._call = call
        describes = not (call.name and environment.rank)  # rank 0 does for a trainer
        found = guarded(FINGERPRINTS)(describe_set_up)(run, call) if describes else None
        self.now = replace(self.now, configuration=found or {})
        self._inputs: LaunchInputs | None = None
        self._content: Content | None = None
        self._has_stepped = has_stepped(run)
        # The registered objects' attributes that a restore replaces, and those that it lacks.
        self._restored_names: set[str] = set()
        self._unsaved_names: set[str] = set()
        self._loop_sets_rate = False
        self._compared: dict[int, _Compared] = {}  # by the record's number
        self._of_loop: dict[str, Any] = {}  # the fields of an Identity that a Session's loop sets

    # ---- the inputs

    @property
    def inputs(self) -> LaunchInputs | None:
        """None on other ranks than 0, or if the comparison is turned off."""
        if self._inputs is None and self._environment.rank == 0:
            self._inputs = guarded(FINGERPRINTS)(LaunchInputs)(self._environment)
        return self._inputs if is_on(FINGERPRINTS) else None

    @guarded(FINGERPRINTS)
    def inputs_to_store(self, saved: Record | None) -> Inputs | None:
        """This launch's.  A run that it continues from ``saved`` keeps what it was begun with."""
        if self.inputs is None:
            return None
        found = self.inputs.record(replace(self.now, **self._of_loop))
        before = saved and saved.identity.inputs
        return replace(found, checkpoints=before.checkpoints) if before else found

    @guarded(FINGERPRINTS)
    def with_later_modules(self, stored: Inputs) -> Inputs:
        """See :meth:`LaunchInputs.with_later_modules`."""
        return self._inputs.with_later_modules(stored) if self._inputs else stored

    @guarded(FINGERPRINTS)
    def _other_inputs(self, saved: Record, situation: Situation) -> OtherInputs | None:
        if situation.restart or self.inputs is None:
            return None
        return self.inputs.compare(saved, replace(self.now, **self._of_loop), self._written)

    @cached_property
    def _written(self) -> Mapping[str, str]:
        """The files that the earlier launches have written."""
        return Outputs.read(self._directory).written

    @guarded(FINGERPRINTS)
    def record_rewritten(self, directory: Path) -> None:
        """Update the digests of the script's own files, which a set-up or a kill outdates."""
        if self._inputs is not None:
            READS.on_write = None
            record_written(directory, self._inputs.rewritten(self._written))

    @guarded(FINGERPRINTS)
    def _loads_own_checkpoint(self, saved: Record) -> bool:
        if self._has_stepped and not READS.checkpoints:  # ftrain has not seen from where
            return True
        until_s = ended_s(Path(self._directory), saved.token)
        return bool(self.inputs and self.inputs.loads_own_checkpoint(saved, self.now, until_s))

    # ---- before the restore

    def described(self, saved: Record | None, situation: Situation) -> Identity:
        """This set-up, without its inputs.  A restart takes the data's digest from ``saved``."""
        now = self.now
        before = saved.identity if saved else Identity()
        is_same_place = (before.position, before.world_size) == (now.position, now.world_size)
        if situation.restart and is_same_place:
            return replace(
                now,
                configuration=before.configuration | now.configuration,
                limits=[*now.limits, *before.limits[len(now.limits) :]],
                content=before.content,
                uncompared=before.uncompared,
            )
        self._content = self._content or self._read_content() or _UNCHECKED
        return replace(now, content=self._content.digest, uncompared=self._content.uncompared)

    @guarded(FINGERPRINTS)
    def _read_content(self) -> Content:
        datasets = [one for one in training_data(self._run, self._call) if one is not None]
        return digest_content(datasets) if datasets else _NO_DATA

    def see_state(self, state: Mapping[str, Any], saved: Record) -> None:
        """Take the small ``state`` of the ``saved`` run, which shows what a restore sets."""
        training, saved_objects = self._run.training, state.get("objects", {})
        objects = {
            name: one
            for name, one in saved_objects.items()
            if not (
                training.overrides
                and training.hyperparameters.is_scheduler(training.objects.get(name))
            )
        }
        self._restored_names = {name for name in self.now.configuration if _has(objects, name)}
        # An object's other attributes may describe the process.
        self._unsaved_names = {
            name
            for name in self.now.configuration
            if name.partition(".")[0] in training.objects and not _has(saved_objects, name)
        }
        self._loop_sets_rate = not self._call.name and _has_set_rate(state, saved)

    def compare(self, saved: Record, situation: Situation, read: ReadSaved | None) -> Facts:
        """Compare the set-up with ``saved``, whose tensors ``read`` may give."""
        if self._environment.rank == 0 and not situation.restart:
            load_texts(self._environment.run_dir)
        now = self.described(saved, situation)
        inputs = self._other_inputs(saved, situation) or OtherInputs()
        compared = self._compared[saved.number] = _Compared(saved, situation, now, inputs)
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
            may_be_own = compared.trainable and not (situation.retrained or situation.restart)
            if decides and may_be_own and self._loads_own_checkpoint(saved):
                compared.trainable = changed(compared.trainable, origin=Origin.OWN)
        return self.facts(saved.number)

    def release(self) -> None:
        """The restore is over: drop what would keep GPU memory allocated."""
        self.weights = None

    # ---- at any time

    def facts(self, number: int, situation: Situation | None = None) -> Facts:
        """All that is known by now of a compared record."""
        self.save_texts()  # before any message has their markers
        one = self._compared[number]
        now = replace(one.now, **self._of_loop)
        record, known = one.record, situation or one.situation
        saved = {k: text for k, text in now.configuration.items() if k not in self._unsaved_names}
        now = replace(now, configuration=saved)
        if not self._compares_settings(record):
            now = replace(now, configuration={}, settings={}, torch_seed="")
        changes = changes_of(record, now, known, one.inputs, self._is_restored)
        return Facts(
            record, now, changed(changes, frozen=one.frozen, trainable=one.trainable), known
        )

    def _is_restored(self, name: str) -> bool:
        """Whether the saved state replaces this setting for good."""
        if name == "optimizer.lr" and self._loop_sets_rate:
            return False  # NewValues.watch() checks that at the first update
        return name.startswith("optimizer.") or name in self._restored_names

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
        """Compare what the script has read since its Session.  Returns fields of an Identity."""
        call = self._call
        if not call.output:  # the script may name its folder after it has created the Session
            guarded(FINGERPRINTS)(add_outputs)(call, files=False)
        place = place_of(call, self.now.position, self._environment)
        self._of_loop = {
            name: place[name] for name in ("output", "output_from_run", "other_outputs")
        }
        self._of_loop["limits"] = [*self.now.limits, epochs]
        for one in self._compared.values():
            one.inputs = self._other_inputs(one.record, one.situation) or OtherInputs()
        return self._of_loop


def _has_set_rate(state: Mapping[str, Any], saved: Record) -> bool:
    """Whether the run's loop has set the learning rate itself, and so may set a new one too."""
    groups = [group for one in state.get("groups", {}).values() for group in one]
    rates = {str(group.get("lr")) for group in groups if "initial_lr" not in group}
    return bool(rates) and rates != set(saved.identity.settings.get("lr", "").split(" and "))


def _has(state: Any, name: str) -> bool:
    """Whether the objects' saved states have a value at the path ``name``, such as "ema.decay"."""
    owner, _, attribute = name.partition(".")
    held = state.get(owner)
    return isinstance(held, Mapping) and held.get(attribute) is not None
