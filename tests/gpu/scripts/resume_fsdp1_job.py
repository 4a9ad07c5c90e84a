"""A small Llama under FSDP version 1, with Trainer or in an Accelerate loop.

A case's name lists its settings. They reach Accelerate as they do from ``accelerate launch``.
"""

import os
from unittest import mock

import accelerate
import peft
import torch
import transformers
from resume_probe import OPTIONS, STEPS, WITH_FTRAIN, Probe, shards_of
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.data import DataLoader

import ftrain

STRATEGIES = {"zero2": "SHARD_GRAD_OP", "unsharded": "NO_SHARD"}


def environment(words):
    strategy = next((STRATEGIES[word] for word in words if word in STRATEGIES), "FULL_SHARD")
    return {
        "ACCELERATE_USE_FSDP": "true",
        "ACCELERATE_MIXED_PRECISION": next((w for w in words if w in ("bf16", "fp16")), "no"),
        "FSDP_VERSION": "1",
        "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
        "FSDP_SHARDING_STRATEGY": strategy,
        "FSDP_RESHARD_AFTER_FORWARD": strategy,
        "FSDP_USE_ORIG_PARAMS": str("flat" not in words),
        "FSDP_OFFLOAD_PARAMS": str("offload" in words),
        "FSDP_ACTIVATION_CHECKPOINTING": str("recompute" in words),
        "FSDP_STATE_DICT_TYPE": "FULL_STATE_DICT",
    }


def model_of(words):
    sizes = {"hidden_size": 16, "intermediate_size": 22, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(
        vocab_size=63,
        num_attention_heads=2,
        attention_dropout=0.1,
        tie_word_embeddings=True,
        use_cache=False,
        **sizes,
    )
    model = transformers.LlamaForCausalLM(config)
    if "upcast" in words:  # Accelerate converts it back, behind the parameters
        model = model.bfloat16()
    if "lora" in words:
        adapter = peft.LoraConfig(r=2, lora_dropout=0.1, target_modules=["q_proj", "v_proj"])
        model = peft.get_peft_model(model, adapter)
    return model


def with_trainer(words, model, samples, probe):
    class Watch(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            probe.in_step(state.global_step)

    arguments = transformers.TrainingArguments(
        "-".join(words),
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        bf16="bf16" in words,
        fp16="fp16" in words,
        logging_steps=4,
        eval_strategy="steps",
        eval_steps=5,
        save_steps=7,
        save_total_limit=2,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model, arguments, train_dataset=samples, eval_dataset=samples[:4], callbacks=[Watch()]
    )
    if WITH_FTRAIN:
        ftrain.attach(trainer)
    trainer.train()
    log = trainer.state.log_history
    losses = [entry[key] for entry in log for key in ("loss", "eval_loss") if key in entry]
    return trainer.model_wrapped, trainer.optimizer, {"losses": losses}


def with_accelerate(words, model, samples, probe):
    accelerator = accelerate.Accelerator()
    model = accelerator.prepare(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    optimizer, loader = accelerator.prepare(optimizer, DataLoader(samples, 1))
    with torch.no_grad():  # the root keeps these weights gathered, also during a restore
        model(samples[0]["input_ids"][None])
    steps = zip(range(STEPS), loader, strict=False)
    if WITH_FTRAIN:
        session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=STEPS)
        steps = session.steps()
    for step, batch in steps:
        accelerator.backward(model(**batch).loss)
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        probe.in_step(step)
        optimizer.step()
        optimizer.zero_grad()
    return model, optimizer, {}


for case in OPTIONS["cases"]:
    words = case.split("_")
    with mock.patch.dict(os.environ, environment(words)):
        accelerate.state.AcceleratorState._reset_state(True)
        accelerate.state.GradientState._reset_state()
        transformers.set_seed(0)
        samples = [{"input_ids": row, "labels": row} for row in torch.randint(63, (48, 8))]
        train = with_trainer if words[0] == "trainer" else with_accelerate
        probe = Probe(case)
        model, optimizer, values = train(words, model_of(words), samples, probe)
    assert isinstance(model, FullyShardedDataParallel)
    assert model._use_orig_params == ("flat" not in words)
    probe.report(shards_of(model, optimizer), **values)
torch.distributed.destroy_process_group()
