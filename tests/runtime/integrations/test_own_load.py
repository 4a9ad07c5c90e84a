"""A tracker that somebody has set back, and the folders that only look like that."""

import os
import shutil

import pytest
import torch

from ftrain.runtime.extensions.experiment.changes import changes_of
from ftrain.runtime.extensions.experiment.differences import Difference
from ftrain.runtime.extensions.experiment.facts import Facts, Situation
from ftrain.runtime.extensions.experiment.inputs import OtherInputs
from ftrain.runtime.extensions.experiment.records import Identity, OwnCheckpoint, Record
from ftrain.runtime.extensions.experiment.rules import OTHER, OWN, REFUSED, decide
from ftrain.runtime.integrations.megatron.tracker import tracked

STATE, TEXT = "latest_train_state.pt", "latest_checkpointed_iteration.txt"


def point_at(folder, step, at_s):
    torch.save({"step": torch.tensor(step)}, folder / STATE)
    (folder / TEXT).write_text(f"{step}\n")
    for name in (STATE, TEXT):
        os.utime(folder / name, (at_s, at_s))


def save(folder, step, at_s):
    metadata = folder / f"iter_{step:07d}" / ".metadata"
    metadata.parent.mkdir(exist_ok=True)
    metadata.touch()
    os.utime(metadata, (at_s, at_s))
    point_at(folder, step, at_s + 1)


def set_back_by_text(folder):
    (folder / STATE).unlink()
    (folder / TEXT).write_text("4")


def verdicts(folder, seen, **situation):
    """For the same command, and for a changed one with --continue.  The run is at step 12."""
    record, known = Record(identity=Identity(), own_checkpoint=seen), {"is_newest": True}
    known |= {"own_checkpoint": tracked(str(folder)), "own_step": 12, **situation}
    typed = OtherInputs(arguments=(Difference("--log-interval", "1", "2"),))
    launches = (
        (Situation(**known), OtherInputs()),
        (Situation(**{"run": "continue"} | known), typed),
    )
    now = Identity()
    facts = (Facts(record, now, changes_of(record, now, *one), one[0]) for one in launches)
    return tuple(decide(one).verdict for one in facts)


@pytest.fixture
def seen(tmp_path):
    save(tmp_path, 4, 100)
    save(tmp_path, 8, 200)
    return tracked(str(tmp_path))


EVENTS = {
    "nothing, or an interrupted save": (lambda folder: None, (OWN, OWN)),
    "a save that ended later": (lambda folder: save(folder, 12, 300), (OWN, OWN)),
    "a fresh copy": (lambda folder: save(folder, 8, 400), (OWN, OWN)),
    "a deleted folder": (shutil.rmtree, (OWN, OWN)),
    "a tracker that was cut off": (lambda folder: (folder / STATE).write_bytes(b"PK"), (OWN, OWN)),
    "a text that Megatron does not read": (lambda f: (f / TEXT).write_text("4"), (OWN, OWN)),
    "a stale copy with its times": (lambda folder: save(folder, 4, 100), (OWN, REFUSED)),
    "a stale copy with new times": (lambda folder: save(folder, 4, 400), (OWN, REFUSED)),
    "set back to a missing checkpoint": (lambda folder: point_at(folder, 2, 400), (OWN, REFUSED)),
    "set back": (lambda folder: point_at(folder, 4, 400), (OTHER, OTHER)),
    "set back by the text": (set_back_by_text, (OTHER, OTHER)),
    "set back from a save that ended later": (lambda f: point_at(f, 8, 400), (OTHER, OTHER)),
}


@pytest.mark.parametrize("event", EVENTS)
def test_only_a_tracker_that_was_set_back_leaves_the_run(tmp_path, seen, event):
    happen, expected = EVENTS[event]
    happen(tmp_path)
    assert verdicts(tmp_path, seen) == expected
    assert verdicts(tmp_path, seen, run="continue") == expected
    assert verdicts(tmp_path, seen, restart=True) == (OWN, OWN)
    assert verdicts(tmp_path, seen, run="1", overrides=True) == (OWN, OWN)
    assert verdicts(tmp_path, None) == (OWN, OWN)  # an earlier release's run


def test_a_run_that_was_rolled_back_too_continues(tmp_path, seen):
    point_at(tmp_path, 4, 400)
    assert verdicts(tmp_path, seen, own_step=4) == (OWN, OWN)


def test_a_run_may_overwrite_the_tracker_of_later_steps_than_its_own(tmp_path, seen):
    save(tmp_path, 4, 400)
    assert verdicts(tmp_path, seen, own_step=5) == (OWN, OWN)


def test_without_a_tracker_a_newer_folder_alone_means_nothing(tmp_path):
    """torchtitan's folder changes whenever it begins a checkpoint or purges one."""
    seen, later = OwnCheckpoint(8, 200, 201), OwnCheckpoint(8, 200, 300)
    assert verdicts(tmp_path, seen, own_checkpoint=later) == (OWN, OWN)
    assert verdicts(tmp_path, seen, own_checkpoint=OwnCheckpoint(4, 100, 300)) == (OTHER, OTHER)
