"""``ftrain.keep`` for objects that training makes: each gets its own values, and old ones go.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import itertools

import pytest
import torch
from test_unsaved_values import (
    HEAD,
    defaults,
    loop,
    quick_sessions,
    run,
    weights,
)

from ftrain.runtime.state.user.kept import Kept

__all__ = ["defaults", "quick_sessions", "run"]
EPOCHS = """
from ftrain.runtime.state.user.kept import KEPT
def kept():
    meter = Meter()
    ftrain.keep(meter, "total", "count")
    return meter
def train(meter, *others):
    global saved
    for step, batch in session.steps():
        if leaves_early and session.batch_index == 4:
            break
        update(loss := model(batch) / (1 + sum(one.mean for one in (meter, *others))))
        for number, one in enumerate((meter, *others)):
            one.update(loss.item() + number)
        saved = [key for key in KEPT.state() if key.endswith("total")]
        {end}
leaves_early = False
{before}
session = make()
for epoch in session.epochs():
    {epoch}
"""
LEAVES = "if session.batch_index == 3: break"
# What runs in each epoch and before the Session, at a step's end, and how many meters are saved.
SHAPES = {
    "in a function": ("train(kept())", "", "", 1),
    "in a variable": ("meter = kept(); train(meter)", "", "", 1),
    "two": ("train(kept(), kept())", "", "", 2),
    "beside one of the set-up": ("train(kept(), whole)", "whole = kept()", "", 2),
    "after one of the set-up": ("meter = kept(); train(meter)", "meter = kept()", "", 1),
    "on first use": ("meter = meter or kept(); train(meter)", "meter = None", "", 1),
    "and another after the steps": ("train(kept()); last = kept()", "", "", 2),
    "a namespace": (
        "sums = types.SimpleNamespace(total=1.0, mean=0, update=lambda _: None)\n"
        "    ftrain.keep(sums, 'total', 'mean')\n"
        "    train(sums)",
        "",
        "meter.mean += 1",
        1,
    ),
    "all of which stay in use": (
        "while len(meters) <= epoch: meters.append(kept())\n    train(*meters)",
        "meters = []",
        "",
        4,
    ),
    "all of which stay in a list": ("old.append(kept()); train(old[-1])", "old = []", "", None),
    "with a break before the update": ("train(kept())", "leaves_early = True", "", 1),
    "with a break after the update": ("train(kept())", "", LEAVES, 1),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "shape",
    [pytest.param(one, marks=() if one == "in a function" else pytest.mark.slow) for one in SHAPES],
)
def test_an_epochs_objects_get_their_own_values(run, shape):
    epoch, before, end, count = SHAPES[shape]
    source = HEAD + EPOCHS.format(epoch=epoch, before=before, end=end)
    whole = run(source, steps=22, run_dir="whole")[0]
    for steps in (2, 9, 12, 15, 22):  # with 6 steps in an epoch
        found, _, shown = run(source, steps=steps)
        assert "did not save" not in shown
        assert "the kept" not in shown
    assert weights(found) == weights(whole)
    assert count is None or len(found["saved"]) == len(whole["saved"]) == count


@pytest.mark.slow
def test_a_step_may_replace_a_kept_object(run):
    body = loop(
        "window = Meter()\nftrain.keep(window, 'total', 'count')",
        "if step % 4 == 3:\n    window = Meter()\n    ftrain.keep(window, 'total', 'count')\n"
        "scale /= 1 + window.mean",
        "window.update(loss.item())",
    )
    whole = run(HEAD + body, run_dir="whole")[0]
    found, _, shown = run(HEAD + body, steps=5)
    assert shown == ""
    for before, steps in itertools.pairwise((5, 7, 10, 14)):
        found, _, shown = run(HEAD + body, steps=steps)
        resumes, continues = shown.splitlines()  # and no warning
        assert f"resumes at step {before}" in resumes
        assert f"total_steps is {steps}, and was {before}" in continues
    assert weights(found) == weights(whole)


class Tally:
    def __init__(self):
        self.seen = 0


def test_a_run_that_saved_the_objects_of_all_epochs_resumes_with_the_newest():
    """As earlier releases stored it."""
    kept, whole, tally, following = Kept(), Tally(), Tally(), Tally()
    kept.add_attributes(whole, ("seen",))
    kept.load(
        {f"Tally#{n}.seen": seen for n, seen in enumerate([25, 10, 10, 5])}, torch.device("cpu")
    )
    assert kept.start(resumed=True) == ""
    kept.add_attributes(tally, ("seen",))
    kept.before_batch()
    kept.add_attributes(following, ("seen",))
    assert (whole.seen, tally.seen, following.seen) == (25, 5, 0)
    del tally
    assert [seen for key, seen in kept.state().items() if key.endswith("seen")] == [25, 0]


def test_a_local_variable_of_a_finished_call_is_not_saved():
    kept = Kept()
    kept.start(resumed=False)

    def epoch():
        total = 7
        kept.add_variables(lambda: total)
        return list(kept.state().values())

    assert (epoch(), kept.state()) == ([7], {})


def test_an_object_that_only_stands_for_another_stays_kept():
    class View:
        seen = property(lambda _: tally.seen, lambda _, seen: setattr(tally, "seen", seen))

    kept, tally = Kept(), Tally()
    kept.add_attributes(View(), ("seen",))
    tally.seen = 3
    assert list(kept.state().values()) == [3]


def test_a_kept_object_goes_on_sharing_a_tensor_with_the_model():
    kept, holder, buffer = Kept(), Tally(), torch.ones(2)
    holder.part = Tally()
    holder.part.buffer, holder.part.seen = buffer, 4
    kept.add_attributes(holder, ("part",))
    state, holder.part.seen = kept.state(), 0
    kept.load(state, torch.device("cpu"))
    assert holder.part.seen == 4
    assert holder.part.buffer is buffer
