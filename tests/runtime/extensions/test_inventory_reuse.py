"""A snapshot's inventory reads only what may have changed, and equals one that reads everything."""

import gc
import random
import struct
import sys
import weakref
from collections import Counter
from contextlib import ExitStack
from itertools import islice

import pytest
from test_unsaved_values import HEAD, defaults, quick_sessions

from ftrain.runtime.extensions.checks.restart import inventory
from ftrain.runtime.extensions.checks.restart.inventory import Inventory, label_digest, short_digest
from ftrain.runtime.extensions.checks.unsaved import reach, values
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import Walker

__all__ = ["defaults", "quick_sessions"]
PART = """
LIMIT{n}, NAMES{n} = {n}, {{"a": [{n}, 0.5], "b": ("x", "y")}}
class Block{n}:
    rate = 0.1
    def __init__(self, width={n}):
        self.width = width
def build{n}(width={n}, *, sizes=[1, 2]):
    return Block{n}(width)
DEFAULT{n} = build{n}()
"""
HELPERS = """
import collections, enum, functools, pathlib, types, torch
count, rate, text, nothing, path = 0, 0.5, "a" * 9, None, pathlib.Path("a")
table, left, right = {"a": {"b": [1, 2]}}, [1, 2], [3]
large, members, queue = list(range(999)), {1}, collections.deque([1])
many = [types.SimpleNamespace(n=n) for n in range(65)]
weights, long_texts = torch.zeros(3), ["a" * 99_999, *[""] * 64]
class Mode(enum.Enum):
    A, B = 1, 2
class Base:
    level = 0
class Config(Base):
    def __init__(self):
        self.depth, self.inner = 1, types.SimpleNamespace(n=0)
    def one(self): ...
    def other(self): ...
class Slots:
    __slots__ = ("n",)
class Registry(dict): ...
def counter():
    calls = 0
    def advance():
        nonlocal calls
        calls += 1
    return advance
def scaled(x, by=1, *, history=[]): ...
mode, config, slots, registry, advance = Mode.A, Config(), Slots(), Registry({0: 1}), counter()
shared, method, bound = config.inner, config.one, functools.partial(scaled, by=[1])
"""
CHANGES = [
    "count += 1",
    "count = float(count)",
    "rate = None; rate = count / 3",  # its address may be reused
    "text = text.upper()",
    "long_texts[0] = None; long_texts[0] = 'b' * 99_999",
    "path = path / 'b'",
    "mode = Mode.B",
    "table['a']['b'].append(3)",
    "table['c'] = table.pop('a')",
    "right.insert(0, left.pop())",
    "left = None; left = [7]",
    "large[500] = -1",
    "members.add(2)",
    "queue.append(2)",
    "many.pop()",  # now few enough to be searched
    "many[63].n = -1",
    "weights.data.add_(1)",
    "nothing = torch.ones(2)",
    "nothing.data.add_(1)",
    "fresh = 1",
    "del fresh",
    "Base.level = 1",
    "Config.added = []",
    "config.depth = 2",
    "config.added = Config()",
    "config.added.inner.n = 1",
    "shared = types.SimpleNamespace(n=5)",
    "config.inner.n = 1",
    "slots.n = 1",
    "slots.n = 2",
    "registry[0] = 2",
    "registry.note = 1",
    "advance()",
    "advance = counter()",
    "scaled.calls = 1",
    "scaled.__defaults__ = (2,)",
    "scaled.__kwdefaults__['history'].append(1)",
    "bound.keywords['by'].append(Config())",
    "method = config.other",
    "build7 = build8",
    "NAMES9['a'][0] = -1",
    "DEFAULT3.__class__ = type('Other', (), {'level': 1})",
    "held.n = 1",
    "held.table['a'] = 1",
    "held.table['b'] = torch.ones(1)",
    "held.table['b'].data.add_(1)",
    "held.inner.n = 1",
    "held.inner = types.SimpleNamespace(n=2)",
    "held.added = 1",
    "import late_helpers",
    "late_helpers.count += 1",
    "import ftrain; ftrain.keep(config, 'depth')",
]


SCRIPT = """
import large_helpers
def call(__method):
    return __method(session._lifecycle.run)
held = large_helpers.held = model.layer.held = type("Held", (), {"__module__": "library"})()
held.n, held.table, held.inner = 0, {}, types.SimpleNamespace(n=0)
session, near = make(), None
"""


