"""Runs a Hugging Face causal language model as a pipeline.

Every stage runs the model's own ``forward``, with stand-ins for the other stages' modules.  Masks,
positions and whatever else lies between the modules are therefore the model's own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from ftrain.comms.errors import SessionError
from ftrain.runtime.extensions.pipeline.outline import Outline
from ftrain.runtime.extensions.pipeline.partition import Partition

_IGNORED = -100  # a label that has no loss


def parts_of(model: Any) -> tuple[list[str], str, list[str]]:
    """Return the paths of a causal language model's ``first``, ``blocks`` and ``last``.

    The blocks are the ``ModuleList`` with the most parameters.  The other modules with state are
    assumed to run in the order of their registration.  Raises SessionError for any other model.
    """
    config = getattr(model, "config", None)
    lists = {n: m for n, m in model.named_modules() if isinstance(m, nn.ModuleList)}
    head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    if head is None or not lists or getattr(config, "is_encoder_decoder", True):
        raise SessionError(
            f"{type(model).__name__} is not a Hugging Face causal language model: pass "
            "Pipeline(first=..., blocks=..., last=..., loss_fn=...)"
        )
    if getattr(config, "output_router_logits", False):
        raise SessionError(
            "a Pipeline can't compute the routers' auxiliary loss, which needs all layers: set "
            "config.output_router_logits = False"
        )
    blocks = max(lists, key=lambda name: sum(p.numel() for p in lists[name].parameters()))
    units = list(_units(model, "", blocks))
    return units[: units.index(blocks)], blocks, units[units.index(blocks) + 1 :]


def _units(module: nn.Module, prefix: str, blocks: str) -> Iterator[str]:
    """Yield the paths of ``blocks`` and of the modules with state that lie beside its ancestors."""
    for name, child in module.named_children():
        if blocks.startswith(f"{prefix}{name}."):
            yield from _units(child, f"{prefix}{name}.", blocks)
        elif prefix + name == blocks or child.state_dict():
            yield prefix + name


def initializer(model: Any) -> Callable[[nn.Module], None]:
    """Return the model's own function that initialises one of its modules."""
    initialize: Callable[[nn.Module], None] = model._init_weights
    return initialize


def count_labels(labels: Tensor) -> Tensor:
    """Count the labels that have a loss.  The model shifts them, so a row's first has none."""
    return (labels[:, 1:] != _IGNORED).sum()


def summed_loss(model: Any, logits: Tensor, labels: Tensor, count: Tensor) -> Tensor:
    """The model's loss, summed over these tokens and divided by ``count``."""
    loss: Tensor = model.loss_function(
        logits, labels, vocab_size=logits.shape[-1], num_items_in_batch=count.clamp(min=1)
    )
    return loss


def require_unshifted(inputs: Tensor, labels: Tensor) -> None:
    """Raise SessionError for labels that the model would shift a second time."""
    if labels.dim() != 2 or labels.shape != inputs.shape:
        raise SessionError(
            f"the labels are {list(labels.shape)} and the input_ids {list(inputs.shape)}: both "
            "must be [batch, tokens]"
        )
    ignored = labels == _IGNORED
    shifted = ((labels[:, :-1] == inputs[:, 1:]) | ignored[:, :-1]).all()
    if shifted and not ((labels == inputs) | ignored)[:, :-1].all():
        raise SessionError(
            "the labels are the next tokens, and a Hugging Face model shifts them itself: call "
            "pipeline.step(input_ids, input_ids), or pass Pipeline(loss_fn=...)"
        )


class _Done(Exception):
    """Leaves ``forward`` after a stage's last block."""


class CausalLMStage:
    """What a rank computes at one position of the pipeline.

    It runs the model's ``forward`` from the top.  Earlier stages' modules return placeholders, this
    stage's first block gets the received hidden states, and ``forward`` is left after its last.

    Args:
        blocks: the paths of this stage's blocks.
        modules: the modules that the rank runs at this position, by path.
        first, last: whether the position is the pipeline's first or last.
    """

    def __init__(
        self,
        outline: Outline,
        partition: Partition,
        blocks: Sequence[str],
        modules: Mapping[str, nn.Module],
        *,
        first: bool,
        last: bool,
    ) -> None:
        self._outline = outline
        self._blocks = blocks
        self._modules = modules
        self._first = first
        self._last = last
        self._all_blocks = [path for stage in partition.blocks for path in stage]
        # The output width of each embedding, for its placeholder on later stages.
        self._widths = {
            unit: module.embedding_dim
            for unit in partition.first
            for module in outline.model.get_submodule(unit).modules()
            if isinstance(module, nn.Embedding)
        }

    def __call__(self, x: Tensor, /, **kwargs: Any) -> Any:
        """Return the logits at the last position, and the hidden states at the others.

        ``x`` is the previous stage's output, or the token ids at the first position.
        """
        hidden: Any = x  # the hidden states, which other stages' blocks pass on unchanged

        def handle(path: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            nonlocal hidden
            # The first stage takes the hidden states from ``forward``, after the embeddings.
            if self._first and path == self._all_blocks[0]:
                hidden = args[0] if args else options["hidden_states"]
            # Another stage's module needs only an output of the right shape.
            if path not in self._modules:
                if path in self._widths:
                    return x.new_zeros(*args[0].shape, self._widths[path])
                return hidden if path in self._all_blocks else args[0]

            if path == self._blocks[0] and args:
                args = hidden, *args[1:]
            elif path == self._blocks[0]:
                options["hidden_states"] = hidden
            output = self._modules[path](*args, **options)
            if path == self._blocks[-1]:
                hidden = output
                if not self._last:
                    raise _Done
            return output

        self._outline.train(self._modules[self._blocks[0]].training)
        try:
            return self._outline.run(handle, **kwargs | {"use_cache": False})[0]
        except _Done:
            return hidden if isinstance(hidden, Tensor) else hidden[0]
