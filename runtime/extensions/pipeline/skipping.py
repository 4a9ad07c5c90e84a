"""Makes a residual block pass its input through, for ``recovery.rebuild=skip``.

A pre-norm block computes ``x + f(x)``.  With the last layer of ``f`` zeroed it returns ``x``, so a
rebuilt stage at first leaves the other stages' work undisturbed.
"""

from __future__ import annotations

import torch


def output_layers(block: torch.nn.Module) -> list[torch.nn.Module]:
    """Return the layers whose output is added to the residual stream.

    These are taken to be the block's last layer with a matrix, and the last one in each of its
    parts that has several, such as attention and the MLP.
    """
    layers = _matrix_layers(block)
    outputs = []
    for part in block.children():
        inner = _matrix_layers(part)
        if inner == layers:  # the block is a wrapper, as for activation checkpointing
            return output_layers(part)
        if len(inner) > 1:
            outputs.append(inner[-1])
    return list(dict.fromkeys(outputs + layers[-1:]))


@torch.no_grad()
def skip(block: torch.nn.Module) -> None:
    """Zero each output layer's last matrix and bias.  They still get gradients, and train again."""
    for layer in output_layers(block):
        parameters = list(layer.parameters(recurse=False))
        matrices = [p for p in parameters if p.ndim > 1]
        biases = [p for p in parameters if p.ndim == 1]
        for parameter in matrices[-1:] + biases:
            parameter.zero_()


def _matrix_layers(module: torch.nn.Module) -> list[torch.nn.Module]:
    """The submodules that own a weight matrix, in the order in which they were registered."""
    return [m for m in module.modules() if any(p.ndim > 1 for p in m.parameters(recurse=False))]
