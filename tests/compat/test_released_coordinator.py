"""The coordinator's released classes and stored runs, after its split into features."""

import importlib
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from ftrain._compat.coordinator import SummaryObservations
from ftrain.launch.common.run_files.events import MemoryData, MemoryEvent, RunningEvent, read_log
from ftrain.launch.coordinator.observation_tracker import ObservationTracker
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.state import MEMBERSHIP, HardStore, RecoveryState, RecoveryStore
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard

STATES = sorted(Path(__file__).parent.glob("releases/**/state/coordinator.json"))


@pytest.mark.parametrize(
    ("module", "name", "released", "now"),
    [
        ("first_cause", "FirstCause", "hear", "on_report"),
        ("first_cause", "FirstCause", "follow", "on_phase"),
        ("lapses", "JobLapses", "hear", "on_report"),
        ("protection_costs", "ProtectionCosts", "hear", "on_report"),
        ("waits", "JobWaits", "update", "on_phase"),
        ("nodes", "NodeChanges", "look", "look"),
    ],
)
def test_a_released_method_is_found_at_its_released_path(module, name, released, now):
    kind = getattr(importlib.import_module(f"ftrain.launch.coordinator.{module}"), name)
    feature = object.__new__(kind)
    assert getattr(feature, released) == getattr(feature, now)


def test_a_feature_that_was_given_only_a_summary_follows_it():
    run = RunSummary()
    launch = run.enter_launch("1", 0.0)
    sources = SummaryObservations(run), SummaryObservations(launch)
    run.add(RunningEvent(wall_s=1.0, first_step=20))
    run.add(MemoryEvent(data=MemoryData(0, 900, 3, 1)))
    assert [(one.current.first_step, one.current.node_bytes) for one in sources] == [(20, 300)] * 2


@pytest.mark.parametrize("state", STATES, ids=lambda path: "-".join(path.parts[-6:-2]))
def test_a_released_run_gives_the_observations_that_its_events_would_have_stored(state):
    log = list(read_log(state.parent.parent / "events.jsonl"))
    run = RunSummary.of(log)
    launch = list(run.launches)[-1]
    stored = Observations()
    for event in log:
        if event.launch not in (None, stored.launch):
            stored = stored.completed_by(Observations(event.launch))
        stored = stored.after(event)
    assert stored.first_step is not None
    loaded = ObservationTracker(StateStore(state.parent, mock.Mock()), Observations.of(run, launch))
    assert loaded.current == stored


def test_the_released_store_classes_use_the_same_files(tmp_path):
    hard = MembershipHard(launch="1", epoch=7)
    with closing(HardStore(tmp_path)) as released:
        assert released.save(hard) == released.retry() == ""
        assert released.load() == StateStore(tmp_path).read(MEMBERSHIP) == hard
    RecoveryStore(tmp_path).record(published=(7, 20), replayed_step=3)
    expected = RecoveryState(published=(7, 20), replayed_step=3)
    assert RecoveryStore(tmp_path).state == StateStore(tmp_path).recovery == expected
