"""The state of a rank at a step boundary: what a snapshot holds, and how it is loaded."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

from ftrain.checkpoint.capture.late_tree import LateTree, SmallState
from ftrain.checkpoint.formats.codec import Named, decode_tree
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
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.user_state import ValueCheck

_PACKED_BYTES_MAX = 256 * 1024  # a larger small state is packed only when it is saved


@dataclass(frozen=True, slots=True)
class Start:
    """How far the script had trained before its Session."""

    step: int
    updates: int | None  # None: ask the optimizer
    batches: int


class RunState:
    """The registered objects, and where the run stands: step, data position, RNG state."""

    def __init__(
        self,
        training: TrainingState,
        data: DataPosition,
        total_steps: int | None,
        loss: LossWatch | None = None,
        data_stage: int = 0,
        total_updates: int | None = None,
    ) -> None:
        self.training = training
        self.data = data
        self.dataset = DatasetWatch(data, training.objects, data_stage)
        self.total_steps = total_steps
        self.total_updates = total_updates
        self.sizes = history.SizeHistory(training.world_size, (total_steps, total_updates))
        self.sizes.change(epoch_batches=known_batches(data.data))
        self.loss = loss or LossWatch(0)  # each generation has its own
        self.spikes: Callable[[], dict[str, Any]] = dict  # returns the spike detector's state
        self.restored_spikes: Mapping[str, Any] = {}
        self.overflows: Callable[[], dict[str, Any]] = dict  # the updates that a scaler is skipping
        self.restored_overflows: Mapping[str, Any] = {}
        self.long_work = LongWork()
        self.ddp = Layouts(training.models.values())
        self.hooks = HookStates(self.ddp.modules)
        SHAPES.follow()
        self._check = ValueCheck()
        self._has_large_tree = False
        self.step = 0  # of the run, in which each of a program's trainers counts on
        self._shown_step: int | None = None
        self.start: Start | None = None  # applies to a new run only
        self.step_offset = 0  # that minus the Session's own steps; total_steps includes it
        self.ended = False  # its loop has come to its end, also if the data or a trainer set that
        self.inherited_step = -1  # whose snapshot is the previous trainer's
        self.updates: int | None = 0  # steps with an optimizer update; None: not known
        self.user: dict[str, Any] = {}  # session.state
        self.seeding = regrouping.Seeding(training.batch_group, self.user)
        self.unsaved_optimizer = ""  # describes the first that has trained without being registered
        self.restored_inventory: dict[str, Any] | None = None  # until the restart check takes it
        self.left: dict[str, Any] | None = None  # how the script leaves its loop at this boundary
        self.restored_left: dict[str, Any] | None = None  # until the loop begins
        self.unsaved_names: list[str] = []  # values that carry over between steps, in no snapshot
        # Restored RNG state.  It is set when the loop starts: setup code may still draw numbers.
        self.random: dict[str, Any] | None = None
        self.epoch_random: dict[str, Any] | None = None  # when epochs() yielded the current epoch
        self.described: tuple[tuple[StateTensor, ...], SmallState] | None = None  # until it changes

    @property
    def own_step(self) -> int:
        """The steps that this Session or trainer has completed."""
        return self.step - self.step_offset

    @property
    def script_step(self) -> int:
        """The value of ``session.step``: :attr:`own_step`, except within :meth:`showing_step`."""
        step = self.step if self._shown_step is None else self._shown_step
        return step - self.step_offset

    @contextmanager
    def showing_step(self, step: int) -> Iterator[None]:
        """Make ``session.step`` show boundary ``step`` to the script's code in the block.

        The script's code can't be passed a step, as ftrain's own is.  :attr:`step` does not change.
        """
        self._shown_step = step
        try:
            yield
        finally:
            self._shown_step = None

    def follow_trainer(self, step: int) -> None:
        """Count on from another run's or trainer's last ``step``."""
        if step:
            if self.restored_left is not None and self.restored_left["step"] == self.step:
                self.restored_left = self.restored_left | {"step": step}
            self.step = self.inherited_step = step
            self.restored_spikes, self.restored_overflows, self.restored_inventory = {}, {}, None

    def follow_size(self, small: Mapping[str, Any], own_step: int, *, in_launch: bool) -> None:
        """Before ``small`` is restored: move the limits and schedules that follow the ranks."""
        before = self.sizes.size.shifts
        self.sizes.load(small, own_step, in_launch=in_launch)
        self.training.hyperparameters.resize = self.sizes.resize
        steps, updates = self.sizes.size.shifts
        if self.total_steps is not None:
            self.total_steps += steps - before[0]
        if self.total_updates is not None:
            self.total_updates += updates - before[1]

    def end_at(self, own_step: int) -> None:
        """A trainer has counted the steps that are left after a resize."""
        assert self.total_steps is not None
        more = own_step + self.step_offset - self.total_steps
        steps, updates = self.sizes.size.shifts
        self.sizes.change(shifts=(steps + more, updates))
        self.total_steps += more

    @property
    def finished(self) -> bool:
        """Whether ``total_steps`` or ``total_updates`` are done."""
        # Every step reads this several times, so it avoids a call of finished_at().
        if self.total_updates is not None and self.known_updates() >= self.total_updates:
            return True
        return self.total_steps is not None and self.step >= self.total_steps

    def finished_at(self, step: int) -> bool:
        """Return what :attr:`finished` is at boundary ``step``, with the updates so far."""
        if self.total_updates is not None and self.known_updates() >= self.total_updates:
            return True
        return self.total_steps is not None and step >= self.total_steps

    @property
    def has_limit(self) -> bool:
        """Whether a number of steps or updates ends the run, and not only its data."""
        return self.total_steps is not None or self.total_updates is not None

    def known_updates(self) -> int:
        """:attr:`updates`; raises StateError if the run's first checkpoints did not have them."""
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
        """The live tensors, and everything else encoded; ``fleet`` is the strategy's state.

        ``quick``: the boundary is unlikely to be saved, so only what the next step may change is
        copied.  Ask :meth:`confirms` before saving it.
        """
        if step is None:
            step = self.step
        # A part of the data is not taken from other replica groups, nor are its tensors.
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
        if record := self.training.owner.state(step):
            small["experiment"] = record
        if streak := self.overflows():
            small[overflows.STATE_KEY] = streak
        if kept := KEPT.state():
            small["kept"] = Named(kept, "ftrain.keep()", self._check)
        if shapes := SHAPES.state():
            small["compiled_shapes"] = shapes
        if self.unsaved_optimizer:
            small["unsaved_optimizer"] = self.unsaved_optimizer
        if self.left:
            small["left"] = self.left
        if work := self.long_work.state():
            small["long_work"] = work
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

    def confirms(self, boundary: Boundary) -> bool:
        """Whether the tensors that a quick description has listed were the live ones."""
        if boundary.layout_changes is None:
            return True
        try:
            self.training.layout()
        except TensorGoneError:
            return False
        return self.training.layout_changes == boundary.layout_changes

    def followed(self, boundary: Boundary) -> Boundary:
        """``boundary`` with the tensors that the script has moved since, at their new places."""
        if not any(one.gone for one in boundary.tensors):
            return boundary
        identity, live = attrgetter("name", "shape", "dtype"), {}
        with suppress(TensorGoneError):  # the backend reports it, together with the other ranks
            live = {identity(one): one for one in self.training.describe(self.data.keeps_own)[0]}
        tensors = (live.get(identity(one), one) if one.gone else one for one in boundary.tensors)
        return replace(boundary, tensors=tuple(tensors))

    def discard_step(self) -> None:
        """Before a restore over live state: drop what a new process would not have."""
        self.described = None
        for parameter in self.training.named_parameters().values():
            parameter.grad = None

    def load(self, small: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """Continue from a snapshot whose registered objects are restored already."""
        rank = self.training.rank
        if IMPORTED in small:
            if rank == 0:
                note(telling(small[IMPORTED]))
            return
        self.seeding.load(small)
        # Ranks without a process group can't compare their generators, so each new one is apart.
        is_new = rank >= small["world"][1] and not self.seeding.is_pending
        self._load_own(small, partial(newcomer_random_state, rank=rank) if is_new else None)
        same_ranks = small["world"] == [rank, self.training.world_size]

        self._note_differences(small)

        def report(text: str) -> None:
            NOTES.append(Note(Severity.CHANGED, "the dataset"))
            # After a resize, another rank may have loaded the state of one with other data.
            if same_ranks or rank == 0:
                note(text)
                if (launcher := rank_process.launcher()) is not None:
                    launcher.report_dataset(text)

        if not self.dataset.load(small, report):
            self.epoch_random = None
        self.restored_left = small.get("left")
        self.long_work.load(small.get("long_work", {}))
        self.restored_spikes = small.get("spikes", {})
        self.restored_overflows = small.get(overflows.STATE_KEY, {})
        self._load_position(small)
        trains_on = self.training.owner.is_trainer or not self.finished
        may_be_ignored = trains_on and not self.training.owner.checks_new_values
        if rank == 0 and may_be_ignored and self.training.hyperparameters.message:
            note(self.training.hyperparameters.message)
        for text in self.training.hyperparameters.resize_notices if rank == 0 and trains_on else ():
            note(text)
        self.unsaved_optimizer = small.get("unsaved_optimizer", "")
        if rank == 0 and self.unsaved_optimizer:
            note(
                f"step {self.step} is restored without {self.unsaved_optimizer}, which was not "
                f"registered, so this run differs from an uninterrupted one: {STAGES_ADVICE}"
            )
        has_scale = "scaler" in small["state"]["objects"]
        if rank == 0 and "scaler" in self.training.objects and not has_scale:
            note("the saved run has no loss scale, so the GradScaler starts at its initial one")
        if same_ranks:
            self.hooks.restored = small.get("hooks", {})
            SHAPES.load(small.get("compiled_shapes", b""))
        elif rank == 0 and small.get("hooks"):
            note("the number of ranks has changed, so DDP's communication hook is reset")

    def continue_random(self, position: DataPosition) -> None:
        """On all ranks, as the loop starts: give the generators their restored states."""
        assert self.random is not None
        self.seeding.regroup_data(position)
        random, self.epoch_random = self.seeding.regroup(self.random, self.epoch_random)
        set_random_state(random)
        self.random = None

    def _note_differences(self, small: Mapping[str, Any]) -> None:
        """Record how this run differs from the saved one, for the restart check."""
        training, (rank, world_size) = self.training, small["world"]
        if "inventory" in small and rank == training.rank:
            position = {"step": small["step"], "world_size": world_size}
            self.restored_inventory = small["inventory"] | position
        if world_size != training.world_size:
            NOTES.append(Note(Severity.CHANGED, "the number of ranks"))
        if training.hyperparameters.message and training.hyperparameters.overridden:
            NOTES.append(Note(Severity.CHANGED, "the hyperparameters"))
        if lost := small.get("unsaved_optimizer"):
            NOTES.append(Note(Severity.UNKNOWN, f"the state of {lost}"))
        if "scaler" in training.objects and "scaler" not in small["state"]["objects"]:
            NOTES.append(Note(Severity.CHANGED, "the loss scale"))

    def load_buckets(self, small: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """After :meth:`load`, on every rank: restore DDP's bucket layout, which is a collective."""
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
        """Take all but the tensors from another replica group; returns its strategy's state.

        Without ``optimizer_state`` the optimizers keep theirs, and take only the hyperparameters.
        Unless the groups are ``alike``, the state is that of the other's rank 0, and says nothing
        about how much of its own data this group has read.
        """
        small = decode_tree(encoded, self.training.device)
        for name, value in self.training.objects.items():
            if self.data.keeps_own(value):  # a sampler or dataset that is registered as well
                small["state"]["objects"][name] = value.state_dict()
        if optimizer_state:
            self.training.load_small(small["state"], from_peer=True)
        else:
            self.training.reload_small({**small["state"], "state_dict": {}})
        if self.random is None or self.step != small["step"]:  # else this rank's own is current
            self.seeding.cancel()
            number = mix(group, small["step"], 0 if alike else self.data.shard)
            self._load_own(small, partial(derived_random_state, number=number))
        if alike or self.data.follows_steps:
            self.data.load_from_peer(small["data"])
        self.dataset.follow_peer(small)
        if small["step"] < self.step:  # against its own later losses, the next one would be a spike
            self.restored_spikes = {}
        self._load_position(small)
        fleet: Mapping[str, Any] = small["fleet"]
        return fleet

    def _load_own(self, small: Mapping[str, Any], derive: Callable[[Any], Any] | None) -> None:
        """Load what differs between ranks.  ``derive`` makes RNG state that nobody else has."""
        self.random, self.epoch_random = (
            state if state is None or derive is None else derive(state)
            for state in (small["random"], small.get("epoch_random"))
        )
        self.user.clear()  # in place: the script may hold a reference
        self.user.update(small.get("session.state", {}))
        KEPT.load(small.get("kept", {}), self.training.device)

    def _load_position(self, small: Mapping[str, Any]) -> None:
        self.step = small["step"]
        # An optimizer's own count can't stand in: it leaves out what a GradScaler has skipped.
        self.updates = small.get("updates", None if self.step else 0)
        if self.total_updates is not None:
            self.known_updates()
        self.loss.restored(self.step, odd=small.get("odd_loss", False))


@dataclass(frozen=True, slots=True)
class Boundary:
    """A step boundary that can still be saved.  It must be dropped before an optimizer steps.

    ``small`` is the non-tensor state.  ``collectives``: how many were enqueued; -1 if unknown.
    """

    step: int
    tensors: tuple[StateTensor, ...]
    small: SmallState
    collectives: int
    writes: tuple[int, ...] | None  # to tensors that no optimizer owns; None: not counted
    versions: tuple[int, ...] = ()  # torch's counts of the writes to each tensor
    layout_changes: int | None = None  # their count at a quick description; None: a full one
    witnesses: tuple[StateTensor, ...] | None = None  # the tensors of ``versions``; None: all

    @classmethod
    def now(
        cls,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        counted: bool,
    ) -> Boundary:
        """The boundary that has just been reached.

        ``counted``: rely on torch's version counters, which miss writes through ``.data`` and may
        differ between ranks.
        """
        writes = _writes(tensors) if counted else None
        return cls(step, tensors, small, collectives, writes, write_counts(tensors))

    @classmethod
    def quick(
        cls, run: RunState, step: int, fleet: Mapping[str, Any], collectives: int
    ) -> Boundary:
        """The boundary that ``run`` has just reached, with a quick description."""
        tensors, small = run.describe(fleet, step=step, quick=True)
        witnesses = run.training.write_witnesses()
        changes = run.training.layout_changes
        versions = write_counts(witnesses)
        return cls(step, tensors, small, collectives, None, versions, changes, witnesses)

    def written(self) -> str:
        """The name of a tensor that torch has seen written since, or that is gone; or ""."""
        if gone := next((one.name for one in self.tensors if one.gone), ""):
            return gone
        tensors = self.tensors if self.witnesses is None else self.witnesses
        counts = zip(tensors, self.versions, write_counts(tensors), strict=False)
        changed = (one for one, then, now in counts if then != now)
        others = self.writes is None  # else :meth:`stands` decides about those of no optimizer
        return next((one.name for one in changed if others or one.changes is Changes.IN_STEP), "")

    def stands(self, step: int, inside: bool, *, frozen: bool = False) -> bool:
        """Whether a rank that has completed ``step`` steps, and may be ``inside`` the next, can
        still snapshot it: the script may have changed tensors that no optimizer owns.

        ``frozen``: frozen parameters count as unchanged, since the caller asks :meth:`written`.
        """
        if self.step == step and not inside:
            return True
        steady = (Changes.IN_STEP, Changes.NEVER) if frozen else (Changes.IN_STEP,)
        if all(tensor.changes in steady for tensor in self.tensors):
            return True
        return self.writes is not None and self.writes == _writes(self.tensors)


def _writes(tensors: tuple[StateTensor, ...]) -> tuple[int, ...]:
    return write_counts([one for one in tensors if one.changes is not Changes.IN_STEP])


def write_counts(tensors: Sequence[StateTensor]) -> tuple[int, ...]:
    """How often torch has seen each tensor written in place."""
    try:
        return tuple(map(attrgetter("counter._version"), tensors))
    except RuntimeError:  # an inference tensor has no version counter
        return tuple(0 if one.counter.is_inference() else one.counter._version for one in tensors)
