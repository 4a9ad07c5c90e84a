"""Hugging Face's and Lightning's trainers as replica groups."""

import json
import re
import shutil
from collections import defaultdict
from itertools import chain

import groups_model
import pytest
import torch
from framework_runs import FRAMEWORKS, JOBS, _prepare, plain
from launching import launched, rows, wait_for
from safetensors.torch import load_file

FLEET = ("fleet.gather_s=120", "fleet.silence_s=10", "fleet.idle_timeout_s=60")
DILOCO = ("diloco.inner_steps=2", "diloco.outer_lr=0.7", "diloco.outer_momentum=0.6")
REFUSALS = """
import pytest, torch, transformers, ftrain
import lightning as pl

def refused(text):
    return pytest.raises(ftrain.SessionError, match=text)

class Net(pl.LightningModule):
    def __init__(self, optimizer=torch.optim.SGD, automatic=True):
        super().__init__()
        self.layer, self.kind = torch.nn.Linear(4, 1), optimizer
        self.automatic_optimization = automatic

    def forward(self, x):
        return {"loss": self.layer(x).sum()}

    training_step = forward

    def configure_optimizers(self):
        return self.kind(self.parameters())

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows)

def huggingface(data, **more):
    arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=2, **more)
    trainer = transformers.Trainer(Net(), arguments, train_dataset=data, eval_dataset=data)
    return ftrain.attach(trainer, replicas="sync")

def fit(net, data, **more):
    trainer = pl.Trainer(accelerator="cpu", max_steps=2, logger=False, **more)
    ftrain.attach(trainer, replicas="sync").fit(net, data)

rows = [{"x": torch.ones(4)}] * 8
loader = torch.utils.data.DataLoader(torch.ones(8, 4))
with refused("does not average with them"):
    ftrain.attach(pl.Trainer())
with refused("load_best_model_at_end"):
    huggingface(rows, load_best_model_at_end=True, eval_strategy="steps").train()
with refused("samples of a Stream"):
    huggingface(Stream()).train()
with refused("manual optimization"):
    fit(Net(automatic=False), loader)
with refused("gradients for LBFGS"):
    fit(Net(torch.optim.LBFGS), loader)
with refused("several loaders"):
    fit(Net(), [loader, loader])
with refused("reload_dataloaders_every_n_epochs"):
    fit(Net(), loader, reload_dataloaders_every_n_epochs=1)
with refused("own checkpoint .somewhere."):
    huggingface(rows).train("somewhere")
"""


@pytest.fixture
def warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


def in_groups(folder, *tokens, **options):
    """The two groups' common result, and what the launch showed."""
    _prepare(folder, "groups_job.py", options)
    shutil.copy(JOBS / "groups_model.py", folder)
    source = (folder / "train.py").read_text()
    tokens = ("--replica-groups=2", "launch.threads_per_rank=1", *FLEET, *tokens)
    if options.get("stop_at"):  # and resume
        with launched(folder, source, *tokens) as launch:
            wait_for(lambda: len(list(folder.glob("waits-*"))) == 2, 280)
            launch.popen.terminate()
            assert launch.wait(280) == 75
        (folder / "resumed").touch()
    if options.get("pause_at"):
        with launched(folder, source, *tokens) as launch:
            assert launch.wait(280) == 0
            assert "below its limit" in launch.shown
    with launched(folder, source, *tokens) as launch:
        assert launch.wait(280) == 0
        assert not re.search("could not reproduce|may differ|is not saved|outside a", launch.shown)
        first, second = (json.loads((folder / f"result{n}.json").read_text()) for n in (0, 1))
        assert first == second
    return first, launch.shown


def batches_by_step(folder, group):
    steps = [[]]
    for row in rows(folder / f"log-{group}-0.jsonl"):
        steps[-1].append(row["samples"]) if "samples" in row else steps.append([])
    return steps[:-1]


def checkpoints(folder, group):
    paths = (folder / f"out-{group}").glob("checkpoint-*")
    return {int(path.stem.partition("-")[2]): path for path in paths}


def saved_weights(path):
    if path.is_dir():
        saved = load_file(path / "model.safetensors")
    else:
        saved = torch.load(path, weights_only=True)["state_dict"]
    saved = {name.removeprefix("net."): value for name, value in saved.items()}
    return torch.cat([saved["head.weight"].flatten(), saved["head.bias"]]).tolist()


def final_model(folder, trainer, group):
    return folder / f"out-{group}" / ("model.ckpt" if trainer == "lightning" else "")


