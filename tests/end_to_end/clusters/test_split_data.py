"""Jobs whose script splits its data by rank, launched on 2, 1 and 3 ranks within one epoch."""

import pytest
from framework_runs import libraries_for
from launching import launched, rows

SOURCE = """
import json, os
import datasets, ftrain, torch
from datasets.distributed import split_dataset_by_node
from torch.utils.data import DataLoader

KIND, STEPS = os.environ["KIND"], int(os.environ["STEPS"])
rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
torch.manual_seed(rank)


class Turns(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"id": row} for row in range(rank, 240, world))


data = datasets.Dataset.from_dict({"id": range(240)})
if KIND == "stream":
    data = data.to_iterable_dataset(num_shards=4)
data = Turns() if KIND == "turns" else split_dataset_by_node(data, rank, world)
loader = DataLoader(data, 4, shuffle=KIND == "map")


def loss_of(model, step, batch):
    with open(f"rank{rank}.jsonl", "a") as file:
        print(json.dumps({"key": [step, rank], "ids": batch["id"].tolist()}), file=file)
    return model(batch["id"].float()[:, None] / 240).square().mean()


torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=STEPS)
for _ in session.epochs(1):
    for step, batch in session.steps():
        (loss := loss_of(model, step, batch)).backward()
        session.log(loss=loss)  # which the restart check compares
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["map", "stream", "turns"])
def test_no_row_is_lost_and_repeats_are_counted(tmp_path, monkeypatch, warm_imports, kind):
    monkeypatch.setenv("KIND", kind)
    shown = []
    for ranks, steps, kill_at in ((2, 6, 0), (1, 15, 11), (3, 100, 20)):
        monkeypatch.setenv("STEPS", str(steps))
        faults = ("faults=kill_rank", "faults.rank=0", f"faults.at_step={kill_at}") * bool(kill_at)
        with (
            warm_imports(*libraries_for(kind)),
            launched(
                tmp_path, SOURCE, "--continue", f"--nproc-per-node={ranks}", *faults
            ) as launch,
        ):
            assert launch.wait(200) == 0
            shown.append(launch.shown)
    batches = {}
    for row in (row for path in tmp_path.glob("rank*.jsonl") for row in rows(path)):
        assert batches.setdefault(tuple(row["key"]), row["ids"]) == row["ids"]  # also after a kill
    seen = [one for ids in batches.values() for one in ids]
    assert set(seen) == set(range(240))
    repeats = len(seen) - 240
    assert kind == "map" or not repeats
    assert [one.count("this epoch repeats") for one in shown] == [0, 0, bool(repeats)]
    assert not repeats or f"repeats {repeats} samples" in shown[-1]
    for complaint in ("the dataset has", "may be drawn again", "could not reproduce"):
        assert complaint not in "".join(shown)
