"""Checks of a Session on DeepSpeed engines without the launcher; the arguments name them."""

import contextlib
import io
import itertools
import math
import os
import sys
import warnings
from unittest import mock

import deepspeed
import pytest
import torch
import torch.distributed as dist
from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state
from torch.nn.parallel import DistributedDataParallel
from zero_session_job import Model, connect, make_engine, make_loader, micro_step, outcome, weights

import ftrain
import ftrain.runtime.deepspeed
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError, StateError, UsageError
from ftrain.launch.cli import main
from ftrain.runtime.integrations.deepspeed.support import require_supported

VARIANTS = ("0-bf16", "1-bf16-accum32", "2-fp32-robin", "3-fp32", "3-bf16")


def session_of(run, engine, **options):
    options = {"model": engine, "optimizer": engine.optimizer, "total_steps": 8} | options
    return ftrain.Session(config=[f"launch.run_dir={run}"], **options)


def train(run, engine, **options):
    with session_of(run, engine, data=options.pop("data", None) or make_loader(), **options) as one:
        for _, batch in one.steps():
            micro_step(engine, batch)


def gathered(engine):
    """The weights and the optimizer state, as DeepSpeed's own functions gather them."""
    state = {}
    for name, p in engine.module.named_parameters():
        if p.requires_grad and engine.zero_optimization_stage():
            state[name] = {
                key: safe_get_full_optimizer_state(p, key) for key in ("exp_avg", "exp_avg_sq")
            }
            state[name]["master"] = safe_get_full_fp32_param(p)
    return {"model": weights(engine), "state": state, "steps": engine.global_steps}


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def on_rank_0(*arguments):
    dist.barrier()
    if dist.get_rank() == 0:
        assert main(["checkpoints", *arguments]) == 0
    dist.barrier()


def save():
    for variant in VARIANTS:
        engine = make_engine(variant)
        train(variant, engine)
        if hasattr(engine.optimizer, "_hp_optimizer_states_linked"):
            # DeepSpeed links the state to the parameters when only the first group has any.
            engine.optimizer._hp_optimizer_states_linked = False
            engine.optimizer._lazy_init_hp_params_optimizer_state()
        expected = gathered(engine)
        if dist.get_rank() == 0:
            torch.save(expected, f"{variant}.expected")


def load():
    """On another number of ranks than save()."""
    for variant in VARIANTS:
        engine = make_engine(variant, seed=1)
        engine(torch.arange(4))  # ZeRO-3 keeps small parameters gathered from now on
        with session_of(variant, engine):
            expected = torch.load(f"{variant}.expected", weights_only=True)
            assert_equal(engine.module.hidden.bias, expected["model"]["hidden.bias"])
            assert_equal(gathered(engine), expected)


def export_and_import():
    for variant in VARIANTS:
        expected = torch.load(f"{variant}.expected", weights_only=True)
        on_rank_0("export", "--to", "torch", "--all", variant, f"{variant}.pt")
        found = torch.load(f"{variant}.pt", weights_only=True)
        Model().load_state_dict(found["model"])
        assert_equal(found["model"], expected["model"])
        for name, state in expected["state"].items():
            exported = {"master": found["model"][name], **found["optimizer"]["state"][name]}
            assert exported.pop("step") == 4
            assert_equal(exported, state)
        on_rank_0("import", "--from", "torch", f"{variant}.pt", f"{variant}.new")
        engine = make_engine(variant, seed=1)
        with session_of(f"{variant}.new", engine):
            assert_equal(weights(engine), expected["model"])
            engine.lr_scheduler = None
            for group in engine.optimizer.param_groups:
                group["lr"] = 0.0
        for _ in range(2):  # the update writes the master weights back
            micro_step(engine, torch.arange(4))
        assert_equal(weights(engine) | {"forwards": 0}, expected["model"] | {"forwards": 0})


def stop_and_resume():
    """With the inner optimizer, DeepSpeed's loader, and a frozen ZeRO-3 model besides."""

    def start():
        engine = make_engine("3-bf16")
        zero = {"stage": 3, "reduce_bucket_size": 1000}
        config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": zero}
        teacher = deepspeed.initialize(model=Model(), config=config)[0]
        loader = engine.deepspeed_io(
            torch.arange(40) % 11, pin_memory=False, num_local_io_workers=0
        )
        return engine, {"optimizer": engine.basic_optimizer, "data": loader, "teacher": teacher}

    whole, options = start()
    train("whole", whole, total_steps=12, **options)
    for steps in (4, 12):
        engine, options = start()
        train("parts", engine, total_steps=steps, **options)
    assert outcome(engine) == outcome(whole)


def refusals():
    engine = make_engine("3-bf16")

    def refused(words, kind=SessionError, engine=engine, run="refused", **options):
        with pytest.raises(kind, match=words):
            session_of(run, engine, **options)

    pruning = {"row_pruning": {"shared_parameters": {"enabled": True}}}  # of older versions
    with (
        mock.patch.object(engine._config, "compression_config", pruning, create=True),
        pytest.warns(UserWarning, match="compression_training is not saved"),
    ):
        require_supported(engine, engine.dp_world_size)
    refused("partitioned by ZeRO-3", model=engine.module, optimizer=engine.basic_optimizer)
    refused("no model is its DeepSpeed engine", model=Model())
    refused("optimizer 0 times", optimizer=torch.optim.SGD(Model().parameters()))
    refused("leave out replicas", replicas="sync")
    zero = {"stage": 3, "zero_hpz_partition_size": 2, "reduce_bucket_size": 1000}
    refused("zero_hpz_partition_size", engine=make_engine("3-bf16", zero_optimization=zero))
    refused("used ZeRO stage 2 and this script uses stage 3", StateError, run="2-fp32-robin")


