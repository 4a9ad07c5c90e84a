"""The rules of the lifecycle's parts, each without a lifecycle or a Session."""

import contextlib
import math
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from ftrain.checkpoint.capture.late_tree import packed
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.comms.errors import NumericsError
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.gradients.pending import PendingGradients
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.bad_state import BadStateGuard
from ftrain.runtime.step.budget.bookkeeping import BookkeepingTimer
from ftrain.runtime.step.loop_settings import LoopSettings, unknown_loop
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.observers.base import Events
from ftrain.runtime.step.optimizer_hooks import OptimizerHooks
from ftrain.runtime.step.snapshot_taker import SnapshotTaker
from ftrain.runtime.step.status import Stage, StepStatus
from ftrain.runtime.step.step_recorder import StepRecorder
from ftrain.runtime.step.strategy import StopRequested


class FakeGeneration:
    """Takes a snapshot of each step in ``due``, and of the last."""

    lapsed = False
    rebuilds = ()

    def __init__(self, due=()):
        self.page = TelemetryPage(-1)
        self.backend = mock.Mock(SnapshotBackend, stalls=None)
        self.due = due
        self.saved = []

    @property
    def phase(self):
        return Phase(self.page[Word.PHASE])

    def is_due(self, step):
        return step in self.due

    def snapshot(self, boundary, *, last, step_s=0.0):
        if taken := last or self.is_due(boundary.step):
            self.saved.append(boundary.step)
            self.page[Word.KEPT_STEP] = boundary.step
        return taken


def announcer_of(status, generation=None, **handlers):
    events = Events(())
    for event, handler in handlers.items():
        setattr(events, event, (handler,))
    announcer = Announcer(status, rank=0)
    announcer.begin_generation(generation or FakeGeneration(), events)
    return announcer


class Snapshots:
    """A SnapshotTaker after ten steps, in a loop that never ends late."""

    def __init__(self, due=(), **handlers):
        self.run = mock.Mock(step=10, finished=False, total_steps=None, inherited_step=-1)
        self.run.ddp.joining = False
        self.run.describe.return_value = (), b""
        self.run.training.write_witnesses.return_value = ()
        self.run.showing_step.return_value = contextlib.nullcontext()
        self.run.followed = lambda boundary: boundary
        self.status = StepStatus(Stage.BETWEEN_STEPS, generation_open=True, steps_done=10)
        self.loop = LoopSettings()
        self.loop.configure(may_end_late=lambda: False)
        self.rollback = mock.Mock(requested=False)
        self.generation = FakeGeneration(due)
        self.saved = self.generation.saved
        announcer = announcer_of(self.status, self.generation, **handlers)
        self.taker = SnapshotTaker(self.run, self.status, self.loop, announcer, self.rollback)
        strategy = mock.Mock(connected=False, has_live_copy=False)
        self.taker.begin_generation(self.generation, strategy)

    def step(self, *, updated=True):
        self.taker.boundaries.script_ran()
        if updated:
            self.taker.drop_boundary()
        self.run.step += 1
        return self.taker.at_boundary(accumulated=not updated, updated=updated, skipped=False)


def test_only_a_boundary_that_is_due_is_described():
    one = Snapshots(due=[12])
    for _ in range(3):
        one.step()
    assert one.saved == [12]
    assert one.run.describe.call_count == 1
    assert one.taker.has_unsaved_update


def test_the_loop_hears_of_each_snapshot_before_it_starts():
    one = Snapshots(due=[12])
    heard = []
    one.loop.configure(on_snapshot=lambda: heard.append((one.run.step, list(one.saved))))
    for _ in range(4):
        one.step()
    one.taker.keep_last()
    assert one.saved == [12, 14]
    assert heard == [(12, []), (14, [12])]


def test_the_last_boundary_is_saved_once():
    one = Snapshots()
    one.step()
    one.taker.keep_last()
    one.taker.keep_last()
    assert one.saved == [11]
    assert not one.taker.has_unsaved_update


@pytest.mark.parametrize(("foreseen", "saved"), [(True, [11]), (False, [])])
def test_a_late_end_is_saved_only_if_it_was_foreseen(foreseen, saved, capsys):
    one = Snapshots()
    one.loop.configure(may_end_late=lambda: foreseen)
    one.step()
    one.taker.boundaries.script_ran()
    one.taker.keep_last()
    assert one.saved == saved
    assert ("step 11 gets no snapshot" in capsys.readouterr().err) is not foreseen


def test_a_boundary_without_an_update_stands_in_for_a_missed_one(capsys):
    one = Snapshots()
    one.step()
    one.step(updated=False)
    one.taker.keep_last()
    assert one.saved == [12]
    assert "step 12 takes its place" in capsys.readouterr().err


def test_a_boundary_whose_tensors_were_written_is_refused(monkeypatch, capsys):
    one = Snapshots()
    one.step()
    monkeypatch.setattr(Boundary, "written", lambda _: "weight")
    one.taker.keep_last()
    assert one.saved == []
    assert "weight was written to after it" in capsys.readouterr().err


