"""A script that sets no seed draws the same numbers in the set-up of every attempt."""

from __future__ import annotations

import json
import shutil
from collections import defaultdict

import pytest
from launching import launched, rows

SCRIPT = """
import json, os, random, signal, time
import numpy, torch, ftrain
import torch.distributed as dist
from torch.utils.data import DataLoader, random_split

training, validation = random_split(range(200), [160, 40])
rank, attempt = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
drawn = [random.random(), numpy.random.rand(), torch.rand(1).item(), validation.indices]
row = {"who": f"{ftrain.replica_group()}/{rank}", "drawn": drawn, "set": list(set("abcdefghij"))}
with open("set-up.jsonl", "a") as file:
    file.write(json.dumps(row) + "\\n")
if os.path.exists("only-set-up"):
    while len(open("set-up.jsonl").readlines()) < 2:  # the first group that ends stops the other
        time.sleep(0.01)
    raise SystemExit

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(training, batch_size=16, shuffle=True)
session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=12)
for step, batch in session.steps():
    assert not set(batch.tolist()) & set(validation.indices)
    model(batch[:, None] / 200).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if (step, attempt, rank) == (5, "0", "1"):
        if os.path.exists("wait"):
            time.sleep(600)  # until its node is killed
        os.kill(os.getpid(), signal.SIGKILL)
dist.destroy_process_group()
"""


def numbers(folder, attempts):
    """What each rank drew, which must be the same in all of its attempts."""
    found = defaultdict(list)
    for row in rows(folder / "set-up.jsonl"):
        found[row["who"]].append(json.dumps([row["drawn"], row["set"]]))
    assert all(len(one) >= attempts and len(set(one)) == 1 for one in found.values()), found
    return [json.loads(one[0])[0] for one in found.values()]


def assert_all_differ(draws):
    values = [str(value) for one in draws for value in one]
    assert len(set(values)) == len(values)


def run(folder, *tokens):
    with launched(folder, SCRIPT, *tokens) as launch:
        assert launch.wait() == 0
        assert "the dataset" not in launch.shown
    return launch


@pytest.mark.end_to_end
def test_attempts_and_launches_of_a_run_agree_and_runs_differ(tmp_path):
    options = ("--nproc-per-node", "2", "--run-id", "same")
    launch = run(tmp_path, *options)
    assert "Restarted" in launch.shown

    # Only the checkpoints are kept, as after a download from an object store.
    (launch.run_dir / "checkpoints").rename(tmp_path / "kept")
    shutil.rmtree(launch.run_dir)
    (tmp_path / "only-set-up").touch()
    run(tmp_path, *options, "checkpoint.dir=kept")
    first = numbers(tmp_path, attempts=3)

    shutil.rmtree(launch.run_dir)
    (tmp_path / "set-up.jsonl").unlink()
    run(tmp_path, *options)
    draws = first + numbers(tmp_path, attempts=1)
    assert len(draws) == 4
    assert_all_differ(draws)


@pytest.mark.end_to_end
def test_a_spare_keeps_the_numbers(tmp_path):
    (tmp_path / "wait").touch()
    options = ("--local-nodes", "2", "--spares", "1", "checkpoint=off")
    fault = ("faults=kill_node", "faults.node=1", "faults.at_step=5")
    with launched(tmp_path, SCRIPT, *options, *fault, checks="exact") as launch:
        assert launch.wait() == 0
    assert len(numbers(tmp_path, attempts=2)) == 2


@pytest.mark.end_to_end
def test_replica_groups_differ(tmp_path):
    (tmp_path / "only-set-up").touch()
    run(tmp_path, "--replica-groups", "2")
    draws = numbers(tmp_path, attempts=1)
    assert len(draws) == 2
    assert_all_differ(draws)
