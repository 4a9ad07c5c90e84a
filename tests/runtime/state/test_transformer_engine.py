"""FP8 state and FusedAdam, with stand-ins.  The reference is a run without ftrain."""

import os
import re
import sys
from unittest import mock

import pytest
import te_stand_ins as te
import torch
import torch.distributed as dist
from test_training_state import image_of, put_back
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

import ftrain
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.comms.monitoring.fingerprints import StateSample
from ftrain.runtime.extensions.checks import step_trace
from ftrain.runtime.extensions.checks.restart.differences import small_differences
from ftrain.runtime.session import driven
from ftrain.runtime.state.optimizers import overrides
from ftrain.runtime.state.training_state import TrainingState

DTYPES = torch.float32, torch.bfloat16, torch.float16


@pytest.fixture(autouse=True)
def _consent(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, te.GUARD, te)
    monkeypatch.setenv(te.CONSENT, "1")
    monkeypatch.setattr("ftrain.runtime.state.tensors.fp8._warned", set())
    te.calls.clear()


@pytest.fixture
def _group():
    """DTensor's caches would keep the socket of a gloo group open."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class Overriding(torch.nn.Sequential):
    def state_dict(self, *arguments, **named):
        return super().state_dict(*arguments, **named)


class Counting(te.Linear):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.passes = [0]

    def forward(self, x):
        self.passes[0] += self.training
        return super().forward(x) / self.passes[0]

    def get_extra_state(self):
        return [self.passes, super().get_extra_state()]

    def set_extra_state(self, state):
        self.passes = state[0]
        super().set_extra_state(state[1])


class Job:
    def __init__(
        self,
        recipe="delayed",
        dtype=torch.float32,
        layer=te.Linear,
        model=torch.nn.Sequential,
        sharded=False,
    ):
        torch.manual_seed(0)
        self.model = model(layer(64, 64, recipe), layer(64, 64, recipe))
        if sharded:
            fully_shard(self.model)
        self.optimizer = te.FusedAdam(self.model.parameters(), dtype)

    def backward(self, step):
        x = torch.randn(4, 64, generator=torch.Generator().manual_seed(step))
        self.model.train()(x).square().mean().backward()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return [te.local(one).tolist() for one in self.model.parameters()]

    def session(self, steps):
        held = {"model": self.model, "optimizer": self.optimizer}
        return ftrain.Session(**held, total_steps=steps, config=["launch.run_dir=run"])

    def protected(self, steps, first=0):
        with self.session(steps) as session:
            assert session.step == first
            return self.train(step for step, _ in session.steps())

    def state(self, world_size=1):
        held = {"model": self.model}, {"optimizer": self.optimizer}
        return TrainingState(*held, {}, 0, world_size)


@pytest.mark.slow
@pytest.mark.parametrize("layer", [te.Linear, Counting])
def test_missing_consent_is_reported_once_after_the_first_step(monkeypatch, capsys, layer):
    monkeypatch.delenv(te.CONSENT)
    job, said = Job(layer=layer), []
    with job.session(6) as session:
        for step, _ in session.steps():
            said.append(capsys.readouterr().err.count(f"{te.CONSENT}=1"))
            job.train([step])
    assert said == [0, 1, 0, 0, 0, 0]
    assert te.CONSENT not in os.environ
    monkeypatch.setenv(te.CONSENT, "1")
    assert Job(layer=layer).protected(9, first=6) == Job(layer=layer).train(range(9))


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["current", "custom", "delayed"])
def test_other_recipes_and_older_versions_need_no_consent(monkeypatch, capsys, recipe):
    monkeypatch.delenv(te.CONSENT)
    if recipe == "delayed":
        monkeypatch.delitem(sys.modules, te.GUARD)
    Job(recipe).protected(6)
    assert Job(recipe).protected(12, first=6) == Job(recipe).train(range(12))
    assert "fp8" not in capsys.readouterr().err.lower()


@pytest.mark.slow
def test_a_refused_restore_leaves_the_checkpoint(monkeypatch):
    Job().protected(4)
    monkeypatch.delenv(te.CONSENT)
    with pytest.raises(ftrain.StateError, match=f"model/0 was refused.*{te.CONSENT}=1") as raised:
        Job().protected(8)
    assert raised.value.exit_code == 2
    monkeypatch.setenv(te.CONSENT, "1")
    assert Job().protected(8, first=4) == Job().train(range(8))


class UnpicklingError(Exception):
    pass


def test_a_loader_that_refuses_all_tensors_is_reported_like_missing_consent(monkeypatch, capsys):
    """Megatron replaces torch's loader by one that works only with an older torch."""

    def refuse(*_):
        raise UnpicklingError

    monkeypatch.setattr(torch.storage, "_load_from_bytes", lambda data: None)
    job = Job()
    job.train(range(1))
    image = image_of(job.state())
    monkeypatch.setattr(torch.storage, "_load_from_bytes", refuse)
    monkeypatch.setattr(te.Layer, "set_extra_state", refuse)
    job.state().describe()
    assert re.search(r"can't restart.*Use an older torch", capsys.readouterr().err)
    with pytest.raises(ftrain.StateError, match=r"was refused.*Use an older torch"):
        put_back(image, Job().state())
    Job("current").protected(2)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"model": Overriding}, {"layer": Counting}])
