"""What a timed step says about its work: the all-to-alls, the waits, and a GPU's sections."""

import sys
from types import SimpleNamespace

import torch

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.runtime.extensions.diagnosis.all_to_all import AllToAllLoad
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress, Mark
from ftrain.runtime.extensions.diagnosis.step_timer import StepTimer
from ftrain.runtime.extensions.diagnosis.wrapper import wrapped
from ftrain.runtime.step.budget.hook_cost import HookCost
from ftrain.runtime.step.monitor.main_thread import locate


def test_results_that_come_back_are_no_load():
    def load(routed):
        counted = AllToAllLoad()
        own, theirs = torch.empty(100, 8), torch.empty(routed, 8)
        counted.add([theirs.to(torch.float8_e4m3fn)], [own.to(torch.float8_e4m3fn)])
        counted.add([own], [theirs])
        counted.add([theirs], [own])  # their gradients
        counted.add([own], [theirs])
        nbytes = counted.take()
        assert not counted.take()
        return nbytes

    assert [load(routed) for routed in (210, 100, 45, 0)] == [8400, 4000, 1800, 0]


def test_a_timed_wait_still_shows_in_the_stack():
    """The rule for idle ranks goes by that, also in a script without a Session."""
    wait = wrapped(sys._getframe, lambda args: None, print, HookCost(int))

    def barrier():
        return wait()

    barrier.__code__ = barrier.__code__.replace(co_filename="/torch/distributed/c10d.py")
    assert locate(barrier())[0] is Where.COLLECTIVE
    assert locate(wait())[0] is Where.USER


def test_a_mark_counts_as_opaque_even_if_the_gpu_passed_it_before_the_hook_said_so():
    page = TelemetryPage(-1)
    progress = GpuProgress(page)
    progress._thread = object()  # a GPU is in use
    wait, after = Mark(None, "stream"), Mark(None, "stream")
    progress._note_passed("stream", [wait])
    wait.opaque = True
    progress.publish()
    assert page[Word.GPU_OPAQUE]
    progress._note_passed("stream", [after])
    progress.publish()
    assert not page[Word.GPU_OPAQUE]


class SteadyGpu(GpuProgress):
    """Passes each mark at once, a millisecond after the one before."""

    now_ms = 0

    def begin_step(self):
        self.stream = self

    def mark(self, gpu=None):
        self.now_ms += 1
        at_ms = self.now_ms
        event = SimpleNamespace(at_ms=at_ms, elapsed_time=lambda later: later.at_ms - at_ms)
        return Mark(event, self, passed=True)


def test_a_step_of_very_many_collectives_keeps_few_events_and_all_of_its_time():
    tables = RankTables(page := TelemetryPage(-1))
    timer = StepTimer(0, lambda row: tables.add_step([*row, False, False]), 1, SteadyGpu(page))
    for step, collectives in enumerate((1, 1, 10_000, 3)):
        timer.set_phase(Phase.STEP)
        for _ in range(collectives):
            timer.begin_wait()
            timer.end_wait()
        assert len(timer._marks) < 5000
        timer.set_phase(Phase.BOUNDARY)
        timer.end_step(step, 0, routine=True)
    timer.close()
    times = [(row.compute_s, row.waiting_s) for row in tables.new_steps(0)]
    assert times == [(10.001, 10.0), (0.004, 0.003)]
