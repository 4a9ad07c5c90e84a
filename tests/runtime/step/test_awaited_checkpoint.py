"""A rank leaves its snapshots out until the awaited one has its answer."""

from contextlib import closing
from unittest import mock

import pytest

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Park, VersionId
from ftrain.configs.parser.resolve import resolve
from ftrain.runtime.step.awaited_checkpoint import AwaitedCheckpoint
from ftrain.runtime.step.budget.pacer import Pacer


@pytest.fixture
def page():
    with closing(TelemetryPage(-1)) as page:
        yield page


def asked(page, timeout_s=600.0):
    awaited = AwaitedCheckpoint(page, timeout_s)
    on_failed = mock.Mock()
    awaited.ask(VersionId(1, 20), on_failed)
    return awaited, on_failed


@pytest.mark.parametrize("word", [Word.AWAITED_SAVED, Word.AWAITED_FAILED])
def test_only_the_answer_for_its_own_step_ends_the_wait(page, word):
    awaited, on_failed = asked(page)
    assert (page[Word.AWAITED_EPOCH], page[Word.AWAITED_STEP]) == (1, 20)
    page[word] = 10
    assert awaited.is_open()
    page[word] = 20
    assert awaited.wait()
    assert not awaited.is_open()
    assert on_failed.call_count == (word is Word.AWAITED_FAILED)


def test_without_a_coordinator_snapshots_go_on_after_the_timeout(page):
    assert asked(page, timeout_s=0.01)[0].wait()


def test_a_rollback_does_not_wait_and_gets_no_later_snapshot(page):
    awaited, _ = asked(page)
    page[Word.PARK] = Park.ROLLBACK
    assert not awaited.wait()


def test_a_fixed_schedule_neither_snapshots_nor_waits_for_parity_meanwhile(page):
    client = mock.Mock(lean=False, needs_parity=True, schedules=[])
    client.schedule_status.checkpoint_step = -1
    pacer = Pacer(resolve(["snapshot.every_steps=2"]), client, print)
    pacer.start_at(20)
    pacer.is_held = asked(page)[0].is_open

    def due(steps):
        found = []
        for step in steps:
            pacer.wait_for_parity(step - 1)
            found += [step] * pacer.at_boundary(step, last=False, copied_step_s=0.0)
        return found

    pacer.requested = True
    assert due(range(21, 40)) == []
    client.wait_for_parity.assert_not_called()
    page[Word.AWAITED_SAVED] = 20
    assert due(range(40, 43)) == [40, 42]
