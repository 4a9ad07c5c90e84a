"""Pretrains a small model on random tokens, with OLMo-core's Trainer. It does not use ftrain.

As in OLMo-core's own example, it has FSDP2, a loader with workers, and asynchronous checkpoints.
"""

import sys

import torch
from olmo_core.data import NumpyDataLoaderConfig, NumpyFSLDatasetConfig, TokenizerConfig
from olmo_core.distributed.parallel import DataParallelType
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig, CosWithWarmup
from olmo_core.train import (
    Duration,
    TrainerConfig,
    prepare_training_environment,
    teardown_training_environment,
)
from olmo_core.train.callbacks import CheckpointerCallback
from olmo_core.train.train_module import TransformerDataParallelConfig, TransformerTrainModuleConfig
from olmo_core.utils import seed_all

SEQUENCE = 16
TOKENIZER = TokenizerConfig(vocab_size=256, eos_token_id=0, pad_token_id=1)


def train(steps, save_interval):
    seed_all(0)
    model = TransformerConfig.olmo2_1M(TOKENIZER.vocab_size, n_layers=1).build(init_device="meta")
    module = TransformerTrainModuleConfig(
        rank_microbatch_size=2 * SEQUENCE,
        max_sequence_length=SEQUENCE,
        optim=AdamWConfig(lr=1e-3),
        dp_config=TransformerDataParallelConfig(name=DataParallelType.fsdp),
        max_grad_norm=1.0,
        scheduler=CosWithWarmup(warmup=10),
    ).build(model)
    dataset = NumpyFSLDatasetConfig(
        paths=["tokens.npy"], sequence_length=SEQUENCE, tokenizer=TOKENIZER, work_dir="work"
    ).build()
    loader = NumpyDataLoaderConfig(global_batch_size=6 * SEQUENCE, seed=0, num_workers=1).build(
        dataset, dp_process_group=module.dp_process_group
    )
    config = TrainerConfig(
        save_folder="out",
        save_overwrite=True,
        max_duration=Duration.steps(steps),
        metrics_collect_interval=5,
        # If checks overlap, OLMo-core may drop one on some ranks only, and gloo then aborts.
        cancel_check_interval=save_interval,
    )
    config.add_callback(
        "checkpointer", CheckpointerCallback(save_interval=save_interval, save_async=True)
    )
    config.build(module, loader).fit()


if __name__ == "__main__":
    prepare_training_environment(
        backend="cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo",
        shared_filesystem=True,
    )
    train(*map(int, sys.argv[1:]))
    teardown_training_environment()
