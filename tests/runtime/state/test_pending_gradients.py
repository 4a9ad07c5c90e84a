"""A run that is resumed with pending gradients ends with the weights of plain PyTorch."""

import math

import pytest
import torch
import torch.distributed as dist
from threaded_ranks import export, load, on_ranks, save, state_of
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ftrain
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.tensors import Changes
from ftrain.comms.protocol.messages import Skip
from ftrain.runtime import session as session_module
from ftrain.runtime.state import training_state
from ftrain.runtime.step.restore import restorer

STEPS = 9


@pytest.fixture(autouse=True)
def own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(session_module, "_directories", set())


@pytest.fixture(params=["small", "large"])
def size(request, monkeypatch):
    """Small gradients are in the non-sharded state, and large ones are tensors of the snapshot."""
    if request.param == "large":
        monkeypatch.setattr(training_state, "INLINE_BYTES_MAX", 0)
    return request.param


class Job:
    def __init__(self, wrap=lambda module: module):
        self.model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 2))
        with torch.no_grad():
            for one in self.model.parameters():
                one.copy_(torch.arange(one.numel()).view_as(one).sin() / 8)
        for layer in self.model:
            wrap(layer)
        self.slow, self.fast = (torch.optim.Adam(one.parameters(), 0.01) for one in self.model)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=100)

    def loss(self, seed):
        return self.model(torch.arange(64.0).view(2, 32).mul(seed + 1).cos()).square().mean()

    def session(self, total, **more):
        optimizers = [self.slow, self.fast]
        return ftrain.Session(
            model=self.model, optimizer=optimizers, scaler=self.scaler, total_steps=total, **more
        )

    def equals(self, other):
        pairs = zip(self.model.parameters(), other.model.parameters(), strict=True)
        return all(torch.equal(*pair) for pair in pairs)


def update(optimizer, **how):
    optimizer.step()
    optimizer.zero_grad(**how)


def every_fourth(job, step, **how):
    job.loss(step).backward()
    update(job.fast, **how)
    if step % 4 == 3:
        update(job.slow, **how)


def zeroed_in_place(job, step):
    every_fourth(job, step, set_to_none=False)


def before_the_backward_pass(job, step):
    if step % 4 == 0:
        update(job.slow)
    job.loss(step).backward()
    update(job.fast)


def all_before_the_backward_pass(job, step):
    update(job.slow)
    update(job.fast)
    job.loss(step).backward()


def with_an_overflow(job, step):
    job.scaler.scale(job.loss(step)).backward()
    if step == 1:
        job.model[0].weight.grad[0, 0] = math.inf
    for optimizer in (job.fast, job.slow) if step % 4 == 3 else (job.fast,):
        job.scaler.step(optimizer)
        optimizer.zero_grad()
    job.scaler.update()


@pytest.mark.slow
@pytest.mark.parametrize(
    "train",
    [
        every_fourth,
        zeroed_in_place,
        before_the_backward_pass,
        all_before_the_backward_pass,
        with_an_overflow,
    ],
)
def test_a_resumed_run_equals_plain_pytorch(train, size):
    plain = Job()
    for step in range(STEPS):
        train(plain, step)
    for total in (1, 2, 4, 5, 6, STEPS):
        job = Job()
        with job.session(total) as session:
            for step, _ in session.steps():
                train(job, step)
    assert job.equals(plain)


def test_the_start_of_an_epoch_does_not_drop_them_again(size):
    plain = Job()
    for step in range(4):
        every_fourth(plain, step)
    for total in (2, 4):
        job = Job()
        with job.session(total, data=range(4)) as session:
            for _ in session.epochs(1):
                job.slow.zero_grad(set_to_none=size == "small")
                for step, _ in session.steps():
                    every_fourth(job, step)
    assert job.equals(plain)


def test_sparse_gradients():
    def run(totals):
        for total in totals:
            torch.manual_seed(0)
            model = nn.Sequential(nn.Embedding(5, 3, sparse=True), nn.Linear(3, 1))
            slow, fast = (torch.optim.SGD(one.parameters(), 0.1) for one in model)
            session = total and ftrain.Session(
                model=model, optimizer=[slow, fast], total_steps=total
            )
            for step, _ in session.steps() if session else enumerate(range(4)):
                model(torch.tensor([step, 4])).square().sum().backward()
                update(fast)
                if step == 3:
                    update(slow)
            if session:
                session.close()
        return model[0].weight

    assert torch.equal(run([2, 4]), run([None]))


def stale_until_the_next_step(job, step):
    job.model.zero_grad()
    job.loss(step).backward()
    job.slow.step()
    job.fast.step()


def gan(job, step, every=1):
    """The generator's loss writes to the gradients that the discriminator has used."""
    job.fast.zero_grad()
    job.loss(step).backward(inputs=list(job.model[1].parameters()))
    job.fast.step()
    if step % every == 0:
        job.slow.zero_grad()
        job.loss(step).backward()
        job.slow.step()


