"""The examples for the three frameworks survive a kill, and learn."""

import os
import re
from pydoc_data.topics import topics

import pytest
from framework_runs import libraries_for, start_python
from launching import rows, run_launch
from locations import ROOT

EXAMPLES = ROOT / "examples" / "frameworks"
TINY_MODEL = """
import transformers as hf
hf.set_seed(0)
sizes = dict(vocab_size=384, n_positions=64, n_embd=32, n_layer=1, n_head=2)
hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1)).save_pretrained("tiny")
hf.ByT5Tokenizer().save_pretrained("tiny")
"""
pytestmark = pytest.mark.end_to_end


@pytest.fixture(autouse=True)
def _warm(request, warm_imports):
    with warm_imports(*libraries_for(request.node.name)):
        yield


def train(folder, name, *arguments):
    """The launch's output, and the loss of each step."""
    tokens = ("--nproc-per-node=2", "faults=kill_rank", "faults.at_step=10")
    tokens += ("snapshot.every_steps=6",)  # one example takes two steps for an update
    program = {"script": EXAMPLES / name, "arguments": arguments}
    launch = run_launch(folder, *tokens, **program, checks=["exact"])
    assert "Restarted from memory" in launch.shown
    assert not re.search("are in no snapshot|unsaved values failed", launch.shown)
    return launch.shown, [one["loss"] for one in rows(folder / "run/steps/rank0.jsonl")]


@pytest.mark.parametrize("name", ["lightning_bytes.py", "accelerate_bytes.py"])
def test_the_byte_model_learns(tmp_path, name):
    _, losses = train(tmp_path, name, "--epochs=1")
    assert losses[-1] < 0.7 * losses[0]


@pytest.mark.parametrize("model", ["tiny", pytest.param("distilgpt2", marks=pytest.mark.soak)])
def test_lora_lowers_the_validation_loss(tmp_path, model):
    arguments = ["--steps=12"]
    if model == "tiny":  # in place of the download
        (tmp_path / "train.py").write_text(TINY_MODEL)
        assert start_python(tmp_path).wait() == 0
        (tmp_path / "text").write_text("\n".join(topics.values())[:8000], "utf-8")
        arguments = ["--steps=20", "--model=tiny", "--text=text"]
    else:
        del os.environ["HF_HUB_OFFLINE"]  # warm_imports has set it, and restores the environment
    shown, _ = train(tmp_path, "trainer_lora.py", *arguments)
    before, after = map(float, re.findall(r"'eval_loss': '?([\d.]+)", shown))
    assert after < before
    assert (tmp_path / "lora-adapter" / "adapter_model.safetensors").exists()
