"""Makes a residual block pass its input through, so that a rebuilt stage starts out skipped."""

from __future__ import annotations

import torch


def output_layers(block: torch.nn.Module) -> list[torch.nn.Module]:
    """The layers that add to the residual stream.

    These are taken to be the block's last layer with a matrix, and the last one in each of its
    parts that has several, such as attention and the MLP.
    """
    layers, found = _layers(block), []
    for part in block.children():
        inner = _layers(part)
        if inner == layers:  # the block is a wrapper, as for activation checkpointing
            return output_layers(part)
        if len(inner) > 1:
            found.append(inner[-1])
    return list(dict.fromkeys(found + layers[-1:]))


@torch.no_grad()
def skip(block: torch.nn.Module) -> None:
    """Zero each output layer's last matrix and bias.  They still get gradients, and train again."""
    for layer in output_layers(block):
        own = list(layer.parameters(recurse=False))
        for parameter in [p for p in own if p.ndim > 1][-1:] + [p for p in own if p.ndim == 1]:
            parameter.zero_()


def _layers(module: torch.nn.Module) -> list[torch.nn.Module]:
    return [m for m in module.modules() if any(p.ndim > 1 for p in m.parameters(recurse=False))]
