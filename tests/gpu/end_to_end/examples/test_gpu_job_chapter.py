"""docs/guide/gpu_job.md, followed as a reader would: its script and its commands."""

import json
import os
import random
import re
import shlex
import signal
import subprocess
import sys
from unittest import mock

import pytest
import torch
from gpu_controls import EMULATED
from launching import FTRAIN, PATIENT, SHARE_GPU, Launch, run_launch
from locations import ROOT
from resume_runs import DELAYS, until
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedTokenizerFast

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.needs("datasets", "torchdata"),
    pytest.mark.timeout(900),
]

PAGE = (ROOT / "docs/guide/gpu_job.md").read_text()
GPUS = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")
LENGTH = 8
SMALL = ["--model=tiny", f"--length={LENGTH}", "--accumulate=2"]
WORDS = ["<unk>", "</s>", *(f"w{number}" for number in range(62))]
# What the script would do without ftrain. It saves the final weights for a comparison.
PLAIN_SESSION = """
import contextlib, itertools, torch

class Session:
    def __init__(self, model, data, total_steps, **others):
        self.model, self.data, self.total_steps = model, data, total_steps

    def batches(self):
        for epoch in itertools.count():
            self.data.dataset.set_epoch(epoch)
            yield from self.data

    def steps(self):
        yield from zip(range(self.total_steps), self.batches())
        self.model.reshard()
        weights = {name: one.full_tensor().cpu() for name, one in self.model.state_dict().items()}
        torch.save(weights, f"plain-{torch.distributed.get_rank()}.pt")

    def log(self, validation_loss=None, **others):
        if validation_loss is not None:
            torch.save(validation_loss.item(), f"validation-{torch.distributed.get_rank()}.pt")

    def phase(self, name):
        return contextlib.nullcontext()
"""


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def command(marker):
    """The arguments of the page's one ``ftrain`` command that contains ``marker``."""
    lines = "".join(blocks("sh")).replace("\\\n", "").splitlines()
    (line,) = (line for line in lines if marker in line + "\n")
    return shlex.split(line)[1:]


def assert_shows_sample(output, marker):
    """The output has the lines of the page's sample with ``marker``, apart from their numbers."""
    (sample,) = (text for text in blocks("text") if marker in text)
    for line in sample.splitlines():
        pattern = ".+".join(map(re.escape, re.split(r"…|[\d.]*\d(?: \wiB| steps?)?", line)))
        assert re.search(pattern, output), output


