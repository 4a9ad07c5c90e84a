"""On other ranks or another layout, equal generators are those that the script would give."""

import random
import warnings
from functools import partial

import numpy as np
import pytest
import torch
from seeded_ranks import GLOBAL_SEEDERS, Layout, Rank, partition, run_ranks
from torch.utils.data import DataLoader, Sampler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import epoch_samples
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.random_state import derived_random_state, random_digests, random_state
from ftrain.runtime.state.seeding import regrouping, rules
from ftrain.runtime.state.seeding.batch_groups import BatchGroup

WAYS = {
    "alike": lambda layout, rank: 0,
    "by rank": lambda layout, rank: rank,
    "by group": lambda layout, rank: layout.group(rank).number,
    "by place": lambda layout, rank: layout.place(rank),
    "in pairs": lambda layout, rank: rank // 2,  # groups that no mesh shows
    "in thirds": lambda layout, rank: rank % 3,
}
GENERATORS = (*GLOBAL_SEEDERS, "sampler")
OWN_KINDS = (random.Random, np.random.default_rng, lambda s: torch.Generator().manual_seed(s))


@pytest.fixture(autouse=True)
def without_resharding_notices():
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "samples of this epoch|this epoch repeats")
        yield


def number_from(generator):
    if isinstance(generator, torch.Generator):
        return int(torch.randint(2**62, (), generator=generator))
    return generator.random()


class Drawing(Sampler):
    """An epoch is one number from its own generator, and then counts on."""

    def __init__(self, generator):
        self.generator = generator

    def __iter__(self):
        first = number_from(self.generator)
        yield from ((first, count) for count in range(24))


class Same:
    def __getitem__(self, index):
        return repr(index)


def draws_of(saved, layout, ways, *, steps=2, own=OWN_KINDS[0], in_loop=lambda rank: None):
    """Each rank's snapshot, and what it has drawn from each generator."""

    def script(number, distribute):
        seeds = {name: 10 * GENERATORS.index(name) + 100 * WAYS[way](layout, number)
                 for name, way in ways.items()}  # fmt: skip
        for name, seed in GLOBAL_SEEDERS.items():
            seed(seeds.get(name, 0))
        sampler = Drawing(own(seeds.get("sampler", 0)))
        rank = Rank(number, layout, DataLoader(Same(), None, sampler=sampler))
        rank.start(saved, distribute)
        in_loop(rank)
        drawn = {name: [] for name in GENERATORS}
        for _ in range(steps):
            drawn["sampler"].append(rank.next())
            drawn["python"].append(random.random())
            drawn["numpy"].append(np.random.random())
            drawn["torch"].append(number_from(torch.default_generator))
        drawn["sampler"].append(number_from(sampler.generator))
        return rank.save(), drawn

    return map(list, zip(*run_ranks(layout.world_size, script), strict=True))


def groups(drawn, name):
    return partition([one[name] for one in drawn])


