"""A Trainer subclass with state of its own, LoRA, dropout, accumulation and bfloat16."""

import peft
import torch
import transformers
from resume_probe import STEPS, WITH_FTRAIN, Probe, state_of
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import ftrain


class Watch(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        probe.in_step(state.global_step)


class Subclass(Trainer):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self.constant, self.average = (torch.nn.LayerNorm(4).to(self.args.device) for _ in "ab")
        self.recent, self.count = None, 0

    def compute_loss(self, model, inputs, **named):
        loss = super().compute_loss(model, inputs, **named)
        if self.count % 5 == 0:
            self.recent = {"ids": inputs["input_ids"][:, : 1 + self.count % 4]}
        self.count += 1
        self.average.bias.data.mul_(0.5).add_(loss.detach())
        scale = self.average.bias.detach().sum() + self.constant.weight.detach().sum()
        return loss * (scale + self.recent["ids"].float().mean()) / 50


transformers.set_seed(0)
sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = peft.get_peft_model(
    GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)),
    peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM"),
)
arguments = TrainingArguments(
    "output",
    max_steps=STEPS,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    bf16=True,
    logging_steps=4,  # the loss is half summed at the kill
    logging_nan_inf_filter=False,  # it would wait for the GPU in every step
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
samples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 8))]
trainer = Subclass(model, arguments, train_dataset=samples, callbacks=[Watch()])
if WITH_FTRAIN:
    ftrain.attach(trainer)
probe = Probe("lora")
trainer.train()
assert torch.distributed.get_backend() == "nccl"
losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
probe.report(state_of(model, trainer.optimizer), losses=losses)
torch.distributed.destroy_process_group()
