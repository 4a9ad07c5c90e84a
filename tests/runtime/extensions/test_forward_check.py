"""The comparison of a pipeline with its model's own forward, on one rank."""

import random

import pytest
import torch
import torch.nn.functional as F
from pipeline_model import ROWS, Model, loss_fn, pipeline_of
from torch.testing import assert_close

import ftrain

BATCH = ROWS[:4, :-1], ROWS[:4, 1:]


def model_with(forward, **options):
    return type("Custom", (Model,), {"forward": forward})(**options)


def hidden(self, x, scale=1, **kwargs):
    x = self.embedding(x) * scale
    for block in self.blocks:
        x = block(x, **kwargs)
    return x


def plain(self, x):
    return self.head(hidden(self, x))


def capped(logits):
    return logits.tanh()


@pytest.mark.parametrize(
    "forward",
    [
        lambda self, x: self.head(hidden(self, x, scale=2)),
        lambda self, x: self.head(hidden(self, x, gain=0.5)),
        lambda self, x: self.head(hidden(self, x) + self.embedding(x)),
        lambda self, x: self.head(self.blocks[0](self.embedding(x))),
        lambda self, x: {"logits": capped(plain(self, x))},
        lambda self, x, targets: loss_fn(self.head(hidden(self, x, scale=2)), targets),
    ],
)
def test_a_difference_is_refused(forward):
    pipeline = pipeline_of(model_with(forward))
    for call in (pipeline.step, pipeline.evaluate):
        with pytest.raises(ftrain.SessionError, match="does not compute what the model's forward"):
            call(*BATCH)
    assert all(parameter.grad is None for parameter in pipeline.parameters())
    assert pipeline_of(model_with(forward), check=False).step(*BATCH).isfinite()


@pytest.mark.parametrize(
    ("forward", "loss", "kwargs"),
    [
        (plain, loss_fn, {"gain": 0.5}),
        (lambda self, x, gain: self.head(hidden(self, x, gain=gain)), loss_fn, {"gain": 0.5}),
        (lambda self, x: (None, plain(self, x).log_softmax(-1)), loss_fn, {}),
        (lambda self, x: capped(plain(self, x)), lambda x, y: loss_fn(capped(x), y), {}),
        (lambda self, x, y: loss_fn(plain(self, x), y), loss_fn, {}),
        (lambda self, x: plain(self, x.to(self.head.weight.device)).bfloat16(), loss_fn, {}),
        (torch.autocast("cpu", torch.bfloat16)(plain), loss_fn, {}),
        (lambda self, x: self.head(F.dropout(hidden(self, x), 0.5, self.training)), loss_fn, {}),
    ],
)
def test_an_equivalent_forward_is_accepted(forward, loss, kwargs, capsys):
    parts = {"first": "embedding", "blocks": "blocks", "last": "head"}
    pipeline = ftrain.Pipeline(model_with(forward, noisy=True), loss_fn=loss, **parts)
    assert pipeline.step(*BATCH, **kwargs).isfinite()
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("forward", "reason"),
    [
        (lambda self, x, mask: plain(self, x), "it raised TypeError"),
        (lambda self, x: F.linear(hidden(self, x), self.embedding.weight), "uses a weight outside"),
        (lambda self, x: plain(self, x[:, -1:]), "no tensor of the shape"),
    ],
)
def test_a_forward_that_cannot_be_compared_is_named_once(forward, reason, capsys):
    pipeline = pipeline_of(model_with(forward))
    pipeline.step(*BATCH)
    pipeline.step(*BATCH)
    assert capsys.readouterr().err.count(reason) == 1


@pytest.mark.parametrize("autocast", [False, True])
def test_the_comparison_leaves_no_trace(autocast, capsys):
    def noise(block, args, output):
        block.samples += 1
        return F.dropout(output, 0.2) + random.random()  # also in evaluation mode

    found = []
    for check in (True, False):
        model = model_with(plain, noisy=True)
        model.blocks[1].register_forward_hook(noise)
        random.seed(0)
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            loss = pipeline_of(model, check=check).step(*BATCH)
        gradients = [parameter.grad for parameter in model.parameters()]
        found.append([loss, gradients, model.state_dict(), torch.rand(1), random.random()])
    assert_close(*found, atol=0, rtol=0)
    assert not capsys.readouterr().err
