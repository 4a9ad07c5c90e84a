"""A job restores correctly after its event log has dropped its oldest events."""

import pytest
from launching import launched
from small_versions import save
from test_recovery_state import released_log

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.common.run_files.events import FormationEvent, read_log
from ftrain.launch.reporting.summary import RunSummary


@pytest.mark.end_to_end
def test_a_launch_skips_a_withdrawn_checkpoint_after_the_log_overflowed(tmp_path):
    run = tmp_path / "run"
    for step in (10, 20):
        save(DurableStore(run / "checkpoints"), 1, step)
    log = released_log(run)
    log.write("info", text="filler " * 170)
    log.close()
    with launched(tmp_path, "", "--run-id=run", "checkpoint=off", "events.bytes_max=4096") as first:
        assert first.wait() == 0, first.shown
    assert not RunSummary.read(run / "events.jsonl").withdrawn
    with launched(tmp_path, "", "--run-id=run") as second:
        assert second.wait() == 0, second.shown
    *_, last = (e for e in read_log(run / "events.jsonl") if isinstance(e, FormationEvent))
    assert last.formation.restore.version.step == 10
