"""The public API of a training script: :class:`Session`."""

from __future__ import annotations

import contextlib
import os
import sys
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, Self

import torch
import torch.distributed as dist

import ftrain.runtime.extensions.standard  # noqa: F401
from ftrain.checkpoint.capture.engine import CaptureStatistics
from ftrain.checkpoint.device import use_devices_of
from ftrain.comms.environment import RankEnvironment, rank_environment
from ftrain.comms.errors import SessionError
from ftrain.comms.host.interpreter import is_untested_python, python_warning
from ftrain.comms.protocol.messages import FailedUpdate
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.adapters import adapters, first
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.catalog import check
from ftrain.runtime.base.patching.switches import disable, is_on
from ftrain.runtime.base.process_group import peer_failed
from ftrain.runtime.base.rank_process import before_rerun, mark_loaded, mark_session
from ftrain.runtime.extensions.experiment.ownership import Experiment
from ftrain.runtime.extensions.experiment.program import PROGRAM
from ftrain.runtime.extensions.fast_restart.in_place.rank import installed
from ftrain.runtime.extensions.optional import import_extensions
from ftrain.runtime.extensions.own_checkpoints.adoption import start_of
from ftrain.runtime.extensions.replicas.identity import assign_data, group_of
from ftrain.runtime.script.frames import callers, function_name
from ftrain.runtime.script.loop import LoopExits, Place, function_of, loop_head
from ftrain.runtime.session_features import features_of
from ftrain.runtime.state.data.notices import stream_notice
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.optimizers.rates import rates_of
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units
from ftrain.runtime.state.tensors.sharding import reshard
from ftrain.runtime.state.training_state import TrainingState, named
from ftrain.runtime.step.accumulation import StepBatches, accumulation_of
from ftrain.runtime.step.batch import Batch
from ftrain.runtime.step.epochs import EpochLoop
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.loop_end import LoopEnd, passes_through
from ftrain.runtime.step.shared_steps import SharedSteps
from ftrain.runtime.step.skipped.dry_runs import unfinished
from ftrain.runtime.step.status import Stage

if TYPE_CHECKING:
    from ftrain.runtime.extensions.pipeline.stage import StageState


_current: weakref.ref[StepLifecycle] | None = None
_session: weakref.ref[Session] | None = None
_directories: set[str] = set()  # checkpoint directories of this process's Sessions


