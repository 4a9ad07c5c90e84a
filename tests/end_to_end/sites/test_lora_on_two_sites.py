"""The example of docs/guide/across_sites.md, with each site in a network namespace of its own."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pydoc_data.topics import topics

import pytest
from framework_runs import FRAMEWORKS, start_python
from launching import launched, rows, wait_for
from networks import benchmark
from test_framework_examples import EXAMPLES, TINY_MODEL

ROUND = 6  # steps
DOWNLOAD = """
import transformers as hf
for kind in (hf.AutoModelForCausalLM, hf.AutoTokenizer):
    kind.from_pretrained("distilbert/distilgpt2")
"""
# Before ftrain.attach(): log each step, and train until the test has seen enough.
WATCH = """
import json, os, time, transformers

class Watch(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        row = {"step": state.global_step, "pid": os.getpid(), "rate": trainer._get_learning_rate()}
        with open("steps.jsonl", "a") as file:
            file.write(json.dumps(row) + "\\n")
        time.sleep(0.25)  # leaves the CPU to the site that starts
        control.should_training_stop = Path("enough").exists()

trainer.add_callback(Watch())
if Path("other-base").exists():
    model.get_input_embeddings().weight.data[5, 5] += 1e-3
"""
AFTER = """
model.save_pretrained("own")
print("BASE MB", sum(p.nbytes for p in model.parameters() if not p.requires_grad) / 1e6)
trainer.evaluate()
"""


def steps(site):
    return rows(site.folder / "steps.jsonl")


def trains_after(site, step, *, other_than=0):
    """Wait until a process of the site has trained for a round after ``step``."""

    def done():
        assert site.popen.poll() is None
        found = [row for row in steps(site) if row["step"] > step and row["pid"] != other_than]
        return found[ROUND:]

    return wait_for(done, 240)[-1]


def prepare_model(folder, model):
    """The script's arguments for it.  The sites can't reach a model hub."""
    if model != "tiny":
        online = {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
        subprocess.run([sys.executable, "-c", DOWNLOAD], env=online, check=True)
        return []
    (folder / "train.py").write_text(TINY_MODEL)
    assert start_python(folder).wait() == 0
    (folder / "text").write_text("\n".join(topics.values())[:8000], "utf-8")
    return [f"--model={folder}/tiny", f"--text={folder}/text"]


@pytest.mark.end_to_end
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", ["tiny", pytest.param("distilgpt2", marks=pytest.mark.soak)])
@pytest.mark.waits
def test_a_late_join_a_kill_and_a_cut_link(tmp_path, monkeypatch, warm_imports, model):
    monkeypatch.setenv("FTRAIN_SECRET", "0123456789abcdef" * 4)
    with ExitStack() as stack:
        stack.enter_context(warm_imports(*FRAMEWORKS))
        networks = stack.enter_context(benchmark("wan_net"))
        link = networks.Quality(rate_mbit=50, delay_ms=10)
        wan = stack.enter_context(networks.Wan(2, link))
        arguments = ["--replicas=diloco", "--steps=5000", "--length=16"]
        arguments += prepare_model(tmp_path, model)
        source = (EXAMPLES / "trainer_lora.py").read_text()
        source = source.replace("parse_args()", f"parse_args({arguments})")
        source = source.replace("\nftrain.attach(", f"{WATCH}\nftrain.attach(") + AFTER

        def start(site, name):
            tokens = ["diloco=streaming", f"diloco.inner_steps={ROUND}", "diloco.overlap_steps=1"]
            tokens += ["diloco.fragments=2"] if model == "tiny" else []  # it has two tensors
            tokens += [f"fleet.bind={wan.address(site)}", "launch.threads_per_rank=1"]
            first = ["--replica-groups=1", "fleet.port=29500", "fleet.silence_s=3"]
            tokens += [f"--join={wan.address(0)}:29500", "fleet.group=1"] if site else first
            (tmp_path / name).mkdir(exist_ok=True)
            with networks.inside(wan.namespace(site)):
                return stack.enter_context(
                    launched(tmp_path / name, source, "--max-restarts=9", *tokens)
                )

        first = start(0, "first")
        alone = trains_after(first, 0)

        (tmp_path / "wrong").mkdir()
        (tmp_path / "wrong" / "other-base").touch()
        wrong = start(1, "wrong")
        assert wrong.wait(240) == 2
        assert "the hash of the frozen (base) weights is" in wrong.shown

        second = start(1, "second")
        joined = trains_after(second, 0)
        assert steps(second)[0]["step"] > alone["step"]

        os.kill(alone["pid"], signal.SIGKILL)
        trains_after(first, joined["step"], other_than=alone["pid"])

        wan.change(networks.Quality(loss=1.0))
        cut = trains_after(first, steps(first)[-1]["step"] + ROUND)
        assert steps(second)[-1]["step"] < cut["step"]
        wan.change(link)
        trains_after(second, cut["step"])

        (second.folder / "enough").touch()
        assert (first.wait(240), second.wait(240)) == (0, 0)
        adapters = [first.folder / "lora-adapter", first.folder / "own", second.folder / "own"]
        assert len({(one / "adapter_model.safetensors").read_bytes() for one in adapters}) == 1
        assert not list(second.folder.glob("lora-adapter/*"))
        assert "replica group 0 writes the trainer's files" in second.shown
        assert steps(first)[-1]["step"] == steps(second)[-1]["step"]
        rates = {(row["step"], row["rate"]) for site in (first, second) for row in steps(site)}
        assert len(rates) == len(dict(rates))
        before, *_, after = map(float, re.findall(r"'eval_loss': '?([\d.]+)", first.shown))
        assert after < before
        fetched = re.findall(r"outer state of step \d+ \(([\d.]+) MB", second.shown)
        base_mb = float(re.search(r"BASE MB ([\d.]+)", second.shown)[1])
        assert len(fetched) >= 2
        assert max(map(float, fetched)) < base_mb / 10
