"""Which steps get a fingerprint, and that the checks do next to nothing in the others."""

import os
import sys
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

import ftrain
from ftrain.comms.monitoring.fingerprints import FingerprintLog, Writer
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan
from ftrain.runtime.base.patching.catalog import RESTART_CHECK
from ftrain.runtime.extensions.checks.restart.observer import RestartCheckObserver
from ftrain.runtime.step.observers import base

STEPS = 99


class Job:
    """A Session in this process, whose restart check records as it does under a launcher."""

    def __init__(self, folder, fd, every_steps):
        self.fd, self.model = fd, torch.nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.session = ftrain.Session(
            model=self.model,
            optimizer=self.optimizer,
            data=list(torch.randn(STEPS, 2)),
            total_steps=STEPS,
            config={"launch": {"run_dir": str(folder)}, "checkpoint": {"every_steps": every_steps}},
        )

    def train(self, accumulate=1, in_step=lambda step: None):
        with self.session as session:
            for step, batch in session.steps():
                in_step(step)
                (loss := self.model(batch).square().sum()).backward()
                if (step + 1) % accumulate == 0:
                    self.optimizer.step()
                    self.optimizer.zero_grad()
                session.log(loss=loss)

    def fingerprints(self):
        """Those that a restarted rank would find."""
        with closing(FingerprintLog(self.fd, Writer.of(0, 1, 2, None))) as log:
            return {step: one for step in range(STEPS) if (one := log.step(step))}


@pytest.fixture
def job(tmp_path, monkeypatch):
    fd = TelemetryPage.create()

    def observe(lifecycle):
        formation = SimpleNamespace(restore=RestorePlan(RestoreLevel.FRESH, None), restarts=0)
        config = lifecycle.generation.environment.config
        context = SimpleNamespace(telemetry_fd=fd, epoch=1, formation=formation, config=config)
        return RestartCheckObserver(lifecycle, context)

    monkeypatch.setitem(base._registered, base.Order.CHECKS + 2, (RESTART_CHECK, observe))
    yield lambda every_steps: Job(tmp_path, fd, every_steps)
    os.close(fd)


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
def test_ten_updates_are_recorded_after_the_start_and_after_each_saved_boundary(job, accumulate):
    one = job(60)
    one.train(accumulate)
    found, steps = one.fingerprints(), 10 * accumulate
    assert list(found) == [*range(steps), *range(60, 60 + steps)]
    assert all(record.batch and record.loss >= 0 for record in found.values())


def test_steps_that_began_before_their_boundary_was_saved_are_recorded_too(job):
    one = job(1000)

    def save_late(step):
        if step == 62:  # what a backend does when it saves a boundary that the loop has left
            one.session._lifecycle.generation.backend.complete_small(60, b"")

    one.train(3, save_late)
    found = one.fingerprints()
    assert list(found) == [*range(30), *range(60, 90)]
    assert [bool(found[step].batch) for step in range(60, 64)] == [False, False, False, True]


def test_far_from_a_snapshot_each_event_of_the_checks_returns_at_once(job):
    calls = Counter()

    def count(frame, event, _):
        if event == "call" and "/extensions/checks/" in frame.f_code.co_filename:
            calls[frame.f_code.co_name] += 1

    try:
        job(60).train(in_step=lambda step: sys.setprofile(count if 30 <= step < 50 else None))
    finally:
        sys.setprofile(None)
    assert set(calls) <= {"before_batch", "step_began", "before_snapshot", "step_ended"}
    assert 20 <= calls.total() <= 7 * 20