class Session:
    """Makes a training script fault-tolerant.

    ::

        session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=1000)
        for step, batch in session.steps():
            loss = model(batch)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.log(loss=loss)

    A ``while`` loop or callbacks can call :meth:`begin_step`, :meth:`end_step` and :meth:`close`
    instead of :meth:`steps`.  :meth:`epochs` goes around either kind of loop.

    Under ``ftrain launch`` snapshots of the state are kept in memory outside this process; under
    plain python or torchrun only checkpoints are written.  The constructor restores the state, so
    call it after creating the model, the optimizer and the process group.

    Args:
        model: a module or a DeepSpeed engine, or several (a sequence or by name).
        optimizer: an optimizer, or several (a sequence or by name).
        scheduler: learning-rate scheduler(s), anything with ``state_dict``/``load_state_dict``.
        scaler: a ``torch.amp.GradScaler``; its skipped steps count as steps.
        data: the source of batches: a DataLoader, any iterable, or None.
        total_steps: where training ends, across epochs.  None: after the data's first epoch, or
            after the last one of :meth:`epochs`.
        total_updates: like ``total_steps``, but in optimizer :attr:`updates`, for a loop that
            accumulates gradients.  With both, the first that is reached ends training.
        start_step: the steps completed in a checkpoint that the script has loaded itself.  A new
            run continues there, also in its data; a run that has its own state ignores it.
        start_updates: the :attr:`updates` among those steps.  None: the optimizer's own count if
            that shows gradient accumulation, else ``start_step``.
        seed: decides a DataLoader's order and its workers' random numbers, whatever else the script
            draws.  None: the order is that of plain PyTorch.
        shard_data: False: each replica group iterates all of its own ``data``, which the script
            has sharded by :func:`ftrain.replica_group`.
        replicas: "sync": under ``ftrain launch --replica-groups`` gradients are averaged over all
            replica groups at the end of backward, and each epoch is sharded over the groups.
            "diloco": the groups train apart and synchronise every ``diloco.inner_steps`` steps.
        accumulate: backward passes per optimizer step, for ``replicas``: of each group, or with
            ``batch_policy="constant"`` of all together; see :attr:`accumulating`.
        batch_policy: for a step in which a group is lost.  "rescale": average over the others;
            "drop": discard the step; "constant": the others take over its batches.
        override_hyperparameters: on a resume, use the optimizer and scheduler settings that were
            changed in the script.  By default such a launch is refused.  ``--continue`` implies it.
        config: settings for a run without ``ftrain launch``: the path of a YAML file, a mapping,
            or a list of overrides.  An object with ``state_dict`` is one of ``objects`` instead.
        objects: anything else with state, by name; modules (an EMA copy) are treated as models.

    Raises:
        SessionError: wrong use, such as an object without state or a second Session.
        ConfigError: ``config`` is invalid.
        StateError: the run directory holds the state of another model or experiment.
    """

    @recorded
    def __init__(
        self,
        *,
        model: torch.nn.Module | Sequence[torch.nn.Module] | Mapping[str, torch.nn.Module],
        optimizer: torch.optim.Optimizer
        | Sequence[torch.optim.Optimizer]
        | Mapping[str, torch.optim.Optimizer],
        scheduler: Any = None,
        scaler: Any = None,
        data: Any = None,
        total_steps: int | None = None,
        total_updates: int | None = None,
        seed: int | None = None,
        replicas: str | None = None,
        accumulate: int = 1,
        batch_policy: str = "rescale",
        override_hyperparameters: bool = False,
        shard_data: bool | None = None,
        config: Any = None,
        start_step: int | None = None,
        start_updates: int | None = None,
        **objects: Any,
    ) -> None:
        if callable(getattr(config, "state_dict", None)):
            objects["config"], config = config, None
        environment = environment_with(config)
        call, PROGRAM.call = PROGRAM.call, None
        _refuse_second_session(environment, is_trainer=call is not None)
        _choose_features(environment)
        saving, directory = environment.config.checkpoint, checkpoint_directory(environment)
        _check_total_updates(total_updates, replicas)
        passes = accumulation_of(environment, accumulate)
        models = _unwrapped_models(model, objects)
        use_devices_of(_named_tensors(models))
        _check_features(models, environment, data, replicas)
        optimizers, scaler = _unwrapped(optimizer, scaler)
        _prepare_shards(models, replicas if environment.config.fleet.coordinator else None)
        stage = _find_stage(models, environment, scaler)
        others = {"scheduler": scheduler, "scaler": scaler, STAGE: stage, **objects}
        state_type = first(one.state_type(models, optimizers, replicas) for one in adapters())
        training = (state_type or TrainingState)(
            models,
            optimizers,
            _others(models, others),
            environment.rank,
            environment.world_size,
            override_hyperparameters=override_hyperparameters or _overrides(environment),
        )
        if stage is not None:
            training.batch_group = stage.batch_group
        rank, world_size = stage.data_place if stage is not None else training.data_place
        wrapped = first(one.open_data(data, seed, rank, world_size) for one in adapters())
        position = wrapped or open_data(data, seed, os.getpid(), rank=rank, world_size=world_size)
        assign_data(position, environment, shard_data)
        run = RunState(training, position, total_steps, None, saving.data_stage, total_updates)
        run.start = start_of(start_step, start_updates, passes or 1, replicas)
        self._run, training.owner = run, Experiment(run, environment, directory, call, seed)
        PROGRAM.begin(is_trainer=call is not None)
        batch = Batch.of(batch_policy, accumulate)
        self._lifecycle = StepLifecycle(environment, run, batch, replicas, scaler, installed())
        self._accumulate = accumulate
        self._batches = StepBatches(self._lifecycle, passes) if passes else None
        self._iterating = False  # steps() is running
        self._epochs: EpochLoop | None = None  # while epochs() is running
        self._at_end_step: object = None  # _fingerprint() then
        self._end = LoopEnd(self._lifecycle)
        self._own_loop: Place | None = None  # the function that calls begin_step()
        _remember(self, directory)
        _note_start(environment, self._run)

    # ---- loops

    def steps(self) -> Iterator[tuple[int, Any]]:
        """Yield ``(step, batch)`` until ``total_steps``; inside :meth:`epochs`, to the epoch's end.

        A loop that is left by ``break``, ``return`` or ``sys.exit(0)`` is saved there, and its last
        step counts if it had its update.  On a stop request the state is saved and SystemExit is
        raised.
        """
        return SharedSteps(self._steps(), self._left_shared_steps)

    def _steps(self) -> Generator[tuple[int, Any]]:
        lifecycle = self._lifecycle
        if self._iterating:
            raise SessionError("session.steps() is already being iterated: use one loop")
        self._check_loop_can_start("steps")
        self._iterating, exits = True, LoopExits()
        head = loop_head()
        lifecycle.loop.configure(
            on_stop=self._exit,
            on_update=exits.updating,
            may_end_late=lambda: exits.before_update or self._data_may_end(),
        )
        try:
            self._end.loop_began(exits)
            if self._end.marks.follow(exits):
                return
            with lifecycle.rollback.loop(in_epoch=self._epochs is not None):
                while not lifecycle.closed and self._next_step():
                    yield self.step, self.batch
                    while self._batches is not None and self._batches.next_pass():
                        yield self.step, self.batch
                    if not lifecycle.closed and lifecycle.stage is Stage.IN_STEP:
                        lifecycle.end_step()
        except GeneratorExit:  # a break, or an exception in the body
            if self._epochs is not None:
                self._epochs.steps_left(head)
            elif not sys.is_finalizing():  # then threads no longer run
                self._end.steps_left(head)
                lifecycle.leave()
            raise
        finally:
            self._iterating = False
            lifecycle.loop_left()

    def epochs(self, count: int | None = None) -> Iterator[int]:
        """Yield epoch numbers from where the run stands to ``count``, or until ``total_steps``.

        Inside, :meth:`steps` and :meth:`begin_step` cover the rest of one epoch.  The code around
        them, such as validation or a per-epoch scheduler, resumes exactly.
        """
        if self._epochs is not None or self._iterating:
            raise SessionError("session.epochs() must be the outermost loop, and the only one")
        self._check_loop_can_start("epochs")
        if self._run.data.data is None:
            raise SessionError(
                "session.epochs() needs to know where an epoch ends: pass Session(data=loader), "
                "or data=range(steps_per_epoch)"
            )
        if count is None and not self._run.has_limit:
            raise SessionError("session.epochs() needs a number of epochs, or total_steps")
        if count is not None and (not hasattr(count, "__index__") or count < 0):
            raise SessionError(f"session.epochs({count!r}): give a whole number, 0 or more")
        self._run.training.owner.epochs = None if count is None else float(count)
        self._epochs = EpochLoop(self._lifecycle, count, self._end)
        try:
            for epoch in self._epochs:
                self._at_end_step = None
                yield epoch
        except GeneratorExit:
            if not sys.is_finalizing():
                self._lifecycle.leave()
            raise
        finally:
            self._epochs = None

    def begin_step(self) -> bool:
        """Begin a step and draw its :attr:`batch`, in a loop that does not use :meth:`steps`.

        Returns False, with no step begun, if the run or the current one of :meth:`epochs` is
        complete, or if the run has :attr:`stopped`.
        """
        self._check_manual_call("begin_step")
        self._own_loop = self._own_loop or function_of(sys._getframe(1))
        if self._batches is not None and self._batches.resume():
            return True
        self._check_no_open_step("begin_step")
        if self._end.marks.follow(None):
            return False
        before, self._at_end_step = self._at_end_step, None
        restored = self._lifecycle.stage is Stage.NEW
        if before is not None and not restored and before != self._fingerprint():
            self._lifecycle.warn(
                "the RNG state or a learning rate changed between session.end_step() and "
                "session.begin_step(), so a resumed run may differ: move that code into the step"
            )
        return self._begin_step()

    def end_step(self) -> bool:
        """End the step and snapshot the state; call it after the optimizer and the scheduler.

        Returns False if ``total_steps`` are done or the run has :attr:`stopped`.
        """
        self._check_manual_call("end_step")
        if self._lifecycle.stage not in (Stage.IN_STEP, Stage.STOPPED):
            raise SessionError(
                "session.end_step() was called outside a step: call it once after each "
                "session.begin_step() that returned True"
            )
        if self._batches is not None and self._batches.suspend():
            return True
        self._lifecycle.end_step()
        self._at_end_step = self._fingerprint()
        return self._lifecycle.may_continue()

    def close(self) -> None:
        """Save the last completed step and remove the hooks; every rank has to call it.

        A step that is still open counts if it had its update.  While an exception other than
        ``sys.exit(0)`` is being handled, no new snapshot is taken.  Further calls do nothing.
        """
        self._close(sys.exception())

    def __enter__(self) -> Self:
        self._check_open("__enter__")
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._close(error)

    # ---- inside the loop

    def log(self, **values: Any) -> None:
        """Record numbers or tensors for this step.  ``loss`` is shown while training, and if it is
        not finite soon after a restore, an older snapshot is tried."""
        for name, value in values.items():  # a graph would keep its activations allocated
            has_graph = isinstance(value, torch.Tensor) and value.requires_grad
            self._lifecycle.logged[name] = value.detach() if has_graph else value

    def save(self) -> None:
        """Request a checkpoint of one of the next steps, about a second later at most.  All ranks
        have to ask in the same step."""
        self._lifecycle.request_checkpoint()

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Declare work that may take long ("evaluate"), so that it is not taken for a hang, and
        gets a snapshot before it where that can be foreseen.  A long idle wait that blocks other
        ranks needs :func:`allow_idle`."""
        lifecycle, work = self._lifecycle, self._run.long_work
        lifecycle.generation.records.note(f"phase {name} begins")
        if lifecycle.stage is Stage.BETWEEN_STEPS and not work.is_short(str(name)):
            lifecycle.keep_update()
            lifecycle.generation.backend.drain()
        with lifecycle.in_phase(Phase.DECLARED), work.doing(str(name), self._run.step):
            yield

    def on_membership_change(self, callback: Callable[[], None]) -> None:
        """Call ``callback()`` at the end of each step in which :attr:`replica_groups` changed, and
        right now if this process was restarted."""
        if not callable(callback):
            raise SessionError(f"on_membership_change() needs a function, not {callback!r}")
        self._lifecycle.on_membership_change.append(callback)
        self._lifecycle.rollback.replacement.position_read = True
        if self._lifecycle.generation.backend.resumed:
            callback()

    def statistics(self) -> CaptureStatistics:
        """What snapshots have cost this process so far.

        ``captured`` and ``skipped`` count snapshots, and ``bytes_copied`` their bytes.
        ``copy_ns``, ``hash_ns`` and ``barrier_ns`` are the time spent copying, hashing, and waiting
        for a copy before an update.
        """
        return self._lifecycle.generation.backend.statistics()

    @property
    def step(self) -> int:
        """Number of completed steps."""
        return self._position.script_step

    @property
    def updates(self) -> int:
        """Number of steps in which an optimizer has stepped, the current one included.

        An update that a GradScaler skips counts, and a step that ftrain skips does not.  Raises
        StateError in a run that version 0.1.0 has started.
        """
        return self._position.known_updates()

    @property
    def batch(self) -> Any:
        """The current step's batch; None without ``data``."""
        if self._lifecycle.stage is not Stage.IN_STEP and self._lifecycle.batch is None:
            raise SessionError(
                "session.batch exists only inside a step, after begin_step() has returned True"
            )
        batch = self._lifecycle.batch
        return batch if self._batches is None else batch[self._batches.index]

    @property
    def epoch(self) -> int:
        """The epoch of the data, from 0."""
        return self._position.data.epoch

    @property
    def batch_index(self) -> int:
        """Batches completed in this epoch; inside a step that is the index of its batch.

        After a resize, it counts the epoch's used samples in batches of the new size.
        """
        ahead = 1 if self._batches is None else 1 + self._batches.left
        data = self._position.data
        done = data.index_at_this_size if self._run.sizes.size.resized else data.index
        return done - ahead * (self._lifecycle.stage is Stage.IN_STEP)

    @property
    def state(self) -> dict[str, Any]:
        """This rank's own values, saved with every step: counters, a best loss, a prefetched
        batch.  It is restored by the constructor, so initialise it with ``setdefault``."""
        return self._position.user

    @property
    def stopping(self) -> bool:
        """Whether a graceful stop was requested; the run stops after one of the next steps."""
        self._end.marks.saw_stop = self._lifecycle.stopping
        return self._end.marks.saw_stop

    @property
    def stopped(self) -> bool:
        """Whether training has stopped before its end: skip the final work and exit."""
        return self._lifecycle.stage is Stage.STOPPED

    @property
    def discarding(self) -> bool:
        """Whether this step's values are wrong and will be discarded: write nothing then.

        Only with ``recovery.in_place``.  Ask after reading the values, since any collective may
        change the answer.
        """
        return self._lifecycle.discarding

    @property
    def skipping(self) -> bool:
        """Whether this step is skipped, and its body runs only so that the loop fetches its batch.

        ftrain trains nothing in it.  The script may ``continue`` once it has fetched the batch.
        """
        return self._lifecycle.skipping

    @property
    def exit_code(self) -> int:
        """What a script that has :attr:`stopped` should exit with.  Under plain python 75, or 1 if
        the checkpoint failed; under ``ftrain launch`` 0, and the launcher exits with 75."""
        return self._lifecycle.exit_code

    @property
    def accumulate(self) -> int:
        """Backward passes per optimizer step: the constructor's argument, or this rank's share of
        ``launch.global_accumulation``.  Divide the loss by it."""
        if self._batches is None:
            return self._accumulate
        self._batches.count_was_read = True
        return self._batches.count

    @property
    def accumulating(self) -> bool:
        """Whether this optimizer step needs more backward passes after the current one.

        Before ``backward``: whether DDP may defer its average (``no_sync``).  After it: whether to
        leave ``optimizer.step()`` to a later pass.
        """
        if self._batches is not None:
            return self._batches.left > 0
        return self._lifecycle.strategy.accumulating

    @property
    def replica_groups(self) -> tuple[int, ...]:
        """The replica groups that contributed to the newest average; empty outside a fleet."""
        return self._lifecycle.strategy.groups

    @property
    def replica_group(self) -> int:
        """The number of this replica group; 0 outside a fleet."""
        return group_of(self._lifecycle.generation.environment)

    # ---- details

    @property
    def _position(self) -> RunState:
        self._lifecycle.rollback.replacement.position_read = True
        return self._run

    def _data_may_end(self) -> bool:
        """Whether the next draw may end the loop in the middle of the data's epoch."""
        if self._run.has_limit and self._epochs is None:  # the next epoch follows
            return False
        return not self._run.data.surely_has(self._batches.count if self._batches else 1)

    def _next_step(self) -> bool:
        rollback = self._lifecycle.rollback
        while not self._begin_step():
            if not rollback.interrupted:
                return False
            rollback.at_boundary(last=True)
        return True

    def _begin_step(self) -> bool:
        if self._epochs is not None:
            began = self._epochs.begin_step(self._draw_in_epoch)
        elif not (began := self._lifecycle.begin_step(self._draw)):
            self._lifecycle.finish()
        if began:
            self._end.step_began()
        return began

    def _left_shared_steps(self, head: Place | None) -> None:
        """A ``for`` loop over the steps was left, and another one may still continue them."""
        if self._iterating and self._epochs is not None:
            self._epochs.steps_left(head)
        elif self._iterating:
            self._end.steps_left(head, shared=True)
            if self._lifecycle.stage is Stage.BETWEEN_STEPS:
                self._lifecycle.set_phase(Phase.FINISHED)  # what follows is no hang

    def _draw(self) -> Any:
        if self._run.has_limit:
            return self._run.data.next(self._draw_in_epoch)
        if self._run.data.epoch:
            raise StopIteration
        return self._draw_in_epoch()

    def _draw_in_epoch(self) -> Any:
        return self._run.data.next_or_skip() if self._batches is None else self._batches.draw()

    def _close(self, error: BaseException | None) -> None:
        lifecycle = self._lifecycle
        if lifecycle.closed:
            return
        try:
            # Saving may be a collective, which the other ranks won't join after an error here.
            if error is None or (isinstance(error, SystemExit) and not error.code):
                in_loop = self._iterating or self._own_loop is not None
                self._end.script_done(error, in_loop=in_loop and lifecycle.stage is Stage.IN_STEP)
                if lifecycle.updated:
                    lifecycle.warn(f"step {self.step} is not saved, because it has not ended")
                self._run.training.owner.skips_loop = lifecycle.stage is Stage.NEW
                if self._run.finished:  # a restart after the last step never enters the loop
                    lifecycle.start()
                lifecycle.finish(complete=self._run.finished)
        finally:
            lifecycle.close()

    def _exit(self) -> NoReturn:
        if self._lifecycle.generation.environment.context is None and dist.is_initialized():
            with contextlib.suppress(RuntimeError):  # its threads may abort the exiting process
                dist.destroy_process_group()
        raise SystemExit(self.exit_code) from None

    def _fingerprint(self) -> object:
        """The cheap parts of the state that code between two steps most often changes."""
        return torch.get_rng_state().numpy().tobytes(), rates_of(self._run.training.optimizers)

    def _check_open(self, call: str) -> None:
        if self._lifecycle.closed:
            raise SessionError(f"session.{call}() was called after close(): close the Session last")

    def _check_no_open_step(self, call: str) -> None:
        if self._lifecycle.stage is Stage.IN_STEP:
            raise SessionError(
                f"session.{call}() was called inside step {self.step}: call session.end_step() "
                "first, also before a `continue`"
            )

    def _check_manual_call(self, call: str) -> None:
        self._check_open(call)
        if self._iterating:
            raise SessionError(
                f"session.{call}() was called inside session.steps(), which begins and ends each "
                "step itself: use one or the other"
            )

    def _check_loop_can_start(self, call: str) -> None:
        self._check_open(call)
        self._check_no_open_step(call)
        if self._lifecycle.stage is Stage.FINISHED:
            raise SessionError(
                f"session.{call}() was called again after training had ended at step {self.step}: "
                "for several epochs write `for epoch in session.epochs(n):` around "
                "`for step, batch in session.steps():`, and use a new run directory"
            )


