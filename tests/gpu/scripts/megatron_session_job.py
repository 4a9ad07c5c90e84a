"""Megatron-Core's objects in a loop of the script's own.

``cases``: each trains once without ftrain, and once with a Session that is closed and resumed.
``tracker_left_out``: a bare model with a torch optimizer, for ``ftrain launch``.
"""

import hashlib
import io
import json
import os
import sys
from contextlib import redirect_stderr
from pathlib import Path
from unittest import mock

import megatron_stand_ins
import te_kernels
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
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.extensions.diagnosis.replicas import start_replica_digest
from ftrain.runtime.integrations.megatron.state import MegatronState
from ftrain.runtime.session import driven

STEPS, RANK = 6, int(os.environ["RANK"])
BF16 = {"bf16": True, "params_dtype": torch.bfloat16}
FP16 = {"fp16": True, "params_dtype": torch.float16}
OVERLAP = {"overlap_grad_reduce": True, "overlap_param_gather": True, "bucket_size": 1000}
AWARE = {"use_precision_aware_optimizer": True}
OFFLOAD = {**AWARE, "optimizer_cpu_offload": True, "optimizer_offload_fraction": 1.0}
HALF = {**OFFLOAD, "optimizer_offload_fraction": 0.5}
MOMENTS = {"exp_avg_dtype": torch.bfloat16, "exp_avg_sq_dtype": torch.bfloat16}
SCALED = {"main_params_dtype": torch.float16, "exp_avg_dtype": torch.uint8}
FP8 = {"fp8_param_gather": True}
REUSE = {"reuse_grad_buf_for_mxfp8_param_ag": True}
SETTINGS = {
    "remainders": {"optimizer": AWARE | MOMENTS, "ddp": OVERLAP},
    "scaled": {"optimizer": AWARE | SCALED},
    "offload": {"optimizer": OFFLOAD},
    "half": {"optimizer": HALF | {"overlap_cpu_optimizer_d2h_h2d": True}, "ddp": OVERLAP},
    "half in fp32": {"optimizer": HALF, "precision": {}},
    "fp8": {"optimizer": {"fp8_recipe": "tensorwise"}, "ddp": FP8 | OVERLAP},
    "mxfp8": {"optimizer": AWARE | MOMENTS | REUSE | {"fp8_recipe": "mxfp8"}, "ddp": FP8 | REUSE},
}


class Scaled(te.Layer):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, hidden):
        return self.quantize(self.inner(hidden))


def gpt(precision, *, seed=0, graphs=False, fp8_recipe=None):
    torch.manual_seed(0)
    tensor_parallel.model_parallel_cuda_manual_seed(
        seed, use_cudagraphable_rng=graphs, force_reset_rng=True
    )
    config = TransformerConfig(num_layers=1, hidden_size=16, num_attention_heads=2, **precision)
    model = GPTModel(config, get_gpt_layer_local_spec(), vocab_size=32, max_sequence_length=4)
    config.fp8_param, config.fp8_recipe = fp8_recipe is not None, fp8_recipe
    model.decoder.final_layernorm = Scaled(model.decoder.final_layernorm)
    return Float16Module(config, model.cuda()) if precision else model.cuda()


def build(precision=BF16, *, distributed=True, ddp=None, decay=100, optimizer=None, **options):
    settings, both = optimizer or {}, {"use_distributed_optimizer": distributed}
    model = gpt(precision, fp8_recipe=settings.get("fp8_recipe"), **options)
    model = DistributedDataParallel(
        model.config, DistributedDataParallelConfig(**both, **ddp or {}), model
    )
    # The loss scale begins too high, so that updates are dropped before and after the resume.
    scale = {"initial_loss_scale": 2.0**19, "hysteresis": 1, "loss_scale_window": 2}
    config = OptimizerConfig(lr=0.01, min_lr=0, **both, **precision, **scale, **settings)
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
    weights = torch.cat([one.detach().float().flatten() for one in model.parameters()]).tolist()
    return [weights, optimizer.param_groups[0]["lr"], optimizer.get_loss_scale().item()]


def protected(name, steps, objects, **further):
    config = [f"launch.run_dir={name}"]
    with ftrain.Session(**objects, total_steps=steps, config=config, **further) as session:
        first, found = session.step, train((step for step, _ in session.steps()), **objects)
        started = start_replica_digest(driven(session).run.training.models, RANK, 2, steps)
        if started is not None:
            started.arrived.synchronize()
        compared = started and started.result()
    return {"first": first, "found": found, "digest": compared and compared.digest}