def edited(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


def run(folder, *words):
    done = subprocess.run(words, cwd=folder, text=True, stdout=subprocess.PIPE, stderr=-2)
    assert done.returncode == 0, done.stdout
    return done.stdout


def options_of(tokens):
    """For the harness: the page's launch with default snapshots, and a small model."""
    run_dir = (
        tokens[tokens.index("--run-dir") + 1] if "--run-dir" in tokens else "ftrain-runs/train"
    )
    return {"script": None, "arguments": SMALL, "settings": PATIENT, "run_dir": run_dir}


def launch(folder, tokens):
    return run_launch(folder, *tokens[1:], **options_of(tokens), env=DELAYS, timeout_s=600)


def write_model(folder):
    tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>").save_pretrained(folder)
    # As in the page's default model, the embeddings are tied and the heads share their keys.
    LlamaConfig(
        vocab_size=len(WORDS),
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        initializer_range=0.5,  # so that the loss depends on attention, and on RoPE
        tie_word_embeddings=True,
        dtype="bfloat16",
    ).save_pretrained(folder)


def write_data(folder):
    """The ranks' streams end at different steps, one of them before the drill's fault."""
    folder.mkdir()
    rng = random.Random(0)
    for name, documents in (("train-0", 40), ("train-1", 20), ("validation", 20)):
        texts = (" ".join(rng.choices(WORDS[2:], k=rng.randrange(5, 30))) for _ in range(documents))
        lines = (json.dumps({"text": text, "source": name}) + "\n" for text in texts)
        (folder / f"{name}.jsonl").write_text("".join(lines))


@pytest.fixture
def folder(tmp_path, monkeypatch, warm_frameworks):
    """The reader's directory, on a host with one GPU."""
    (script,) = blocks("python")
    if EMULATED:  # it can't run Inductor's kernels
        script = edited(script, "layer.compile()", 'layer.compile(backend="aot_eager")')
    (tmp_path / "train.py").write_text(script)
    write_model(tmp_path / "tiny")
    write_data(tmp_path / "data")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", GPUS[0])
    monkeypatch.setenv("HF_HOME", str(tmp_path / "huggingface"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with warm_frameworks():
        yield tmp_path


def train_without_ftrain(folder, tokens):
    """The weights with which the script ends under torchrun, given these launch's arguments."""
    (folder / "plain_session.py").write_text(PLAIN_SESSION)
    script = (folder / "train.py").read_text()
    script = edited(script, "import ftrain", "import plain_session as ftrain")
    (folder / "plain.py").write_text(script)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    with mock.patch.dict(os.environ, {SHARE_GPU: "1"}):
        run(folder, *torchrun, "plain.py", *tokens[tokens.index("train.py") + 1 :], *SMALL)
    return torch.load(folder / "plain-0.pt", weights_only=True)


def exported(folder):
    run(folder, *FTRAIN, *command("checkpoints export"))
    return AutoModelForCausalLM.from_pretrained(folder / "model")


def validation_loss(folder, model):
    """Calculated on the CPU, from the rows that the script evaluates."""
    lines = (folder / "data/validation.jsonl").read_text().splitlines()
    words = [word for line in lines for word in [*json.loads(line)["text"].split(), "</s>"]]
    rows = 2 * 4 * 2  # ranks, batches and the size of a micro-batch
    tokens = torch.tensor([WORDS.index(word) for word in words[: rows * LENGTH]]).view(rows, -1)
    return model(input_ids=tokens, labels=tokens).loss.item()


def test_the_drill_ends_with_the_weights_of_plain_pytorch(folder):
    drill = [*command("faults=kill_node"), "--deterministic"]
    done = launch(folder, drill)
    assert_shows_sample(done.shown, "was lost")
    (incident,) = done.events("incident")
    assert incident["restore"]["level"] == "parity"
    assert "rebuilt from parity" in done.shown
    assert f"the ranks on this host share GPU {GPUS[0]} and take turns on it" in done.shown
    assert "warning:" not in done.shown
    assert "node 1 was lost" in run(folder, *FTRAIN, *command("ftrain report"))

    model = exported(folder)
    expected = train_without_ftrain(folder, drill)
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
    # Transformers builds this model itself, so this also tests what the script has initialized.
    on_gpus = torch.load(folder / "validation-0.pt", weights_only=True)
    assert validation_loss(folder, model) == pytest.approx(on_gpus, rel=0.005)


def test_the_host_and_the_script_pass_their_checks(folder):
    findings = run(folder, *FTRAIN, *command("ftrain doctor")).partition("\n\n")[0]
    assert {line.split()[0] for line in findings.splitlines()} == {"ok"}, findings
    report = run(folder, *FTRAIN, *command("ftrain selftest"))
    assert len(re.findall(r"^held ", report, re.MULTILINE)) == 5, report
    assert_shows_sample(run(folder, *FTRAIN, *command("ftrain verify"), *SMALL), "bit for bit")


def test_the_launch_shows_its_memory_plan_and_saves_on_ctrl_c(folder):
    tokens = command("launch --nproc-per-node gpu train.py\n")
    with Launch(folder, *tokens[1:], **options_of(tokens)) as job:
        until(job, lambda: "slots per rank" in job.shown)
        job.popen.send_signal(signal.SIGINT)
        assert job.wait() == 75
    assert_shows_sample(job.shown, "slots per rank")
    assert job.events("published")


def test_imported_weights_replace_the_initial_ones(folder):
    pretrained = AutoModelForCausalLM.from_config(LlamaConfig.from_pretrained(folder / "tiny"))
    pretrained.save_pretrained(folder / "pretrained")
    run(folder, *FTRAIN, *command("checkpoints import"))
    assert "unchecked" not in launch(folder, command("--run-dir ftrain-runs/finetune")).shown
    run(folder, *FTRAIN, "checkpoints", "export", "--to=huggingface", "ftrain-runs/finetune", "new")
    tuned = AutoModelForCausalLM.from_pretrained(folder / "new").state_dict()
    for name, before in pretrained.state_dict().items():
        assert 0 < (tuned[name] - before.float()).abs().max() < 0.01, name


@pytest.mark.gpus(2, shared=False)
def test_on_two_gpus_a_drill_with_the_local_ranks_gpu_ends_with_advice(folder, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(GPUS[:2]))
    script = folder / "train.py"
    script.write_text(edited(script.read_text(), '"RANK"', '"LOCAL_RANK"'))
    drill = command("faults=kill_node")
    done = run_launch(folder, *drill[1:], **options_of(drill), code=1, timeout_s=600)
    last = done.shown.splitlines()[-1]
    assert re.fullmatch(
        r"ftrain: rank \d .*add --share-gpu.* LOCAL_RANK; rank \d's log: .*/stderr.log", last
    )
    drill.insert(1, "--share-gpu")
    (incident,) = launch(folder, drill).events("incident")
    assert (incident["restore"]["level"], incident["check"]) == ("parity", "exact")


def test_with_a_map_style_dataset_the_survivor_recovers_in_place(folder):
    script = folder / "train.py"
    script.write_text(edited(script.read_text(), ", streaming=True", ""))
    drill = command("faults=kill_node")
    drill.insert(1, "recovery.in_place=true")
    (incident,) = launch(folder, drill).events("incident")
    assert incident["new_ranks"] == [1], incident["text"]
    assert incident["check"] == "exact"