@pytest.mark.parametrize("reason", ["disabled", "rollback", "uneven"])
def test_nothing_is_saved(reason):
    one = Snapshots(due=[11])
    one.taker.enabled = reason != "disabled"
    one.rollback.requested = reason == "rollback"
    one.status.in_lockstep = reason != "uneven"
    one.step()
    one.taker.keep_last()
    assert one.saved == []


def test_an_observer_can_postpone_the_last_snapshot():
    postponed = []
    one = Snapshots(defers_last_snapshot=lambda take: postponed.append(take) or True)
    one.step()
    one.taker.keep_last()
    assert one.saved == []
    postponed[0]()
    assert one.saved == [11]
    one.generation.backend.drain.assert_called_once()


def test_setting_aside_changes_nothing_until_it_is_taken_up():
    one = Snapshots()
    aside = one.taker.set_aside(after_update=True)
    assert (one.run.step, one.taker.has_unsaved_update) == (10, False)
    one.taker.take_up(aside)
    one.taker.keep_last()
    assert one.saved == [11]


@pytest.mark.parametrize("quick", [False, True])
def test_the_end_of_an_open_step_is_described_without_counting_the_step(quick):
    class Progress:
        def state_dict(self):
            return {"script_step": run.script_step, "counted": run.step}

        def load_state_dict(self, state):
            pass

    model = torch.nn.Linear(2, 1)
    optimizers = {"optim": torch.optim.SGD(model.parameters())}
    training = TrainingState({"model": model}, optimizers, {"progress": Progress()}, 0)
    run = RunState(training, open_data([0, 1], 0, 0), None)
    run.step, run.step_offset = 10, 3
    training.end_set_up()
    run.describe({})
    training.layout_seems_current = lambda: quick
    training.owner.state = lambda step: str(step).encode()
    run.sizes.measure = mock.Mock(return_value=None)
    taker = Snapshots().taker
    taker._run = run
    taker._strategy.state.return_value = {}

    boundary = taker.set_aside(after_update=True).pending
    small = decode_tree(bytes(packed(boundary.small)))
    assert (boundary.step, small["step"], small["experiment"]) == (11, 11, b"11")
    assert small["state"]["objects"]["progress"] == {"script_step": 8, "counted": 10}
    assert run.sizes.measure.mock_calls == ([] if quick else [mock.call(11)])
    assert (run.step, run.script_step, run.described) == (10, 7, None)


class Hooked:
    """An optimizer with OptimizerHooks, in an open step and with a snapshot in progress."""

    def __init__(self, kind=torch.optim.SGD, scaler=None):
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.weight.grad = torch.ones(1)
        self.optimizer = kind([self.weight], lr=1.0)
        training = SimpleNamespace(hookable=lambda: [self.optimizer], gradients=PendingGradients())
        self.run = SimpleNamespace(training=training, step=0, updates=0)
        self.status = StepStatus(Stage.IN_STEP)
        self.loop = LoopSettings()
        self.strategy = mock.Mock(dropped=False)
        self.seen = []
        snapshots = mock.Mock()
        snapshots.backend.is_quiet.return_value = False
        snapshots.wait_for_capture = lambda: self.seen.append(f"wait at {self.weight.item()}")
        self.hooks = OptimizerHooks(
            self.run,
            self.status,
            loop=self.loop,
            announcer=announcer_of(self.status),
            snapshots=snapshots,
            skips=mock.Mock(),
            obstacles=SimpleNamespace(warming_up=False),
            timer=BookkeepingTimer(),
            stop=lambda: setattr(self.status, "stage", Stage.STOPPED),
        )
        self.hooks.use_strategy(self.strategy)
        self.hooks.use_dry_runs(SimpleNamespace(frozen=None))
        self.hooks.install(scaler)


def test_an_optimizer_waits_for_the_snapshot_and_a_step_has_one_update():
    one = Hooked()
    one.optimizer.step()
    one.optimizer.step()
    assert one.seen == ["wait at 0.0", "wait at -1.0"]
    assert (one.hooks.updated, one.hooks.optimizer_steps, one.run.updates) == (True, 2, 1)
    one.hooks.step_began()
    one.hooks.remove()
    one.optimizer.step()
    assert not one.hooks.stepped


def test_a_step_outside_the_loop_is_not_an_update(capsys):
    one = Hooked()
    one.status.stage = Stage.BETWEEN_STEPS
    one.optimizer.step()
    assert one.run.updates == 0
    assert "outside a step" in capsys.readouterr().err


@pytest.mark.parametrize("reason", ["stop", "discarding"])
def test_the_weights_stay_those_that_were_saved(reason):
    one = Hooked()
    one.strategy.before_optimizer.side_effect = StopRequested if reason == "stop" else None
    one.status.discarding = reason == "discarding"
    one.optimizer.step()
    assert one.weight.item() == 0


class OwnSGD(torch.optim.SGD):
    pass


