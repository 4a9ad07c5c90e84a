"""A rank's telemetry page, as other processes see it."""

import os
import sys

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word


def test_a_fired_fault_can_be_read_at_every_line_of_clearing_the_page():
    """The injector reads it while the agent prepares the page for the next process."""
    page = TelemetryPage(fd := TelemetryPage.create())
    fired = Word.FAULT_FIRED_NS, Word.FAULT_FIRED_STEP, Word.FAULT_FIRED_PHASE
    for index in range(len(page.words)):
        page.words[index] = 7
    seen, previous = set(), sys.gettrace()

    def read(*_):
        seen.update(page[word] for word in fired)
        return read

    sys.settrace(read)
    page.clear()
    sys.settrace(previous)
    left = {index for index, value in enumerate(page.words) if value}
    page.close()
    os.close(fd)
    assert seen == {7}
    faults = *range(Word.SLOW_STEP_DELAY_NS, Word.FLIPPED_BIT + 1), Word.FAULT_OFFSET
    assert left == {Word.MAGIC, *fired, *faults}
