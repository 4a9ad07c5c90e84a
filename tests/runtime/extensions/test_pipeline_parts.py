"""How a pipeline is built from a model, and what is refused."""

import math

import pytest
import torch
from pipeline_model import ROWS, Block, Model, pipeline_of
from torch.testing import assert_close

import ftrain
from ftrain.configs.schema import RecoveryConfig
from ftrain.runtime.extensions.pipeline.averaging import average_into, neighbour_weights
from ftrain.runtime.extensions.pipeline.partition import Partition
from ftrain.runtime.extensions.pipeline.stage import StageState
from ftrain.runtime.state.training_state import TrainingState


def test_a_model_on_the_meta_device_is_initialised_and_stays_tied():
    with torch.device("meta"):
        model = Model(tied=True)
    with pytest.raises(ftrain.SessionError, match="init_fn"):
        pipeline_of(model)
    pipeline = pipeline_of(model, init_fn=lambda m: getattr(m, "reset_parameters", tuple)())
    assert pipeline.module.head.weight is pipeline.module.embedding.weight
    assert not torch.equal(model.blocks[0].up.weight, model.blocks[1].up.weight)
    assert_close(pipeline.step(ROWS[:4, :-1], ROWS[:4, 1:]), model(ROWS[:4]).detach())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"blocks": "layers"}, "no module 'layers'"),
        ({"blocks": "head"}, "is a Linear"),
        ({"first": torch.nn.Identity()}, "takes the names of modules"),
        ({"last": ()}, "no stage would hold the parameter head.weight"),
        ({"stages": 2}, "must divide the 1 ranks"),
        ({"schedule": "zero"}, "choose one of"),
        ({"microbatches": 3}, "a batch of 4 can't be split into 3"),
        ({"swap": True}, "at least 4 stages"),
    ],
)
def test_bad_arguments_are_refused(options, message):
    with pytest.raises(ftrain.SessionError, match=message):
        pipeline_of(Model(), **options).step(ROWS[:4, :-1], ROWS[:4, 1:])


@pytest.mark.parametrize(
    ("stages", "third", "message"),
    [
        (2, lambda _: Block(), "at least 3 stages"),
        (3, lambda _: Block(), r"blocks.3.up.weight has no counterpart"),
        (4, lambda _: Block(hidden=5), r"blocks.1.up.weight is \[12, 8\].*blocks.2.up.weight is"),
        (4, lambda _: Block().double(), "float64"),
        (4, lambda _: Block(noisy=True), "blocks.2.noise.0.weight has no counterpart"),
        (4, lambda model: model.blocks[0], "which several stages share"),
    ],
)
def test_checkfree_refuses_stages_that_do_not_correspond(stages, third, message):
    model = Model()
    model.blocks[2] = third(model)
    partition = Partition(model, ["embedding"], "blocks", ["head"], stages, False)
    with pytest.raises(ftrain.SessionError, match=message):
        partition.require_rebuildable(model)


def test_a_module_that_no_stage_calls_is_reported():
    model = Model()
    model.dropout = torch.nn.Dropout()
    with pytest.warns(UserWarning, match="never calls dropout"):
        pipeline_of(model)


def test_checkfree_refuses_state_that_it_would_ruin_or_lose():
    pipeline = pipeline_of(model := Model())
    pipeline.recovery = RecoveryConfig(checkfree=True)
    models = {"model": pipeline, "ema": torch.nn.Linear(2, 2)}
    state = TrainingState(models, {"optimizer": torch.optim.SGD(model.parameters())}, {}, 0, 4)
    with pytest.raises(ftrain.SessionError, match="ema/weight"):
        StageState("model", pipeline).prepare(state, 1, print)
    model.blocks[1].up.bias.requires_grad_(False)
    with pytest.raises(ftrain.SessionError, match=r"blocks\.1\.up\.bias: it is frozen"):
        StageState("model", pipeline).prepare(state, 1, print)


@pytest.mark.parametrize(
    ("norms", "power", "weights"),
    [
        ([3, 4], 2, [0.36, 0.64]),
        ([1, 3], 1, [0.25, 0.75]),
        ([3e200, 4e200], 2, [0.36, 0.64]),
        ([1, 3], 0, [0.5, 0.5]),
        *(([bad, 1], 2, [0.5, 0.5]) for bad in (0, math.inf, math.nan)),
        ([0], 2, [1]),
    ],
)
def test_neighbour_weights(norms, power, weights):
    assert neighbour_weights(norms, power) == pytest.approx(weights)


def test_the_higher_rate_applies_once_and_leaves_the_groups_as_they_were():
    class Subclass(torch.optim.SGD):
        def step(self):
            super().step()

    stage = StageState("model", pipeline_of(model := Model()))
    stage.lr_scales = {"blocks.1": 1.5}
    groups = torch.optim.SGD(model.parameters(), 2).state_dict()  # now both classes run hooks
    optimizer = Subclass(model.parameters(), 2)
    optimizer.register_step_pre_hook(stage.before_optimizer)
    optimizer.register_step_post_hook(stage.after_optimizer)
    for parameter in model.parameters():
        parameter.grad = parameter.detach().zero_() - 1
    optimizer.step()
    for name, parameter in model.named_parameters():
        assert (parameter == (3 if name.startswith("blocks.1.") else 2)).all()
    assert optimizer.state_dict() == groups


def test_bfloat16_is_rounded_once():
    source = torch.linspace(-3, 3, 999).bfloat16()
    average_into(target := torch.empty_like(source), [source, source], [0.3, 0.7])
    assert torch.equal(target, source)
