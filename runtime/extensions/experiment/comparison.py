"""Compares what this process has set up with the saved records, and names what differs."""

from __future__ import annotations

from dataclasses import replace as changed

from msgspec.structs import replace

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.experiment import messages
from ftrain.runtime.extensions.experiment.changes import (
    SOURCE_CHANGED,
    as_trained,
    changes_of,
    circumstances_of,
    identify,
)
from ftrain.runtime.extensions.experiment.differences import OPTIMIZER, UNKNOWN, listed
from ftrain.runtime.extensions.experiment.program import History, TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.rules import (
    Changes,
    OtherWeights,
    Situation,
    is_shortened,
    stands_in,
)
from ftrain.runtime.extensions.experiment.set_up import (
    LoopValues,
    describe_set_up,
    lines_of_callers,
)
from ftrain.runtime.state.owner import ReadSaved
from ftrain.runtime.state.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.step.generation import note


class Comparison:
    """Created before any restore.  ``call`` has no name for the script's own Session."""

    def __init__(
        self, run: RunState, environment: RankEnvironment, call: TrainerCall, history: History
    ) -> None:
        self.now, self.weights = identify(run, call, history.count, environment)
        self.speaks = environment.rank == 0 or STAGE in run.training.objects
        self.unnamed = Changes()  # with which the saved state is used, until a message names them
        self._run = run
        self._environment = environment
        self._call = call
        self._written = history.written
        self._set_up_lines = {} if call.name else lines_of_callers()
        self._edits_in_loop: set[tuple[float, float] | None] = set()
        self._descriptions: dict[bool, dict[str, str]] = {}  # by whether it is in full

    def described(self, saved: Record | None, situation: Situation) -> Identity:
        """This set-up, to compare with ``saved``.  A restart reads little, and takes the rest."""
        now = self.now
        before = saved.identity if saved else Identity()
        if self._call.name and self._environment.rank:  # rank 0 decides for a trainer
            return now
        is_same_place = (before.position, before.world_size) == (now.position, now.world_size)
        in_full = not (situation.restart and is_same_place and before.configuration)
        if in_full not in self._descriptions:
            found = guarded(FINGERPRINTS)(describe_set_up)(self._run, self._call, in_full=in_full)
            written = dict.fromkeys(self._written, UNKNOWN)
            self._descriptions[in_full] = {} if found is None else found | written
        if in_full:
            return replace(now, configuration=self._descriptions[in_full])
        configuration = before.configuration | self._descriptions[in_full]
        return replace(now, configuration=configuration, loop_values=before.loop_values)

    def changes(self, saved: Record, situation: Situation, read: ReadSaved | None) -> Changes:
        """How this set-up differs from ``saved``, whose tensors ``read`` may give."""
        now = self.described(saved, situation)
        weights = self.weights
        changes = changes_of(as_trained(saved, situation), now, situation)
        if not self._compares_settings(saved):
            changes = changed(changes, settings="", differences=())
        if weights is None or saved.identity.weights == now.weights:
            return changes
        frozen, trainable = weights.compare(saved.identity.weights, None)
        decides = frozen or stands_in(Changes(trainable=trainable), situation)
        if decides and read is not None and not changes.output:
            frozen, trainable = weights.compare(saved.identity.weights, read)
        if weights.digest in saved.accepted:  # the run has trained on under this very set-up
            return changes
        return changed(changes, frozen=frozen, trainable=trainable)

    def _compares_settings(self, saved: Record) -> bool:
        """After a resize, only rank 0 surely has a record of its own."""
        is_own = saved.identity.world_size == self.now.world_size and not self._call.name
        return is_on(FINGERPRINTS) and (is_own or self._environment.rank == 0)

    def restores_with(self, changes: Changes, situation: Situation, *, complete: bool) -> None:
        """The saved state is restored despite these ``changes``."""
        of_weights = stands_in(Changes(trainable=changes.trainable), situation)
        of_weights |= complete and changes.trainable.meant
        self.unnamed = Changes(settings=changes.settings, differences=changes.differences)
        if not situation.restart:
            self.unnamed = changed(
                changes,
                trainer="",
                # The restore reports other samples itself.
                data=changes.data if changes.data.startswith(SOURCE_CHANGED) else "",
                frozen=OtherWeights(),
                trainable=changes.trainable if of_weights else OtherWeights(),
            )

    def overruled(self) -> dict[str, str]:
        """After the restore: the saved values that it has put in place of the script's edits."""
        hyperparameters = self._run.training.hyperparameters
        if hyperparameters.overridden or not hyperparameters.message:
            return {}
        found = self.unnamed.differences
        restored = [one for one in found if one.name.startswith("optimizer.")]
        # A loop that reads the new value sets it again.  Other settings with it are its source.
        edits = {one.numbers for one in restored} - {None} - self._edits_in_loop
        values = {one.name: one.before or "None" for one in found if one.numbers in edits}
        return values and values | {"scheduler.base_lrs": UNKNOWN}  # a new limit hides its edit

    def release(self) -> None:
        """The restore is over: drop what would keep GPU memory or the trainer allocated."""
        self.weights = None
        self._call.parts = {}
        self._descriptions.clear()

    @guarded(FINGERPRINTS)
    def loop_values(self, saved: Record | None, situation: Situation) -> dict[str, str]:
        """Describe the Session's loop that begins now, and compare it with the ``saved`` one."""
        values = LoopValues(self._run, self._set_up_lines)
        if saved is not None and self._compares_settings(saved):
            circumstances = circumstances_of(saved.identity, self.now, situation)
            if found := values.differences(saved.identity.loop_values, circumstances):
                self._edits_in_loop = {one.numbers for one in found}
                both = (*self.unnamed.differences, *found)
                self.unnamed = changed(self.unnamed, settings=listed(both), differences=both)
        return values.stored()

    def refusal_of_loop(self, saved: Record) -> str:
        """Why a loop that has no step left may not pass for the ``saved`` one; else ""."""
        is_lower = saved.ended and is_shortened(saved.identity, self.now) and is_on(FINGERPRINTS)
        limits = self.unnamed.limits if is_lower else ""
        if not (self.unnamed.settings or limits):
            return ""
        changes = Changes(settings=self.unnamed.settings, limits=limits)
        return messages.refusal(self._environment, saved, changes, complete=True)

    def name_differences(self, *, trains: bool) -> None:
        """Say once how this launch differs, now that it is known to get the saved state."""
        changes = self.unnamed
        self.unnamed = Changes()
        found = [one for one in changes.differences if not (trains and one.raises_limit)]
        names = [one.name for one in found]
        if changes.settings and not changes.differences:  # from the record of an earlier release
            names.append("the hyperparameters")
        names += ["the seed"] * bool(changes.seed) + ["the batch size"] * bool(changes.batch)
        NOTES.extend(Note(Severity.CHANGED, name) for name in names)
        if trains and self._run.training.hyperparameters.message:  # which has named these
            found = [one for one in found if not one.name.startswith(OPTIMIZER)]
        changes = changed(changes, settings=listed(found))
        if changes.texts() and self.speaks:
            note(messages.kept_despite(self._environment, changes))
