"""The state of a rank at a step boundary: what a snapshot holds, and how it is loaded.

A *description* of a boundary is a list of the live tensors and a copy of all other state.  That
other state is called ``small``.  A *full* description checks that the list of tensors is up to
date, and a *quick* one reuses the previous list without checking it.

The *registered* objects are those that the script has passed to its Session.  A tensor's *version
counter* is torch's count of the in-place writes to it.

Several runs or trainers may use one run directory in turn.  ``RunState.step`` counts on through all
of them, while the *own* step counts from the start of the current one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

from ftrain.checkpoint.capture.late_tree import LateTree, SmallState
from ftrain.checkpoint.formats.codec import Named, decode_tree
from ftrain.checkpoint.formats.manifest import BEST_KEY
from ftrain.checkpoint.protocol import overflows
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.errors import StateError
from ftrain.runtime.base import rank_process
from ftrain.runtime.state.data.dataset_watch import DatasetWatch
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.wrapped import known_batches
from ftrain.runtime.state.imported import IMPORTED, telling
from ftrain.runtime.state.loading.loss_watch import LossWatch
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.long_work import LongWork
from ftrain.runtime.state.models.comm_hooks import HookStates
from ftrain.runtime.state.models.compiled_shapes import SHAPES
from ftrain.runtime.state.models.ddp import Layouts
from ftrain.runtime.state.optimizers.optimizer_state import STAGES_ADVICE
from ftrain.runtime.state.random_state import (
    derived_random_state,
    mix,
    newcomer_random_state,
    random_state,
    set_random_state,
)
from ftrain.runtime.state.resize import history
from ftrain.runtime.state.seeding import regrouping
from ftrain.runtime.state.start_code import STATE_KEY as START_CODE
from ftrain.runtime.state.start_code import StartCode
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.user.found import FoundValues
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.user_state import ValueCheck

# Non-tensor state that is larger than this is packed into bytes only when it is saved.
_PACKED_BYTES_MAX = 256 * 1024


@dataclass(frozen=True, slots=True)
class Start:
    """How far the script had trained before it created its Session: ``Session(start_step=...)``.

    ``updates`` counts optimizer updates.  If it is None, the optimizer's own count is used.
    """

    step: int
    updates: int | None
    batches: int


class RunState:
    """Holds all that a snapshot saves: the registered objects, step, data position and RNG state.

    :meth:`describe` collects it for a snapshot, and :meth:`load` puts it back.  The ``restored_``
    fields keep parts of a loaded snapshot until the feature that owns them starts.

    Attributes:
        step: the number of completed steps, including those of earlier runs and trainers.
        step_offset: the step at which this Session or trainer began.  ``total_steps`` includes it.
        inherited_step: the step whose snapshot is still the previous trainer's; -1 if none is.
        updates: the steps with an optimizer update; None if an old checkpoint lacks that count.
        ended: whether the loop has run to its end, which a limit, the data or a trainer may set.
        start: the progress that the script had made before its Session.  Only a new run uses it.
        best_step: where the trainer has saved its best checkpoint, if the job keeps that step.
        left: how the script leaves its loop at this boundary (``step/loop_marks.py``).
        unsaved_optimizer: a phrase that names the first unregistered optimizer that has stepped.
        unsaved_names: the names of values that carry over between steps, but are in no snapshot.
        found: the values that carry over between steps, and that ftrain saves unasked.
        reset_names: the names of unsaved values that each step changes and then resets.
        described: the result of the newest full :meth:`describe`, until the state changes.
    """

    def __init__(
        self,
        training: TrainingState,
        data: DataPosition,
        total_steps: int | None,
        loss: LossWatch | None = None,
        data_stage: int = 0,
        total_updates: int | None = None,
    ) -> None:
        # The registered objects, the data, and the script's own values in ``session.state``.
        self.training = training
        self.data = data
        self.dataset = DatasetWatch(data, training.objects, data_stage)
        self.user: dict[str, Any] = {}
        self.found = FoundValues()

        # The run's limits, and the record of how resizes have moved them.
        self.total_steps = total_steps
        self.total_updates = total_updates
        self.sizes = history.SizeHistory(training.world_size, (total_steps, total_updates))
        self.sizes.change(epoch_batches=known_batches(data.data))

        # The run's progress.
        self.step = 0
        self.step_offset = 0
        self.inherited_step = -1
        self.updates: int | None = 0
        self.ended = False
        self.start: Start | None = None
        self.best_step: int | None = None
        self.left: dict[str, Any] | None = None
        self.restored_left: dict[str, Any] | None = None
        self._shown_step: int | None = None

        # What the checks save.  Each generation replaces ``loss``, and the observers of loss spikes
        # and of a loss scaler's overflows replace the functions that return their state.
        self.loss = loss or LossWatch(0)
        self.spikes: Callable[[], dict[str, Any]] = dict
        self.overflows: Callable[[], dict[str, Any]] = dict
        self.restored_spikes: Mapping[str, Any] = {}
        self.restored_overflows: Mapping[str, Any] = {}
        self.restored_inventory: dict[str, Any] | None = None
        self.long_work = LongWork()
        self.start_code = StartCode(training)
        self.unsaved_optimizer = ""
        self.unsaved_names: list[str] = []
        self.reset_names: list[str] = []

        # The state inside torch: DDP's buckets and communication hooks, and the compiled shapes.
        self.ddp = Layouts(training.models.values())
        self.hooks = HookStates(self.ddp.modules)
        SHAPES.follow()

        # ``random`` is the restored RNG state.  It is applied only when the loop starts, because
        # setup code may still draw numbers.  ``epoch_random`` is the state as the epoch began.
        self.seeding = regrouping.Seeding(training.batch_group, self.user)
        self.random: dict[str, Any] | None = None
        self.epoch_random: dict[str, Any] | None = None

        # The newest description, and what describe() remembers between calls.
        self.described: tuple[tuple[StateTensor, ...], SmallState] | None = None
        self._check = ValueCheck()
        self._has_large_tree = False

    @property
    def own_step(self) -> int:
        """The steps that this Session or trainer has completed."""
        return self.step - self.step_offset

    @property
    def script_step(self) -> int:
        """The step number that the script reads as ``session.step``.

        It is :attr:`own_step`, unless :meth:`showing_step` has substituted another step.
        """
        step = self.step if self._shown_step is None else self._shown_step
        return step - self.step_offset

    @contextmanager
    def showing_step(self, step: int) -> Iterator[None]:
        """Make ``session.step`` read ``step - step_offset`` inside the ``with`` block.

        A boundary may be described before :attr:`step` has advanced to it.  The script's
        ``state_dict()`` methods may read ``session.step`` then, and must see that boundary's step.
        """
        self._shown_step = step
        try:
            yield
        finally:
            self._shown_step = None

    def follow_trainer(self, step: int) -> None:
        """Continue the step count from ``step``, where an earlier run or trainer has stopped.

        That step's snapshot remains the earlier run's, and is not saved again.  The state that was
        restored for the checks of loss spikes, overflows and restarts is dropped.  A ``step`` of 0
        changes nothing.
        """
        if step:
            if self.restored_left is not None and self.restored_left["step"] == self.step:
                self.restored_left = self.restored_left | {"step": step}
            self.step = step
            self.inherited_step = step
            self.restored_spikes = {}
            self.restored_overflows = {}
            self.restored_inventory = None

    def follow_size(self, small: Mapping[str, Any], own_step: int, *, in_launch: bool) -> None:
        """Shift ``total_steps`` and ``total_updates`` to account for the run's resizes.

        A resize is a change in the number of ranks.  Earlier ones are read from ``small``.  If this
        restore is a resize too, it is passed to ``training.hyperparameters``, so that the schedules
        can adapt.  The caller must call this before it loads ``small``.

        Args:
            small: the non-tensor state of the snapshot that is being restored.
            own_step: the steps that this Session had completed in that snapshot.
            in_launch: whether the snapshot was saved during the current ``ftrain launch``.
        """
        old_step_shift, old_update_shift = self.sizes.size.shifts
        self.sizes.load(small, own_step, in_launch=in_launch)
        self.training.hyperparameters.resize = self.sizes.resize
        step_shift, update_shift = self.sizes.size.shifts
        if self.total_steps is not None:
            self.total_steps += step_shift - old_step_shift
        if self.total_updates is not None:
            self.total_updates += update_shift - old_update_shift

    def end_at(self, own_step: int) -> None:
        """Set ``total_steps`` so that this Session ends once it has completed ``own_step`` steps.

        A trainer calls this if a new number of ranks has changed how many steps its epochs take.
        """
        assert self.total_steps is not None
        added_steps = own_step + self.step_offset - self.total_steps
        step_shift, update_shift = self.sizes.size.shifts
        self.sizes.change(shifts=(step_shift + added_steps, update_shift))
        self.total_steps += added_steps

    @property
    def finished(self) -> bool:
        """Whether the run has reached ``total_steps`` or ``total_updates``."""
        # Every step reads this several times, so it avoids a call of finished_at().
        if self.total_updates is not None and self.known_updates() >= self.total_updates:
            return True
        return self.total_steps is not None and self.step >= self.total_steps

    def finished_at(self, step: int) -> bool:
        """Whether ``step >= total_steps`` or ``updates >= total_updates``.

        ``updates`` is the current count, whatever ``step`` is.  A limit of None is never reached.
        """
        if self.total_updates is not None and self.known_updates() >= self.total_updates:
            return True
        return self.total_steps is not None and step >= self.total_steps

    @property
    def has_limit(self) -> bool:
        """Whether ``total_steps`` or ``total_updates`` is set."""
        return self.total_steps is not None or self.total_updates is not None

    def known_updates(self) -> int:
        """Return :attr:`updates`; raise StateError if the run began before ftrain counted them."""
        if self.updates is None:
            raise StateError(
                "this run was started by a version of ftrain that did not count optimizer updates, "
                "so it can't use session.updates or total_updates: finish it with total_steps and "
                "a counter in session.state, or use a new run directory"
            )
        return self.updates

    def describe(
        self, fleet: Mapping[str, Any], *, step: int | None = None, quick: bool = False
    ) -> tuple[tuple[StateTensor, ...], SmallState]:
        """Return what a snapshot saves: the live tensors, and a copy of all other state.

        A full description is also stored in :attr:`described`.

        Args:
            fleet: the state of the replica groups' strategy, such as DiLoCo, to include.
            step: the step number to save; :attr:`step` by default.
            quick: make a quick description, for a boundary that is unlikely to be saved.  Check it
                with :meth:`confirms` before saving it.
        """
        if step is None:
            step = self.step
        # Registered objects that are part of the data are never taken from other replica groups.
        tensors, state = self.training.describe(self.data.keeps_own, quick=quick)
        small = {
            "state": state,
            "random": random_state(),
            "data": self.data.state(),
            "dataset": self.dataset.state(),
            "buckets": self.ddp.orders,
            "step": step,
            "updates": self.updates,
            "odd_loss": self.loss.odd(step),
            "spikes": self.spikes(),
            "world": [self.training.rank, self.training.world_size],
            "fleet": fleet,
            "hooks": self.hooks.state(),
            "session.state": Named(self.user, "session.state", self._check),
            "epoch_random": self.epoch_random,
            regrouping.STATE_KEY: self.seeding.encoded,
            history.STATE_KEY: self.sizes.state(step, quick=quick),
        }
        # Most runs have few of these entries, so the empty ones are left out.
        if record := self.training.owner.state(step):
            small["experiment"] = record
        if overflow_streak := self.overflows():
            small[overflows.STATE_KEY] = overflow_streak
        if self.best_step is not None:
            small[BEST_KEY] = self.best_step
        small |= self._kept_and_found()
        if shapes := SHAPES.state():
            small["compiled_shapes"] = shapes
        if self.unsaved_optimizer:
            small["unsaved_optimizer"] = self.unsaved_optimizer
        if self.left:
            small["left"] = self.left
        if long_work := self.long_work.state():
            small["long_work"] = long_work
        if self.start_code.is_watched and self.start_code.leaves_weights():
            small[START_CODE] = True
        if quick:
            return tensors, LateTree.take(small)
        encoded: SmallState
        if self._has_large_tree or self.training.defers_reading:
            encoded = LateTree.take(small)
        else:
            encoded = LateTree.encode(small)
            self._has_large_tree = len(encoded) > _PACKED_BYTES_MAX
        self.described = tensors, encoded
        return self.described

    def _kept_and_found(self) -> dict[str, Any]:
        """Return the entries for the script's kept and found values, if it has any."""
        entries: dict[str, Any] = {}
        if kept := KEPT.state():
            entries = {"kept": Named(kept, "ftrain.keep()", self._check), "origin": KEPT.origin}
        if found := self.found.state():
            entries["found"] = found
        return entries

    def confirms(self, boundary: Boundary) -> bool:
        """Whether the tensors that ``boundary`` lists are still those of the registered objects.

        A full description is always confirmed.  A quick one has reused an older list, so this looks
        at the live objects, and returns False if a tensor or a module was added, replaced or freed.
        """
        if not boundary.is_quick:
            return True
        try:
            self.training.layout()
        except TensorGoneError:
            return False
        return self.training.layout_changes == boundary.layout_changes

    def followed(self, boundary: Boundary) -> Boundary:
        """Return ``boundary`` with each freed tensor replaced by the live one of the same name.

        The script frees a tensor's memory when it moves the tensor, for example to another device.
        The replacement must also match in shape and dtype, or else the freed tensor stays listed.
        """
        if not any(tensor.gone for tensor in boundary.tensors):
            return boundary
        identity = attrgetter("name", "shape", "dtype")
        live = {}
        # The backend reports a tensor that stays missing, together with the other ranks.
        with suppress(TensorGoneError):
            live_tensors, _ = self.training.describe(self.data.keeps_own)
            live = {identity(tensor): tensor for tensor in live_tensors}
        tensors = tuple(
            live.get(identity(tensor), tensor) if tensor.gone else tensor
            for tensor in boundary.tensors
        )
        return replace(boundary, tensors=tensors)

    def discard_step(self) -> None:
        """Drop all gradients and :attr:`described`, before a restore overwrites the live state."""
        self.described = None
        for parameter in self.training.named_parameters().values():
            parameter.grad = None

    def load(self, small: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """Load a snapshot's non-tensor state, after the registered objects have been restored.

        This covers the step and update counts, the data position, ``session.state``, the values of
        ``ftrain.keep`` and the state of ftrain's checks.  The RNG state is only stored, for
        :meth:`continue_random`.  If the checkpoint has only imported weights, nothing is loaded.

        ``note`` is called with each message for the user, such as that the dataset has changed.
        """
        rank = self.training.rank
        if IMPORTED in small:
            if rank == 0:
                note(telling(small[IMPORTED]))
            return
        self.seeding.load(small)
        # Without a process group the ranks can't compare their generators.  So each rank that the
        # saved run did not have gets random numbers of its own.
        is_new = rank >= small["world"][1] and not self.seeding.is_pending
        self._load_own(small, partial(newcomer_random_state, rank=rank) if is_new else None)
        same_ranks = small["world"] == [rank, self.training.world_size]

        self._note_differences(small)

        def report(text: str) -> None:
            NOTES.append(Note(Severity.CHANGED, "the dataset"))
            # After a resize, another rank may have loaded the state of one with other data.
            if same_ranks or rank == 0:
                note(text)
                launcher = rank_process.launcher()
                if launcher is not None:
                    launcher.report_dataset(text)

        if not self.dataset.load(small, report):
            self.epoch_random = None
        self.restored_left = small.get("left")
        self.best_step = small.get(BEST_KEY)
        self.long_work.load(small.get("long_work", {}))
        self.start_code.load(small)
        self.restored_spikes = small.get("spikes", {})
        self.restored_overflows = small.get(overflows.STATE_KEY, {})
        self._load_position(small)
        self.unsaved_optimizer = small.get("unsaved_optimizer", "")
        self._tell_differences(small, note)
        if same_ranks:
            self.hooks.restored = small.get("hooks", {})
            SHAPES.load(small.get("compiled_shapes", b""))
        elif rank == 0 and small.get("hooks"):
            note("the number of ranks has changed, so DDP's communication hook is reset")

    def _tell_differences(self, small: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """On rank 0, tell the user of changed hyperparameters and of state that was not saved."""
        owner = self.training.owner
        hyperparameters = self.training.hyperparameters
        will_train = owner.is_trainer or not self.finished
        edits_may_be_ignored = will_train and not owner.checks_new_values
        if self.training.rank != 0:
            return
        if edits_may_be_ignored and hyperparameters.message:
            note(hyperparameters.message)
        if will_train:
            for text in hyperparameters.resize_notices:
                note(text)
        if self.unsaved_optimizer:
            note(
                f"step {self.step} is restored without {self.unsaved_optimizer}, which was not "
                f"registered, so this run differs from an uninterrupted one: {STAGES_ADVICE}"
            )
        if "scaler" in self.training.objects and "scaler" not in small["state"]["objects"]:
            note("the saved run has no loss scale, so the GradScaler starts at its initial one")

    def continue_random(self, position: DataPosition) -> None:
        """Apply the restored RNG state in :attr:`random` to the generators, and clear that field.

        After a resize, some generators get new seeds instead.  That includes generators of the
        loaders and samplers behind ``position``.  All ranks call this as the loop starts.
        """
        assert self.random is not None
        self.seeding.regroup_data(position)
        random, self.epoch_random = self.seeding.regroup(self.random, self.epoch_random)
        set_random_state(random)
        self.random = None

    def _note_differences(self, small: Mapping[str, Any]) -> None:
        """Record how this run differs from the saved one, for example in the number of ranks.

        The differences go into ``NOTES``.  The restart check, which compares the resumed run with
        the saved one, reports them.  If this rank saved ``small``, the list of the script's values
        in it is also kept for that check, in :attr:`restored_inventory`.
        """
        training = self.training
        rank, world_size = small["world"]
        if "inventory" in small and rank == training.rank and not self._ddp_differs(small):
            position = {"step": small["step"], "world_size": world_size}
            self.restored_inventory = small["inventory"] | position
        if world_size != training.world_size:
            NOTES.append(Note(Severity.CHANGED, "the number of ranks"))
        if training.hyperparameters.message and training.hyperparameters.overridden:
            NOTES.append(Note(Severity.CHANGED, "the hyperparameters"))
        unsaved_optimizer = small.get("unsaved_optimizer")
        if unsaved_optimizer:
            NOTES.append(Note(Severity.UNKNOWN, f"the state of {unsaved_optimizer}"))
        if "scaler" in training.objects and "scaler" not in small["state"]["objects"]:
            NOTES.append(Note(Severity.CHANGED, "the loss scale"))

    def _ddp_differs(self, small: Mapping[str, Any]) -> bool:
        """Whether a run on one rank has gained or lost the DDP wrapper, which changes no result.

        An inventory numbers the modules with the wrapper, so the two can't be compared.
        """
        is_one_rank = small["world"][1] == self.training.world_size == 1
        is_known = bool(small.get("updates"))  # the first update settles the buckets
        return is_one_rank and is_known and bool(small["buckets"]) != bool(self.ddp.modules)

    def load_buckets(self, small: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """Restore DDP's gradient bucket layout, if the rank and the world size are as saved.

        If the layout does not fit, ``note`` gets a warning for the user.  This is a collective, so
        all ranks call it, after :meth:`load`.
        """
        same_ranks = small.get("world") == [self.training.rank, self.training.world_size]
        if same_ranks and not self.ddp.restore(small["buckets"]):
            NOTES.append(Note(Severity.POSSIBLE, "DDP's bucket layout"))
            note(
                "DDP's bucket layout can't be restored (another model, or "
                "mixed precision): with three or more ranks the next step's sums may differ in "
                "their last bits"
            )

    def load_from_peer(
        self, encoded: bytes, group: int, *, optimizer_state: bool = True, alike: bool = True
    ) -> Mapping[str, Any]:
        """Load non-tensor state that another replica group has sent, to catch up with that group.

        This rank takes the sender's step, data position and script values, and derives a new RNG
        state from the sender's.  If it has just restored that same step, it keeps its own values
        and RNG state.  Returns the sender's strategy state (DiLoCo's, say), for the caller to load.

        Args:
            encoded: the sender's ``small``, as bytes.
            group: the number of this rank's replica group, which goes into the derived RNG state.
            optimizer_state: if False, the optimizers take only the sender's hyperparameters.
            alike: False if the groups may differ in size or sharding.  The data position is then
                loaded only if all groups must be at the same position.
        """
        small = decode_tree(encoded, self.training.device)
        self.training.source = None
        self.start_code.load(small)
        for name, value in self.training.objects.items():
            # A sampler or dataset that is registered as an object keeps this group's position.
            if self.data.keeps_own(value):
                small["state"]["objects"][name] = value.state_dict()
        if optimizer_state:
            self.training.load_small(small["state"], from_peer=True)
        else:
            self.training.reload_small({**small["state"], "state_dict": {}})
        # A rank that has just restored the same step keeps its own RNG state and values.
        if self.random is None or self.step != small["step"]:
            self.seeding.cancel()
            number = mix(group, small["step"], 0 if alike else self.data.shard)
            self._load_own(small, partial(derived_random_state, number=number))
        if alike or self.data.follows_steps:
            self.data.load_from_peer(small["data"])
        self.dataset.follow_peer(small)
        # Compared with this group's later losses, that of an earlier step would look like a spike.
        if small["step"] < self.step:
            self.restored_spikes = {}
        self._load_position(small)
        fleet: Mapping[str, Any] = small["fleet"]
        return fleet

    def _load_own(self, small: Mapping[str, Any], derive: Callable[[Any], Any] | None) -> None:
        """Load the state that differs between ranks: the RNG state and the script's own values.

        Those values are ``session.state`` and the ones given to ``ftrain.keep``.  The RNG state is
        only stored, in :attr:`random`.  If ``derive`` is given, the RNG state is passed through it
        first, so that this rank does not repeat the random numbers of the rank that saved it.
        """

        def own(random: Any) -> Any:
            return random if random is None or derive is None else derive(random)

        self.random = own(small["random"])
        self.epoch_random = own(small.get("epoch_random"))
        # The dict is changed in place, because the script may hold a reference to it.
        self.user.clear()
        self.user.update(small.get("session.state", {}))
        KEPT.load(small.get("kept", {}), self.training.device, small.get("origin", ()))
        self.found.load(small.get("found", {}), self.training.device)

    def _load_position(self, small: Mapping[str, Any]) -> None:
        """Set :attr:`step` and :attr:`updates` from ``small``, and tell the loss check the step.

        Raises StateError if ``total_updates`` is set, but the saved run did not count updates.
        """
        self.step = small["step"]
        # An optimizer's own count can't stand in: it leaves out what a GradScaler has skipped.
        self.updates = small.get("updates", None if self.step else 0)
        if self.total_updates is not None:
            # This raises an error now if the limit can't be applied to the restored run.
            self.known_updates()
        self.loss.restored(self.step, odd=small.get("odd_loss", False))


@dataclass(frozen=True, slots=True)
class Boundary:
    """The description of a step boundary: its live tensors, and a copy of all other state.

    The tensors are not copied, so a ``Boundary`` must be dropped before an optimizer steps.  The
    state machine in ``step/protocol/boundaries.py`` tracks whether it can still be saved.
    """

    # What a snapshot gets.  ``collectives`` is how many the rank had enqueued; -1 if unknown.
    step: int
    tensors: tuple[StateTensor, ...]
    small: SmallState
    collectives: int

    # Torch's version counters, which show later writes.  ``writes`` has those of the tensors that
    # no optimizer owns, or is None if they can't be relied on.  ``versions`` has those of all
    # tensors, or only of the ``witnesses``.
    writes: tuple[int, ...] | None
    versions: tuple[int, ...] = ()

    # Only a quick description has these: how often the list of tensors had changed so far, and the
    # sample of tensors whose version counters were read.
    layout_changes: int | None = None
    witnesses: tuple[StateTensor, ...] | None = None

    @classmethod
    def now(
        cls,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        counted: bool,
    ) -> Boundary:
        """Make a ``Boundary`` from a full description, and record its tensors' version counters.

        Args:
            collectives: how many collectives the rank has enqueued so far; -1 if unknown.
            counted: whether :meth:`stands` may take unchanged counters as proof of unchanged
                tensors.  The counters miss writes through ``.data``, and may differ between ranks.
        """
        writes = _writes(tensors) if counted else None
        return cls(step, tensors, small, collectives, writes, write_counts(tensors))

    @classmethod
    def quick(
        cls, run: RunState, step: int, fleet: Mapping[str, Any], collectives: int
    ) -> Boundary:
        """Make a ``Boundary`` for ``step`` from a quick description of the live state of ``run``.

        ``fleet`` is the state of the replica groups' strategy.  ``collectives`` is how many
        collectives the rank has enqueued so far, or -1 if that is unknown.
        """
        tensors, small = run.describe(fleet, step=step, quick=True)
        witnesses = run.training.write_witnesses()
        changes = run.training.layout_changes
        versions = write_counts(witnesses)
        return cls(step, tensors, small, collectives, None, versions, changes, witnesses)

    @property
    def is_quick(self) -> bool:
        """Whether the description has reused an older list of tensors, without checking it."""
        return self.layout_changes is not None

    def written(self) -> str:
        """Return the name of a tensor that was freed or written to since the boundary, or "".

        A result of "" does not rule out every write:

        - For a quick description, only a sample of the optimizer state is checked.
        - If the boundary was made with ``counted=True``, writes to tensors that no optimizer owns
          are not checked here.  :meth:`stands` checks those.
        """
        for tensor in self.tensors:
            if tensor.gone:
                return tensor.name
        watched = self.tensors if self.witnesses is None else self.witnesses
        for tensor, before, now in zip(watched, self.versions, write_counts(watched), strict=False):
            # If there are ``writes``, stands() judges the tensors that no optimizer owns.
            if before != now and (self.writes is None or tensor.changes is Changes.IN_STEP):
                return tensor.name
        return ""

    def stands(self, step: int, inside: bool, *, frozen: bool = False) -> bool:
        """Whether the tensors that no optimizer owns are known to be unchanged since the boundary.

        Forward or backward may change such tensors, and the boundary could then not be saved.  The
        result is True in any of these cases:

        - No step has begun since the boundary.
        - There are no such tensors.
        - The boundary was made with ``counted=True``, and their version counters have not changed.

        Args:
            step: the steps that the rank has completed by now.
            inside: whether the rank is in the middle of a step.
            frozen: whether to assume that frozen parameters are unchanged.
        """
        if self.step == step and not inside:
            return True
        steady = (Changes.IN_STEP, Changes.NEVER) if frozen else (Changes.IN_STEP,)
        if all(tensor.changes in steady for tensor in self.tensors):
            return True
        return self.writes is not None and self.writes == _writes(self.tensors)


def _writes(tensors: tuple[StateTensor, ...]) -> tuple[int, ...]:
    """Return the version counters of the tensors that no optimizer owns."""
    return write_counts([tensor for tensor in tensors if tensor.changes is not Changes.IN_STEP])


def write_counts(tensors: Sequence[StateTensor]) -> tuple[int, ...]:
    """Return each tensor's version counter, or 0 for an inference tensor, which has none."""
    try:
        return tuple(map(attrgetter("counter._version"), tensors))
    except RuntimeError:
        # An inference tensor has no version counter.
        counters = (tensor.counter for tensor in tensors)
        return tuple(0 if counter.is_inference() else counter._version for counter in counters)
