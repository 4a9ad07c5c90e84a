"""The coordinator reads its state from the runs that each release stored."""

from pathlib import Path
from unittest import mock

import pytest

from ftrain.launch.common.run_files.events import read_log
from ftrain.launch.coordinator.observation_tracker import ObservationTracker
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import RunSummary

STATES = sorted(Path(__file__).parent.glob("releases/**/state/coordinator.json"))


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
