"""A fault's step counts from the first run or trainer that its launch trains."""

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.faults import FaultKind, arm, fault_step, fix_fault_offset, is_due


def restore(page, step, offset, *, complete=False):
    page[Word.STEP] = step
    page[Word.STEP_OFFSET] = offset
    page[Word.COMPLETE] = complete
    fix_fault_offset(page)


def test_a_fault_strikes_at_the_new_runs_step():
    page = TelemetryPage(-1)
    restore(page, 120, 0, complete=True)
    assert fault_step(page, 120) == 0
    restore(page, 120, 120)
    arm(page, FaultKind.SIGKILL, 50)
    due = [is_due(page, FaultKind.SIGKILL, step, Phase.STEP) for step in (120, 169, 170)]
    assert due == [False, False, True]


def test_the_count_goes_on_across_trainers_and_restarts():
    page = TelemetryPage(-1)
    restore(page, 120, 120)
    page.clear()
    restore(page, 155, 150)
    assert fault_step(page, 155) == 35