def _remember(session: Session, directory: str) -> None:
    """Make ``session`` the one of this process."""
    global _current, _session
    _current = weakref.ref(session._lifecycle)
    _session = weakref.ref(session)
    mark_session()
    _directories.add(directory)


def _choose_features(environment: RankEnvironment) -> None:
    """Turn off the optional features that the settings name, and import the others."""
    disable(environment.config.launch.disabled_features)
    import_extensions(environment.config)


def _check_features(
    models: Mapping[str, Any], environment: RankEnvironment, data: Any, replicas: str | None
) -> None:
    used = features_of(
        models.values(), environment, has_data=data is not None, has_replicas=bool(replicas)
    )
    check(filter(is_on, used), note if environment.rank == 0 else lambda _: None)


def _find_stage(
    models: Mapping[str, torch.nn.Module], environment: RankEnvironment, scaler: Any
) -> StageState | None:
    """The stage of a Pipeline among the models.  Raises SessionError as ``find_stage`` does."""
    # A script that has built a Pipeline has imported this, and so has a job with CheckFree.
    if "ftrain.runtime.extensions.pipeline.module" not in sys.modules:
        return None
    import ftrain.runtime.extensions.pipeline.observer  # noqa: F401
    from ftrain.runtime.extensions.pipeline.stage import find_stage

    return find_stage(models, environment, scaler)


