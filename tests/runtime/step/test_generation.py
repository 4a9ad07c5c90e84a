"""One process closes a generation, opens another, restores an older step and trains on."""

import gc
import os
import random
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from manager_process import RUN_ID, SECRET, Manager
from torch.utils.data import DataLoader, TensorDataset

import ftrain
from ftrain.comms.environment import CONTEXT_VARIABLE, RankContext, RankEnvironment, encode_context
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Formation, RestorePlan, VersionId
from ftrain.configs.schema import FtrainConfig, SnapshotConfig
from ftrain.runtime import session as session_module

STEPS, SAVED_EVERY = 14, 4


@pytest.fixture(autouse=True)
def own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    gc.collect()  # what earlier tests left must not disappear during this one
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr("faulthandler.register", lambda *_, **__: None)  # it would outlive the test


class Job:
    """Dropout, buffers, a schedule, and shuffled epochs of five batches."""

    def __init__(self):
        torch.manual_seed(0)
        random.seed(0)
        nn = torch.nn
        self.model = nn.Sequential(
            nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1)
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.data = DataLoader(TensorDataset(torch.randn(20, 4)), batch_size=4, shuffle=True)

    def session(self, **more):
        return ftrain.Session(**vars(self), total_steps=STEPS, **more)

    def backward(self, batch):
        loss = (self.model(batch[0]) - random.random()).square().mean()
        loss.backward()
        return loss.item()

    def update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def state(self):
        return self.model.state_dict(), self.optimizer.state_dict()["state"]


def plain_pytorch():
    job, losses = Job(), []
    while len(losses) < STEPS:
        for batch in job.data:
            losses.append(job.backward(batch))
            job.update()
            if len(losses) == STEPS:
                break
    return losses, job.state()


def resources():
    maps = Path("/proc/self/maps").read_text().splitlines()
    return {
        "threads": sorted(thread.name for thread in threading.enumerate()),
        "descriptors": len(os.listdir("/proc/self/fd")),
        "mappings": [line for line in maps if "/memfd:" in line],
    }


def train(job, session, next_generation):
    """Leaves a generation in the middle of step 6, and another in step 11."""
    losses, state, lifecycle, leave_at = [], session.state, session._lifecycle, [6, 11]
    for step, batch in session.steps():
        losses.append((step, job.backward(batch)))
        if leave_at and step == leave_at[0]:
            del leave_at[0]
            lifecycle.close_generation()
            assert session.stopped
            lifecycle.open_generation(next_generation(step - step % SAVED_EVERY))
            continue
        job.update()
        state["updates"] = state.get("updates", 0) + 1
    lifecycle.close_generation()
    session.close()
    assert state["updates"] == STEPS
    return losses


def assert_equals_plain_pytorch(job, losses):
    expected, state = plain_pytorch()
    assert losses == [(s, expected[s]) for s in (*range(7), *range(4, 12), *range(8, STEPS))]
    torch.testing.assert_close(job.state(), state, rtol=0, atol=0)


@pytest.mark.slow
def test_an_older_snapshot_is_restored_from_memory(tmp_path, monkeypatch):
    def context(number, plan):
        manager.group(number, base=plan.version)
        return RankContext(
            job_id=RUN_ID,
            epoch=number,
            incarnation=manager.incarnation,
            node=0,
            formation=Formation(number, (), "127.0.0.1", 0, plan, number - 1),
            config=FtrainConfig(snapshot=SnapshotConfig(every_steps=SAVED_EVERY)),
            run_dir=str(tmp_path),
            smp_socket=manager.socket_path,
            telemetry_fd=pages[number - 1],
            secret=SECRET,
            start_ns=0,
        )

    def held():
        manager.inventory()  # by its answer, the manager has sent every slot's descriptor
        found = resources()
        return found | {"descriptors": found["descriptors"] - len(manager.memory)}

    def next_generation(step):
        version = VersionId(step // SAVED_EVERY, step)
        manager.newest_committed(version)
        assert held() == before
        plan = RestorePlan("memory", version, sources=(0,))
        return RankEnvironment(context=context(version.epoch + 1, plan))

    with Manager(tmp_path) as manager, ExitStack() as stack:
        pages = [TelemetryPage.create() for _ in range(3)]
        for fd in pages:
            stack.callback(os.close, fd)
        monkeypatch.setenv(CONTEXT_VARIABLE, encode_context(context(1, RestorePlan("fresh"))))
        job, before = Job(), held()
        session = job.session()
        losses = train(job, session, next_generation)
        assert held() == before
        for fd, steps in zip(pages, [(0, 6, 6), (4, 11, 7), (8, STEPS, 6)], strict=True):
            page = TelemetryPage(fd)
            assert (page[Word.BEGAN_STEP], page[Word.STEP], page[Word.STEPS_DONE]) == steps
            page.close()
    assert_equals_plain_pytorch(job, losses)


def test_an_older_checkpoint_is_restored():
    def next_generation(step):
        assert resources() == before
        return environment

    job, before = Job(), resources()
    session = job.session(config={"checkpoint": {"every_steps": SAVED_EVERY}})
    environment = session._lifecycle.generation.environment
    losses = train(job, session, next_generation)
    assert resources() == before
    assert_equals_plain_pytorch(job, losses)


def test_a_generation_that_would_not_be_exact_is_refused():
    job = Job()
    with job.session() as session:
        lifecycle = session._lifecycle
        assert session.begin_step()
        job.backward(session.batch)
        job.update()
        session.end_step()
        with pytest.raises(ftrain.SessionError, match="only after close_generation"):
            lifecycle.open_generation(RankEnvironment())
        lifecycle.close_generation()
        with pytest.raises(ftrain.SessionError, match="can't change its rank or world size"):
            lifecycle.open_generation(RankEnvironment(world_size=2))
        with pytest.raises(ftrain.RestoreError, match="can't return to the initial state"):
            lifecycle.open_generation(RankEnvironment())
        assert not session.begin_step()
    assert not list(Path().rglob("checkpoints/*/[0-9]*.json"))
