"""In a skipped step, a loop without ``data=`` fetches its batch, and trains nothing.

The reference is the same loop in plain PyTorch, which draws the batch and continues.
"""

import copy
import gc
import io
import math
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils._python_dispatch import _get_current_dispatch_mode

import ftrain
from ftrain.comms.errors import SkipError
from ftrain.comms.protocol.messages import Skip
from ftrain.runtime import entry
from ftrain.runtime import session as session_module
from ftrain.runtime.step.skipped import dry_runs

STEPS, SKIPPED = 12, range(4, 8)
SKIP = Skip(SKIPPED.start, len(SKIPPED), runs_body=True)


@pytest.fixture(autouse=True)
def own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    gc.collect()
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(dry_runs, "_unfinished", None)
    monkeypatch.setattr("faulthandler.register", lambda *_, **__: None)  # it would outlive the test
    yield
    assert _get_current_dispatch_mode() is None


class Attributes:
    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class Cursor(Attributes):
    def __init__(self):
        self.position, self.share = 0, 0.5
        self.order = torch.arange(1 << 20)  # too large for the small state

    def take(self):
        self.position += 1
        self.order.add_(1)
        return int(self.order[0]) + self.position


class Meter(Attributes):
    total, count = 0.0, 0

    def add(self, loss):
        self.total, self.count = self.total + loss, self.count + 1


class Shadow(Attributes):
    """An EMA with one tensor that it writes to, and one that it replaces."""

    def __init__(self, size):
        self.written, self.replaced, self.count = torch.zeros(size), torch.zeros(size), 0

    def update(self, model):
        mean = model[0].weight.detach().mean()
        self.written.data.mul_(0.9).add_(mean)
        self.replaced, self.count = 0.9 * self.replaced + mean, self.count + 1


class Job:
    """The batches of the skipped steps are NaN."""

    def __init__(self, optimizer=torch.optim.AdamW, dropout=0.0, **settings):
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        layers = nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(dropout), nn.Linear(8, 1)
        self.model = nn.Sequential(*layers)
        self.optimizer = optimizer(self.model.parameters(), lr=0.01, **settings)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.objects, self.fetched = {}, 0

    def get_batch(self):
        batch = torch.randn(6, 4) + random.random() + np.random.rand()
        self.fetched += 1
        return batch * math.nan if self.fetched - 1 in SKIPPED else batch

    def loss(self, batch):
        return self.model(batch).square().mean()

    def train(self, step, batch):
        self.loss(batch).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def session(self, *skips, **more):
        parts = {name: getattr(self, name) for name in ("model", "optimizer", "scheduler")}
        session = ftrain.Session(**parts, **self.objects, total_steps=STEPS, **more)
        session._lifecycle.skips.begin(skips or [SKIP], 0, 1)
        return session

    def run(self, *skips):
        with self.session(*skips) as session:
            for step, _ in session.steps():
                self.train(step, self.get_batch())
            assert session.updates <= STEPS - len(SKIPPED)
        return self.state()

    def plain(self, skipped=SKIPPED):
        for step in range(STEPS):
            batch = self.get_batch()
            if step not in skipped:
                self.train(step, batch)
        return self.state()

    def state(self):
        parts = {"model": self.model, "scheduler": self.scheduler, **self.objects}
        states = {name: one.state_dict() for name, one in parts.items()}
        rate = self.optimizer.param_groups[0]["lr"]
        return states, self.optimizer.state_dict()["state"], rate, torch.get_rng_state()


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


class Accumulates(Job):
    def train(self, step, batch):
        self.loss(batch).backward()
        if step % 2:
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=False)
            self.scheduler.step()


class ZeroesFirst(Job):
    def train(self, step, batch):
        self.optimizer.zero_grad()
        self.loss(batch).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()


class Closure(Job):
    def __init__(self):
        super().__init__(torch.optim.LBFGS, max_iter=3)

    def train(self, step, batch):
        def closure():
            self.optimizer.zero_grad()
            (loss := self.loss(batch)).backward()
            return loss

        self.optimizer.step(closure).item()


class Scaled(Job):
    def __init__(self):
        super().__init__(fused=True)
        self.objects["scaler"] = torch.amp.GradScaler("cpu", 8.0, growth_interval=3)

    def train(self, step, batch):
        scaler = self.objects["scaler"]
        scaler.scale(self.loss(batch)).backward()
        scaler.unscale_(self.optimizer)
        scaler.step(self.optimizer)
        scaler.update()
        self.optimizer.zero_grad()
        self.scheduler.step()


