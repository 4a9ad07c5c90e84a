"""``recovery.rebuild=skip`` finds the output layers of the usual blocks."""

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from ftrain.runtime.extensions.pipeline.skipping import skip


@pytest.mark.parametrize("wrap", [lambda block: block, checkpoint_wrapper])
def test_a_skipped_block_returns_its_input_and_trains_again(wrap):
    block = wrap(torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0, norm_first=True))
    skip(block)
    x = torch.randn(5, 3, 8)
    assert torch.equal(block(x), x)
    optimizer = torch.optim.SGD(block.parameters(), 0.1)
    for _ in range(2):
        block(x).square().sum().backward()
        optimizer.step()
    assert all(parameter.grad.any() for parameter in block.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", "qwen2", "gpt2"])
def test_skipped_layers_of_a_hugging_face_model_change_nothing(kind):
    from causal_models import causal_lm

    model = causal_lm(kind).base_model
    for block in model.h if kind == "gpt2" else model.layers:
        skip(block)
    states = model(torch.tensor([[3, 4, 5]]), output_hidden_states=True).hidden_states
    assert len(states) == 5
    assert all(torch.equal(state, states[0]) for state in states[:-1])  # the last is normalised