def test_a_loop_that_ends_without_an_update_saves_the_scales_of_its_last_one(options):
    job = Job(**options)
    with job.session(10) as session:
        for step, _ in session.steps():
            job.backward(step)
            if step < 9:
                job.optimizer.step()
                job.optimizer.zero_grad()
    if "layer" not in options:
        assert te.calls["pickle"] == len(job.model)
    assert Job(**options).protected(12, first=9) == Job(**options).train(range(12))


@pytest.mark.parametrize("layer", [te.Linear, Counting])
def test_scales_are_saved_after_an_evaluation_without_fp8(layer):
    job, fresh = Job(layer=layer), Job(layer=layer)
    job.train(range(3))
    job.model.eval()(torch.ones(64))
    put_back(image_of(job.state()), fresh.state())
    assert job.model[0].fp8_meta["fp8_checkpoint"] is False
    assert fresh.train(range(3, 6)) == job.train(range(3, 6))


def test_a_rollback_to_the_start_resets_the_scales():
    job = Job()
    image = image_of(state := job.state())
    job.backward(7)
    job.optimizer.zero_grad()
    put_back(image, state)
    assert job.train(range(3)) == Job().train(range(3))


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_rollback_to_the_start_resets_the_optimizer(dtype):
    job = Job(dtype=dtype)
    image = image_of(state := job.state())
    expected = job.train(range(3))
    put_back(image, state)
    assert job.train(range(3)) == expected


def test_the_restart_check_does_not_compare_pickles():
    job = Job()
    job.train(range(2))
    tree = {"random": {}, "state": job.state().describe()[1]}
    samples = [StateSample(2, 0, b"", encode_tree(tree)) for _ in range(3)]
    assert not small_differences(*samples, 0.02, ())


def test_verify_compares_the_scales_and_not_their_pickle():
    job = Job()
    job.train(range(2))
    with job.session(4) as session:

        def digests():
            found = step_trace._state(driven(session).run)
            return {(name, step_trace.digest(value)) for _, name, value in found}

        before = digests()
        job.model[1].fp8_meta["scaling_bwd"].scale += 1
        assert [name for name, _ in digests() - before] == ["model/1.scaling_bwd.scale"]


@pytest.mark.usefixtures("_group")
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("dtype", DTYPES)
def test_fused_adam_is_stored_once_and_never_converted(dtype, sharded):
    job, fresh = (Job("current", dtype, sharded=sharded) for _ in range(2))
    job.train(range(3))
    tensors, small = job.state().describe()
    assert sum(one.tensor.nbytes for one in tensors) == 2 * 64 * 64 * (4 + 2 * dtype.itemsize)
    assert len(encode_tree(small)) < 64 * 64
    put_back(image_of(job.state()), fresh.state())
    assert fresh.train(range(3, 6)) == job.train(range(3, 6))
    assert not te.calls["convert"]


def test_replicas_share_fused_adams_state():
    job = Job()
    job.train(range(1))
    assert not job.state(world_size=2).layout().per_rank


@pytest.mark.usefixtures("_group")
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_checkpoints_with_fused_adams_state_dict_still_restore(dtype, sharded):
    job, fresh = (Job("current", dtype, sharded=sharded) for _ in range(2))
    job.train(range(3))
    with mock.patch.multiple(overrides, is_fused_adam=lambda _: False, _identity=id):
        image = image_of(job.state())
    put_back(image, fresh.state())
    assert fresh.train(range(3, 6)) == job.train(range(3, 6))


@pytest.mark.usefixtures("_group")
def test_a_state_dict_hook_is_called_and_its_new_dtensors_are_not_stored():
    job, fresh = (Job("current", sharded=True) for _ in range(2))
    for one in (job, fresh):
        one.optimizer.register_state_dict_post_hook(lambda _, saved: saved | {"own": 1})
    job.train(range(3))
    tensors, small = job.state().describe()
    assert (len(tensors), small["state_dict"]["optimizer"]["own"]) == (6, 1)
    put_back(image_of(job.state()), fresh.state())
    assert fresh.train(range(3, 6)) == job.train(range(3, 6))


@pytest.mark.usefixtures("_group")
def test_scaled_state_fits_only_its_shards_and_its_type():
    job = Job(dtype=torch.float16, sharded=True)
    job.train(range(1))
    assert "a scale for each shard" in job.state().resize_obstacle()
    with pytest.raises(ftrain.StateError, match="can't be redistributed"):
        put_back(image_of(job.state()), Job(dtype=torch.float16).state())
    with pytest.raises(ftrain.StateError, match="float16 in the saved run"):
        put_back(image_of(job.state()), Job(sharded=True).state())
