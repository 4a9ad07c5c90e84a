"""axolotl: LoRA with DDP, without and with sample packing. It starts `accelerate launch`."""

from tool import STEPS, Tool, as_yaml

_SETTINGS = as_yaml(
    base_model="tiny",
    datasets=[{"path": "data/sums.json", "ds_type": "json", "type": "alpaca"}],
    dataset_num_proc=1,
    seed=42,  # without it, two runs differ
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


def _tool(name, **settings):
    return Tool(
        name,
        ("axolotl==0.21.0",),
        "axolotl train sft.yaml",
        files={"sft.yaml": _SETTINGS + as_yaml(**settings)},
        # It would ask for expandable segments, which the emulator lacks.
        variables={"PYTORCH_ALLOC_CONF": "", "PYTORCH_CUDA_ALLOC_CONF": ""},
        text_logs={"debug.log": r"\{'loss': '?[\d.]+"},
        environment="axolotl",
    )


TOOLS = [
    _tool("axolotl"),
    _tool("axolotl-packing", sample_packing=True, attn_implementation="sdpa"),
]
