"""Gives each snapshot an inventory, and checks a resumed process against that of its snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim.lr_scheduler import LRScheduler

from ftrain.checkpoint.capture.late_tree import SmallState, with_entry
from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.recovery.protocol.restart_check import alarm
from ftrain.runtime.check.comparison import shown
from ftrain.runtime.check.inventory import VERSION, Inventory, short_digest, stored_entries
from ftrain.runtime.check.lost_values import Suspect, Suspects
from ftrain.runtime.features.catalog import RESTART_CHECK
from ftrain.runtime.features.switches import guarded
from ftrain.runtime.generation import note
from ftrain.runtime.integrations.pauses import is_later_launch, launch_of
from ftrain.runtime.observers.base import StepObserver
from ftrain.runtime.observers.views import StepView
from ftrain.runtime.state.hyperparameters import groups_of
from ftrain.runtime.state.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.values.walker import Budget, Reading, Walker

_NAMES_MAX, _REMEDIES_MAX = 5, 3
_ENTRY_BYTES = 128  # around the entries of an inventory, at most
_OVERWRITTEN = "do that before the Session is made, or only `if session.step == 0:`"

_inventories: WeakKeyDictionary[RunState, Inventory] = WeakKeyDictionary()


class ResumeObserver(StepObserver):
    """Looks before the first batch, and again after the first update if something differs.

    On its own it only warns.  ``RestartCheckObserver`` adds the repeated steps, and reports.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self.notes: list[Note] | None = None  # what differs, once that is known
        self._unchecked = ""  # why the values were not all compared
        self._count = 0  # of those that were
        self._restored: dict[tuple[Severity, str], Reading] = {}
        self._suspects: list[Suspect] | None = None  # None: before the first batch
        self._boundary: tuple[int, int] | None = None  # step and epoch, until the script goes on

    def ready(self) -> None:
        """Note the restored state, which the rest of the set-up may overwrite."""
        replaced_later = self._lifecycle.strategy.connected or self._generation.rebuilds
        if self._run.random is not None and not replaced_later:
            self._restored = _registered_state(self._run)

    def loop_started(self) -> None:
        """From here on, snapshots have an inventory."""
        self._generation.backend.complete_small = self._with_inventory

    def before_batch(self) -> None:
        """The script is where it was at the snapshot."""
        if self._suspects is None:
            self._suspects = []
            self._look_first()

    def step_began(self, now_ns: int) -> None:
        """The script goes on."""
        self._boundary = None

    def before_snapshot(self) -> None:
        """The first update has shown which values a step sets itself."""
        self._boundary = self._run.step, self._run.data.epoch
        if self._lifecycle.stepped:
            self._look_again()

    def before_finish(self) -> None:
        """No update follows."""
        self._look_again()

    def _with_inventory(self, step: int, small: SmallState) -> SmallState:
        return self._add_inventory(step, small) or small

    @guarded(RESTART_CHECK)
    def _add_inventory(self, step: int, small: SmallState) -> SmallState | None:
        """None for a boundary that is saved late, when the values have moved on."""
        run = self._run
        if self._boundary != (step, run.data.epoch) or run not in _inventories or in_cuda_graph():
            return None
        pending, launch = _inventories[run].pending(run), launch_of(self._generation.environment)

        def read() -> dict[str, Any]:
            head = {"version": VERSION, "launch": launch, "complete": pending.complete}
            return head | {"entries": pending.entries()}

        nbytes = pending.nbytes + len(launch.encode()) + _ENTRY_BYTES
        return with_entry(small, "inventory", read, nbytes, pending.gpus)

    def _look_first(self) -> None:
        run, same_process = self._run, self._run in _inventories
        saved, run.restored_inventory = run.restored_inventory, None
        taken = _inventories.setdefault(run, Inventory()).take(run)
        self._suspects = suspects = list(self._overwritten())
        if saved is None or saved.get("step") != run.step:
            self._unchecked = "the restored state has no inventory of the script's values"
        elif saved.get("version") != VERSION:
            self._unchecked = "another release of ftrain has saved the restored state"
        else:
            stored = stored_entries(saved["entries"])
            later = is_later_launch(self._generation.environment, saved["launch"])
            resized = saved["world_size"] != run.training.world_size
            self._count = len(stored)
            suspects += Suspects(
                taken,
                stored,
                later_launch=later and not same_process,
                same_process=same_process,
                resized=resized,
            )
            if not (taken.complete and saved["complete"]):
                self._unchecked = "the script has more values than an inventory holds"

    def _overwritten(self) -> Iterable[Suspect]:
        before, self._restored = self._restored, {}
        now = _registered_state(self._run) if before else {}
        for key in (key for key in before if key in now and before[key].digest != now[key].digest):
            yield Suspect(Note(key[0], f"{key[1]} as the set-up leaves it", _OVERWRITTEN))

    def _look_again(self) -> None:
        if self.notes is not None or self._suspects is None:
            return
        digests = {}
        if labels := {one.label for one in self._suspects if one.label}:
            taken = _inventories[self._run].take(self._run)
            pairs = zip(taken.entries, taken.readings, strict=True)
            digests = {one.label: short_digest(now) for one, now in pairs if one.label in labels}
        found = (one.after_step(digests.get(one.label)) for one in self._suspects)
        self.notes = [*(one for one in found if one is not None), *NOTES]
        self._values_compared()

    def _values_compared(self) -> None:
        """:attr:`notes` are known."""
        check = self.with_values(RestartCheck(0, CheckOutcome.UNCHECKED, ""), compared=False)
        if check.outcome is CheckOutcome.DIFFERS:
            note(f"warning: {alarm(check)}")
        elif check.outcome is CheckOutcome.UNCHECKED and self.notes:
            self._lifecycle.warn(f"the resumed run may differ: {check.reason}")

    def with_values(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        """The rank's result, from that of its repeated steps, if it has ``compared`` any."""
        notes = sorted(self.notes or (), key=lambda one: -one.severity)
        if steps.outcome in (CheckOutcome.EXACT, CheckOutcome.CLOSE):
            notes = [one for one in notes if one.severity > Severity.POSSIBLE]
        worst = notes[0].severity if notes else None
        rank, named = self._run.training.rank, [one for one in notes if one.severity is worst]
        if worst is Severity.LOST:
            reason = f"{_names(named)} on rank {rank}"
            reason += f", and {steps.reason}" if steps.outcome is CheckOutcome.DIFFERS else ""
            found = CheckOutcome.DIFFERS, reason, _remedies(named)
        elif worst is Severity.CHANGED:
            found = CheckOutcome.CHANGED, _names(named), ""
        elif steps.outcome is CheckOutcome.DIFFERS:
            cause = f"; also not as before: {_names(notes)}" if notes else ""
            return replace(steps, remedy=steps.remedy + cause)
        elif steps.outcome is CheckOutcome.CLOSE and notes:
            return replace(steps, remedy=f"Later steps may differ, because of {_names(named)}")
        elif notes:
            reason = f"{_names(notes)} on rank {rank} may not be as before"
            reason = (
                f"{steps.reason}; {reason}"
                if compared and steps.outcome is CheckOutcome.UNCHECKED
                else reason
            )
            conclusive = steps.conclusive or worst is Severity.UNKNOWN
            return replace(
                steps,
                outcome=CheckOutcome.UNCHECKED,
                reason=reason,
                remedy="",
                conclusive=conclusive,
            )
        elif compared:
            return steps
        elif self._unchecked or self.notes is None:
            return replace(
                steps, reason=", and ".join(filter(None, (steps.reason, self._unchecked)))
            )
        else:
            reason = f"the restored state and {self._count} other values are the same"
            return replace(steps, outcome=CheckOutcome.EXACT, reason=reason)
        outcome, reason, remedy = found
        return replace(steps, outcome=outcome, reason=reason, remedy=remedy, conclusive=True)


def _registered_state(run: RunState) -> dict[tuple[Severity, str], Reading]:
    """Each part with what it means if the set-up changes it: a step may set a learning rate."""
    training = run.training
    tensors = (one for one in training.layout().tensors if not one.gone)
    parts: dict[tuple[Severity, str], Any] = {(Severity.LOST, t.name): t.tensor for t in tensors}
    others: dict[str, Any] = {
        n: o for n, o in training.objects.items() if isinstance(o, LRScheduler)
    }
    others |= {f"{k}.param_groups": v for k, v in groups_of(training.optimizers).items()}
    for name, model in training.models.items():
        others |= {f"the buffer {name}.{key}": one for key, one in model.named_buffers()}
    parts |= {(Severity.POSSIBLE, name): one for name, one in others.items()}
    walker = Walker(set(map(id, training.optimizers.values())), Budget(items=4096, nbytes=0))
    return dict(zip(parts, walker.of_each(parts.values()), strict=True))


def _names(notes: list[Note]) -> str:
    names = list(dict.fromkeys(one.subject for one in notes))
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return shown(", ".join(names[:_NAMES_MAX])) + more


def _remedies(notes: list[Note]) -> str:
    return "; ".join(map(shown, list(dict.fromkeys(one.remedy for one in notes))[:_REMEDIES_MAX]))
