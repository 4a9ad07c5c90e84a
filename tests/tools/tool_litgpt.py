"""litgpt: pretraining with FSDP version 1, from a copy that has the manual's port."""

import json

from tool import STEPS, Tool

BLOCK, MICRO_BATCH, GLOBAL_BATCH = 16, 2, 8
SAMPLES = 6 * GLOBAL_BATCH  # so that a run enters a second epoch after its restart
MODEL = {"block_size": BLOCK, "n_layer": 2, "n_embd": 16, "n_head": 2, "padded_vocab_size": 320}
ARGUMENTS = (
    f"pretrain tiny --model_config '{json.dumps(MODEL)}' --devices 2 "
    "--data LitData --data.data_path tokens --data.num_workers 1 "
    f"--train.max_tokens {STEPS * GLOBAL_BATCH * BLOCK} --train.global_batch_size {GLOBAL_BATCH} "
    f"--train.micro_batch_size {MICRO_BATCH} --train.lr_warmup_steps 2 --train.save_interval 2 "
    "--eval.interval 3 --eval.max_iters 2 --logger_name tensorboard --out_dir out"
)

TOOLS = [
    Tool(
        "litgpt",
        ("litgpt==0.5.13", "litdata==0.2.59", "tensorboard", "transformers"),
        f"litgpt {ARGUMENTS}",
        prepare="litgpt_inputs.py",
        # The emulator can't run compiled kernels.
        variables={"TORCHDYNAMO_DISABLE": "1", "LITDATA_DISABLE_VERSION_CHECK": "1"},
        attached=f"--nproc-per-node 2 -m litgpt {ARGUMENTS}",
        weights="lit_model.pth",
    )
]
