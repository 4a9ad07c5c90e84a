"""Pieces over simulated connections whose rates change; broken variants must be caught."""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from ftrain.comms.fleet.protocol.traffic import striping as module
from ftrain.comms.fleet.protocol.traffic.striping import Piece, Striping

STEP_S = 0.001
BUFFER = 64 * 1024  # that a connection takes before it is full
CHUNK = 512 * 1024
WINDOW = 8 * CHUNK
HEADER = 64
MB = 1e6


@dataclass
class Path:
    """Carries bytes at a rate; the other end's word of them takes a while."""

    rate: float
    delay_s: float = 0.01
    queue: deque[list[float]] = field(default_factory=deque)  # bytes left of each piece
    told: deque[tuple[float, int]] = field(default_factory=deque)  # when, and bytes
    waiting: int = 0  # bytes that nobody has told of
    gone: bool = False

    def carry(self, now_s: float) -> None:
        room = self.rate * STEP_S
        while self.queue and room > 0:
            taken = min(room, self.queue[0][0])
            self.queue[0][0] -= taken
            room -= taken
            if self.queue[0][0] <= 0:
                self.told.append((now_s + 2 * self.delay_s, int(self.queue.popleft()[1])))
        while self.told and self.told[0][0] <= now_s:
            self.waiting -= self.told.popleft()[1]


class World:
    """A sender that always has something to say."""

    def __init__(self, rates: list[float], make: Callable[..., Striping] = Striping) -> None:
        self.paths = [Path(rate) for rate in rates]
        self.striping = make(len(rates), WINDOW, HEADER)
        self.now_s = 0.0
        self.sizes: dict[int, tuple[int, int]] = {}  # frames in flight: first byte, bytes
        self.got: dict[int, Counter[int]] = {}
        self.whole: list[tuple[float, int]] = []
        self.given: Counter[int] = Counter()
        self.size: Callable[[], int] = lambda: CHUNK
        self.one_by_one = False  # each frame waits for the one before

    def run(self, seconds: float) -> float:
        """Bytes/s of whole frames meanwhile."""
        began_s = self.now_s
        while self.now_s < began_s + seconds:
            self.step()
        return sum(size for at_s, size in self.whole if at_s > began_s) / seconds

    def step(self) -> None:
        self.now_s += STEP_S
        for number, path in enumerate(self.paths):
            path.carry(self.now_s)
            if not path.gone:
                for frame in self.striping.arrived(number, path.waiting, self.now_s):
                    _, size = self.sizes.pop(frame)
                    self.whole.append((self.now_s, size))
        asked = deque(n for n, path in enumerate(self.paths) if not path.gone)
        while asked:
            number = asked.popleft()
            path = self.paths[number]
            if sum(left for left, _ in path.queue) >= BUFFER:
                continue
            if self.striping.hungry:
                self.put()
            piece = self.striping.give(number, self.now_s)
            if piece is not None:
                self.given[number] += piece.size
                path.queue.append([piece.size + HEADER, piece.size + HEADER])
                path.waiting += piece.size + HEADER
                asked.append(number)

    def put(self) -> None:
        if self.one_by_one and self.sizes:
            return
        size = self.size()
        placed = self.striping.put(size)
        if placed is None:
            return
        number, start = placed
        first = start % WINDOW
        assert first + size <= WINDOW, "a frame goes across the end"
        for other, length in self.sizes.values():
            other %= WINDOW
            assert first + size <= other or other + length <= first, "two frames in one place"
        self.sizes[number] = (start, size)


def test_each_path_carries_what_it_can() -> None:
    world = World([30 * MB, 10 * MB, 10 * MB])
    assert world.run(4) > 45 * MB
    assert sum(world.given.values()) < 1.01 * sum(size for _, size in world.whole) + WINDOW
    assert 2.7 < world.given[0] / world.given[1] < 3.3


def test_nobody_waits_for_a_path_that_is_bad() -> None:
    """Most frames take as long as without it."""
    world = World([10 * MB, 10 * MB, 10 * MB])
    world.one_by_one = True
    world.run(1)
    world.paths[1].rate = 0.5 * MB
    world.run(1)
    without = World([10 * MB, 10 * MB])
    without.one_by_one = True
    assert world.run(3) > 0.8 * without.run(3)