def _check_total_updates(total: Any, replicas: str | None) -> None:
    if total is not None and (not hasattr(total, "__index__") or total < 0):
        raise SessionError(f"Session(total_updates={total!r}): give a whole number, 0 or more")
    if total is not None and replicas:
        raise SessionError(
            "Session(total_updates=…) can't be combined with replicas=, because replica groups "
            "agree on their end in steps: pass total_steps"
        )


def _unwrapped_models(model: Any, objects: Mapping[str, Any]) -> dict[str, torch.nn.Module]:
    models = named(model, "model", torch.nn.Module)
    models |= {name: m for name, m in objects.items() if isinstance(m, torch.nn.Module)}
    for adapter in adapters():
        models = {name: adapter.unwrap_model(one) for name, one in models.items()}
    return models


def _others(models: Mapping[str, Any], objects: Mapping[str, Any]) -> dict[str, Any]:
    """The other objects with state, in a form that has ``state_dict``."""
    found = {name: one for name, one in objects.items() if one is not None and name not in models}
    for adapter in adapters():
        found = {name: adapter.unwrap_object(one) for name, one in found.items()}
    return found


def _unwrapped(optimizer: Any, scaler: Any) -> tuple[dict[str, Any], Any]:
    """The optimizers by name and their GradScaler, from behind the frameworks' wrappers."""
    kinds = [kind for adapter in adapters() for kind in adapter.optimizer_types()]
    optimizers = named(optimizer, "optimizer", torch.optim.Optimizer, *kinds)
    for adapter in adapters():
        scaler = adapter.scaler_of(optimizers.values()) if scaler is None else scaler
        optimizers = {name: adapter.unwrap_optimizer(one) for name, one in optimizers.items()}
    if scaler is not None and not (hasattr(scaler, "step") and hasattr(scaler, "update")):
        raise SessionError(
            f"Session(scaler=…) got a {type(scaler).__name__}, which has no step() and update(): "
            "pass the torch.amp.GradScaler inside it"
        )
    return optimizers, scaler