class KeepsStep(Job):
    def train(self, step, batch):
        self.step = getattr(self, "step", self.optimizer.step)
        self.loss(batch).backward()
        self.step()
        self.optimizer.zero_grad()


class Averages(Job):
    def __init__(self):
        super().__init__()
        self.objects = {
            "ema": AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.9)),
            "small": Shadow(4),
            "large": Shadow(1 << 20),
            "meter": Meter(),
        }
        self.objects["meter"].add(0.0)

    def train(self, step, batch):
        self.objects["meter"].add(self.loss(batch).item())
        super().train(step, batch)
        self.objects["ema"].update_parameters(self.model)
        self.objects["small"].update(self.model)
        self.objects["large"].update(self.model)


class WritesWeights(Job):
    def train(self, step, batch):
        self.model[0].weight.data[0].mul_(0.9)
        super().train(step, batch)
        with torch.no_grad():
            torch.add(self.model[0].bias, batch.mean(), out=self.model[0].bias)


class EvaluatesAndSaves(Job):
    def train(self, step, batch):
        torch.save(copy.deepcopy(self.model), io.BytesIO())
        with torch.inference_mode():
            self.model.eval()(torch.ones(2, 4))
        self.model.train()
        super().train(step, batch)
        torch.save([self.optimizer.state_dict(), self.scheduler.state_dict()], file := io.BytesIO())
        torch.load(io.BytesIO(file.getvalue()), weights_only=True)


class RegistersCursor(Job):
    def __init__(self):
        super().__init__()
        self.objects["cursor"] = Cursor()

    def get_batch(self):
        return super().get_batch() + self.objects["cursor"].take()


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        *(Job, Accumulates, ZeroesFirst, Closure, Scaled, KeepsStep, Averages, WritesWeights),
        *(EvaluatesAndSaves, RegistersCursor),
    ],
)
def test_the_result_is_that_of_a_loop_that_draws_and_continues(kind):
    assert_same(kind().run(), kind().plain())


def test_gradients_from_before_a_skip_within_an_update_are_kept():
    skip = Skip(3, 6, runs_body=True)
    assert_same(Accumulates().run(skip), Accumulates().plain(range(3, 9)))


def test_dropout_draws_its_numbers():
    job = Job(dropout=0.5)
    for step in range(STEPS):
        if step in SKIPPED:
            copy.deepcopy(job.model)(job.get_batch())
        else:
            job.train(step, job.get_batch())
    assert_same(job.state(), Job(dropout=0.5).run())


def test_a_loop_of_your_own_may_continue_after_fetching():
    job, seen = Job(dropout=0.5), []
    with job.session() as session:
        while session.begin_step():
            batch = job.get_batch()
            if session.skipping:
                seen.append(session.step)
            else:
                job.train(session.step, batch)
            session.end_step()
    assert seen == list(SKIPPED)
    assert_same(job.state(), Job(dropout=0.5).plain())


def test_epochs_over_a_range_fetch_too():
    job = Job()
    with job.session(data=range(5)) as session:
        for _ in session.epochs():
            for step, _ in session.steps():
                job.train(step, job.get_batch())
    assert_same(job.state(), Job().plain())


def test_cursors_and_prefetched_batches_advance_and_statistics_do_not():
    job, meter = Job(), Meter()
    upcoming, running = job.get_batch(), 0.0
    ftrain.keep(lambda: (upcoming, running, meter))
    ftrain.keep(job, "fetched")
    with job.session() as session:
        state = session.state
        state.update(position=0, losses=(losses := []), total=torch.zeros(()))
        for step, _ in session.steps():
            loss = upcoming.sum().item()
            job.train(step, upcoming)
            upcoming = job.get_batch()
            running += loss
            meter.add(loss)
            state["position"] += 1
            losses.append(loss)
            state[f"loss {step}"] = loss
            state["total"] += loss
            session.log(loss=loss)
    assert state["position"] == STEPS
    assert [step for step in range(STEPS) if f"loss {step}" not in state] == list(SKIPPED)
    assert len(state["losses"]) == meter.count == STEPS - len(SKIPPED)
    assert running == meter.total == sum(state["losses"]) == pytest.approx(state["total"].item())
    assert_same(job.state()[:3], Job().plain()[:3])