@pytest.mark.parametrize(("kind", "first"), [(torch.optim.SGD, "closure"), (OwnSGD, "wait at 0.0")])
def test_a_snapshot_overlaps_the_closure_of_torchs_own_optimizers_only(kind, first):
    one = Hooked(kind)
    one.loop.configure(overlap_closures=True)
    one.optimizer.step(closure=lambda: one.seen.append("closure"))
    assert sorted(one.seen) == ["closure", "wait at 0.0"]
    assert one.seen[0] == first


def test_a_step_that_the_loss_scaler_skips_is_an_update():
    scaler = torch.amp.GradScaler("cpu")
    one = Hooked(scaler=scaler)
    scaler.scale(one.weight.sum() * math.inf).backward()
    scaler.step(one.optimizer)
    assert (one.weight.item(), one.run.updates) == (0, 1)
    one.hooks.remove()


def test_a_graphed_step_has_an_update_unless_it_is_left_out():
    one = Hooked()
    one.hooks.graphed = True
    for left_out in (False, True):
        one.status.left_out = left_out
        one.hooks.step_began()
        one.hooks.count_update()
    assert one.run.updates == 1


def test_a_record_takes_the_logged_values_and_each_loss_is_checked_once():
    run = mock.Mock(step=5, finished=False)
    run.data.ledger.return_value = {"index": 4}
    run.loss.suspects.return_value = False
    records = mock.Mock(loss=(5, 0.5))
    status = StepStatus(left_out=True)
    recorder = StepRecorder(run, status, announcer_of(status))
    recorder.write_to(records)
    recorder.logged["loss"] = torch.tensor(0.5)
    recorder.record(0, stepped=False)
    recorder.await_previous()
    step, _, _, ledger, logged, _ = records.step.call_args.args
    assert (step, ledger, logged) == (4, {"index": 4, "skipped": True}, {"loss": 0.5})
    assert recorder.logged == {}
    assert (run.loss.see.call_count, records.flush.call_count) == (1, 0)
    recorder.flush_each_record()
    recorder.record(0, stepped=False)
    records.flush.assert_called_once()


def guard_of(*, in_place, discarding=False):
    error = NumericsError("bad", "non_finite", 0)
    status = StepStatus(Stage.BETWEEN_STEPS, discarding=discarding)
    announcer = announcer_of(status, numerics_error=lambda **_: error)
    snapshots = mock.Mock()
    rollback = SimpleNamespace(request=lambda _: in_place)
    return BadStateGuard(status, announcer, rollback, snapshots, world_size=1), snapshots


def test_a_bad_state_is_rolled_back_in_place_unless_its_step_is_discarded():
    assert guard_of(in_place=True)[0].rolls_back(last=False)
    assert not guard_of(in_place=True, discarding=True)[0].rolls_back(last=False)


def test_a_bad_state_that_is_raised_can_no_longer_be_saved():
    guard, snapshots = guard_of(in_place=False)
    with pytest.raises(NumericsError):
        guard.rolls_back(last=False)
    snapshots.drop_boundary.assert_called_once()


def test_a_phase_ends_with_its_block_unless_a_step_has_set_another():
    phases = []
    announcer = announcer_of(StepStatus(), phase_changed=phases.append)
    announcer.set_phase(Phase.STEP)
    with announcer.in_phase(Phase.SAVING):
        pass
    with announcer.in_phase(Phase.DECLARED):
        announcer.set_phase(Phase.BOUNDARY)
    assert phases == [Phase.STEP, Phase.SAVING, Phase.STEP, Phase.DECLARED, Phase.BOUNDARY]


def test_uneven_steps_are_untracked_and_muted_observers_hear_nothing():
    phases = []
    announcer = announcer_of(StepStatus(in_lockstep=False), phase_changed=phases.append)
    announcer.set_phase(Phase.STEP)
    announcer.mute()
    announcer.set_phase(Phase.SAVING)
    assert phases == [Phase.UNTRACKED]
    assert announcer.observers.phase_changed


def test_a_warning_is_shown_once_and_on_rank_0(capsys):
    for rank in (0, 1):
        announcer = Announcer(StepStatus(), rank)
        announcer.warn("text")
        announcer.warn("text")
    assert capsys.readouterr().err == "ftrain: text\n"


def test_a_loop_that_was_left_loses_its_callbacks_and_keeps_its_flags():
    loop = LoopSettings()
    loop.configure(on_stop=print, may_end_late=bool, enters_skips=True)
    loop.configure(overlap_closures=True)
    assert (loop.on_stop, loop.may_end_late) == (print, bool)
    loop.forget_callbacks()
    assert (loop.on_stop, loop.may_end_late) == (None, unknown_loop)
    assert (loop.enters_skips, loop.overlap_closures) == (True, True)


def test_bookkeeping_is_timed_only_on_request():
    timer = BookkeepingTimer()
    durations = []
    for given in (None, durations, None):
        timer.time_into(given)
        assert timer.measured("label", max)(1, 2) == 2
        assert (timer.cpu_ns() > 0) is (given is not None)
    assert len(durations) == 1