def driven(session: Session) -> StepLifecycle:
    """The lifecycle, for a framework's loop to drive.  A stop request then raises SystemExit."""
    session._lifecycle.loop.configure(on_stop=session._exit)
    return session._lifecycle


def _prepare_shards(models: Mapping[str, torch.nn.Module], replicas: str | None) -> None:
    if replicas == "sync" and any(one._use_orig_params for one in fsdp1_units(models.values())):
        raise SessionError(
            'replicas="sync" misses the gradients of FSDP version 1 with use_orig_params: turn '
            "that off, or use FSDP2"
        )
    reshard(models.values())


def environment_with(config: Any) -> RankEnvironment:
    """This rank's environment, with the settings of ``Session(config=)``."""
    environment = rank_environment()
    if config is not None:
        from ftrain.configs.parser.session_config import configured  # OmegaConf is slow to import

        environment = configured(environment, config, note)
    if is_untested_python() and environment.context is None:  # else the launcher has done this
        from ftrain.configs.parser.resolve import for_untested_python

        if environment.watcher is None:
            notice(python_warning())
        environment = replace(environment, session_config=for_untested_python(environment.config))
    return environment


def checkpoint_directory(environment: RankEnvironment) -> str:
    """The real path of the run's checkpoint directory."""
    directory = environment.config.checkpoint.dir or f"{environment.run_dir}/checkpoints"
    return os.path.realpath(directory)


