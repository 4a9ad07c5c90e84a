"""OLMo-core: the script olmo_train.py, whose Trainer finds its newest checkpoint by itself."""

from dataclasses import replace
from pathlib import Path

from tool import NODES, PLAIN_STEPS, SAVE_STEPS, PlainTool

SCRIPT = f"train.py {PLAIN_STEPS} {SAVE_STEPS}"
ON_CPUS = PlainTool(
    "olmo-core",
    ("ai2-olmo-core==3.0.0", "transformers"),
    f"torchrun --standalone --nproc-per-node {NODES} {SCRIPT}",
    gpus=0,
    torch="2.13.0",  # the newest that it accepts, and too old for the emulator
    files={"train.py": Path(__file__).with_name("olmo_train.py").read_text()},
    prepare="olmo_inputs.py",
    launch=SCRIPT,
    resumed="Loading checkpoint from '.*step[1-9]",
    weights=f"step{PLAIN_STEPS}/model_and_optim/*.distcp",
)

TOOLS = [
    ON_CPUS,
    replace(
        ON_CPUS,
        name="olmo-core-gpu",
        requirements=("ai2-olmo-core==2.6.0", "transformers"),
        gpus=NODES,
        torch=PlainTool.torch,
    ),
]
