"""The walker, the three change detectors that use it, and the digests and checksums."""

import array
import itertools
import os
import random
import subprocess
import sys
from collections import UserDict, deque
from dataclasses import dataclass
from datetime import timedelta
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch

from ftrain.checkpoint.capture.checksums import checksum
from ftrain.runtime.extensions.checks.unsaved.changes import ChangeWatch
from ftrain.runtime.extensions.numerics.audit import _OwnValues
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.user.loop_variables import LoopVariables
from ftrain.runtime.state.values.digests import batch_digest, full_digest, replay_digests
from ftrain.runtime.state.values.samples import Sample
from ftrain.runtime.state.values.walker import Change, Walker


@dataclass
class Record:
    x: object


class Plain:
    def __init__(self, x):
        self.x = x


class Slotted:
    __slots__ = ("x",)
    __init__ = Plain.__init__


def guard(v, change):
    """What the in-place guard says about a script's variable after ``change(v)``."""
    script = {"__name__": "__main__", "_guard": LoopVariables(), "v": v, "_change": change}
    exec("_guard.remember([]); _change(v); _found = _guard.compare([])", script)
    return script["_found"].get("v", Change.SAME)


def compared(value, change, **options):
    walker = Walker((), **options)
    first = walker.of(value)
    change(value)
    return first.compare(walker.of(value))


@pytest.mark.parametrize("changes", [True, False])
@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: [0] * 100, "v[0] = 1"),
        (lambda: torch.zeros(8), "v.data.add_(1)"),
        (lambda: [0] * 100, "v[80] = 1"),
        (lambda: np.zeros(10_000), "v.fill(1)"),
        (lambda: {"a": {"b": {"c": 0}}}, "v['a']['b']['c'] = 1"),
    ],
)
def test_the_detectors_agree(make, change, changes):
    value = make()
    watch, digest = ChangeWatch(value, lambda _: False, by_identity=True), full_digest(value)
    found = guard(value, lambda v: exec(change if changes else ""))
    assert found is (Change.CHANGED if changes else Change.SAME)
    assert watch.changed(value, thorough=False) == changes
    assert (full_digest(value) != digest) == changes


def nested(depth):
    return [nested(depth - 1)] if depth else 0


@pytest.mark.parametrize(
    "make",
    [
        lambda: [0] * 10_000,
        lambda: [[0] for _ in range(600)],
        lambda: np.zeros(1 << 16),
        lambda: nested(40),
        lambda: (n for n in range(3)),
        lambda: {"batches": itertools.cycle([1, 2])},
    ],
)
def test_iterators_and_values_over_the_budget_are_unknown(make):
    assert compared(make(), lambda _: None) is Change.UNKNOWN


def test_an_iterator_over_a_list_shows_its_position():
    assert compared(iter([1, 2]), lambda _: None) is Change.SAME
    assert compared(iter([1, 2]), next) is Change.CHANGED


class Settings(dict):
    pass


def add_a_day_twice(value):
    for _ in range(2):  # the second sum may get the address of the original
        value[0] += timedelta(1)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: torch.jit._script.script(torch.nn.Linear(2, 2)), lambda v: v.weight.data.add_(1)),
        (Settings, lambda v: setattr(v, "level", 1)),
        (lambda: array.array("i"), lambda v: v.append(1)),
        (lambda: bytearray(2), lambda v: v.__setitem__(1, 1)),
        (lambda: [timedelta(1)], add_a_day_twice),
    ],
)
def test_unusual_values_are_read(make, change):
    assert compared(make(), lambda _: None) is Change.SAME
    assert compared(make(), change) is Change.CHANGED


CLOSURE = """
def make():
    count = 0
    def advance():
        nonlocal count
        count += 1
    return advance
v = make()
"""


@pytest.mark.parametrize(
    ("source", "change"),
    [
        (CLOSURE, lambda v: v()),
        ("class v: count = 0", lambda v: setattr(v, "count", 1)),
        ("class C: seen = []\nv = C()", lambda v: v.seen.append(1)),
        ("def v(*, seen=[]): seen.append(1)", lambda v: v()),
        ("def v(seen=[]): seen.append(1)", lambda v: v()),
        ("count = 0\ndef v():\n    global count\n    count += 1", lambda v: v()),
        ("import sys\ncount = 0\nv = sys.modules[__name__]", lambda v: setattr(v, "count", 1)),
    ],
)
def test_code_of_another_module_is_followed_on_request(monkeypatch, tmp_path, source, change):
    def value():
        module = ModuleType("helpers")
        module.__file__ = str(tmp_path / "helpers.py")
        monkeypatch.setitem(sys.modules, "helpers", module)
        exec(source, vars(module))
        return module.v

    assert compared(value(), change) is Change.SAME
    assert compared(value(), lambda _: None, follows_code=True) is Change.SAME
    assert compared(value(), change, follows_code=True) is Change.CHANGED
    assert guard(value(), change) is Change.CHANGED


def random_value(rng, depth, changes):
    """A nested value.  Each way to change it in place is appended to ``changes``."""
    if not depth or rng.random() < 0.2:
        size = rng.choice([1, 5, 17, 300])
        zeros = rng.choice([np.zeros(size), torch.zeros(size)])
        generator, members = random.Random(0), {"a", 2}
        leaves = [
            (zeros, lambda: (zeros.data if torch.is_tensor(zeros) else zeros).__setitem__(at, 1)),
            (generator, generator.random),
            (members, members.pop),
            (rng.choice([None, True, 7, 0.5, float("nan"), "text", b"text", np.int8(1)]), None),
        ]
        at, (leaf, change) = rng.randrange(size), rng.choice(leaves)
        changes += [change] if change else []
        return leaf
    parts = [random_value(rng, depth - 1, changes) for _ in range(rng.randint(1, 4))]
    kind = rng.choice([list, deque, tuple, dict, UserDict, SimpleNamespace, Record, Plain, Slotted])
    if kind in (SimpleNamespace, Record, Plain, Slotted):
        value = kind(x=tuple(parts))
        changes.append(lambda: setattr(value, "x", -1))
        return value
    value, at = kind(enumerate(parts) if kind in (dict, UserDict) else parts), len(parts) - 1
    if kind is not tuple:
        changes += [lambda: value.__setitem__(at, -1), lambda: value.__delitem__(at)]
    return value


