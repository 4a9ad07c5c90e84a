"""A simulated rebuild: tasks end in any order, and nodes die, stall or are damaged."""

import inspect
import random
from collections import Counter

import pytest

from ftrain.snapshot.protocol import rebuild
from ftrain.snapshot.protocol.rebuild import Decode, Inspect, RebuildSchedule, Verify

PAGE = 128 << 10  # the model's unit, and the size of a header


def pages(span):
    return range(span.start // PAGE, span.stop // PAGE)


class World:
    def __init__(self, seed, machine=RebuildSchedule):
        self.draw = draw = random.Random(seed)
        self.inputs = draw.randint(1, 7)
        self.alive = set(range(self.inputs + draw.randint(0, 2)))
        self.images, self.further, end = [], {}, 0
        for _ in range(draw.randint(1, 3)):
            head, size = draw.randint(2, 4) * PAGE, draw.randint(1, 6) * PAGE
            image = range(end, end := end + head + draw.randint(0, 30) * PAGE)
            self.further[image[:PAGE]] = [image[PAGE:head]]
            self.further[image[PAGE:head]] = [
                image[at:][:size] for at in range(head, len(image), size)
            ]
            if not self.images or draw.random() < 0.8:  # a handover wants only some
                self.images.append(image)
        self.chunk = -(-end // (self.inputs * PAGE)) * PAGE
        self.wanted = {page for image in self.images for page in pages(image)}
        kind = draw.choice(["none", "damage", "damage", "poison", "decoder", "link"])
        bad = draw.sample(
            sorted(self.alive), min(len(self.alive), 1 + (kind in ("damage", "link")))
        )
        places = {(n, draw.choice(sorted(self.wanted))) for n in bad for _ in range(5)}
        self.damaged = places if kind == "damage" else set()  # their holders can find these
        self.wrong = places if kind in ("damage", "poison") else set()
        self.miscomputes = bad[0] if kind == "decoder" and len(self.alive) > 1 else None
        self.cut = set(bad) if kind == "link" and len(self.alive) > 2 else set()
        self.deaths = draw.randint(0, 2) if kind in ("none", "damage") else 0
        self.stalls = draw.randint(0, 8) if kind != "link" else 0
        self.right, self.verified, self.arrived = set(), set(), set()
        self.known = {image[:PAGE] for image in self.images}
        self.running, self.broken, self.faults = [], False, Counter()
        self.schedule = machine(self.images, PAGE, self.chunk, self.inputs, self.holders(), 1)

    def holders(self):
        return [set(self.alive)] * self.inputs

    def run(self):
        schedule = self.schedule
        for _ in range(3000):
            while (
                not self.broken and len(self.running) < schedule.lanes and (task := schedule.take())
            ):
                self.start(task)
            if self.running:
                self.end(self.running.pop(self.draw.randrange(len(self.running))))
            elif self.broken:
                self.broken = False
                schedule.set_holders(self.holders())
            else:
                break
        else:
            raise AssertionError("it never ends")
        if schedule.unverified_bytes:
            assert schedule.failure, "it stopped without a reason"
            assert len(self.alive - {node for node, _ in self.wrong}) < self.inputs, (
                schedule.failure
            )
        else:
            assert self.verified == self.right == self.wanted
        self.faults["refused" if schedule.unverified_bytes else "rebuilt"] += 1
        return self.faults

    def start(self, task):
        if isinstance(task, Verify):
            for region in task.regions:
                assert region.span in self.known, "its digest is not verified"
                assert self.arrived.issuperset(pages(region.span)), "it is still being written"
        elif isinstance(task, Decode):
            span = task.piece.span
            assert span.start // self.chunk == span[-1] // self.chunk
            assert len(set(task.nodes)) == self.inputs
            assert self.arrived.isdisjoint(pages(span)), "bytes that arrived are fetched again"
            self.right -= set(pages(span))
        self.running.append(task)

    def end(self, task):
        if isinstance(task, Verify):
            for region in task.regions:
                self.verify(region)
            return
        own = pages(task.piece.span)
        if fault := self.fault(task):
            self.faults[fault] += 1
            self.broken = True
            self.schedule.interrupted(task)
        elif isinstance(task, Inspect):
            self.schedule.inspected(task, {node for node, page in self.damaged if page in own})
        else:
            self.arrived |= set(own)
            if task.nodes[0] != self.miscomputes:
                self.right |= {p for p in own if self.wrong.isdisjoint((n, p) for n in task.nodes)}
            self.schedule.decoded(task)

    def fault(self, task):
        if self.deaths and self.draw.random() < 0.1:
            self.deaths -= 1
            self.alive.discard(self.draw.choice(task.nodes or [-1]))
        if not self.alive.issuperset(task.nodes):
            return "dead node"
        if isinstance(task, Decode) and task.nodes[0] in self.cut and self.cut <= set(task.nodes):
            return "broken link"
        if self.stalls and self.draw.random() < 0.2:
            self.stalls -= 1
            return f"stalled {type(task).__name__}"
        return ""

    def verify(self, region):
        own = set(pages(region.span))
        assert self.verified.isdisjoint(own)
        if own <= self.right:
            self.verified |= own
            self.known.update(further := self.further.get(region.span, []))
            self.schedule.verified(region, further)
        else:
            self.faults["damage" if self.damaged else "poison" if self.wrong else "decoder"] += 1
            self.arrived -= own
            self.schedule.mismatched(region, "mismatch")


@pytest.mark.slow
def test_a_rebuild_ends_exactly_or_says_why_it_cannot():
    faults = Counter()
    for seed in range(1300):
        faults += World(seed).run()
    print(faults)
    assert len(faults) == 9
    assert min(faults.values()) >= 200
    assert faults.total() >= (1 + 5) * 1300


@pytest.mark.fresh_seed
def test_fresh_rebuilds(fresh_seed):
    for seed in range(fresh_seed, fresh_seed + 1300):
        World(seed).run()


MUTANTS = {
    "verifies before all has arrived": ("region.missing = len(spans)", "region.missing = 1"),
    "does not wait for a piece": ("if not piece.arrived:", "if False:"),
    "accepts a mismatch": ("region.mismatches += 1", "return self.verified(region, [])"),
    "keeps a damaged input": ("task.piece.damaged = damaged", "pass"),
    "repeats the same attempt": ("Piece(span, region.mismatches,", "Piece(span, 0,"),
    "never gives up": ("region.mismatches > self._survivors", "False"),
    "gives up early": ("region.mismatches > self._survivors", "region.mismatches > 1"),
    "drops an interrupted range": ("self._queues[task.nodes[0]].appendleft(task)", "pass"),
    "drops an interrupted inspection": ("self._suspect.append(task.piece)", "pass"),
    "starts over": ("queues.values():", "[[Decode(p, ()) for p in self._pieces]]:"),
    "asks a dead node again": ("self._holders = holders\n        queues", "queues"),
    "keeps a decoder without a link": ("task.piece.turn += ", "_ = "),
    "decodes from too few": ("len(nodes) < self._inputs", "not nodes"),
    "crosses a stripe": ("*stripes, ", ""),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches_a_mutant(name):
    source, (old, new) = inspect.getsource(RebuildSchedule), MUTANTS[name]
    assert source.count(old) == 1
    names = dict(vars(rebuild))
    exec(source.replace(old, new), names)
    with pytest.raises(AssertionError):
        all(World(seed, names["RebuildSchedule"]).run() for seed in range(1000))


@pytest.mark.parametrize(("survivors", "inputs"), [(1, 1), (7, 7), (7, 6), (6, 6), (14, 14)])
def test_at_real_size_every_survivor_does_an_equal_share_in_many_lanes(survivors, inputs):
    size = 13 << 30
    images = [range(rank * size, (rank + 1) * size) for rank in range(8)]
    chunk = -(-8 * size // inputs)
    schedule = RebuildSchedule(images, 4096, chunk, inputs, [range(survivors)] * inputs, 64)
    tasks = list(iter(schedule.take, None))
    first = Counter(task.nodes[0] for task in tasks[: schedule.lanes])
    assert min(first[node] for node in range(survivors)) == 64 // survivors
    for node in range(survivors):
        decoded = sum(len(task.piece.span) for task in tasks if task.nodes[0] == node)
        sent = sum(len(task.piece.span) for task in tasks if node in task.nodes)
        assert decoded == pytest.approx(8 * size / survivors, rel=0.001)
        assert sent == pytest.approx(8 * size * inputs / survivors, rel=0.001)