class Program:
    """A script with a large module of its own, after its first inventory."""

    def __init__(self, script):
        self.script, self.helpers = script, script["large_helpers"]
        self.inventory = Inventory()
        self.take()

    def change(self, statement):
        exec(statement, vars(self.helpers))

    def take(self):
        return self.script["call"](self.inventory.take)

    def pending(self):
        return self.script["call"](self.inventory.pending)

    def checked_entries(self):
        """Those for a snapshot, which must be those of a new search."""
        pending, taken = self.pending(), self.take()
        pairs = zip(taken.entries, taken.readings, strict=True)
        expected = [(label_digest(entry.label), short_digest(now)) for entry, now in pairs]
        entries = pending.entries()
        assert [row[:2] for row in struct.iter_unpack("<QII", entries)] == expected
        assert (pending.complete, pending.nbytes) == (taken.complete, len(entries))
        return entries


@pytest.fixture
def start(tmp_path, monkeypatch, quick_sessions):
    """Only the script's own function counts as the loop, as if nothing had called it."""
    frames = values.script_frames
    monkeypatch.setattr(values, "script_frames", lambda: islice(frames(), 1))
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "late_helpers.py").write_text("count = 0")

    def start(parts):
        source = HELPERS + "".join(PART.format(n=n) for n in range(parts))
        (tmp_path / "large_helpers.py").write_text(source)
        (script := tmp_path / "job.py").write_text(HEAD + SCRIPT)
        given = {"STEPS": 1, "RUN_DIR": str(tmp_path / "run"), "CLOSE": stack.enter_context}
        given["RUN"] = "auto"
        script_globals = given | {"__name__": "__main__", "__file__": str(script)}
        exec(compile(script.read_text(), script, "exec"), script_globals)
        return Program(script_globals)

    with ExitStack() as stack:
        stack.callback(KEPT.clear)
        yield start
    for name in ("large_helpers", "late_helpers"):
        sys.modules.pop(name, None)


@pytest.fixture
def work(monkeypatch):
    """How many objects were searched, and how many values read."""
    counts = Counter()

    def count(owner, name):
        def counted(*arguments):
            counts[name] += 1
            return method(*arguments)

        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, counted)

    count(reach.Reach, "_visit")
    count(Walker, "_read")
    return counts


def work_of(program, work):
    work.clear()
    program.pending()
    return work["_visit"], work["_read"]


def test_an_unchanged_program_is_searched_and_read_once(start, work):
    program = start(200)
    assert work["_visit"] > 1000 < work["_read"]
    visits, reads = work_of(program, work)
    assert visits == 0
    assert reads < 40


def test_values_that_change_in_every_step_do_not_spoil_the_others(start, work):
    program = start(200)
    for _ in range(10):
        program.change("NAMES99['a'][0] += 1; DEFAULT150.width += 1; table['new'] = Config()")
        visits, reads = work_of(program, work)
    assert visits < 50
    assert reads < 100
    program.checked_entries()


@pytest.mark.slow
def test_each_change_after_the_first_inventory_is_seen(start):
    program = start(10)
    for statement in CHANGES:
        program.inventory = Inventory()  # which has no part yet that it reads every time
        before = program.pending().entries()
        program.change(statement)
        assert program.checked_entries() != before, statement


@pytest.mark.slow
@pytest.mark.parametrize("values_max", [reach.VALUES_MAX, 100, 200])
def test_the_entries_do_not_depend_on_earlier_inventories(start, monkeypatch, values_max):
    for module in (reach, inventory):
        monkeypatch.setattr(module, "VALUES_MAX", values_max)
    monkeypatch.setattr(reach._BUDGET, "visits", 4 * values_max)
    program, draw = start(15), random.Random(values_max)
    for statement in CHANGES:
        program.change(statement)
        program.change(f"DEFAULT{draw.randrange(15)}.width = [Config()] * {draw.randrange(3)}")
        program.checked_entries()
    assert program.pending().complete == (values_max > 200)


@pytest.mark.slow
def test_an_unchanged_object_gets_the_entries_of_a_new_path_to_it(start):
    program = start(40)
    program.change("DEFAULT30.inner = Config(); NAMES30['a'] = [Config(), *range(64)]")
    for path in ("DEFAULT30", "DEFAULT30.inner", "NAMES30['a'][0]", "build30", "[DEFAULT31]"):
        program.inventory, program.script["near"] = Inventory(), None
        program.pending()
        for near in (eval(path, vars(program.helpers)), None):
            program.script["near"] = near
            program.checked_entries()


def test_nothing_of_the_script_is_kept_alive(start):
    program = start(10)
    program.pending()
    program.change("table['a']['b'].append(torch.ones(1)); advance.held = torch.ones(1)")
    names = "table['a']['b'][-1], advance.held, DEFAULT1, build1"
    references = list(map(weakref.ref, eval(names, vars(program.helpers))))
    gc.disable()
    try:
        program.change("del table, advance, DEFAULT1, build1")
        assert [one() for one in references] == [None] * 4
    finally:
        gc.enable()
