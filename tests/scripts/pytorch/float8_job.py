"""``float8_job.py [plain]``: Accelerate's FP8 with torchao and FSDP2, emulated on CPUs.

With ``plain``, ftrain is not imported.
"""

import dataclasses
import sys

import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin
from accelerate.utils import AORecipeKwargs
from parallel_model import LENGTH, VOCABULARY, Transformer, cross_entropy, report
from torch.utils.data import DataLoader
from torchao.float8.fsdp_utils import WeightWithDynamicFloat8CastTensor

STEPS = 12
BATCH = 4


def fp8_accelerator():
    recipe = AORecipeKwargs()
    recipe.config = dataclasses.replace(recipe.config, emulate=True)
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2,
        auto_wrap_policy="transformer_based_wrap",
        transformer_cls_names_to_wrap=["Block"],
    )
    accelerator = Accelerator(
        cpu=True, mixed_precision="fp8", kwargs_handlers=[recipe], fsdp_plugin=plugin
    )
    # AcceleratorState does this with the plugin on GPUs. On CPUs it ignores the plugin.
    accelerator.state.distributed_type = DistributedType.FSDP
    accelerator.state.fsdp_plugin = plugin
    plugin.set_mixed_precision("fp8")
    return accelerator


def precomputed_scales(model):
    """For each weight in torchao's wrapper, the scale that Accelerate's optimizer hook has set."""
    shards = {name: parameter._local_tensor for name, parameter in model.named_parameters()}
    return {
        name: None if shard._precomputed_scale is None else shard._precomputed_scale.item()
        for name, shard in shards.items()
        if isinstance(shard, WeightWithDynamicFloat8CastTensor)
    }


def train(plain):
    accelerator = fp8_accelerator()
    torch.manual_seed(0)
    model = Transformer()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    rows = torch.randint(VOCABULARY, (STEPS * BATCH * accelerator.num_processes, LENGTH + 1))
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(rows, BATCH))
    torch.manual_seed(accelerator.process_index)  # for dropout
    if plain:
        steps = enumerate(loader)
    else:
        import ftrain

        steps = ftrain.Session(model=model, optimizer=optimizer, data=loader).steps()
    for _, batch in steps:
        accelerator.backward(cross_entropy(model(batch[:, :-1]), batch[:, 1:]))
        optimizer.step()
        optimizer.zero_grad()
    report([model], [optimizer], scales=precomputed_scales(model))


if __name__ == "__main__":
    train(plain=sys.argv[1:] == ["plain"])
    dist.barrier()
    dist.destroy_process_group()
