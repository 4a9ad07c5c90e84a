"""Gives each snapshot an inventory, and checks a resumed process against that of its snapshot."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from ftrain.checkpoint.capture.late_tree import SmallState, with_entry
from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.recovery.protocol.restart_check import alarm
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.patching.catalog import RESTART_CHECK
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.checks.restart.inventory import (
    VERSION,
    Inventory,
    Role,
    Stored,
    Taken,
    label_digest,
    short_digest,
    stored_entries,
)
from ftrain.runtime.extensions.checks.restart.lost_values import Suspect, Suspects, restored_numbers
from ftrain.runtime.extensions.checks.restart.reads import ReadWatch
from ftrain.runtime.extensions.checks.restart.results import ValuesResult
from ftrain.runtime.extensions.checks.restart.wording import CHARACTERS_MAX, STOP_CHARACTERS_MAX
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.modules import has_met_installed_module
from ftrain.runtime.state.loading.resume_notes import BUFFER, NOTES, Note, Severity
from ftrain.runtime.state.optimizers.optimizer_state import first_state
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.schedules.hyperparameters import groups_of
from ftrain.runtime.state.values.walker import Reading, Walker
from ftrain.runtime.step.observers.base import StepObserver
from ftrain.runtime.step.observers.views import StepView
from ftrain.runtime.step.restore.restorer import collector_paused

_NO_INVENTORY = "the restored state has no inventory of the script's values"
_TOO_MANY = "the script has more values than an inventory holds"
_OTHER_LIBRARIES = "an earlier release has taken an installed library for the script's own code"
_UNLIMITED_VERSION = 1  # of inventories: the same labels, and mostly the same digests
_ENTRY_BYTES = 160  # around the entries of an inventory, at most
_OVERWRITTEN = "do that before the Session is made, or only `if session.step == 0:`"

_inventories: WeakKeyDictionary[RunState, Inventory] = WeakKeyDictionary()


class ResumeObserver(StepObserver):
    """Looks before the first batch, and again after the first update if something differs.

    On its own it only warns.  ``RestartCheckObserver`` adds the repeated steps, and reports.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self.values: ValuesResult | None = None  # once it is known
        self._first = ValuesResult(self._run.training.rank, incomplete=_NO_INVENTORY)
        self._same_job = False  # the snapshot is of this launch, and of as many ranks
        self._restored: dict[tuple[Severity, str], Reading] = {}
        self._loaded: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._numbers: set[tuple[str, int]] = set()
        self._suspects: list[Suspect] | None = None  # None: before the first batch
        self._reads = ReadWatch()
        self._boundary: tuple[int, int] | None = None  # step and epoch, until the script goes on

    def before_restore(self) -> None:
        """Note the optimizers' tensors, which a ``state_dict`` that the script loaded may share."""
        if self._run not in _inventories:
            for optimizer in self._run.training.optimizers.values():
                values = first_state(optimizer).values()
                self._loaded.update((id(one), one) for one in values if isinstance(one, Tensor))

    def _is_loaded_state(self, value: object) -> bool:
        """Whether ``value`` is a loaded dict's "state", changed only through shared tensors."""
        first = next(iter(value.values()), None) if type(value) is dict else None
        return type(first) is dict and any(id(one) in self._loaded for one in first.values())

    def ready(self) -> None:
        """Note the restored state, which the rest of the set-up may overwrite."""
        replaced_later = self._lifecycle.strategy.connected or self._generation.rebuilds
        if self._run.random is not None and not replaced_later:
            self._restored = _registered_state(self._run)
            self._numbers = restored_numbers(self._run)

    def loop_started(self) -> None:
        """From here on, snapshots have an inventory."""
        self._generation.backend.complete_small = self._with_inventory

    def before_batch(self) -> None:
        """Compare the values once, now that the script is where it was at the snapshot."""
        self._mute("before_batch")
        if self._suspects is None:
            self._suspects = []
            self._look_first()
            self._reads = ReadWatch(one.watched for one in self._suspects if one.watched)

    def step_began(self, now_ns: int) -> None:
        """Note that the script has left the step boundary."""
        self._boundary = None

    def before_optimizer(self) -> None:
        """Stop watching reads: logging and evaluation follow the update."""
        self._mute("before_optimizer")
        self._reads.close()

    def before_snapshot(self) -> None:
        """Note the boundary, and look again once an update has shown what a step sets itself."""
        self._boundary = self._run.step, self._run.data.epoch
        if self.values is None and self._lifecycle.stepped:
            self._look_again()

    def before_finish(self) -> None:
        """Take the second look now, since no update follows."""
        self._look_again()

    def close(self) -> None:
        """Stop watching reads, if no update has come."""
        self._reads.close()

    def _with_inventory(self, step: int, small: SmallState) -> SmallState:
        return self._add_inventory(step, small) or small

    @guarded(RESTART_CHECK)
    def _add_inventory(self, step: int, small: SmallState) -> SmallState | None:
        """``small`` with an inventory; None for a late save, when the values have moved on."""
        run = self._run
        if self._boundary != (step, run.data.epoch) or run not in _inventories or in_cuda_graph():
            return None
        pending, launch = _inventories[run].pending(run), launch_of(self._generation.environment)

        def read() -> dict[str, Any]:
            head = {"version": VERSION, "launch": launch, "complete": pending.complete}
            return head | {"entries": pending.entries(), "unstorable": pending.unstorable}

        nbytes = pending.nbytes + len(pending.unstorable) + len(launch.encode()) + _ENTRY_BYTES
        return with_entry(small, "inventory", read, nbytes, pending.gpus)

    def _look_first(self) -> None:
        run, same_process = self._run, self._run in _inventories
        saved, run.restored_inventory = run.restored_inventory, None
        with collector_paused():  # the first inventory of a large code base makes many objects
            taken = _inventories.setdefault(run, Inventory()).take(run)
        self._suspects = list(self._overwritten())
        if not run.step:
            self._first = replace(self._first, incomplete="the job has started again from step 0")
        if saved is None or saved["step"] != run.step:
            return
        if saved.get("version") not in (_UNLIMITED_VERSION, VERSION):
            return
        stored = stored_entries(saved["entries"], saved.get("unstorable", b""))
        incomplete, left_out = _not_examined(taken, stored, saved)
        for entry in (one for one in taken.entries if self._is_loaded_state(one.value)):
            stored.pop(label_digest(entry.label), None)
        if saved.get("rewound"):
            restored = {key for key, owner in taken.look.owners.items() if owner.saved}
            for entry in (one for one in taken.entries if one.key[0] in restored):
                stored.pop(label_digest(entry.label), None)
        later = is_later_launch(self._generation.environment, saved["launch"]) and not same_process
        resized = saved["world_size"] != run.training.world_size
        found = Suspects(
            taken,
            stored,
            self._numbers,
            later_launch=later,
            same_process=same_process,
            resized=resized,
            found=run.found.restored,
        )
        # Any value may follow the ranks.  The experiment's comparison names those that don't.
        self._suspects += (s for s in found if not resized or s.note.severity != Severity.CHANGED)
        entries = self._generation.environment.config.recovery.keep
        self._first = ValuesResult(
            run.training.rank, (), len(stored), incomplete, found.logged, entries, left_out
        )
        self._same_job = not (later or resized)

    def _overwritten(self) -> Iterable[Suspect]:
        before, self._restored = self._restored, {}
        now = _registered_state(self._run) if before else {}
        keys = [key for key in before if key in now and before[key].digest != now[key].digest]
        for severity in sorted({severity for severity, _ in keys}):
            first, *others = (name for one, name in keys if one is severity)
            subject = f"{first}{f' with {len(others)} more' * bool(others)} as the set-up leaves it"
            yield Suspect(Note(severity, subject, _OVERWRITTEN))

    def _look_again(self) -> None:
        if self.values is not None or self._suspects is None:
            return
        self._reads.close()
        readings = {}
        if labels := {one.label for one in self._suspects if one.label}:
            taken = _inventories[self._run].take(self._run)
            pairs = zip(taken.entries, taken.readings, strict=True)
            readings = {one.label: now for one, now in pairs if one.label in labels}
            unread = labels.intersection(taken.left_out)  # the step may have excused these
            self._suspects = [
                replace(one, if_unused=Severity.UNKNOWN) if one.label in unread else one
                for one in self._suspects
            ]
        notes: list[Note] = []
        bookkeeping: list[str] = []
        for one in self._suspects:
            if (found := one.after_step(readings.get(one.label))) is None:
                continue
            if one.watched is None or self._reads.was_read(one.watched):
                notes.append(found)
            elif one.if_unread is not None:
                notes.append(replace(found, severity=min(found.severity, one.if_unread)))
            else:
                bookkeeping.append(found.subject)
        self.values = replace(self._result(notes), bookkeeping=bookkeeping)
        self._values_compared(self.values)

    def provisional(self) -> ValuesResult | None:
        """What is known before the first update, which a lost value may make fail."""
        suspects = self._suspects
        return None if suspects is None else self._result([one.before_step() for one in suspects])

    def _result(self, notes: list[Note]) -> ValuesResult:
        for one in NOTES:  # nobody changes a job between two of its restarts on purpose
            by_itself = one.severity is Severity.CHANGED and self._same_job
            notes.append(replace(one, severity=Severity.UNKNOWN) if by_itself else one)
        stops = self._generation.environment.config.recovery.check == "stop"
        room = STOP_CHARACTERS_MAX if stops else CHARACTERS_MAX
        return replace(self._first, notes=notes, room=room)

    def _values_compared(self, values: ValuesResult) -> None:
        check = values.with_steps(RestartCheck(0, CheckOutcome.UNCHECKED, ""), compared=False)
        if check.outcome is CheckOutcome.DIFFERS:
            # Each restart that goes wrong is shown, even if an earlier one had the same text.
            sys.stderr.write(f"ftrain: warning: {alarm(check)}{self._write_details(check)}\n")
        elif check.outcome is CheckOutcome.UNCHECKED and values.notes:
            remedy = check.remedy and f". {check.remedy}"
            more = self._write_details(check)
            self._lifecycle.warn(f"the resumed run may differ: {check.reason}{remedy}{more}")
        elif values.left_out:
            self._lifecycle.warn(f"the resumed run is not fully checked: {values.about_left_out}")
        elif values.about_logs:
            more = self._write_details(check)
            self._lifecycle.warn(f"the training state is restored. {values.about_logs}{more}")

    def _write_details(self, check: RestartCheck) -> str:
        """Write what a warning has no room for, since no event holds it; returns where it is."""
        if not check.details:
            return ""
        name = f"state/check-rank{self._run.training.rank}.txt"
        path = Path(self._generation.backend.run_dir, name)
        with suppress(OSError):  # the warning has the first names all the same
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("".join(f"{line}\n" for line in check.details), "utf-8")
            return f"; all is in the run directory's {name}"
        return ""