def as_seeded(layout, way):
    return partition([WAYS[way](layout, rank) for rank in range(layout.world_size)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_any_sizes_layouts_and_ways_to_seed(seed):
    go_through_layouts(seed)


@pytest.mark.fresh_seed
def test_further_sizes_layouts_and_ways_to_seed(fresh_seed):
    for number in range(30):
        go_through_layouts(fresh_seed + number)


def go_through_layouts(seed):
    choose = random.Random(seed)
    ways = {name: choose.choice(list(WAYS)) for name in GENERATORS}
    own = choose.choice(OWN_KINDS)
    saved, used = [], {name: set() for name in GENERATORS}
    for _ in range(5):
        layout = Layout(choose.randint(1, 3), choose.randint(1, 3), choose.random() < 0.25)
        saved, drawn = draws_of(saved, layout, ways, steps=choose.randint(1, 3), own=own)
        for name, way in ways.items():
            assert groups(drawn, name) == as_seeded(layout, way), (name, way, layout)
            # A resharded epoch may repeat samples, so only the sampler's last number is new.
            new = {n for one in drawn for n in (one[name][-1:] if name == "sampler" else one[name])}
            assert not new & used[name], (name, way, layout)
            used[name] |= new


def test_the_same_ranks_and_layout_continue_whatever_the_set_up_does():
    layout, ways = Layout(2, 2), dict.fromkeys(GLOBAL_SEEDERS, "by rank")
    _, whole = draws_of([], layout, ways, steps=4)
    saved, _ = draws_of([], layout, ways)
    _, rest = draws_of(saved, layout, dict.fromkeys(GLOBAL_SEEDERS, "alike"))
    for name in GLOBAL_SEEDERS:
        assert [one[name] for one in rest] == [one[name][2:] for one in whole]


@pytest.mark.parametrize("way", ["alike", "by rank", "by group"])
def test_ranks_that_stay_continue_their_own_numbers(way):
    ways = {"python": way}
    _, whole = draws_of([], Layout(2, 2), ways, steps=4)
    saved, _ = draws_of([], Layout(2, 2), ways)
    for layout in Layout(1, 2), Layout(3, 2):
        _, rest = draws_of(saved, layout, ways)
        for before, after in zip(whole, rest, strict=False):
            assert after["python"] == before["python"][2:]


@pytest.mark.parametrize("way", ["by rank", "by group", "by place"])
@pytest.mark.parametrize("set_up", ["alike", "by rank"])
def test_seeds_that_the_loop_has_set_are_followed_also_after_one_rank(set_up, way):
    def seed_once(rank):
        if not rank.run.step:
            random.seed(1000 + WAYS[way](rank.layout, rank.number))

    saved = []
    for layout in Layout(2, 2), Layout(3, 2), Layout(1, 2), Layout(1), Layout(2, 2), Layout(4):
        saved, drawn = draws_of(saved, layout, {"python": set_up}, in_loop=seed_once)
        assert groups(drawn, "python") == as_seeded(layout, way), layout


def test_a_logger_that_draws_on_rank_0_leaves_new_groups_together():
    saved, _ = draws_of([], Layout(2, 2), {}, in_loop=lambda rank: rank.number or random.random())
    _, drawn = draws_of(saved, Layout(3, 2), {})
    assert groups(drawn, "python") == set(map(frozenset, ([0], [1, 2, 3], [4, 5])))


def test_generators_in_session_state_stay_apart():
    def draw(rank):
        generator = rank.run.user.setdefault("noise", np.random.default_rng(rank.number // 2))
        numbers[rank.number] = generator.random()

    numbers = {}
    saved, _ = draws_of([], Layout(2, 2), {}, in_loop=draw)
    draws_of(saved, Layout(4, 2), {}, in_loop=draw)
    assert partition([numbers[rank] for rank in range(8)]) == as_seeded(Layout(4, 2), "by group")


def without_record(saved):
    trees = list(map(decode_tree, saved))
    for tree in trees:
        del tree[regrouping.STATE_KEY]
    return list(map(encode_tree, trees))


@pytest.mark.parametrize("way", ["alike", "by rank", "by group"])
def test_a_run_of_an_earlier_release_is_regrouped_too(way):
    ways = dict.fromkeys(GENERATORS, way)
    saved, _ = draws_of([], Layout(2, 2), ways)
    _, drawn = draws_of(without_record(saved), Layout(3, 2), ways)
    assert {name: groups(drawn, name) for name in ways} == dict.fromkeys(
        ways, as_seeded(Layout(3, 2), way)
    )
    same = [list(draws_of(one, Layout(2, 2), ways))[1] for one in (saved, without_record(saved))]
    assert same[0] == same[1]


def test_an_earlier_releases_layout_shows_in_its_shards():
    saved = [rules.Rank(rank, None, {}, {"now:torch": 1 + rank}) for rank in range(2)]
    group = BatchGroup(0, 2)
    ranks = [rules.Rank(r, group, {"torch": 5}, saved[r].states, bool(r)) for r in range(2)]
    first, second = rules.decide(ranks, saved, 2, {}, step=3)
    assert first.seeds == second.seeds != {}


def test_a_group_that_joins_a_fleet_keeps_equal_generators_equal():
    states = []
    for rank in range(2):
        torch.manual_seed(0)
        random.seed(rank)
        states.append(random_digests(derived_random_state(random_state(), 3)))
    assert states[0]["torch"] == states[1]["torch"] != random_digests(random_state())["torch"]
    assert states[0]["python"] != states[1]["python"]


# ---- the samples


class TakesTurns(Sampler):
    """Shuffles with torch's global generator, as Trainer's sampler by length does."""

    def __init__(self, rank, world_size):
        self.rank, self.world_size = rank, world_size

    def __iter__(self):
        yield from torch.randperm(240).tolist()[self.rank :: self.world_size]


class Lazy:
    """Begins its loader's epoch at the first draw, as Accelerate's does."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


def samples_of(saved, world_size, steps, *, wrapped, seed=lambda rank: 0, dropout=False):
    """Each rank's snapshot, its samples, and its part of the check that they add up."""

    def script(number, distribute):
        torch.manual_seed(seed(number))
        data = DataLoader(range(240), 2, sampler=TakesTurns(number, world_size))
        if wrapped:
            data = partial(WrappedPosition, Lazy(data), data, None, batch_size=2)
        rank = Rank(number, Layout(world_size), data)
        rank.start(saved, distribute)
        samples = []
        for _ in range(steps):
            samples += rank.next().tolist()
            torch.rand(1 + dropout * number)
        change = rank.run.seeding.change
        return rank.save(), samples, change and change.samples

    return map(list, zip(*run_ranks(world_size, script), strict=True))


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("dropout", [False, True])
def test_an_epoch_from_the_global_generator_keeps_its_order(wrapped, dropout):
    saved, used = [], []
    for world_size, steps in (2, 6), (1, 12), (3, 4), (3, 4), (4, 18):
        saved, samples, watched = samples_of(
            saved, world_size, steps, wrapped=wrapped, dropout=dropout
        )
        used += (one for rank in samples for one in rank)
    assert sorted(used) == list(range(240))
    assert all(watched)
    assert epoch_samples.missing_share(watched) == 0


@pytest.mark.parametrize("wrapped", [False, True])
def test_ranks_that_split_different_orders_are_found(wrapped):
    saved, *_ = samples_of([], 1, 4, wrapped=wrapped, seed=int)
    *_, watched = samples_of(saved, 2, 1, wrapped=wrapped, seed=int)
    assert epoch_samples.missing_share(watched) == pytest.approx(0.25, abs=0.06)


@pytest.mark.parametrize("length", [100, 5001])
def test_samplers_that_are_right_get_no_warning(length):
    order, choose = list(range(length)), random.Random(0)
    choose.shuffle(order)
    cases = {
        "padded": [(order * 2)[rank : length + 3 : 4] for rank in range(4)],
        "a subset": [order[rank : length // 2 : 4] for rank in range(4)],
        "shared by pairs": [order[rank // 2 :: 2] for rank in range(4)],
        "all on each": [choose.sample(order, length) for _ in range(4)],
        "with replacement": [choose.choices(order, k=length // 2) for _ in range(2)],
    }
    for name, ranks in cases.items():
        watched = [epoch_samples.watch(one, length) for one in ranks]
        assert epoch_samples.missing_share(watched) == 0, name
    assert epoch_samples.watch(iter(int, 1), length) == b""  # it never ends
    assert epoch_samples.watch(["a"], length) == b""


@pytest.mark.parametrize(("way", "equal"), [("alike", True), ("by rank", False)])
def test_an_added_rank_shuffles_for_itself_if_the_script_would(way, equal):
    def script(number, distribute, *, saved, world_size):
        torch.manual_seed(WAYS[way](None, number))
        rank = Rank(number, Layout(world_size), DataLoader(range(99), 3, shuffle=True))
        rank.start(saved, distribute)
        return [rank.next().tolist() for _ in range(3)], rank.save()

    ((_, saved),) = run_ranks(1, partial(script, saved=[], world_size=1))
    (first, _), (second, _) = run_ranks(2, partial(script, saved=[saved], world_size=2))
    assert (first == second) is equal