def scaled_with_overflows(job, step):
    job.model.zero_grad()
    job.scaler.scale(job.loss(step)).backward()
    job.model[0].weight.grad[0, 0] = math.inf
    job.scaler.step(job.slow)
    job.scaler.step(job.fast)
    job.scaler.update()


def saved_gradients(train):
    job, found = Job(), []
    with job.session(5) as session:
        while session.begin_step():
            train(job, session.step)
            session.end_step()
            tensors, small = session._run.training.describe()
            found.append(([t for t in tensors if t.name.startswith("gradient:")], small))
    return found


@pytest.mark.parametrize("train", [stale_until_the_next_step, gan, scaled_with_overflows])
def test_nothing_is_saved_if_all_optimizers_step(train):
    assert not any(tensors or "gradients" in small for tensors, small in saved_gradients(train))


def test_used_gradients_of_an_optimizer_that_waits_are_not_saved():
    found = saved_gradients(lambda job, step: gan(job, step, every=3))
    assert not any(small.get("gradients", {}).get("tensors") for _, small in found)


@pytest.mark.parametrize("size", ["large"], indirect=True)
def test_they_are_copied_at_the_boundary_and_may_have_overflowed(size):
    found = [tensors for tensors, _ in saved_gradients(with_an_overflow)]
    assert [len(tensors) for tensors in found] == [1, 1, 1, 0, 1]
    (gradient,) = found[2]
    assert gradient.changes is Changes.ANYTIME
    assert gradient.tensor.isinf().any()
    assert FiniteCheck([]).first_bad([gradient]) is None


# ---- several ranks


def waiting_state(job):
    """The state after a step of the fast optimizer alone."""
    state = state_of(job.model, [job.slow, job.fast])
    state.gradients.follow([job.slow, job.fast])
    state.gradients.update = state.gradients.last_steps[job.fast] = 1
    return state


def sharded(layer):
    fully_shard(layer, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2, 3])
@pytest.mark.parametrize("kind", ["rank-local", "equal", "FSDP2"])
def test_other_ranks_get_what_an_all_reduce_would_give(tmp_path, size, kind, ranks):
    def gradient_of(seed):
        job = Job()
        job.loss(seed).backward()
        return job.model[0].weight.grad

    def new_job():
        return Job(sharded) if kind == "FSDP2" else Job()

    def saving():
        job = new_job()
        job.loss(0 if kind == "equal" else dist.get_rank()).backward()
        save(waiting_state(job), tmp_path / "run", step=2, world=[dist.get_rank(), 2])

    def loading():
        job = new_job()
        load(waiting_state(job), tmp_path / "run")
        assert job.model[1].weight.grad is None
        gradient = job.model[0].weight.grad
        return gradient.full_tensor() if kind == "FSDP2" else gradient

    on_ranks(2, saving)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restorer, "may_regroup", lambda *_: False)  # no generators were saved
        found = on_ranks(ranks, loading)
    own = [gradient_of(0), gradient_of(1)]
    for rank, gradient in enumerate(found):
        if kind == "equal":
            assert torch.equal(gradient, own[0])
        elif kind == "rank-local" and ranks == 2:
            assert torch.equal(gradient, own[rank])
        else:
            torch.testing.assert_close(gradient, (own[0] + own[1]) / 2)
    if ranks == 2 and kind == "FSDP2":
        assert export(tmp_path / "run").keys() == Job().model.state_dict().keys()


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "dtype"), [(2, None), (2, torch.bfloat16), (1, None)])
def test_what_fsdp2_has_not_reduced_yet(tmp_path, size, ranks, dtype):
    def new_job():
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        policy = MixedPrecisionPolicy(dtype, torch.float32)
        job = Job(lambda layer: fully_shard(layer, mesh=mesh, mp_policy=policy))
        return job, job.model[0]

    def finish(job, layer):
        layer.set_requires_gradient_sync(True)
        job.loss(7).backward()
        return layer.weight.grad.full_tensor()

    def saving():
        job, layer = new_job()
        layer.set_requires_gradient_sync(False)
        job.loss(dist.get_rank()).backward()
        save(waiting_state(job), tmp_path / "run", step=2, world=[dist.get_rank(), 2])
        return finish(job, layer)

    def loading():
        job, layer = new_job()
        load(waiting_state(job), tmp_path / "run")
        gradient = finish(job, layer)
        assert len(layer._forward_pre_hooks) == len(job.model[1]._forward_pre_hooks)
        return gradient

    expected = on_ranks(2, saving)[0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restorer, "may_regroup", lambda *_: False)  # no generators were saved
        found = on_ranks(ranks, loading)[0]
    torch.testing.assert_close(found, expected, **({"rtol": 0, "atol": 0} if ranks == 2 else {}))


def test_a_skipped_step_leaves_them_as_they_are(size):
    plain, job = Job(), Job()
    for step in (0, 2, 3):
        every_fourth(plain, step)
    with job.session(4) as session:
        session._lifecycle.skips.begin([Skip(1, 1, runs_body=True)], 0, 1)
        for step, _ in session.steps():
            every_fourth(job, step)
    assert job.equals(plain)
