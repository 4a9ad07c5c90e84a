"""axolotl: LoRA with DDP, started through `accelerate launch` without a config file."""

from tool import STEPS, Tool, as_yaml

_SETTINGS = as_yaml(
    base_model="tiny",
    datasets=[{"path": "data/sums.json", "ds_type": "json", "type": "alpaca"}],
    dataset_num_proc=1,
    output_dir="out",
    sequence_len=256,
    adapter="lora",
    lora_r=4,
    lora_alpha=8,
    lora_dropout=0.05,
    lora_target_linear=True,
    lora_mlp_kernel=False,  # these three are Triton kernels, which the emulator can't run
    lora_qkv_kernel=False,
    lora_o_kernel=False,
    micro_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    optimizer="adamw_torch",
    max_steps=STEPS,
    logging_steps=1,
    save_steps=2,
    save_total_limit=2,
)

TOOLS = [
    Tool(
        "axolotl",
        ("axolotl==0.21.0",),
        "axolotl train sft.yaml",
        files={"sft.yaml": _SETTINGS},
        # It would ask for expandable segments, which the emulator lacks.
        variables={"PYTORCH_ALLOC_CONF": "", "PYTORCH_CUDA_ALLOC_CONF": ""},
        text_logs={"debug.log": r"\{'loss': '?[\d.]+"},
    )
]
