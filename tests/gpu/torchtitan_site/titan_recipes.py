"""torchtitan recipes for tiny Qwen3 models. The data and tokenizer are in the folder."""

import gc
import os
import signal
import time
from dataclasses import replace
from importlib import metadata
from pathlib import Path

from grain import ReadOptions
from titan_stand_ins import CausalAttention
from torchtitan.components import data, optim
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.validator import Validator
from torchtitan.config import TrainingConfig
from torchtitan.config.configs import DebugConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common import CosSinRoPE
from torchtitan.models.qwen3 import flavors
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.trainer import Trainer

from ftrain.comms.monitoring.telemetry import Word

STEPS, DIM, VOCABULARY, CONTEXT = 6, 16, 32, 16
OLD = metadata.version("torchtitan").startswith("0.4.")  # 0.5 has moved and renamed settings
GRAPH = "cuda_graph" if OLD else "accelerator_graph"


def _model(parallelism, layers, experts):
    model = flavors.build_model_config("debugmodel_moe", parallelism=parallelism, seq_len=CONTEXT)
    shared = {"n_layers": layers, "dim": DIM, "n_heads": 2, "n_kv_heads": 2, "head_dim": 8}
    shared |= {"attn_backend": "varlen", "enable_sp": parallelism.enable_sequence_parallel}
    shared["rope"] = CosSinRoPE.Config(dim=8, max_context_length=CONTEXT)
    if experts:
        sharded = parallelism.expert_parallel_degree > 1
        blocks = flavors._build_qwen3_moe_layers(
            **shared, moe_hidden_dim=DIM, num_experts=experts, top_k=2, enable_ep=sharded
        )
    else:
        blocks = flavors._build_qwen3_layers(**shared, hidden_dim=DIM)
    for block in blocks:
        sharding = block.attention.inner_attention.sharding_config
        block.attention.inner_attention = CausalAttention.Config(sharding_config=sharding)
        if experts:
            block.feed_forward.load_balance_coeff = 0.01  # an optimizer hook updates a buffer
    if OLD:
        model.local_compile_regions = []
    else:
        model.local_compile.regions = []
    return replace(
        model,
        dim=DIM,
        vocab_size=VOCABULARY,
        layers=blocks,
        norm=replace(model.norm, normalized_shape=DIM),
        tok_embeddings=replace(model.tok_embeddings, num_embeddings=VOCABULARY, embedding_dim=DIM),
        lm_head=replace(model.lm_head, in_features=DIM, out_features=VOCABULARY),
    )


def _loader():
    source = data.IndexedJsonlSource.Config(patterns=("text.jsonl",))
    texts = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    return data.GrainDataLoader.Config(
        dataset=data.ConcatThenSplitPackingConfig(dataset=texts),
        read_options=ReadOptions(num_threads=1, prefetch_buffer_size=2),
    )


def _recipe(layers=1, experts=4, **degrees):
    parallelism = ParallelismConfig(**degrees)
    optimizers = [optim.AdamW.Config(pattern=".", lr=0.01)]
    if parallelism.pipeline_parallel_degree == 1:  # each stage would need a match
        optimizers.insert(0, optim.AdamW.Config(pattern="norm", lr=0.02))
    training = {"num_tokens_per_microbatch_per_dp_rank": CONTEXT, f"disable_{GRAPH}s": True}
    if OLD:
        training |= {"max_context_length": CONTEXT, "mixed_precision_param": "float32"}
    config = Trainer.Config(
        model=_model(parallelism, layers, experts),
        parallelism=parallelism,
        hf_assets_path="tokenizer",
        dataloader=_loader(),
        loss=CrossEntropyLoss.Config(global_vocab_size=VOCABULARY),
        optim=optim.Optim.Config(
            optimizer=optim.OptimizersContainer.Config(optimizers=optimizers),
            lr_scheduler=optim.LRSchedulersContainer.Config(warmup_steps=2, total_steps=STEPS + 2),
            ema=optim.EMA.Config(decays=[0.5], buffer_patterns=["expert_bias"]),
        ),
        training=TrainingConfig(steps=STEPS, **training),
        validator=Validator.Config(freq=3, steps=1, dataloader=_loader()),
        checkpointer=CheckpointManager.Config(interval=3, last_save_model_only=False),
        metrics=MetricsProcessor.Config(log_freq=1, disable_color_printing=True),
        activation_remat=None,
        debug=DebugConfig(seed=1),
    )
    if not OLD:
        config.precision.param_dtype = "float32"
    return config


def fsdp_tp_ep():
    return _recipe(data_parallel_shard_degree=2, tensor_parallel_degree=2, expert_parallel_degree=2)


def pipeline():
    """Two stages on each rank."""
    schedule = {"pipeline_parallel_schedule": "Interleaved1F1B", "num_pp_microbatches": 2}
    config = _recipe(layers=2, pipeline_parallel_degree=2, **schedule)
    config.training.steps += 1
    config.validator.freq = 4  # at the kill, it would make 0.5 write the metrics that it holds back
    if not OLD:
        _require_metrics_before_snapshot()
    return config


def _lifecycles():
    """ftrain's state of the loop; there is none under torchrun."""
    return [one for one in gc.get_objects() if type(one).__name__ == "StepLifecycle"]


def _require_metrics_before_snapshot():
    """Otherwise a kill between the two loses a row, which only some runs would show."""
    flush = MetricsProcessor.flush

    def check_and_flush(self):
        if self._pending is not None and self._pending.step == STEPS:
            for lifecycle in _lifecycles():
                assert lifecycle.generation.page[Word.KEPT_STEP] < STEPS
        flush(self)

    MetricsProcessor.flush = check_and_flush


def cuda_graphs():
    """The forward and backward passes are in one graph, and the update is in another."""
    config = _recipe(experts=0)
    setattr(config.training, f"disable_{GRAPH}s", False)
    setattr(config.optim, f"enable_{GRAPH}", True)
    config.validator = None
    return config


def cuda_graphs_until_stopped():
    """Its second step lasts until the request to stop has reached the rank."""
    name = "log" if OLD else "log_async"
    log = getattr(MetricsProcessor, name)

    def wait_and_log(self, step, *arguments, **named):
        if step == 2:
            (lifecycle,) = _lifecycles()
            Path("waiting").touch()
            while not lifecycle.stopping:
                time.sleep(0.02)
        log(self, step, *arguments, **named)

    setattr(MetricsProcessor, name, wait_and_log)
    return cuda_graphs()


def cuda_graphs_longer():
    config = cuda_graphs()
    config.training.steps += 2
    return config


def offloaded_moments():
    config = _recipe(experts=0)
    config.optim.optimizer.optimizers[-1].moment_cpu_offload_fraction = 0.5
    return config


def until_asked():
    """It leaves its loop after step 4 if a file asks for that, and then dies on its way out."""
    should_continue, close = Trainer.should_continue_training, Trainer.close

    def unless_asked(self):
        if self.engine.state_dict()["step"] == 4 and Path("leave").exists():
            Path("leave").rename("left")
            return False
        return should_continue(self)

    def close_and_die(self):
        close(self)
        if Path("left").exists():
            Path("left").unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    Trainer.should_continue_training, Trainer.close = unless_asked, close_and_die
    config = _recipe(experts=0)
    config.checkpointer.interval = 2
    config.checkpointer.exclude_from_loading = os.environ.get("EXCLUDED", "").split()
    return config
