"""What an agent tells the coordinator about a stall that ends."""

import os
from contextlib import closing
from types import SimpleNamespace

import pytest
from launching import wait_for

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import DetectionConfig, FtrainConfig
from ftrain.launch.agent.rank_monitor import RankMonitor

JOB = SimpleNamespace(config=FtrainConfig(detection=DetectionConfig(hang_s=0.5)))


@pytest.fixture
def stalled_rank():
    """This process as a rank that has been reported as stalled after 16 steps."""
    reports = []
    coordinator = SimpleNamespace(send=reports.append)
    monitor = RankMonitor(JOB, 0, coordinator, lambda group, failure: None)
    with closing(TelemetryPage(-1)) as page:
        page.set_phase(Phase.STEP, 16)
        page[Word.STEPS_DONE] = 16
        rank = SimpleNamespace(rank=0, pid=os.getpid(), page=page)
        formation = SimpleNamespace(places=[0], world_size=1, hangs=EarlierHangs())
        monitor.begin(SimpleNamespace(epoch=1, formation=formation, ranks=[rank]))

        def poll():
            page[Word.GIL_BEAT] += 1
            monitor.poll()
            return reports[-1] if reports else None

        wait_for(lambda: (report := poll()) and report.stalled)
        yield SimpleNamespace(page=page, poll=poll, end=monitor.end, reports=reports)
        monitor.end()


def test_steps_between_the_last_poll_and_the_end_are_reported(stalled_rank):
    stalled_rank.page[Word.STEPS_DONE] = 20
    stalled_rank.end()
    assert stalled_rank.reports[-1].steps_done == 20


def test_a_step_that_the_gpu_completes_after_its_host_is_reported(stalled_rank):
    page = stalled_rank.page

    def host_goes_on():
        page[Word.GPU_EVENTS_PASSED] += 1
        return stalled_rank.poll()

    wait_for(lambda: not host_goes_on().stalled)
    page[Word.STEPS_DONE] = 17
    wait_for(lambda: host_goes_on().steps_done == 17, 10)
    count = len(stalled_rank.reports)
    page[Word.STEPS_DONE] = 18
    host_goes_on()
    assert len(stalled_rank.reports) == count