@pytest.mark.parametrize("rate", [0, 0.5 * MB])
def test_a_path_that_turns_bad_is_relieved_within_a_second(rate: float) -> None:
    world = World([10 * MB, 10 * MB, 10 * MB])
    assert world.run(2) > 27 * MB
    world.paths[1].rate = rate
    world.run(1)
    assert world.run(3) > 17 * MB
    world.paths[1].rate = 10 * MB
    world.run(2)
    assert world.run(1) > 27 * MB


def test_if_all_stand_still_nobody_is_to_blame() -> None:
    world = World([10 * MB, 10 * MB])
    world.run(1)
    for path in world.paths:
        path.rate = 0
    world.run(2)
    for path in world.paths:
        path.rate = 10 * MB
    world.run(0.2)
    assert world.run(1) > 17 * MB


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [6, pytest.param(25, marks=pytest.mark.soak)])
def test_one_good_path_is_enough_whatever_the_others_did(
    seeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last one that was not doubted may stand still with what has arrived by another."""
    monkeypatch.setattr("test_striping.BUFFER", 32 * 1024)  # full with one piece
    for seed in range(seeds):
        world, rng = World([10 * MB] * 4), random.Random(seed)
        world.one_by_one, world.size = True, lambda rng=rng: rng.choice([0, 100_000])  # type: ignore[misc]
        world.run(0.3)
        for turn in range(12):
            good = rng.randrange(4)
            for number, path in enumerate(world.paths):
                path.rate = 10 * MB if number == good or rng.random() < 0.3 else 0
            world.run(rng.uniform(0.01, 0.3))
            before = len(world.whole)
            world.run(0.5)
            assert len(world.whole) > before, (seed, turn)


def test_a_word_goes_by_two_paths() -> None:
    striping = Striping(3, WINDOW, HEADER)
    assert striping.put(0) == (0, 0)
    first, second = striping.give(0, 0), striping.give(1, 0)
    assert first is second
    assert first is not None
    assert striping.give(2, 0) is None
    assert striping.arrived(1, 0, 0.1) == [0]
    assert striping.arrived(0, 0, 0.2) == []
    assert not striping.busy


def one_schedule(seed: int, make: Callable[..., Striping] = Striping) -> None:
    """Rates change, paths end; while one works, everything arrives."""
    rng = random.Random(seed)
    world = World([rng.choice((1, 5, 20)) * MB for _ in range(rng.randint(2, 5))], make)
    world.size = lambda: rng.choice((0, 0, 1, 5000, CHUNK - 1, CHUNK))
    for _ in range(12):
        world.run(rng.random() / 4)
        path = rng.choice(world.paths[1:])
        path.rate = rng.choice((0, 0.1, 1, 20)) * MB
        if rng.random() < 0.2 and not path.gone:
            path.gone = True
            world.striping.gone(world.paths.index(path))
    world.paths[0].rate = 20 * MB
    before = set(world.sizes)
    world.run(3)
    assert not before & set(world.sizes), "something never arrived"


@pytest.mark.parametrize("seeds", [6, pytest.param(20, marks=pytest.mark.soak)])
def test_everything_arrives_while_one_path_works(seeds) -> None:
    for seed in range(seeds):
        one_schedule(seed)


class SendsNothingAgain(Striping):
    """Relies on TCP."""

    def _late_piece(self, number: int, now_s: float) -> Piece | None:
        return None


class ForgetsTheGone(Striping):
    """What a path had when it ended is lost."""

    def gone(self, number: int) -> None:
        self._paths[number].in_flight.clear()
        for piece in self._pieces:
            piece.sent_s = float("inf") if number in piece.paths else piece.sent_s


class NeverFull(Striping):
    """Begins frames wherever there is a number left."""

    def put(self, size: int) -> tuple[int, int] | None:
        frames, self._frames = self._frames, {}
        placed = super().put(size)
        self._frames = frames | self._frames
        return placed


@pytest.mark.slow
@pytest.mark.parametrize("variant", [SendsNothingAgain, ForgetsTheGone, NeverFull])
def test_a_broken_variant_is_caught(variant: type[Striping]) -> None:
    for seed in range(20):
        try:
            one_schedule(seed, variant)
        except AssertionError as error:
            print(f"seed {seed}: {error}")
            return
    pytest.fail("it was not caught")


def test_who_is_never_doubted_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module._Path, "doubt", lambda self: None)
    with pytest.raises(AssertionError):
        test_nobody_waits_for_a_path_that_is_bad()
