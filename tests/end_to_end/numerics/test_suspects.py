"""A version after whose restore the loss is NaN gives way to an older one, and no script is driven
round in circles because its loss is NaN for reasons of its own."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
from launching import Launch, launched, wait_for

pytestmark = pytest.mark.end_to_end

# ``Scale`` is sound while the ranks live; in the first formation what is saved of it may not be.
SCRIPT = """
import glob, os, signal, time, torch, ftrain
import torch.distributed as dist

restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
first = restart == 0
step = 0

class Scale:
    value = 1.0
    def state_dict(self):
        return {"value": float("nan") if first and step >= POISON_AT else self.value}
    def load_state_dict(self, state):
        self.value = state["value"]

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scale = Scale()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=40, scale=scale)
begun = session.step
for step, _ in session.steps():
    loss = model(torch.ones(2, 4)).square().mean() * scale.value
    optimizer.zero_grad()
    loss.backward()
    if DISCARDS and not loss.isfinite():
        optimizer.zero_grad()
    optimizer.step()
    odd = step in NAN_AT or (not first and session.step == begun + NAN_AFTER)
    if odd:
        model.module.bias.grad.fill_(float("nan"))
    masked = step == 12 and not first  # a NaN loss that reaches no gradient
    session.log(loss=float("nan") if odd or masked else loss)
    time.sleep(0.01)
    while first and step in PUBLISHED and not glob.glob(f"run/checkpoints/*/{step}.json"):
        time.sleep(0.02)
    while step == HOLD_AT and restart == 3 and not os.path.exists("go-on"):
        time.sleep(0.02)
    if step == HOLD_AT and restart == 3 and dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
print("trained to step", session.step, "with a loss of", float(loss))
dist.destroy_process_group()
"""


def script(
    *,
    poison_at: int = 99,
    nan_at: tuple[int, ...] = (),
    nan_after: int = 99,
    published: tuple[int, ...] = (),
    hold_at: int = 99,
    discards: bool = False,
) -> str:
    settings: dict[str, object] = {"POISON_AT": poison_at, "NAN_AT": nan_at, "DISCARDS": discards}
    settings |= {"NAN_AFTER": nan_after, "PUBLISHED": published, "HOLD_AT": hold_at}
    text = SCRIPT
    for name, value in settings.items():
        text = text.replace(name, repr(value))
    return text


KILLED = ("--nproc-per-node", "2", "faults=kill_rank", "faults.at_step=23", "faults.rank=1")


def restored(launch: Launch) -> list[tuple[str, int, bool]]:
    """What each formation restored: level, step, trusted."""
    plans = [e["formation"]["restore"] for e in launch.events("formation")]
    return [(p["level"], p["version"]["step"] if p["version"] else 0, p["trusted"]) for p in plans]


def last_loss(launch: Launch) -> float:
    lines = (launch.run_dir / "steps" / "rank0.jsonl").read_text().splitlines()
    steps = [record for record in map(json.loads, lines) if record["kind"] == "step"]
    return math.nan if steps[-1]["loss"] is None else float(steps[-1]["loss"])


def test_poisoned_versions_give_way_to_an_older_one(tmp_path: Path) -> None:
    source = script(
        poison_at=10, published=(10, 20)
    )  # the checkpoint of step 10 is the last good one
    options = (*KILLED, "checkpoint.every_steps=10", "launch.max_restarts=1")
    with launched(tmp_path, source, *options) as launch:
        assert launch.wait() == 0, launch.shown
        shown = launch.shown
    levels = restored(launch)
    assert levels[0] == ("fresh", 0, False)
    assert levels[-1] == ("durable", 10, False)
    assert levels[1][0] == "memory"
    steps = [step for _, step, _ in levels[1:-1]]
    assert steps == sorted(set(steps), reverse=True)
    assert steps[-1] > 10
    assert shown.count("trying an older snapshot or checkpoint: the loss is nan") == len(levels) - 2
    assert f"step {steps[0]} was restored: that state is suspect\n" in shown
    assert "can be used" not in shown
    assert "no longer cause a rollback" not in shown
    (incident,) = launch.events("incident")
    assert {failure["kind"] for failure in incident["failures"]} >= {"signal", "loss"}
    assert math.isfinite(last_loss(launch))
    assert "trained to step 40" in shown


def test_a_poisoned_version_is_found_although_the_script_discards_its_gradients(
    tmp_path: Path,
) -> None:
    source = script(poison_at=10, published=(10, 20), discards=True)
    options = (*KILLED, "checkpoint.every_steps=10", "launch.max_restarts=1")
    with launched(tmp_path, source, *options, "recovery.check=off") as launch:  # it would differ
        assert launch.wait() == 0, launch.shown
    assert restored(launch)[-1] == ("durable", 10, False)
    assert math.isfinite(last_loss(launch))


def test_a_script_whose_loss_is_nan_at_one_step_goes_on_under_the_next_coordinator_too(
    tmp_path: Path,
) -> None:
    source = script(nan_at=(25, 31), published=(20,), hold_at=29)
    options = (
        *KILLED,
        "checkpoint.every_steps=20",
        "launch.max_restarts=1",
        "snapshot.slots=8",
    )
    with launched(tmp_path, source, *options) as launch:
        wait_for(lambda: launch.events("formation") and restored(launch)[-1][2])
        launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: len(launch.events("launch")) == 2)
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0, launch.shown
        shown = launch.shown
    assert [trusted for _, _, trusted in restored(launch)] == [False] * 3 + [True] * 2
    assert restored(launch)[1:4] == [
        ("memory", 21, False),
        ("memory", 20, False),
        ("memory", 24, True),
    ]
    assert shown.count("the loss is bad at step 26 again, after restoring an older step") == 1
    assert shown.count("trying an older snapshot or checkpoint") == 1
    assert "trained to step 40" in shown


def test_without_an_older_version_training_does_not_begin_anew(tmp_path: Path) -> None:
    source = script(nan_after=2)  # never at the same step again
    with launched(tmp_path, source, *KILLED, "launch.max_restarts=1") as launch:
        assert launch.wait() == 0, launch.shown
        shown = launch.shown
    levels = restored(launch)
    assert {level for level, _, _ in levels[1:]} == {"memory"}
    assert [trusted for _, _, trusted in levels] == [False] * (len(levels) - 1) + [True]
    assert len(levels) <= 6
    assert levels[-1][1] >= levels[-2][1]
    assert shown.count("no older snapshot or checkpoint is left") == 1
    assert "trained to step 40" in shown


@pytest.mark.parametrize("option", ["", "detection.suspect_steps=0"])
def test_a_script_whose_loss_was_nan_before_the_version_is_not_suspected(
    tmp_path: Path, option: str
) -> None:
    nan_at = tuple(range(23, 40)) if option else tuple(range(3, 40))
    options = [*KILLED, option] if option else KILLED
    with launched(tmp_path, script(nan_at=nan_at), *options) as launch:
        assert launch.wait() == 0, launch.shown
        shown = launch.shown
    assert len(restored(launch)) == 2
    assert "suspect" not in shown
