"""The checkpoints of a replica group whose ranks take an earlier step from their fleet."""

from dataclasses import replace

import pytest
from coordinated_job import DONE, RUNNING, Job

from ftrain.comms.protocol.messages import Phases, Updates, VersionId
from ftrain.recovery.protocol.membership.transitions import Phase


def training_from(step):
    """The job has restored step 2010, of which it has a checkpoint."""
    job = Job(save_at_end=True, lease_ticks=10**6, flush_ticks=10**6)
    job.say()
    job.fail(job.run())
    epoch = job.form(2010)
    job.disk = replace(job.disk, durable=VersionId(epoch - 1, 2010))
    job.machine._journal.hard = job.disk
    job.say(
        epoch=epoch,
        state=RUNNING,
        failures=(),
        step_max=step + 1,
        phases=Phases(stepped_ns=1, began_step=step),
        updates=Updates(step_offset=0),
    )
    assert job.machine.phase is Phase.RUNNING
    return job, epoch


@pytest.mark.parametrize("new_coordinator", [False, True])
@pytest.mark.parametrize("step", [510, 2010, 3010])
@pytest.mark.parametrize("every", [0, 20])
def test_the_next_checkpoint_is_of_a_step_just_ahead(step, every, new_coordinator):
    job, epoch = training_from(step)
    if new_coordinator:
        job.start()
    job.say(step_max=step + 2, committed=VersionId(epoch, step + 1))
    job.machine.request_flush(every)
    job.take()
    assert step < job.directives[0].flush.step <= step + 20


def test_a_run_that_ends_below_the_old_checkpoint_is_saved():
    job, epoch = training_from(510)
    job.say(state=DONE, step_max=600, kept_max=600, committed=VersionId(epoch, 600))
    assert job.directives[0].flush == VersionId(epoch, 600)


def test_the_incident_names_the_fleets_step():
    job, _ = training_from(510)
    (incident,) = [one for one in job.effects if hasattr(one, "healed_step")]
    assert incident.healed_step == 510