def _not_examined(
    taken: Taken, stored: dict[int, Stored], saved: Mapping[str, Any]
) -> tuple[str, list[str]]:
    """Why not all values can be compared, and the names of those that a limit has left out.

    It removes from ``stored`` what an earlier release may have read in another way.
    """
    why = "" if taken.complete and saved["complete"] else _TOO_MANY
    is_earlier = saved["version"] == _UNLIMITED_VERSION
    if is_earlier and has_met_installed_module():
        why = why or _OTHER_LIBRARIES
    labels = list(taken.left_out)
    for entry, now in zip(taken.entries, taken.readings, strict=True) if why else ():
        then = stored.get(key := label_digest(entry.label))
        if then is None:  # no limit leaves out a buffer, but an earlier release has
            labels += [] if saved["complete"] or entry.role is Role.BUFFER else [entry.label]
        elif is_earlier and now.has_objects and then.digest != short_digest(now):
            del stored[key]  # that search may have skipped other objects
    return why, [label.removeprefix("__main__:") for label in labels]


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
        others |= {f"{BUFFER}{name}.{key}": one for key, one in model.named_buffers()}
    parts |= {(Severity.POSSIBLE, name): one for name, one in others.items()}
    walker = Walker(set(map(id, training.optimizers.values())), Budget(items=4096, nbytes=0))
    return dict(zip(parts, walker.of_each(parts.values()), strict=True))
