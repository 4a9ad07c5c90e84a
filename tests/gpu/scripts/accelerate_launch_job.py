"""A Trainer script that knows nothing of ftrain, and gets its distribution from Accelerate."""

import torch
import transformers

arguments = transformers.TrainingArguments(
    "output",
    max_steps=8,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    logging_steps=1,
    optim="adamw_torch",
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    bf16=True,
)
transformers.set_seed(0)
sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 2, "n_head": 2}
model = transformers.GPT2LMHeadModel(
    transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, use_cache=False)
)
samples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (24, 8))]
trainer = transformers.Trainer(model, arguments, train_dataset=samples)
trainer.train()
state = trainer.accelerator.state
weights = trainer.accelerator.get_state_dict(trainer.model_wrapped)
if arguments.process_index == 0:
    version = getattr(getattr(state, "fsdp_plugin", None), "fsdp_version", None)
    setup = [state.distributed_type.name, version, arguments.world_size]
    torch.save({"setup": setup, "weights": dict(weights)}, "result.pt")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
