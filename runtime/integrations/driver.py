"""Drives a Session from a loop that a framework owns.

A step ends when the framework asks for its first batch after an optimizer step.  The logging,
evaluation, checkpoints and epoch hooks that follow an update therefore belong to its step, and a
snapshot is never in the middle of one of them.

A resumed process starts as a new one does, in the saved epoch.  The saved state is loaded twice:
before the framework's start-up hooks, so that they see it, and again before the first batch, to
undo what they did to it.

The framework counts a skipped step like any other, so its step numbers stay those of the
coordinator.  While :attr:`StepDriver.skipping`, the adapter keeps the batches from the model.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from functools import partial
from operator import attrgetter
from typing import Any, Protocol, runtime_checkable

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import NumericsError, SessionError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.extensions.checks.unsaved.attributes import Subclass, TrainerAttributes
from ftrain.runtime.extensions.experiment.ownership import Experiment, expects_state, experiment_of
from ftrain.runtime.extensions.experiment.place import loop_variables, output_of
from ftrain.runtime.extensions.experiment.program import PROGRAM, TrainerCall
from ftrain.runtime.integrations import trainer_work
from ftrain.runtime.integrations.best_checkpoint import BestStep, EndOfTraining
from ftrain.runtime.integrations.groups import frozen_digest, group_for, require_same_layout
from ftrain.runtime.integrations.kept_checkpoints import CheckpointFinder
from ftrain.runtime.integrations.pauses import end_training, small_parts
from ftrain.runtime.integrations.trainer_files import TrainerFiles
from ftrain.runtime.integrations.trainer_work import NextStep
from ftrain.runtime.script.objects import packages_of
from ftrain.runtime.session import (
    Session,
    checkpoint_directory,
    driven,
    environment_with,
    refuse_batch_size_search,
)
from ftrain.runtime.state.data.dataset_summary import summarize
from ftrain.runtime.state.data.dataset_watch import difference
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.random_state import random_state
from ftrain.runtime.step.accumulation import accumulation_of
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.loop_end import LoopEnd
from ftrain.runtime.step.rewind import Rewind
from ftrain.runtime.step.status import Stage

_RESERVED = ("model", "optimizer", "scheduler", "scaler", "trainer")
_STEPS_KEPT = 16  # a non-finite update is found a few steps later at most


class FrameworkState(Protocol):
    """The framework's counters and callbacks."""

    def save(self) -> dict[str, Any]: ...

    def load(self, saved: dict[str, Any]) -> None: ...

    def objects(self) -> list[Any]: ...