def find_the_rank_without_a_launchers_variables():
    with mock.patch.dict(os.environ, clear=True):
        found = rank_environment()
    assert (found.rank, found.world_size) == (dist.get_rank(), 2)


def export_sharded_transformers_models():
    import peft
    import transformers as hf
    from torch.distributed.fsdp import fully_shard

    sizes = {"vocab_size": 63, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    tokens, lora = torch.arange(8)[None], {"fan_in_fan_out": True, "target_modules": ["c_attn"]}

    def gpt():
        torch.manual_seed(0)
        return hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))

    for layout, adapted in itertools.product(("ddp", "fsdp2", "zero3"), (False, True)):
        run = f"{layout}-{adapted}"
        model = peft.get_peft_model(gpt(), peft.LoraConfig(**lora)) if adapted else gpt()
        if layout != "zero3":
            model = fully_shard(model) if layout == "fsdp2" else DistributedDataParallel(model)
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01)
        if layout == "zero3":
            config = {"train_micro_batch_size_per_gpu": 1}
            config["zero_optimization"] = {"stage": 3, "reduce_bucket_size": 1000}
            model, optimizer, _, _ = deepspeed.initialize(None, model, optimizer, config=config)
        options = {"total_steps": 2, "config": [f"launch.run_dir={run}"]}
        with ftrain.Session(model=model, optimizer=optimizer, **options) as session:
            for _ in session.steps():
                model(input_ids=tokens, labels=tokens).loss.backward()
                (model if layout == "zero3" else optimizer).step()
                optimizer.zero_grad()
        on_rank_0("export", "--to", "huggingface", run, f"{run}.hf")
        if adapted:
            loaded = peft.PeftModel.from_pretrained(gpt(), f"{run}.hf")
        else:
            loaded = hf.AutoModelForCausalLM.from_pretrained(f"{run}.hf")
        model.eval()
        with torch.no_grad():
            assert_equal(loaded.eval()(tokens).logits, model(tokens).logits)
            assert not torch.equal(loaded(tokens).logits, gpt().eval()(tokens).logits)


def warn_of_unsaved_state():
    engine = make_engine("2-fp32")
    with pytest.warns(UserWarning, match="counters, scheduler and loss scale are not saved"):
        session_of("bare", engine, model=engine.module, optimizer=engine.basic_optimizer).close()
    with warnings.catch_warnings(record=True) as caught, session_of("odd", engine) as session:
        for _ in session.steps():
            for _ in range(3):
                micro_step(engine, torch.arange(4))
    assert any("accumulated gradients are not saved" in str(one.message) for one in caught)


def load_weights_from_the_checkpoint_engine():
    ftrain.runtime.deepspeed.use()
    saved, loaded = make_engine("3-bf16"), make_engine("3-bf16", seed=1)
    for _ in range(4):
        micro_step(saved, torch.arange(4))
    saved.save_checkpoint("tags")
    saved.checkpoint_engine.wait()
    older = deepspeed.__version__.startswith(("0.18", "0.19"))
    with pytest.raises(UsageError, match="from torch files") if older else contextlib.nullcontext():
        loaded.load_checkpoint("tags", load_optimizer_states=False)
        assert_equal(weights(loaded), weights(saved))


def report_lasting_overflows():
    """ZeRO-2's scale falls from far too high, which is healthy.  From step 30, all overflow."""
    dynamic = {"enabled": True, "initial_scale_power": 16, "hysteresis": 1}
    cases = {
        "0-fp16": {"fp16": dynamic},
        "0-fp16-fused": {"fp16": dynamic},
        "2-fp16": {"fp16": dynamic | {"initial_scale_power": 42}},
        "3-fp16": {"fp16": {"enabled": True, "loss_scale": 8}},
        "0-fp32": {"torch_autocast": {"enabled": True, "dtype": "float16"}},
        "1-fp32": {"torch_autocast": {"enabled": True, "dtype": "float16"}},
    }
    for variant, options in cases.items():
        engine = make_engine(variant, gradient_accumulation_steps=1, **options)
        if variant == "2-fp16":
            engine.optimizer.loss_scaler.raise_error_at_min_scale = False
        config = [f"launch.run_dir=overflows-{variant}", "checkpoint.every_steps=29"]
        session = ftrain.Session(
            model=engine, optimizer=engine.optimizer, total_steps=85, config=config
        )
        with session, contextlib.redirect_stderr(io.StringIO()) as shown:
            for step, _ in session.steps():
                engine.backward(engine(torch.arange(4)) * (math.inf if step >= 30 else 0.1))
                engine.step()
        if dist.get_rank() == 0:
            assert shown.getvalue().count("learning has") == 1, (variant, shown.getvalue())
            assert "learning has stopped at step 30" in shown.getvalue(), variant
            kept = DurableStore(f"overflows-{variant}/checkpoints").versions()
            assert [one.step for one in kept] == [85, 58, 29]


if __name__ == "__main__":
    connect()
    for name in sys.argv[1:]:
        globals()[name]()
    dist.barrier()
    dist.destroy_process_group()