def _note_start(environment: RankEnvironment, run: RunState) -> None:
    """Tell the adapters of a restore, and warn of a stream that restarts reread."""
    if run.own_step and isinstance(owner := run.training.owner, Experiment):
        for adapter in adapters():
            adapter.resumed(owner.record.began_s)
    if environment.rank == 0 and run.data.rereads_stream:
        note(stream_notice(run.data.data))


def _overrides(environment: RankEnvironment) -> bool:
    """Whether the launch asks for the script's hyperparameters instead of the saved ones."""
    config = environment.config
    return config.checkpoint.override_hyperparameters or config.launch.run == "continue"


def _named_tensors(models: Mapping[str, torch.nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    for name, model in models.items():
        yield from model.named_parameters(name)
        yield from model.named_buffers(name)


def follows_trainer(environment: RankEnvironment) -> bool:
    """Whether a trainer may have the next Session: all earlier ones were trainers', and ended."""
    earlier = _current() if _current is not None else None
    in_fleet = bool(environment.config.fleet.coordinator)
    return PROGRAM.trainers_only and not in_fleet and (earlier is None or earlier.closed)


def _refuse_second_session(environment: RankEnvironment, *, is_trainer: bool) -> None:
    if _current is None or (is_trainer and follows_trainer(environment)):
        return
    earlier = _current()
    in_use = earlier is not None and not earlier.closed and earlier.stage is not Stage.FINISHED
    if in_use:
        refuse_batch_size_search()
        raise SessionError(
            "this process already has a Session: register everything in one, as further arguments"
        )
    # Under plain python a later Session may resume the run, once the earlier one is gone.
    resumes = (earlier is None or earlier.closed) and not _in_hydra_sweep()
    same_run = checkpoint_directory(environment) in _directories
    if environment.context is not None or (same_run and not resumes):
        refuse_batch_size_search()
        raise SessionError(
            "this process already has a Session, and a second one would resume its run instead of "
            "starting a new one: start each run of a sweep with its own "
            "`ftrain launch --run-dir DIR`, or its own launch.run_dir in Session(config=)"
        )


def refuse_batch_size_search() -> None:
    """Training is about to start again: raise SessionError if Accelerate's search is the cause."""
    names = map(function_name, callers())
    if "find_executable_batch_size.<locals>.decorator" in names:
        raise SessionError(
            "Accelerate's find_executable_batch_size is not supported: it starts training again "
            "with a smaller batch when memory runs out, but a process can start its run only "
            "once. Remove it, and set a batch size that fits"
        )


def _in_hydra_sweep() -> bool:
    module = sys.modules.get("hydra.core.hydra_config")
    if module is None or not module.HydraConfig.initialized():
        return False
    return getattr(module.HydraConfig.get().mode, "name", "") == "MULTIRUN"


def failed_update(step: int | None) -> tuple[int, FailedUpdate | None]:
    """The update of ``step``; for None, the step and update whose batch may have just raised."""
    if step is None and (skipped := unfinished()) is not None:
        return skipped.step, skipped.update
    lifecycle = _current() if _current is not None else None
    if lifecycle is None:
        return -1 if step is None else step, None
    if step is not None:
        return step, lifecycle.skips.update_of(step)
    update = lifecycle.skips.raised_in(lifecycle.run.step)
    return -1 if update is None else lifecycle.run.step, update


def script_ended(error: SystemExit | None) -> None:
    """The script has ended with code 0, maybe without closing its Session: save its last step."""
    session = _session() if _session is not None else None
    if session is None:
        return
    if session._end.script_done(error, in_loop=passes_through(error, session._own_loop)):
        session._lifecycle.leave()


def forget_session() -> None:
    """Forget all Sessions, because the script is about to run again in this process."""
    global _current, _session
    _current = _session = None
    _directories.clear()
    PROGRAM.forget()
    mark_session(exists=False)


def linger(error: BaseException | None, wait_s: float = 5.0) -> None:
    """Called when the script fails: complete the snapshot in progress first.

    A rank whose collective broke because a peer died holds the only good copy of what that peer
    had not captured.  It stays until the agent kills it, or for ``wait_s``.
    """
    lifecycle = _current() if _current is not None else None
    if lifecycle is None:
        return
    lifecycle.generation.backend.drain()
    if error is not None and peer_failed(error):
        time.sleep(wait_s)  # ends with SIGKILL: the agent already knows about the peer


before_rerun.append(forget_session)
mark_loaded()