@runtime_checkable
class PausableState(Protocol):
    """What a :class:`FrameworkState` may add, to tell early stopping from a pause."""

    def stop_criteria(self) -> list[bool]:
        """For each callback that can end the run for good, whether it has.  May be a collective."""

    def rewound(self, saved: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
        """``saved`` with the entries from ``before`` a pause, but for what tracks files."""


@runtime_checkable
class StateWithFiles(Protocol):
    """What a :class:`FrameworkState` adds if it holds paths of the trainer's checkpoints."""

    def find_checkpoints(self, finder: CheckpointFinder | None) -> list[str]:
        """Look for the files, and return warnings.  None: another replica group has them."""

    def use_found_checkpoints(self) -> None:
        """Change the paths to where the files were found."""


class RolledBack(BaseException):
    """The state was restored in place: the adapter resumes the epoch as a new process would."""


class StepDriver:
    """One ``train()`` or ``fit()`` call.  The arguments are those of :func:`ftrain.attach`."""

    def __init__(
        self,
        config: Any,
        override: bool,
        objects: Mapping[str, Any],
        replicas: str | None = None,
        shard_data: bool | None = None,
    ) -> None:
        for name, value in objects.items():
            several = isinstance(value, list | tuple | Mapping)
            if name in _RESERVED or not (several or hasattr(value, "state_dict")):
                raise SessionError(
                    f"ftrain.attach({name}=…) is not an option: the trainer supplies the model, "
                    "optimizer, scheduler and data; other objects need a state_dict()"
                )
        self.environment = environment = environment_with(config)
        self.group = group_for(replicas, shard_data, environment)  # None outside a fleet
        self.ftrain_replica_terms: dict[str, object] = {}  # must be equal in all groups
        self.ftrain_continues = False  # the fleet's saved request to end has expired
        self._fleet_pauses = False  # no callback can end the fleet's run for good
        self.arguments = {"config": config, "override_hyperparameters": override, **objects}
        self.accumulation = accumulation_of(environment)  # 0: the trainer's own setting applies
        self._position: WrappedPosition | None = None
        self._dataset: dict[str, Any] = {}  # a summary of the position's
        self._old_seeds = False  # of the last position, for that in a reloaded loader
        self.saved: dict[str, Any] | None = None  # restored, until resume()
        self.limits: list[Any] = []  # the settings that decide when training ends
        self.attributes: TrainerAttributes | None = None
        self.files = TrainerFiles(environment)
        self.best = BestStep(environment, in_fleet=self.group is not None)
        self.call = TrainerCall()
        self._first_step = 0  # of this process
        self._lifecycle: StepLifecycle | None = None
        self._state: FrameworkState | None = None
        self._with_files: StateWithFiles | None = None  # until its paths are updated
        self._rewind: Rewind | None = None
        self._stateless: set[int] = set()
        self._ended: dict[str, Any] | None = None
        self._before_pause: dict[str, Any] | None = None
        self._loss: Any = None
        self.batches = 0  # that the current step has drawn
        self._earlier_batches: deque[tuple[int, int]] = deque(maxlen=_STEPS_KEPT)  # by step
        self.ends_in_steps = False  # a hook may end training between a batch and its update
        self.has_prefetched = False  # the framework already holds the next batch of a stream
        self.completes_steps = False  # the adapter delays a stop between a step's batches
        self.next_step: Callable[[], NextStep] = NextStep  # asked at each boundary
        self._skipped = False  # the current step is left out, and has had all its batches
        self._checked = 0  # optimizer steps at the last check of the state
        self._bad_state: NumericsError | None = None
        self._after_update = ExitStack()
        self._model: Any = None
        self._modules: list[torch.nn.Module] = []
        self._parameters: list[torch.Tensor] = []

    @property
    def position(self) -> WrappedPosition | None:
        """Where the training loader stands, once the framework has created it."""
        return self._position

    @position.setter
    def position(self, position: WrappedPosition | None) -> None:
        if self._position is not None:
            self._old_seeds = self._position.old_seeds
        if position is not None:
            position.old_seeds = self._old_seeds
        self._position, self._dataset = position, summarize(position and position.data)

    @property
    def lifecycle(self) -> StepLifecycle:
        """The Session's step lifecycle, once :meth:`open` was called."""
        if self._lifecycle is None:
            raise SessionError(
                "the trainer bypassed its framework's training loop, which ftrain.attach() needs: "
                "call the inherited loop, or use ftrain.Session in the loop that replaces it"
            )
        return self._lifecycle

    @property
    def is_open(self) -> bool:
        """Whether :meth:`open` was called."""
        return self._lifecycle is not None

    @property
    def _experiment(self) -> Experiment:
        return experiment_of(self.lifecycle.run)

    @property
    def earlier_output(self) -> str:
        """The folder with the checkpoints of a trainer that had finished before; else ""."""
        choice = self._experiment.choice
        return choice.folder if choice else ""

    def called(self, name: str, trainer: object = None) -> None:
        """The program calls its training method or function."""
        self.call = call = TrainerCall(name, loop_variables(), output_of(trainer))
        call.packages = packages_of(type(trainer))
        call.overrides = bool(self.arguments["override_hyperparameters"])
        call.overrides |= self.environment.config.checkpoint.override_hyperparameters

    def require_unused(self, call: str) -> None:
        """Raise SessionError if this trainer has trained already."""
        if self._lifecycle is not None:
            refuse_batch_size_search()
            raise SessionError(
                f"trainer.{call}() was called a second time, and would resume the first call's "
                "run: create a new trainer for each phase"
            )

    def will_resume(self) -> bool:
        """Whether this trainer has state in the run, which goes before its own checkpoints."""
        if self.group is not None:  # the fleet may have some
            return True
        if self.call.expects_state is None:
            folder = checkpoint_directory(self.environment)
            self.call.expects_state = expects_state(self.call, self.environment, folder)
        return self.call.expects_state

    def create_session(self, **arguments: Any) -> Session:
        """Create a Session for this trainer's state, with :func:`ftrain.attach`'s arguments."""
        PROGRAM.call = self.call
        try:
            return Session(**arguments, **self.arguments)
        finally:
            PROGRAM.call = None

    def open(
        self,
        state: FrameworkState,
        world_size: int,
        step: int,
        watched: Iterable[Any],
        subclass: Subclass | None = None,
        **held: Any,
    ) -> None:
        """Create the Session, which restores what is ``held``, and load the framework's state.

        Args:
            step: where the framework's own checkpoint has put a new run.
            watched: objects that can't save their state, and should not have any.
            subclass: its further attributes are saved if they change.
        """
        if world_size != self.environment.world_size:
            raise SessionError(
                f"the trainer uses {world_size} process(es), but {self.environment.world_size} "
                f"were launched: start it with `ftrain launch --nproc-per-node {world_size}`, or "
                "configure the trainer for distributed training"
            )
        self._state, self._stateless, self._model = state, set(map(id, watched)), held["model"]
        if subclass is not None:
            registered = [*held.values(), *self.arguments.values()]
            self.attributes = TrainerAttributes(subclass, registered, self._report)
        if self.group is not None:
            held |= self.group.session_arguments()
            self._fleet_pauses = not self._stop_criteria()  # met or not: groups may disagree
            model, whole = held["model"], self.group.mixed
            self.ftrain_replica_terms = {
                **self.group.matching_settings,
                "the trainer's limit": self.limits,
                "the hash of the frozen (base) weights": frozen_digest(model, whole=whole),
            }
        self.call.from_checkpoint = step > 0
        self._session = self.create_session(**held, trainer=self)
        self._modules = list(held["model"].modules())
        self._parameters = list(held["model"].parameters())
        self._lifecycle = lifecycle = driven(self._session)
        lifecycle.loop.configure(enters_skips=True, may_end_late=self._may_end_late)
        if notice := lifecycle.run.training.end_set_up():  # the trainer's hooks are training
            lifecycle.warn(notice)
        lifecycle.skips.batches_of = self._batches_of
        lifecycle.skips.batch_samples = lambda: self.position.group_batch() if self.position else 0
        lifecycle.skips.source = lambda: self.position or lifecycle.run.data
        if self.group is not None:
            self.group.joined(lifecycle)
            self._require_current_state()
        if lifecycle.run.random is None or self.saved is None:  # a new run, or imported weights
            self.saved = None
            lifecycle.start_counting_at(step)
            self.before_start_hooks()
            self.files.rewind(lifecycle, None, self._experiment.record.number)
        else:
            require_same_layout(self.saved.get("group"), self.group)
            self._begin_resume()
        self._first_step = lifecycle.run.step

    def _begin_resume(self) -> None:
        saved, run = self.saved, self.lifecycle.run
        assert saved is not None
        self._rewind = Rewind(self.lifecycle)
        self._load(last=False)
        self.files.saved_place = saved.get("place")
        self.best.name = saved.get("best", "")
        if not self._experiment.only_restores:
            self.files.rewind(self.lifecycle, saved.get("files", 0), self._experiment.record.number)
        if (ended := saved["ended"]) and not run.finished and self._continues(saved):
            self.saved = saved = {**saved, "ended": {**ended, "limits": None, "before": None}}
            if before := ended.get("before"):
                self._undo_epoch_end(saved, before)
            self._rewind = Rewind(self.lifecycle)  # it holds a copy of self.saved

    def _continues(self, saved: dict[str, Any]) -> bool:
        if saved["ended"]["limits"] != self.limits:
            return True
        if "paused" not in saved["ended"]:  # saved by 0.2.0 or earlier
            return self.group is None and not any(self._stop_criteria())
        return saved["ended"]["paused"] and is_later_launch(self.environment, saved["launch"])

    def _stop_criteria(self) -> list[bool]:
        return self._state.stop_criteria() if isinstance(self._state, PausableState) else []

    def _undo_epoch_end(self, saved: dict[str, Any], before: dict[str, Any]) -> None:
        state: object = self._state
        assert isinstance(state, PausableState)
        run = self.lifecycle.run
        parts = {k: decode_tree(one, run.training.device) for k, one in before["framework"].items()}
        if run.restored_inventory is not None:  # it is from after the pause
            run.restored_inventory["rewound"] = True
        saved["framework"] = state.rewound(saved["framework"], parts)
        # An added rank that does not regroup its generators has derived its own already.
        if before["rank"] == self.environment.rank or run.seeding.is_pending:
            run.random = decode_tree(before["random"], run.training.device)
        self._load(last=False)

    def _require_current_state(self) -> None:
        """DiLoCo's groups share their first state before any trainer has started."""
        step = self.lifecycle.run.step
        saved_step = self.saved.get("step", step) if self.saved else None
        if saved_step is None and not step:
            self.saved = None
        elif saved_step != step:
            raise SessionError(
                "the trainer's state holds tensors that DiLoCo does not send to a joining group, "
                'such as a changing reference model in a subclass: use replicas="sync"'
            )

    def _report(self, warning: str, unsaved: str) -> None:
        if warning:
            self.lifecycle.warn(warning)
        if unsaved and unsaved not in self.lifecycle.run.unsaved_names:
            self.lifecycle.run.unsaved_names.append(unsaved)

    # ---- as an object of the Session

    def state_dict(self) -> dict[str, Any]:
        """The framework's state and the data position."""
        if self.saved is not None:
            return self.saved
        assert self._state is not None
        may_pause = self.group is not None or (self._ended and self._ended["paused"])
        return {
            "step": self._lifecycle.run.step if self._lifecycle else None,
            "group": self.group and self.group.layout,
            "framework": self._state.save(),
            "attributes": self._attribute_state(),
            "files": self.files.count,
            "place": self.files.place(),
            "best": self.best.name,
            "data": self.position and self.position.state(),
            "dataset": self._dataset,
            "offset": self.position and self.position.offset,
            "ended": self._ended,
            "launch": launch_of(self.environment) if may_pause else None,
            "training": bytes(map(attrgetter("training"), self._modules)),
            # DDP broadcasts buffers unless its previous forward pass was an evaluation.
            "buffer_sync": getattr(self._model, "require_forward_param_sync", None),
        }

    def _attribute_state(self) -> dict[str, Any] | None:
        if self.attributes is None:
            return None
        if self._lifecycle is None or self._lifecycle.restoring:
            return self.attributes.destinations()
        run = self.lifecycle.run
        updates = run.step - self._first_step
        return self.attributes.save(updates, replicas_equal=not run.training.unequal)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep ``state`` until the framework is ready for it."""
        self.saved = state
        later = is_later_launch(self.environment, state.get("launch"))
        self.ftrain_continues = self._fleet_pauses and later

    def watched(self) -> list[tuple[Any, bool]]:
        """The trainer and its callbacks, each with whether its methods for saving are called."""
        assert self._state is not None
        return [(one, id(one) not in self._stateless) for one in self._state.objects()]

    # ---- resuming

    @property
    def complete(self) -> bool:
        """Whether the restored run has ended under the same limits, or paused in this launch."""
        ended = self.saved and self.saved["ended"]
        return bool(self.saved) and (
            self.lifecycle.run.finished or bool(ended and ended["limits"] == self.limits)
        )

    @property
    def moved_limit(self) -> int | None:
        """The step at which the trainer has to end, if a resize has moved that from its limit."""
        moved = self.lifecycle.run.sizes.size.moved_limits()
        return moved["step"][1] if "step" in moved else None

    def end_at(self, step: int) -> None:
        """After a resize, the trainer's epochs end with ``step``."""
        run = self.lifecycle.run
        run.end_at(step)
        self.lifecycle.generation.report_limit(run.total_steps or 0)

    def end_restored_run(self) -> None:
        """The restored run is beyond the trainer's limits: make it :attr:`complete`."""
        self.lifecycle.run.total_steps = self.lifecycle.run.step

    @property
    def extended(self) -> bool:
        """Whether the restored run ended with an epoch, and now has more epochs to train."""
        ended = self.saved and self.saved["ended"]
        return bool(ended and ended["epoch_done"]) and not self.complete

    def resume(self, before_first_step: Callable[[], None] = lambda: None) -> None:
        """Load the saved state for the last time, and replay the loaded :attr:`position`."""
        assert self._rewind is not None
        self.lifecycle.rollback.replacement.join()
        rewind, self._rewind = self._rewind, None
        complete = self.complete
        seeding = self.lifecycle.run.seeding
        # A hook may have seeded the ranks, which the rewind undoes.
        seeding.observe(self.lifecycle.skips.source())
        rewind.undo()
        self._load(last=True)
        self._find_checkpoints()
        assert self.saved is not None
        change = difference(self.saved.get("dataset", {}), self._dataset)
        if complete:
            self._experiment.check_late(change)
            choice = self._experiment.choice
            if not (choice and choice.finished and choice.text):
                step = self.lifecycle.run.own_step
                self.lifecycle.warn(f"training has already ended, at step {step}")
        else:
            assert self.position is not None
            summaries = self.saved.get("dataset", {}), self._dataset
            if change and not self.position.is_split_again(*summaries):
                NOTES.append(Note(Severity.CHANGED, "the dataset"))
                self._experiment.record_other_data()
                self.lifecycle.warn(
                    f"the dataset {change}. Training continues at the saved position, so samples "
                    "may be repeated or left out. To start the data anew, load the weights in a "
                    "new run directory"
                )
            self.position.dataset_changed = bool(change)
            seeding.regroup_data(self.position)
            self.position.open()
            before_first_step()
            self.saved = None
        self.lifecycle.start()
        self.best.resumed(self.lifecycle)

    def _find_checkpoints(self) -> None:
        state: object = self._state
        if isinstance(state, StateWithFiles) and not self.lifecycle.rollback.replacement.alone:
            self._with_files = state
            has_files = self.group is None or self.group.writes
            finder = self.files.finder(self.best.name if self.best.is_kept else "")
            for warning in state.find_checkpoints(finder if has_files else None):
                self.lifecycle.warn(warning)

    def _use_found_checkpoints(self) -> None:
        """Only after the restart check has compared the restored paths, before the first batch."""
        state, self._with_files = self._with_files, None
        if state is not None:
            state.use_found_checkpoints()

    def _load(self, *, last: bool) -> None:
        assert self.saved is not None
        assert self._state is not None
        saved = self.saved
        self._state.load(deepcopy(saved["framework"]))  # hooks may change what they were given
        if self.attributes is not None:
            self.attributes.load(saved.get("attributes"), last=last)
        # Only one of the two launches may have DDP, which comes before the model's own modules.
        had_ddp = saved["buffer_sync"] is not None
        has_ddp = hasattr(self._model, "require_forward_param_sync")
        modes = saved["training"][int(had_ddp and not has_ddp) :]
        modules = self._modules[int(has_ddp and not had_ddp) :]
        if len(modes) == len(modules):
            for module, training in zip(modules, modes, strict=True):
                module.training = bool(training)
        flags = saved.get("trainable", ())  # of an older checkpoint; the Session saves them now
        for parameter, trainable in zip(self._parameters, flags, strict=False):
            if parameter.requires_grad != trainable:
                parameter.requires_grad_(bool(trainable))
        if had_ddp and has_ddp:
            vars(self._model)["require_forward_param_sync"] = saved["buffer_sync"]

    # ---- recovering in place

    def recoverable(self) -> AbstractContextManager[None]:
        """Wrap one epoch, whose :meth:`next_batch` may then raise :class:`RolledBack`."""
        return self.lifecycle.rollback.loop(in_epoch=True, framework=self)

    @property
    def discarding(self) -> bool:
        """Whether the current step must not reach the framework's callbacks."""
        return self._lifecycle is not None and self._lifecycle.discarding

    def end_epoch(self) -> None:
        """Roll back if the epoch's last step was discarded."""
        if self.lifecycle.rollback.interrupted:
            self._end_step()
            self.lifecycle.rollback.at_boundary(last=True)

    def obstacle(self) -> str:
        """Why a restore would not bring this trainer back."""
        self._attribute_state()  # finds what has changed since the newest snapshot
        if self.position is None or not self.position.rewindable_by_replay:
            return "its data can't be rewound"
        run = self.lifecycle.run
        if run.unsaved_names:
            return f"{run.unsaved_names[0]} is not saved"
        return next((f"{name} is not kept" for name in run.found.subjects), "")

    def flags(self) -> list[object]:
        """The attributes being saved.  An earlier snapshot lacks one that began to change later."""
        return [self.attributes and self.attributes.changing]

    def saved_objects(self) -> list[object]:
        """The trainer, and the callbacks that a restore writes to."""
        trainer, *callbacks = self.watched()
        return [trainer[0], *(one for one, is_saved in callbacks if is_saved)]

    def restored(self) -> None:
        """Continue as :meth:`open` does in a resumed process."""
        assert self.position is not None
        self.position.discard(same_epoch=True)
        self.position, self._checked = None, 0
        self._before_pause = None
        self._begin_resume()
        raise RolledBack

    # ---- steps

    def before_start_hooks(self) -> None:
        """The framework is about to call its hooks for the start of training or of an epoch."""
        if self.saved is None:
            self.lifecycle.run.start_code.begin()

    def next_batch(self) -> Any:
        """The framework's next batch.  After an optimizer step, the next step begins here."""
        lifecycle, position = self.lifecycle, self.position
        assert position is not None
        if lifecycle.run.start_code.is_running:
            lifecycle.run.start_code.end()
        try:
            if lifecycle.stage is Stage.IN_STEP and not self._step_done:
                self._proceed()
                batch = lifecycle.skips.draw(self._draw, discard=self.skipping)
            else:
                batch = self._begin_step(position)
        except StopIteration:
            if lifecycle.stage is Stage.BETWEEN_STEPS:  # an evaluation may follow, and the end
                lifecycle.keep_update()
            self.pause()
            raise
        except Exception:  # the error's report names the batch
            self._share_position(position)
            raise
        self.batches += 1
        self._before_pause = None  # a callback has withdrawn its stop
        self._share_position(position)
        return batch

    def _share_position(self, position: WrappedPosition) -> None:
        if self.group is None:
            data = self.lifecycle.run.data
            data.epoch = position.epoch
            data.index = position.offset

    def _draw(self) -> Any:
        assert self.position is not None
        batch = self.position.next_in_epoch()
        if self.group is None:
            return batch
        data = self.lifecycle.run.data
        batch = data.next(data.next_or_skip)
        return {} if data.idle else batch  # Trainer looks for labels in a batch that it skips

    def _begin_step(self, position: WrappedPosition) -> Any:
        lifecycle = self.lifecycle
        if lifecycle.stage is Stage.IN_STEP:
            trainer_work.prepare_for(lifecycle, self.next_step())
        self._end_step()
        if self.group is not None and not self.group.plan_step(position.offset):
            raise StopIteration
        if lifecycle.run.finished:  # a callback has raised the trainer's limit
            lifecycle.run.total_steps = None
        has_begun = lifecycle.begin_step(self._draw)
        if self._with_files is not None:
            self._use_found_checkpoints()
        if not has_begun:
            raise StopIteration
        return lifecycle.batch

    def _may_end_late(self) -> bool:
        """A trainer can be stopped between the batches of a step, and after an epoch's last one."""
        position = self.position
        if position is None or self.ends_in_steps:
            return True
        if not (self.has_prefetched or position.surely_has(1)):
            return True
        if self.attributes is not None and self.attributes.needs_every_step:
            return True
        if self.completes_steps:
            return False
        return position.multiple > 1 or max(dict(self._earlier_batches).values(), default=0) > 1

    @property
    def _step_done(self) -> bool:
        return self.lifecycle.stepped or self._skipped

    def _batches_of(self, step: int) -> int:
        """The number of batches in ``step``; a guess if the step is unfinished, or long ago."""
        earlier = dict(self._earlier_batches)
        if earlier and step < min(earlier):  # as the onset of a lasting spike is
            return max(earlier.values())
        done = self._step_done and self.batches > 0  # without a batch, that is the previous step
        whole = 0 if done or self.position is None else self.position.multiple
        return earlier.get(step, max(self.batches, whole))

    @property
    def skipping(self) -> bool:
        """Whether the newest batch belongs to a step that is left out."""
        return self.lifecycle.skipping

    def end_skip(self) -> None:
        """The step that is left out has had its last batch, where the optimizer would step."""
        self._skipped = True
        self.pause()

    def checked(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Have the framework save or evaluate, or raise NumericsError if the state is not finite.

        A snapshot would find that a step later, when the framework has replaced its checkpoints.
        """
        if self._bad_state is not None:  # a callback saves because of this very error
            raise self._bad_state
        lifecycle = self._lifecycle
        with lifecycle.rollback.outside_loop() if lifecycle is not None else nullcontext():
            if lifecycle is not None and self._checked != lifecycle.optimizer_steps:
                self._checked = lifecycle.optimizer_steps
                lifecycle.guard.check_state()
            if self.group is not None:
                self.group.before_using_weights()
            return call(*arguments, **named)

    def evaluate(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Have the framework evaluate, as :meth:`checked` does."""
        checked = partial(self.checked, call, *arguments, **named)
        return trainer_work.evaluate(self._lifecycle, checked) if self._lifecycle else checked()

    def save(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Have the framework write its own checkpoint, as :meth:`checked` does."""
        checked = partial(self.checked, call, *arguments, **named)
        return trainer_work.save(self._lifecycle, checked) if self._lifecycle else checked()

    def before_batch(self) -> None:
        """The framework is about to train on a batch."""
        if self.lifecycle.stage is not Stage.IN_STEP:
            raise SessionError(
                "the trainer trains on batches that are not from its training DataLoader, so "
                "ftrain.attach() can't resume it: use ftrain.Session in that loop"
            )
        self._proceed()  # a stream may have ended in the middle of the step
        if not (self.skipping or self._step_done):
            self.lifecycle.skips.open_step()

    def add_loss(self, loss: Any) -> None:
        """``loss`` is the newest batch's share of the step's."""
        if isinstance(loss, torch.Tensor) and loss.numel() == 1:
            self._loss = loss.detach() if self._loss is None else self._loss + loss.detach()

    def pause(self) -> None:
        """Until the next batch, code may take long and may swap the weights."""
        self._proceed()
        self.lifecycle.skips.close_step()  # an exception from here on is not due to a batch
        self.lifecycle.generation.backend.drain()
        self._after_update.enter_context(self.lifecycle.in_phase(Phase.DECLARED))

    def interrupt_epoch(self) -> None:
        """The trainer was told to stop, and is about to treat its unfinished epoch as ended."""
        assert self._state is not None
        if self._before_pause is None and self.group is None:
            self._before_pause = {
                "framework": small_parts(self._state.save()),
                "random": encode_tree(random_state()),
                "rank": self.environment.rank,
                "final": any(self._stop_criteria()),  # the evaluation that follows doesn't count
            }

    def finish(
        self,
        *,
        epoch_done: bool,
        below_limit: bool = False,
        complete_best: Callable[[EndOfTraining], None] | None = None,
    ) -> None:
        """Training has ended: save the last step, before the framework changes the weights.

        Then all ranks call ``complete_best``, which may write a missing best checkpoint again.
        """
        lifecycle = self.lifecycle
        self._use_found_checkpoints()
        if self.group is not None:
            paused = below_limit and self._fleet_pauses
        elif self._before_pause is not None:
            paused = below_limit and not self._before_pause["final"]
        else:
            paused = below_limit and not any(self._stop_criteria())
        self._ended = {
            "limits": self.limits,
            "epoch_done": epoch_done,
            "paused": paused,
            "before": self._before_pause,
        }
        if not paused:
            self._experiment.end(in_step=self._step_done and lifecycle.stage is Stage.IN_STEP)
        if self._step_done:
            self._end_step()
        self._proceed()
        lifecycle.abandon_step()
        end_training(lifecycle, paused=paused)
        if complete_best is not None and self.group is None and not lifecycle.discarding:
            with self.files.unrecorded():
                complete_best(EndOfTraining(lifecycle, self.best, self._at_other_steps))
        self._session.close()
        self.files.finish()

    @contextmanager
    def _at_other_steps(self) -> Iterator[Callable[[], None]]:
        """Yields a function that gives the framework a state that has just been restored.

        When the block ends, the framework has its present state again.
        """
        assert self._state is not None
        saved = self.saved
        present = deepcopy(self._state.save())

        def load() -> None:
            self._load(last=True)
            self.saved = saved

        yield load
        self._state.load(present)

    def exit(self, *, step_complete: bool, epoch_done: bool) -> None:
        """A hook has called ``sys.exit(0)``: save the newest step, for a later launch to continue.

        Args:
            step_complete: the framework has counted the newest update, and stepped its schedulers.
            epoch_done: the hooks for the epoch's end have begun, and are not to run again.
        """
        lifecycle = self._lifecycle
        if lifecycle is None or lifecycle.stage is not Stage.IN_STEP:
            return
        self._proceed()
        if self._step_done and not step_complete:
            kept = max(0, lifecycle.generation.page[Word.KEPT_STEP] - lifecycle.run.step_offset)
            lifecycle.warn(
                f"a hook has exited in the middle of step {lifecycle.run.own_step}, after its "
                f"update, so the run is saved at step {kept}: to save all steps, exit at the end "
                "of a step, or set the trainer's stop flag"
            )
        else:
            if epoch_done and lifecycle.updated:  # without limits, any launch continues the run
                self._ended = {"limits": None, "epoch_done": True, "paused": False, "before": None}
            if self._loss is not None:
                self._session.log(loss=self._loss)
            LoopEnd(lifecycle).script_done(SystemExit(0), in_loop=True)
        lifecycle.close()  # the other ranks may train on, and would join no further collective

    def close(self) -> None:
        """The training call is returning or raising."""
        if isinstance(error := sys.exc_info()[1], NumericsError):
            self._bad_state = error
        self._proceed()
        if self._lifecycle is not None:
            self._session.close()

    def _proceed(self) -> None:
        self._after_update.close()  # hangs are detected again

    def _end_step(self) -> None:
        self._proceed()
        if self.lifecycle.stage is Stage.IN_STEP:
            self._earlier_batches.append((self.lifecycle.run.step, self.batches))
            loss, self._loss = self._loss, None
            self.batches, self._skipped = 0, False
            if loss is not None:
                self._session.log(loss=loss)
            self.lifecycle.end_step()
