"""The members that StepLifecycle and Rollback had in release 6727c087 keep working."""

import pytest
import torch

import ftrain
from ftrain.comms.errors import NumericsError
from ftrain.runtime import scaler
from ftrain.runtime.step import lifecycle as released
from ftrain.runtime.step import optimizer_hooks, status

METHODS = """
    abandon_step begin_step break_off check_state close close_generation configure_loop
    described disable_captures discard_steps end_step finish flush_each_record in_phase
    keep_last keep_update leave loop_left may_continue open_generation request_checkpoint
    roll_back set_phase start start_counting_at stop_snapshots time_bookkeeping warn
"""
PROPERTIES = """
    idle_update in_step_body keeper records skipping stopping unsaved_names updated
"""
FIELDS = """
    batch bookkeeping captures closed discarding enters_skips exit_code flush_records generation
    graphed hooks_ns idle in_lockstep ledger logged may_end_late observers on_membership_change
    on_stop on_update optimizer_steps overlap_closures restoring rollback run skips stage
    stepped strategy
"""
ROLLBACK_MEMBERS = """
    before_step first_environment in_loop join known_obstacle obstacles position_read
    replacement requested restoring step_ended vetoes warming_up
"""


@pytest.fixture
def lifecycle(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(2, 1)
    with ftrain.Session(model=model, optimizer=torch.optim.SGD(model.parameters())) as session:
        yield session._lifecycle


def test_each_member_exists_and_each_field_can_be_assigned(lifecycle):
    assert all(callable(getattr(lifecycle, name)) for name in METHODS.split())
    assert all(hasattr(lifecycle, name) for name in PROPERTIES.split())
    assert all(hasattr(lifecycle.rollback, name) for name in ROLLBACK_MEMBERS.split())
    for name in FIELDS.split():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lifecycle, name, value := object())
            assert getattr(lifecycle, name) is value


def test_released_members_reach_the_parts(lifecycle):
    lifecycle.configure_loop(enters_skips=True)
    lifecycle.captures = False
    assert lifecycle.enters_skips is lifecycle.loop.enters_skips is True
    assert not lifecycle.snapshots.enabled
    assert lifecycle.unsaved_names is lifecycle.run.unsaved_names
    with pytest.raises(NumericsError):
        lifecycle.roll_back(NumericsError("bad", "non_finite", 0))


def test_moved_names_are_the_same_objects():
    assert released.hook_scaler is scaler.hook_scaler is optimizer_hooks.hook_scaler
    assert released.Stage is status.Stage
