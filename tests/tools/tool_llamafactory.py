"""LLaMA-Factory: LoRA with DDP, and full fine-tuning with the DeepSpeed version that it pins."""

import json

from tool import STEPS, Tool, as_yaml

_SETTINGS = as_yaml(
    model_name_or_path="tiny",
    stage="sft",
    do_train=True,
    dataset="sums",
    template="default",
    output_dir="out",
    overwrite_output_dir=True,
    report_to="none",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    max_steps=STEPS,
    logging_steps=1,
    save_steps=2,
    save_total_limit=2,
    optim="adamw_torch",
)
_ZERO = {
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "zero_allow_untested_optimizer": True,
    "bf16": {"enabled": "auto"},
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5},
}


def _tool(name, *requirements, **settings):
    return Tool(
        name,
        ("llamafactory==0.9.5", *requirements),
        "llamafactory-cli train sft.yaml",
        files={
            "sft.yaml": _SETTINGS + as_yaml(**settings),
            "zero2.json": json.dumps(_ZERO),
            "data/dataset_info.json": json.dumps({"sums": {"file_name": "sums.json"}}),
        },
        variables={"OPTIM_TORCH": "0"},  # the emulator has no expandable segments
        json_logs={"trainer_log.jsonl": ("current_steps", "loss", "lr")},
    )


TOOLS = [
    _tool("llamafactory", finetuning_type="lora", lora_target="all"),
    _tool(
        "llamafactory-deepspeed",
        "deepspeed==0.18.4",
        finetuning_type="full",
        deepspeed="zero2.json",
        bf16=True,
    ),
]