@pytest.mark.parametrize(
    ("skips", "data", "entered"),
    [
        ([Skip(4, 4)], None, []),  # as an earlier release has stored it
        ([Skip(5, 2), SKIP], None, [4, 7]),
        ([SKIP], [0] * STEPS, []),
    ],
)
def test_stored_skips_and_loops_with_data_pass_over_the_body(skips, data, entered):
    with Job().session(*skips, data=data) as session:
        assert [step for step, _ in session.steps() if step in SKIPPED] == entered


def test_a_batch_that_comes_again_is_not_trained_on():
    job = Job()
    batches = torch.randn(STEPS, 6, 4)
    with job.session() as session:

        def loop():
            for step, _ in session.steps():
                job.train(step, batches[session.updates])

        with pytest.raises(SkipError, match="same input"):
            loop()
        step, update = entry.failed_update(None)
        assert (step, update.repeated, session.updates) == (SKIPPED.stop, True, SKIPPED.start)
    assert not job.model._forward_pre_hooks


def test_a_constant_input_is_not_taken_for_a_batch_that_comes_again():
    class Constant(Job):
        def get_batch(self):
            return torch.eye(4)

    assert_same(Constant().run(), Constant().plain())


def test_a_write_that_cannot_be_prevented_is_an_error():
    class Assigns(Job):
        def train(self, step, batch):
            super().train(step, batch)
            self.model[0].bias.data = self.model[0].bias.data * 0.9

    with pytest.raises(SkipError, match="has changed weights"):
        Assigns().run()
    step, update = entry.failed_update(None)
    assert (step, update.skipped) == (SKIPPED.start, True)


def test_a_loop_that_is_left_in_a_skipped_step_has_the_state_from_before(capsys):
    job = Job()
    with job.session() as session:
        for step, _ in session.steps():
            job.train(step, job.get_batch())
            if session.skipping:
                break
    assert_same(job.state()[:3], Job().plain(range(SKIPPED.start, STEPS))[:3])
    assert entry.numerics_error() is None
    assert "has left its loop in step 4, which is skipped" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("part", ["model", "in place", "update"])
@pytest.mark.parametrize("first", [0, SKIPPED.start])
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Dynamo does not know")
def test_compiled_code_trains_again_after_a_skip(part, first):
    class Outer(nn.Module):
        def __init__(self, inner):
            super().__init__()
            self.inner = inner

        def forward(self, batch):
            return self.inner(batch)

    class Compiled(Job):
        def __init__(self):
            super().__init__(torch.optim.SGD, momentum=0.5)
            torch.compiler.reset()
            self.update = lambda: self.optimizer.step()
            if part == "model":
                self.model = torch.compile(self.model, backend="aot_eager", fullgraph=True)
            elif part == "in place":
                self.model = Outer(self.model)
                self.model.compile(backend="aot_eager", fullgraph=True)
            else:
                self.update = torch.compile(self.update, backend="aot_eager")

        def train(self, step, batch):
            self.loss(batch).backward()
            self.update()
            self.optimizer.zero_grad()

    found = Compiled().run(Skip(first, SKIPPED.stop - first, runs_body=True))
    assert_same(found, Compiled().plain(range(first, SKIPPED.stop)))


@pytest.mark.slow
@pytest.mark.parametrize("scaled", [False, True])
def test_accelerates_wrappers_do_not_advance(scaled):
    accelerate = pytest.importorskip("accelerate")

    class Prepared(Job):
        def __init__(self):
            super().__init__()
            self.accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
            if scaled:  # as under fp16 on a GPU
                self.accelerator.scaler = torch.amp.GradScaler("cpu", 8.0, growth_interval=3)
            parts = self.accelerator.prepare(self.model, self.optimizer, self.scheduler)
            self.model, self.optimizer, self.scheduler = parts

        def train(self, step, batch):
            with self.accelerator.accumulate(self.model):
                self.accelerator.backward(self.loss(batch))
                self.optimizer.step()
                self.scheduler.step()
                self.optimizer.zero_grad()

        def state(self):
            return *super().state(), scaled and self.accelerator.scaler.state_dict()

    try:
        assert_same(Prepared().run(), Prepared().plain())
    finally:
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
