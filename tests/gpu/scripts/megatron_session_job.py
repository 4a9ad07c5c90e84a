"""Megatron-Core's objects in a loop of the script's own.

``cases``: each trains once without ftrain, and once with a Session that is closed and resumed.
``tracker_left_out``: a bare model with a torch optimizer, for ``ftrain launch``.
"""

import json
import os
import sys
from pathlib import Path

import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from megatron_stand_ins import te

import ftrain
from ftrain.runtime.extensions.diagnosis.replicas import replica_digest
from ftrain.runtime.session import driven

STEPS, RANK = 6, int(os.environ["RANK"])
BF16 = {"bf16": True, "params_dtype": torch.bfloat16}
FP16 = {"fp16": True, "params_dtype": torch.float16}
OVERLAP = {"overlap_grad_reduce": True, "overlap_param_gather": True, "bucket_size": 1000}


class Scaled(te.Layer):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, hidden):
        return self.quantize(self.inner(hidden))


def gpt(precision, *, seed=0, graphs=False):
    torch.manual_seed(0)
    tensor_parallel.model_parallel_cuda_manual_seed(
        seed, use_cudagraphable_rng=graphs, force_reset_rng=True
    )
    config = TransformerConfig(num_layers=1, hidden_size=16, num_attention_heads=2, **precision)
    model = GPTModel(config, get_gpt_layer_local_spec(), vocab_size=32, max_sequence_length=4)
    model.decoder.final_layernorm = Scaled(model.decoder.final_layernorm)
    return Float16Module(config, model.cuda()) if precision else model.cuda()


def build(precision=BF16, *, distributed=True, ddp=None, decay=100, **options):
    model, both = gpt(precision, **options), {"use_distributed_optimizer": distributed}
    model = DistributedDataParallel(
        model.config, DistributedDataParallelConfig(**both, **ddp or {}), model
    )
    # The loss scale begins too high, so that updates are dropped before and after the resume.
    scale = {"initial_loss_scale": 2.0**19, "hysteresis": 1, "loss_scale_window": 2}
    config = OptimizerConfig(lr=0.01, min_lr=0, **both, **precision, **scale)
    optimizer = get_megatron_optimizer(config, [model])
    scheduler = OptimizerParamScheduler(
        optimizer, 0, 0.01, 0, 1, decay, "cosine", 0, 0.1, 100, "linear", False
    )
    return {"model": [model], "optimizer": optimizer, "scheduler": scheduler}


def loss_of(model, step):
    generator = torch.Generator().manual_seed(2 * step + RANK)
    tokens = torch.randint(32, (2, 4), generator=generator).cuda()
    positions, mask = torch.arange(4).expand(2, 4).cuda(), torch.ones(1, 1, 4, 4).triu(1).bool()
    return model(tokens, positions, mask.cuda(), labels=tokens.roll(-1, 1)).mean()


def train(steps, model, optimizer, scheduler):
    """The weights at the end, and the learning rate and loss scale."""
    (model,) = model
    for step in steps:
        model.zero_grad_buffer()
        optimizer.zero_grad()
        optimizer.scale_loss(loss_of(model, step)).backward()
        finalize_model_grads([model])
        if optimizer.step()[0]:
            scheduler.step(1)
    if model.ddp_config.overlap_param_gather:
        model.start_param_sync(force_sync=True)
    weights = torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()
    return [weights, optimizer.param_groups[0]["lr"], optimizer.get_loss_scale().item()]


def protected(name, steps, objects, **further):
    config = [f"launch.run_dir={name}"]
    with ftrain.Session(**objects, total_steps=steps, config=config, **further) as session:
        first, found = session.step, train((step for step, _ in session.steps()), **objects)
        compared = replica_digest(driven(session).run.training.models, RANK, 2, steps)
    return {"first": first, "found": found, "digest": compared and compared.digest}


def resumed(name, **options):
    expected = train(range(STEPS), **build(**options))
    protected(name, STEPS // 2, build(**options))
    objects = build(**options)
    tracker = tensor_parallel.get_cuda_rng_tracker()
    return protected(name, STEPS, objects, rng=tracker) | {"expected": expected}


def refusal(objects, name="refused", **changed):
    try:
        protected(name, STEPS, objects | changed)
    except (ftrain.SessionError, ftrain.StateError) as error:
        return f"{type(error).__name__}: {error}"
    return "accepted"


def overflowing():
    """From step 12 on.  The scale falls to its minimum, and stays there."""
    objects = build(FP16, distributed=False)
    (model,), optimizer = objects["model"], objects["optimizer"]
    with ftrain.Session(**objects, total_steps=65, config=["launch.run_dir=overflows"]) as session:
        for step, _ in session.steps():
            for parameter in model.parameters():
                parameter.main_grad.fill_(float("inf") if step >= 12 else 1.0)
            optimizer.step()


def cases():
    overflowing()
    results = {
        "overlapped": resumed("overlapped", ddp=OVERLAP),
        "fp16": resumed("fp16", precision=FP16, distributed=False),
        "fp32": resumed("fp32", precision={}, graphs=True),
        "unequal": resumed("unequal", distributed=False, seed=RANK),
    }
    objects = build(ddp=OVERLAP)
    results["inner"] = refusal(objects, optimizer=objects["optimizer"].optimizer)
    objects["optimizer"].config.optimizer_cpu_offload = True  # to build it takes Transformer Engine
    results["offloaded"] = refusal(objects)
    results["schedule"] = refusal(build(ddp=OVERLAP, decay=10), "overlapped")
    shorter = build(decay=10)  # also without the overlap, which is no part of the layout
    _, rate, _ = protected("overlapped", STEPS, shorter, override_hyperparameters=True)["found"]
    expected = build(decay=10)
    expected["scheduler"].step(STEPS)
    results["rates"] = rate, expected["optimizer"].param_groups[0]["lr"]
    Path(f"cases-{RANK}.json").write_text(json.dumps(results))


def tracker_left_out():
    model = gpt({})
    optimizer = torch.optim.AdamW(model.parameters())
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    for step, _ in session.steps():
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()


os.environ[te.CONSENT] = "1"
sys.modules[te.GUARD] = te
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
parallel_state.initialize_model_parallel()
{"cases": cases, "tracker_left_out": tracker_left_out}[sys.argv[1]]()
torch.distributed.destroy_process_group()
