"""torchtune: full finetuning with FSDP2. It saves after each epoch, and needs a GPU."""

from tool import NODES, PLAIN_STEPS, SAVE_STEPS, PlainTool, as_yaml

EPOCHS = PLAIN_STEPS // SAVE_STEPS
ROWS = 48  # in data/sums.json
WEIGHTS = "model-00001-of-00001.safetensors"


def component(name, **arguments):
    return {"_component_": name, **arguments}


DATASET = component(
    "torchtune.datasets.text_completion_dataset",
    source="json",
    data_files="data/sums.json",
    column="instruction",
)
CONFIG = as_yaml(
    output_dir="out",
    model=component(
        "torchtune.models.llama2.llama2",
        vocab_size=259,
        num_layers=2,
        num_heads=2,
        num_kv_heads=2,
        embed_dim=16,
        intermediate_dim=32,
        max_seq_len=32,
    ),
    tokenizer=component("torchtune.models.llama2.llama2_tokenizer", path="tiny/tokenizer.model"),
    dataset=[DATASET] * (SAVE_STEPS * NODES // ROWS),
    checkpointer=component(
        "torchtune.training.FullModelHFCheckpointer",
        checkpoint_dir="tiny",
        checkpoint_files=["model.safetensors"],
        output_dir="out",
        model_type="LLAMA2",
    ),
    optimizer=component("torch.optim.AdamW", lr=1e-3),
    loss=component("torch.nn.CrossEntropyLoss"),
    metric_logger=component("torchtune.training.metric_logging.DiskLogger", log_dir="out/logs"),
    resume_from_checkpoint=False,
    seed=0,
    shuffle=True,
    batch_size=1,
    epochs=EPOCHS,
    max_steps_per_epoch=None,
    gradient_accumulation_steps=1,
    device="cuda",
    dtype="fp32",
)

TOOLS = [
    PlainTool(
        "torchtune",
        # torchtune can't import the newest torchao.
        ("torchtune==0.6.1", "torchao==0.10.0", "torchvision", "transformers"),
        f"tune run --nproc-per-node {NODES} full_finetune_distributed --config full.yaml",
        gpus=NODES,
        files={"full.yaml": CONFIG},
        prepare="torchtune_inputs.py",
        launch="--resume-from 'out/epoch_*' --resume-args 'resume_from_checkpoint=True "
        f"checkpointer.checkpoint_files=[epoch_{{step}}/{WEIGHTS}]' "
        "full_finetune_distributed.py --config full.yaml",
        resumed="Loading the recipe state",
        weights=f"epoch_{EPOCHS - 1}/{WEIGHTS}",
    )
]
