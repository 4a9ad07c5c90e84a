"""ms-swift: LoRA with DDP, in the output folder that it names after the time."""

from tool import STEPS, Tool

TOOLS = [
    Tool(
        "swift",
        ("ms-swift==4.6.0",),
        "swift sft --model tiny --model_type llama --template default --dataset data/sums.json "
        f"--check_model false --use_hf true --max_steps {STEPS} --logging_steps 1 --save_steps 2 "
        "--save_total_limit 2 --per_device_train_batch_size 2 --gradient_accumulation_steps 2 "
        "--learning_rate 1e-2 --output_dir out",
        variables={"NPROC_PER_NODE": "2"},
        json_logs={"logging.jsonl": ("global_step/max_steps", "loss", "token_acc")},
    )
]