@pytest.mark.slow
def test_a_random_change_of_a_random_value_is_never_the_same():
    for seed in range(300):
        rng, changes = random.Random(seed), []
        value = [random_value(rng, 4, changes)]
        change = rng.choice([*changes, value.clear])
        large, small = Walker((), Budget(1 << 15, 1 << 20)), Walker((), Budget(8, 1 << 20))
        whole, part = large.of(value), small.of(value)
        assert whole.compare(large.of(value)) is Change.SAME, seed
        change()
        assert whole.compare(large.of(value)) is Change.CHANGED, seed
        assert part.compare(small.of(value)) is not Change.SAME, seed


@pytest.mark.parametrize("digest", [batch_digest, replay.digest, full_digest])
@pytest.mark.parametrize("kind", [dict, UserDict, Record, Plain, Slotted])
def test_each_digest_tells_batches_apart(digest, kind):
    first, same, other = (kind(x=torch.full((4,), n)) for n in (0, 0, 1))
    assert digest(first) == digest(same) != digest(other)


@pytest.mark.parametrize("shape", [(8, 190), (8, 4096)])
def test_the_sample_of_a_batch_reaches_its_last_rows(shape):
    tokens = torch.zeros(shape)
    before = batch_digest(tokens), batch_digest(tokens[:, :-1])
    tokens[-2:] = 1
    assert before[0] != batch_digest(tokens)
    assert before[1] != batch_digest(tokens[:, :-1])


def test_what_checkpoints_hold_keeps_its_value():
    batch = {"x": torch.arange(6.0).view(2, 3).T, "rest": ["text", 1, np.arange(3), None]}
    assert replay.digest(batch) == 11188743846342902560  # as released
    assert replay_digests([batch, Record(torch.arange(5000))]) == (
        11188743846342902560,
        13616052952830510314,
    )
    numbers = torch.arange(100, dtype=torch.uint8)
    assert list(Sample([numbers[:70]]).of()) == list(range(0, 70, 5))
    assert list(Sample([numbers[:60]]).of()) == list(range(0, 48, 3))
    assert list(Sample([numbers.view(10, 10).T]).of()) == list(range(0, 100, 10))


def test_replay_compares_objects_unless_an_earlier_release_made_the_record():
    def iterator(first):
        batches = [Record(torch.tensor(first + n)) for n in range(3)]
        return replay.RecordedIterator(lambda: iter(batches), DataParts(batches))

    recorded = iterator(0)
    recorded.start()
    next(recorded)
    record = recorded.record(1)
    assert [iterator(first).resume(record) for first in (0, 5)] == [True, False]
    del record["last"]["objects"]
    assert record["last"]["digest"] == 3244421341483603138  # what it stored for any dataclass
    assert iterator(0).resume(record)


DIGESTS = """
import dataclasses, torch
from ftrain.runtime.state.values import digests, walker
Record = dataclasses.make_dataclass("Record", ["x"])
value = {"tags": set("abcdefgh"), "record": Record([torch.ones(5000), "text", 1, object()])}
print(walker.Walker(()).of(value).digest, digests.batch_digest(value))
print(digests.replay_digests(value), digests.full_digest(value))
print(hash("a"))
"""


@pytest.mark.slow
def test_digests_do_not_depend_on_the_hash_seed():
    def printed(seed):
        environment = os.environ | {"PYTHONHASHSEED": seed}
        output = subprocess.check_output([sys.executable, "-c", DIGESTS], env=environment)
        return output.splitlines()

    (*first, first_hash), (*second, second_hash) = printed("1"), printed("2")
    assert first == second
    assert first_hash != second_hash


def test_a_checksum_depends_on_signs_and_order_but_not_on_alignment():
    weight = torch.randn(256, 256, generator=torch.Generator().manual_seed(0))
    shifted = torch.cat([torch.zeros(1), weight.flatten()])[1:]
    others = shifted, weight.T.contiguous().T, -weight, weight.flip(0)
    assert [checksum(one).equal(checksum(weight)) for one in others] == [True, True, False, False]


def test_an_audit_tells_gradients_apart_that_have_the_same_sum():
    def own(*gradients):
        values, parameter = _OwnValues(), torch.nn.Parameter(torch.zeros(256, 256))
        for gradient in gradients:
            loss = (parameter * gradient).sum()  # always 0
            values._on_backward([loss])
            loss.backward()
        return values.stop()

    gradient = torch.randn(256, 256, generator=torch.Generator().manual_seed(0))
    assert own(gradient) == own(gradient.clone())
    assert len({own(one, gradient) for one in (gradient, -gradient, gradient.flip(0))}) == 3


@pytest.mark.parametrize("count", [8, 4096])
def test_a_view_into_freed_memory_is_not_read(count):
    """FSDP version 1 leaves such views in its modules."""
    whole = torch.ones(2 * count)
    view = whole[count:]
    whole.untyped_storage().resize_(0)
    assert Sample([view]).of() == b""
    walker = Walker((), Budget(items=8, nbytes=1 << 20))
    assert walker.of(view).digest == walker.of(view).digest