@pytest.mark.end_to_end
@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
def test_two_unchanged_groups_train_as_two_ranks_do(tmp_path, warm, trainer):
    options = {"trainer": trainer, "scaler": trainer == "lightning"}
    options |= {"stop_at": 2, "pause_at": 6} if trainer == "huggingface" else {}
    (tmp_path / "plain").mkdir()
    shutil.copy(JOBS / "groups_model.py", tmp_path / "plain")
    expected = plain(tmp_path / "plain", "groups_job.py", **options)[0]
    found, _ = in_groups(folder := tmp_path / "groups", "--attach", **options)
    assert found["steps"] == expected["steps"] == 9
    # Under Lightning, other samples share a float16 batch.
    assert found["weights"] == pytest.approx(
        expected["weights"], abs=1e-3 if options["scaler"] else 1e-6
    )
    assert set(checkpoints(folder, 0)) == set(range(1, 10))
    assert saved_weights(final_model(folder, trainer, 0)) == found["weights"]
    assert not [*folder.glob("out-1/*"), *folder.glob("logs-1/**/metrics.csv")]


@pytest.mark.end_to_end
@pytest.mark.parametrize(("trainer", "own_data"), [("huggingface", False), ("lightning", True)])
def test_diloco_follows_plain_pytorch_and_saves_the_final_average(
    tmp_path, warm, trainer, own_data
):
    options = {"replicas": "diloco", "own_data": True, "pause_at": 3} if own_data else {}
    found, _ = in_groups(tmp_path, "--attach", *DILOCO, trainer=trainer, **options)
    batches = [batches_by_step(tmp_path, group) for group in (0, 1)]
    for first in (0, 3, 6):  # each epoch is one pass of both groups together
        epoch = [batch for own in batches for step in own[first : first + 3] for batch in step]
        assert sorted(sample for batch in epoch for sample in batch) == list(range(20))
    expected = groups_model.diloco(batches, 2, 0.7, 0.6, divide_short_step=trainer == "lightning")
    assert found["weights"] == pytest.approx(expected.tolist(), abs=1e-6)
    assert saved_weights(checkpoints(tmp_path, 0)[9]) == found["weights"]


@pytest.mark.end_to_end
def test_a_slow_trainer_skips_steps_and_still_writes_every_checkpoint(tmp_path, warm):
    tokens = "--attach", "diloco.own_pace=true", "diloco.inner_steps=8"
    options = {"trainer": "huggingface", "steps": 24, "batch_s": (0.4, 0.02), "logging_steps": 4}
    found, _ = in_groups(tmp_path, *tokens, **options)
    logs = [rows(tmp_path / f"log-{group}-0.jsonl") for group in (0, 1)]
    slow, fast = ([row for row in log if "samples" in row] for log in logs)
    assert 0 < len(slow) < len(fast)
    for row in (*slow, *fast):
        assert row["lr"] == pytest.approx(groups_model.RATE * (1 - row["at"] / 24))
    assert set(checkpoints(tmp_path, 0)) == set(range(1, 25))
    assert saved_weights(checkpoints(tmp_path, 0)[24]) == found["weights"]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("trainer", "replicas", "ranks", "stream"),
    [
        ("huggingface", "sync", 2, False),
        ("lightning", "diloco", 1, True),
        pytest.param("lightning", "sync", 2, True, marks=pytest.mark.soak),
        pytest.param("huggingface", "diloco", 2, True, marks=pytest.mark.soak),
    ],
)
def test_the_writer_is_killed_returns_and_stops_all_groups(
    tmp_path, warm, trainer, replicas, ranks, stream
):
    tokens = (f"--nproc-per-node={ranks}", *(DILOCO if replicas == "diloco" else ()))
    options = {"trainer": trainer, "replicas": replicas, "steps": 2000, "kill": True}
    found, shown = in_groups(tmp_path, *tokens, **options, stream=stream, own_data=stream)
    logs = [rows(tmp_path / f"log-{group}-0.jsonl") for group in (0, 1)]
    steps = [[row for row in log if "step" in row] for log in logs]
    assert [row["step"] for row in steps[1]] == list(range(1, found["steps"] + 1))
    returned = [row["step"] for row in steps[0] if row["restarted"]]
    assert returned == list(range(returned[0], found["steps"] + 1))
    assert returned[0] > 8
    assert len(returned) == 4  # it asks in its third step
    seen = defaultdict(set)
    for row in (*steps[0], *steps[1]):
        seen[row["step"]].add(row["rate"])
    assert {len(rates) for rates in seen.values()} == {1}
    last = [chain(*batches_by_step(tmp_path, group)[-3:]) for group in (0, 1)]
    assert not any({*first} & {*second} for first, second in zip(*last, strict=True))
    written = [checkpoints(tmp_path, group) for group in (0, 1)]
    assert {1, 2, found["steps"]} <= written[0].keys()
    assert {6, 7, 8} <= written[1].keys()
    assert written[0].keys() & written[1].keys() <= {3}  # whose average may have been repeated
    assert saved_weights(final_model(tmp_path, trainer, 0)) == found["weights"]
    assert re.search(r"took the fleet's .*state of step \d+ \(0\.0 MB", shown)  # not the base


@pytest.mark.end_to_end
def test_what_a_group_cannot_do_is_refused(tmp_path, warm):
    tokens = "--replica-groups=1", "--max-restarts=0", "launch.threads_per_rank=1"
    with launched(tmp_path, REFUSALS, *tokens) as launch:
        assert launch.wait(280) == 0
