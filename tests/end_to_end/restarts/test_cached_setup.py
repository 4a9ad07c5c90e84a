"""A restarted Hydra app takes its tokens from ``ftrain.cached``, and trains as PyTorch does."""

import pytest
from framework_runs import FRAMEWORKS
from launching import launched

SCRIPT = """
import os, subprocess, sys
import hydra, torch, torch.distributed as dist
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast
import ftrain

words = Tokenizer(models.WordLevel({word: n for n, word in enumerate("_abcd")}, "_"))
words.pre_tokenizer = pre_tokenizers.Whitespace()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="_")

def tokenize(path):
    print("tokenizing", flush=True)
    with open(path) as file:
        lines = file.read().splitlines()
    batch = tokenizer(lines, padding="max_length", truncation=True, max_length=3)
    return torch.tensor(batch["input_ids"])[torch.randperm(len(lines))]

def count_lines():
    print("counting", flush=True)
    return int(subprocess.check_output("wc -l < text", shell=True))

def set_up(tokenize):
    torch.manual_seed(0)
    tokens = tokenize("text")
    model = torch.nn.Embedding(5, 2)
    return tokens, torch.rand(2), model, torch.optim.SGD(model.parameters(), lr=0.1)

def train(steps, tokens, target, model, optimizer):
    for step, _ in steps:
        dist.barrier()  # the kill of rank 1 must not interrupt rank 0's set-up
        optimizer.zero_grad()
        (model(tokens[step % len(tokens)]) - target).square().sum().backward()
        optimizer.step()
    return model.weight

@hydra.main()
def main(config):
    dist.init_process_group("gloo")
    assert ftrain.cached(count_lines)() == 4
    tokens, target, model, optimizer = set_up(ftrain.cached(tokenize))
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=config.steps)
    trained = train(session.steps(), tokens, target, model, optimizer)
    sys.stdout = open(os.devnull, "w")
    assert torch.equal(trained, train(enumerate(range(12)), *set_up(tokenize)))

main()
"""


@pytest.mark.end_to_end
def test_a_restart_does_not_tokenize_again(tmp_path, warm_imports):
    (tmp_path / "text").write_text("a b\nc d a b\nd\nb b c\na c")
    fault = "faults.kind=sigkill", "faults.rank=1", "faults.at_step=8"
    options = {"arguments": ["+steps=12"], "checks": ["exact"]}
    with (
        warm_imports(*FRAMEWORKS),
        launched(tmp_path, SCRIPT, "--nproc-per-node=2", *fault, **options) as launch,
    ):
        assert launch.wait() == 0
        assert launch.shown.count("runs again") == 1
        assert "count_lines() runs again in each launch" in launch.shown
    logs = [path.read_text() for path in sorted(tmp_path.glob("run/logs/*/*/*/stdout.log"))]
    assert [log.count("tokenizing") for log in logs] == [1, 1, 0, 0]
    assert [log.count("counting") for log in logs] == [1, 1, 0, 0]
    assert len(list(tmp_path.glob("run/cache/*.pt"))) == 2  # the ranks' results are equal
    (overrides,) = tmp_path.glob("outputs/*/*/.hydra/overrides.yaml")  # one folder for all starts
    assert overrides.read_text() == "- +steps=12\n"
