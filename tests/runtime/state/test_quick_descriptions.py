"""A quick description saves what a full one would have, or is refused."""

import random
import weakref
from collections import UserDict

import pytest
import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.state.training_state import TrainingState


class Job:
    """Has trained and was fully described, as after a generation's first steps."""

    def __init__(self, layers=40):
        linears = (torch.nn.Linear(4, 4) for _ in range(layers))
        self.model = torch.nn.Sequential(*linears, torch.nn.BatchNorm1d(4), torch.nn.Dropout())
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        objects = {"scheduler": self.scheduler}
        self.training = TrainingState({"model": self.model}, {"optim": self.optimizer}, objects, 0)
        self.run = RunState(self.training, open_data(list(torch.randn(99, 3, 4)), 0, 0), None)
        self.run.user["seen"] = []
        self.training.end_set_up()
        self.train()
        self.run.describe({})
        self.train()

    def forward(self):
        self.run.user["seen"].append(random.random())
        self.model(self.run.data.next()).square().sum().backward()

    def train(self):
        self.forward()
        self.optimizer.step()
        self.scheduler.step()
        self.run.step += 1

    def quick(self):
        assert self.training.layout_seems_current()
        return Boundary.quick(self.run, self.run.step, {}, -1)

    def accepts(self, boundary):
        return not boundary.written() and self.run.confirms(boundary)

    def middle(self):
        return self.model[20].weight


def test_it_equals_a_full_description_after_the_script_has_run_on():
    job = Job()
    job.middle().requires_grad_(False)
    quick = job.quick()
    tensors, small = job.run.describe({})
    job.forward()
    job.scheduler.step()
    assert job.accepts(quick)
    assert quick.tensors is tensors
    assert encode_tree(decode_tree(bytes(quick.small))) == encode_tree(decode_tree(small))
    assert bytes(job.run.describe({})[1]) != small


def test_a_model_that_is_frozen_after_the_boundary_is_saved_as_it_was():
    job = Job()
    quick = job.quick()
    job.model.requires_grad_(False)
    assert decode_tree(decode_tree(bytes(quick.small))["state"]["trainable"]) == {}


def replace_memory(job):
    job.middle().data = job.middle().data + 1


CHANGES = {
    "a write to one parameter": lambda job: torch.nn.init.zeros_(job.middle()),
    "a reset of the optimizer state": lambda job: [
        one["exp_avg"].zero_() for one in job.optimizer.state.values()
    ],
    "new memory for one parameter": replace_memory,
    "a new buffer": lambda job: job.model[20].register_buffer("mask", torch.ones(1)),
    "another dtype": lambda job: job.model.double(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_it_is_refused_after(change):
    job = Job()
    quick = job.quick()
    CHANGES[change](job)
    assert not job.accepts(quick)


@pytest.mark.parametrize(
    "change",
    [
        lambda job: job.model.double(),
        lambda job: job.optimizer.add_param_group({"params": torch.nn.Parameter(torch.ones(1))}),
        lambda job: job.optimizer.state.pop(job.middle()),
    ],
)
def test_a_change_of_all_tensors_or_of_their_number_asks_for_one_full_description(change):
    job = Job()
    change(job)
    assert not job.training.layout_seems_current()
    job.run.describe({})
    assert job.accepts(job.quick())


def test_a_change_that_the_sample_has_missed_ends_quick_descriptions():
    job = Job()
    replace_memory(job)
    assert not job.accepts(job.quick())  # it lists the old memory
    assert not job.training.layout_seems_current()
    job.run.describe({})
    assert not job.training.layout_seems_current()


def test_replaced_tensors_are_freed():
    job = Job()
    job.quick()
    old = weakref.ref(job.middle().untyped_storage())
    replace_memory(job)
    job.run.describe({})
    assert old() is None


def test_optimizer_state_may_be_any_mapping():
    job = Job()
    job.optimizer.state = UserDict(job.optimizer.state)
    job.optimizer.state.pop(job.middle())
    job.run.describe({})
    assert job.accepts(job.quick())
