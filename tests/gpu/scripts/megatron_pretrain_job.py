"""A GPT for ``megatron.training.pretrain()``, with Megatron's arguments and without ftrain."""

import time
from functools import partial
from pathlib import Path

import megatron_stand_ins
import torch
from megatron.core import mpu, tensor_parallel
from megatron.core.enums import ModelType
from megatron.training import (
    get_run_config,
    get_train_state,
    pretrain,
    print_rank_0,
    set_startup_timestamps,
    training,
)
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from megatron.training.callbacks import Callback
from megatron.training.global_vars import set_run_config
from megatron.training.losses import build_loss_func
from megatron_steps import Tokens, dying_at_exit, is_nan, wait_if_asked


def datasets(samples, vp_stage=None):
    return [Tokens(args.seq_length, args.vocab_size, seed) for seed in range(3)]


def forward_step(batches, model):
    batch = {key: value.cuda() for key, value in next(batches).items()}
    mask = torch.ones(1, 1, args.seq_length, args.seq_length, device="cuda").triu(1).bool()
    losses = model(batch["tokens"], batch["position_ids"], mask, labels=batch["labels"])
    if is_nan(get_train_state().iteration):
        batch["loss_mask"] *= torch.nan
    return losses, partial(build_loss_func(get_run_config()), batch["loss_mask"])


class Waiting(Callback):
    def on_train_step_start(self, context):
        wait_if_asked(context.train_state.iteration)


class StageGenerators(Callback):
    """Leaves rank N's RNG state in ``written-N.pt``, and takes stage N's from ``given-N.pt``.
    Megatron's own resume drops it when the number of ranks changes."""

    def on_train_start(self, context):
        if (path := Path(f"given-{mpu.get_pipeline_model_parallel_rank()}.pt")).exists():
            default, tracked = torch.load(path, weights_only=True)
            torch.cuda.set_rng_state(default)
            tensor_parallel.get_cuda_rng_tracker().set_states(tracked)

    def on_train_end(self, context):
        states = torch.cuda.get_rng_state(), tensor_parallel.get_cuda_rng_tracker().get_states()
        torch.save(states, f"written-{args.rank}.pt")


class Shrinking(Callback):
    """Changes the weights of an interleaved pipeline, which no test resumes without ftrain."""

    def on_train_start(self, context):
        if args.num_layers_per_virtual_pipeline_stage:
            for chunk in context.model:
                for parameter in chunk.parameters():
                    parameter.data.mul_(0.5)
            context.optimizer.reload_model_params()


class Counting(Callback):
    """Counts the steps twice, and reports that and the program's start time at each start."""

    def __init__(self):
        self.count = 0

    def on_train_start(self, context):
        context.user_state["count"] = 0
        print_rank_0(f"started at {training._TRAIN_START_TIME}")

    def on_train_step_end(self, context):
        self.count += 1
        context.user_state["count"] += 1
        print_rank_0(f"counted {self.count} and {context.user_state['count']}")


set_startup_timestamps(program_start=time.time())
megatron_stand_ins.install()
datasets.is_distributed = True
args = parse_and_validate_args()
config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
set_run_config(config)
with dying_at_exit():
    pretrain(
        config,
        datasets,
        ModelType.encoder_or_decoder,
        forward_step,
        callbacks=[Waiting(), StageGenerators(), Shrinking(), Counting()],
    )