def resumed(name, **options):
    expected = train(range(STEPS), **build(**options))
    protected(name, STEPS // 2, build(**options))
    objects = build(**options)
    tracker = tensor_parallel.get_cuda_rng_tracker()
    return protected(name, STEPS, objects, rng=tracker) | {"expected": expected}


def digest(optimizer):
    """Of the tensors that the optimizer's kernels update, and of their step counts."""
    inner = optimizer.optimizer
    hasher = hashlib.sha1()
    for one in getattr(inner, "sub_optimizers", [inner]):
        for group in one.param_groups:
            for parameter in group["params"]:
                state = {"step": group.get("step"), **one.state[parameter], "": parameter}
                scales = getattr(one, "_scales", {}).get(parameter, {})
                for key, value in sorted(state.items()):
                    value = torch.as_tensor(value).detach().float()
                    hasher.update(repr((key, value.tolist(), scales.get(key))).encode())
    return hasher.hexdigest()


def training_state(objects):
    model, optimizer = {"model": objects["model"][0]}, {"optimizer": objects["optimizer"]}
    return MegatronState(model, optimizer, {"scheduler": objects["scheduler"]}, RANK, 2)


def copied_state(state):
    """Returns a function that restores it.  A Session writes no checkpoint of step 0."""
    tensors, small = state.describe()
    values = {one.name: one.tensor.clone() for one in tensors}
    encoded, random = encode_tree(small), torch.cuda.get_rng_state()

    def restore(into):
        into.load_small(decode_tree(encoded, into.device))
        for one in into.unfilled():
            one.tensor.copy_(values[one.name])
        into.finish_load()
        into.all_ranks_loaded()
        torch.cuda.set_rng_state(random)

    return restore


def restored_runs(name, options):
    """Restored objects begin with other weights, so all that counts has to be restored."""

    def result(trained, objects):
        return [trained, digest(objects["optimizer"])]

    objects = build(**options)
    results = [result(train(range(2), **objects), objects)]
    protected(name, 1, build(**options))
    objects = build(**options, seed=1)
    results.append(result(protected(name, 2, objects)["found"], objects))
    restore = copied_state(training_state(build(**options)))
    objects = build(**options, seed=1)
    state = training_state(objects)
    for _ in range(2):
        restore(state)
        results.append(result(train(range(2), **objects), objects))
    return results


def other_cast():
    """What a resume prints if the cast gives other values than in the saved run."""
    objects = build(**SETTINGS["fp8"])
    with (
        mock.patch.object(te_kernels, "compute_amax", lambda values, amax: amax.fill_(7)),
        redirect_stderr(io.StringIO()) as printed,
    ):
        protected("fp8", 3, objects)
    return printed.getvalue()


def host_bytes():
    """For each element of the rank's slices, once a Session is made and before any step."""
    objects = build(**SETTINGS["offload"])
    saved = [one.tensor for one in training_state(objects).expected() if one.tensor.is_cpu]
    hybrid = objects["optimizer"].optimizer
    elements = sum(one.numel() for one in hybrid.param_to_inner_param)
    parts = {"saved": saved, "gradients": hybrid.cpu_copy_map_grad.values()}
    return {name: sum(one.nbytes for one in part) / elements for name, part in parts.items()}


def refused_settings():
    frozen = build(**SETTINGS["fp8"])
    frozen["model"][0].module.module.decoder.layers[0].mlp.linear_fc1.weight.requires_grad_(False)
    delayed = build(optimizer=AWARE | {"fp8_recipe": "delayed"}, ddp=FP8)
    return {
        "frozen": refusal(frozen),
        "delayed": refusal(delayed),
        "not offloaded": refusal(build(), "offload"),
        "other slices": refusal(build(**SETTINGS["scaled"], ddp=OVERLAP), "scaled"),
    }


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
    results["schedule"] = refusal(build(ddp=OVERLAP, decay=10), "overlapped")
    shorter = build(decay=10)  # also without the overlap, which is no part of the layout
    _, rate, _ = protected("overlapped", STEPS, shorter, override_hyperparameters=True)["found"]
    expected = build(decay=10)
    expected["scheduler"].step(STEPS)
    results["rates"] = rate, expected["optimizer"].param_groups[0]["lr"]
    results["settings"] = {name: restored_runs(name, one) for name, one in SETTINGS.items()}
    results |= {"other cast": other_cast(), "host bytes": host_bytes(), **refused_settings()}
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
megatron_stand_ins.install()
sys.modules[te.GUARD] = te
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
parallel_state.initialize_model_parallel()
{"cases": cases, "tracker_left_out": tracker_left_out}[sys.argv[1]]()
torch.distributed.destroy_process_group()
