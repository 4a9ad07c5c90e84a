"""Trains Transformers and PEFT models, exports them, and loads the exports with those libraries."""

import contextlib
import io
import os
import sys

os.environ["HF_HUB_OFFLINE"] = "1"

import peft
import torch
import transformers as hf
from safetensors.torch import load_model
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import ftrain
from ftrain.launch.cli import main

TOKENS = torch.arange(16).view(2, 8)


def gpt(**options):
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, **options))


def lora(**options):
    return peft.LoraConfig(
        r=2, task_type="CAUSAL_LM", fan_in_fan_out=True, target_modules=["c_attn"], **options
    )


def train(run, model, registered=None):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01)
    with ftrain.Session(
        model=registered or model,
        optimizer=optimizer,
        total_steps=3,
        config=[f"launch.run_dir={run}"],
    ) as session:
        for _ in session.steps():
            model.train()(input_ids=TOKENS, labels=TOKENS).loss.backward()
            optimizer.step()
            optimizer.zero_grad()


def export(run, kind, *options, code=0):
    """The folder, or what was printed if the export is refused."""
    with contextlib.redirect_stderr(io.StringIO()) as said:
        found = main(["checkpoints", "export", "--to", kind, *options, run, f"{run}.{kind}"])
    assert found == code, said.getvalue()
    return said.getvalue() if code else f"{run}.{kind}"


def assert_same(loaded, trained):
    assert torch.equal(loaded.eval()(TOKENS).logits, trained.eval()(TOKENS).logits)


def tied_weights():
    model = gpt()
    model.generation_config.max_new_tokens = 7
    train("full", model)
    for folder in export("full", "safetensors"), export("full", "huggingface", "--shard-size=5kB"):
        loaded = hf.AutoModelForCausalLM.from_pretrained(folder)
        assert_same(loaded, model)
        assert loaded.lm_head.weight is loaded.transformer.wte.weight
        assert loaded.generation_config.max_new_tokens == 7
    loaded = gpt()
    loaded.load_state_dict(torch.load(export("full", "torch"), weights_only=True))
    assert_same(loaded, model)
    load_model(loaded := gpt(), "full.safetensors/model.safetensors")
    assert_same(loaded, model)


def inside_another_module_and_tied_by_the_script():
    model = gpt(tie_word_embeddings=False).bfloat16()
    model.lm_head.weight = model.transformer.wte.weight
    model.transformer.h[0] = checkpoint_wrapper(model.transformer.h[0])
    train("inner", model, torch.nn.ModuleDict({"net": model, "other": torch.nn.Linear(2, 2)}))
    with contextlib.redirect_stdout(io.StringIO()) as said:
        folder = export("inner", "huggingface")
    assert "only the module net is exported, without other.weight, other.bias:" in said.getvalue()
    assert_same(hf.AutoModelForCausalLM.from_pretrained(folder), model)
    assert os.listdir(export("inner", "safetensors")) == ["model.safetensors"]


def adapters():
    gpt().save_pretrained("base")
    base = hf.AutoModelForCausalLM.from_pretrained(os.path.abspath("base"))
    model = peft.get_peft_model(base, lora(use_dora=True, modules_to_save=["ln_f"]))
    base.transformer.wpe.requires_grad_()
    train("lora", model)
    for folder in export("lora", "safetensors"), export("lora", "huggingface"):
        assert_same(peft.PeftModel.from_pretrained(gpt(), folder), model)
        assert_same(peft.AutoPeftModelForCausalLM.from_pretrained(folder), model)
    assert sorted(os.listdir(folder)) == ["adapter_config.json", "adapter_model.safetensors"]


def a_named_adapter_with_a_larger_vocabulary():
    base, fresh = (hf.AutoModelForCausalLM.from_pretrained("base") for _ in range(2))
    base.resize_token_embeddings(70, mean_resizing=False)
    fresh.resize_token_embeddings(70, mean_resizing=False)
    model = peft.get_peft_model(base, lora(), adapter_name="chat")
    train("named", model)
    folder = export("named", "huggingface")
    assert_same(peft.PeftModel.from_pretrained(fresh, f"{folder}/chat"), model)


def an_adapter_that_transformers_added():
    model = gpt()
    model.add_adapter(lora())
    train("added", model)
    assert_same(peft.PeftModel.from_pretrained(gpt(), export("added", "huggingface")), model)


def refusals():
    prompt = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    train("prompt", peft.get_peft_model(gpt(), prompt))
    assert "a prompt's embeddings" in export("prompt", "huggingface", code=2)
    assert os.listdir(export("prompt", "safetensors")) == ["model.safetensors"]
    model = gpt()
    train("two", model, torch.nn.ModuleList([model, gpt()]))
    assert "several Transformers models" in export("two", "huggingface", code=2)
    assert "leave out --all" in export("two", "huggingface", "--all", code=2)
    assert not os.path.exists("two.huggingface")


for check in (
    tied_weights,
    inside_another_module_and_tied_by_the_script,
    adapters,
    a_named_adapter_with_a_larger_vocabulary,
    an_adapter_that_transformers_added,
    refusals,
):
    check()
    sys.stdout.write(f"passed {check.__name__}\n")
