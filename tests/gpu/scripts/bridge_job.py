"""A GPT for Megatron-Bridge's ``pretrain()`` or ``finetune()``, without ftrain.

The arguments are that name, and changes to the configuration such as ``train.train_iters=4``.
"""

import ast
import sys
from dataclasses import dataclass
from functools import reduce

import bridge_stand_ins  # noqa: F401 - before Bridge
import torch
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.peft.lora import LoRA
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training import train
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.config import DatasetProvider, TokenizerConfig
from megatron.bridge.training.finetune import finetune
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.mixed_precision import bf16_mixed
from megatron.bridge.training.pretrain import pretrain
from megatron_steps import Tokens, dying_at_exit, is_nan, wait_if_asked

LENGTH, VOCABULARY = 8, 32


class Samples(Tokens):
    def __getitem__(self, index):
        mask = torch.ones(1, LENGTH, LENGTH).triu(1).bool()
        return super().__getitem__(index) | {"attention_mask": mask}


@dataclass(kw_only=True)
class Data(DatasetProvider):
    seq_length: int = LENGTH
    skip_getting_attention_mask_from_dataset: bool = False

    def build_datasets(self, context):
        datasets = [Samples(LENGTH, VOCABULARY, seed) for seed in range(3)]
        if self.dataloader_type == "external":
            return [iter(torch.utils.data.DataLoader(one)) for one in datasets]
        return datasets


def step(state, data_iterator, model, return_schedule_plan=False):
    losses, loss_function = forward_step(state, data_iterator, model)
    return losses * torch.nan if is_nan(state.train_state.step) else losses, loss_function


class Steps(Callback):
    """Counts the steps, and reports that and the program's start time at each start."""

    def on_train_start(self, context):
        context.user_state["count"] = 0
        train.print_rank_0(f"started at {context.state.start_time}")

    def on_train_step_start(self, context):
        wait_if_asked(context.state.train_state.step)

    def on_train_step_end(self, context):
        context.user_state["count"] += 1
        train.print_rank_0(f"counted {context.user_state['count']}")


def configuration():
    """Bridge's defaults are bf16, the distributed optimizer and an overlapped gather."""
    config = _pretrain_common()
    config.model = GPTModelProvider(
        num_layers=2,
        hidden_size=16,
        ffn_hidden_size=16,
        num_attention_heads=2,
        seq_length=LENGTH,
        vocab_size=VOCABULARY,
        make_vocab_size_divisible_by=8,
        transformer_impl="local",
        transformer_layer_spec=local_layer_spec,
        gradient_accumulation_fusion=False,
        masked_softmax_fusion=False,
        persist_layer_norm=False,
        cross_entropy_loss_fusion=False,
        apply_rope_fusion=False,
        bias_activation_fusion=False,
        bias_dropout_fusion=False,
    )
    config.mixed_precision = bf16_mixed()
    config.tokenizer = TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=VOCABULARY)
    config.dataset = Data(dataloader_type="single", num_workers=0, persistent_workers=False)
    config.dist.disable_jit_fuser = True
    config.train.train_iters = 8
    config.train.global_batch_size = 2
    config.train.micro_batch_size = 1
    config.validation.eval_iters = 1
    config.validation.eval_interval = 4
    config.scheduler.lr_warmup_iters = 2
    config.optimizer.lr = 1e-2
    config.logger.log_interval = 1
    config.logger.tensorboard_dir = "events"
    config.checkpoint.save = config.checkpoint.load = "own"
    config.checkpoint.save_interval = 4
    config.checkpoint.dist_ckpt_optim_fully_reshardable = True
    return config


def change(config, assignment):
    path, _, text = assignment.partition("=")
    *owners, name = path.split(".")
    owner = reduce(getattr, owners, config)
    assert hasattr(owner, name), path
    named = {"LoRA": LoRA(dim=2), "bfloat16": torch.bfloat16}
    setattr(owner, name, named[text] if text in named else ast.literal_eval(text))


config = configuration()
for assignment in sys.argv[2:]:
    change(config, assignment)
function = {"pretrain": pretrain, "finetune": finetune}[sys.argv[1]]
with dying_at_exit():
    function(config, step, callbacks=[Steps()])
