"""Schedules that are sized by the number of ranks continue over a resize, without processes."""

import itertools
import math
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import transformers
from accelerate.scheduler import AcceleratedScheduler
from torch.optim import lr_scheduler as torchs

import ftrain
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.training_state import TrainingState

WORK = 1200  # steps on one rank
WARMUP = 60
BASE = 0.1


def sequential(optimizer, steps, warmup):
    phases = [
        torchs.LinearLR(optimizer, 0.01, total_iters=warmup),
        torchs.CosineAnnealingLR(optimizer, steps - warmup),
    ]
    return torchs.SequentialLR(optimizer, phases, [warmup])


def closure(optimizer, steps, warmup):
    """As diffusers makes it."""

    def factor(step):
        return step / warmup if step < warmup else max(0, (steps - step) / (steps - warmup))

    return torchs.LambdaLR(optimizer, factor)


def hidden_length(optimizer, steps):
    args = {"steps": steps}
    return torchs.LambdaLR(optimizer, lambda step: 1 - step / args["steps"])


def late_decay(optimizer, steps):
    """The rate says nothing about the position before the decay."""
    args = SimpleNamespace(steps=steps)
    return torchs.LambdaLR(optimizer, lambda step: min(1, 5 * (1 - step / args.steps)))


class OwnDecay(torchs.LRScheduler):
    def __init__(self, optimizer, warmup_steps, horizon):
        self.warmup_steps, self.horizon = warmup_steps, horizon
        super().__init__(optimizer)

    def get_lr(self):
        rising = self.last_epoch / self.warmup_steps
        falling = (self.horizon - self.last_epoch) / (self.horizon - self.warmup_steps)
        return [base * min(rising, falling) for base in self.base_lrs]


def of_transformers(name, warmup, **more):
    def make(optimizer, steps):
        return transformers.get_scheduler(name, optimizer, warmup(steps), steps, more)

    return make


def share(steps):
    return steps // 10


def fixed(steps):
    return WARMUP


SCHEDULES = {
    "cosine": torchs.CosineAnnealingLR,
    "one cycle": lambda o, n: torchs.OneCycleLR(o, BASE, total_steps=n),
    "linear": lambda o, n: torchs.LinearLR(o, 1.0, 0.0, total_iters=n),
    "polynomial": lambda o, n: torchs.PolynomialLR(o, n, power=2),
    "exponential": lambda o, n: torchs.ExponentialLR(o, 0.01 ** (1 / n)),
    "step": lambda o, n: torchs.StepLR(o, n // 4, 0.5),
    "milestones": lambda o, n: torchs.MultiStepLR(o, [n // 2, 3 * n // 4]),
    "restarts": lambda o, n: torchs.CosineAnnealingWarmRestarts(o, n // 4, T_mult=3),
    "cyclic": lambda o, n: torchs.CyclicLR(o, 0.001, BASE, n // 4),
    "sequential": lambda o, n: sequential(o, n, share(n)),
    "sequential, fixed warm-up": lambda o, n: sequential(o, n, WARMUP),
    "chained": lambda o, n: torchs.ChainedScheduler(
        [torchs.LinearLR(o, 0.01, total_iters=WARMUP), torchs.CosineAnnealingLR(o, n)]
    ),
    "closure": lambda o, n: closure(o, n, share(n)),
    "closure, fixed warm-up": lambda o, n: closure(o, n, WARMUP),
    "hidden length": hidden_length,
    "length in an attribute": late_decay,
    "own class": lambda o, n: OwnDecay(o, WARMUP, n),
    "wsd": lambda o, n: transformers.get_wsd_schedule(o, share(n), share(n), n),
    "min_lr": of_transformers("cosine_with_min_lr", share, min_lr_rate=0.1),
    "inverse_sqrt": of_transformers("inverse_sqrt", share),
    "constant": of_transformers("constant_with_warmup", share),
    **{
        f"transformers' {name}, {warmup.__name__} warm-up": of_transformers(name, warmup)
        for name in ("linear", "cosine", "polynomial", "cosine_with_restarts")
        for warmup in (share, fixed)
    },
}


class Rank:
    """Rank 0 of a job: what a Session holds, and the order in which it restores."""

    def __init__(self, ranks, make, *, steps=None, lr=BASE, epoch_steps=0, override=False):
        self.ranks = ranks
        model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
        self.scheduler = make(self.optimizer)
        objects = {"scheduler": self.scheduler}
        self.training = TrainingState(
            {"model": model},
            {"optimizer": self.optimizer},
            objects,
            0,
            ranks,
            override_hyperparameters=override,
        )
        self.run = RunState(self.training, open_data(None, None, 0, world_size=ranks), steps)
        self.run.sizes.change(epoch_steps=epoch_steps)
        self.notes = []

    def resume(self, other, *, in_launch=True):
        small = decode_tree(bytes(other.run.describe({})[1]))
        self.run.follow_size(small, small["step"], in_launch=in_launch)
        self.training.load_small(small["state"])
        self.training.finish_load()
        self.run.load(small, self.notes.append)
        return self

    def train(self, steps=None):
        rates = []
        while not self.run.finished and len(rates) != steps:
            rates.append(self.optimizer.param_groups[0]["lr"])
            self.optimizer.step()
            self.scheduler.step()
            self.run.step += 1
        return rates


@pytest.fixture
def prepared(monkeypatch):
    """Accelerate's own wrapper, for a number of processes."""
    state = SimpleNamespace()
    monkeypatch.setattr("accelerate.scheduler.AcceleratorState", lambda: state)

    def prepare(scheduler, ranks):
        state.num_processes = ranks
        return AcceleratedScheduler(scheduler, SimpleNamespace(step_was_skipped=False))

    return prepare


def require_curve(reference, points, *, reach):
    """Each rate is one that the reference has within ``reach`` steps of that share of the run."""
    for done, rate in points:
        at = round(done * len(reference))
        near = reference[max(0, at - reach) : at + reach + 1]
        margin = 0.03 * max(near) + 1e-4 * BASE
        assert min(near) - margin <= rate <= max(near) + margin, done


@pytest.mark.parametrize("in_launch", [True, False])
@pytest.mark.parametrize("first", [0.04, 0.4])  # in the warm-up, and after it
@pytest.mark.parametrize("sized", ["by epochs", "for Accelerate"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_two_ranks_then_one_then_three_follow_one_curve(prepared, name, sized, first, in_launch):
    def start(ranks):
        if sized == "by epochs":
            steps = WORK // ranks
            return Rank(ranks, lambda optimizer: SCHEDULES[name](optimizer, steps), steps=steps)
        steps = WORK // 2
        return Rank(
            ranks, lambda o: prepared(SCHEDULES[name](o, steps * ranks), ranks), steps=steps
        )

    reference = start(2).train()
    rank, points, done = None, [], 0.0
    # The second start on one rank is a restart at that size.
    for ranks, until in ((2, first), (1, first + 0.02), (1, 0.7), (3, None)):
        rank = start(ranks).resume(rank, in_launch=in_launch) if rank else start(ranks)
        whole = WORK // (ranks if sized == "by epochs" else 2)
        for rate in rank.train(until and round((until - done) * whole)):
            points.append((done, rate))
            done += 1 / whole
        assert rank.notes == []
    assert done == pytest.approx(1, abs=1.01 / whole)
    require_curve(reference, points, reach=3)


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize("samples", [101, 113, 130])
def test_rounded_epochs_never_run_past_the_schedules_end(name, samples):
    """A trainer continues at the last whole step of the new size, and finishes its epochs."""
    epochs, rank, done = 8, None, 0
    points = []
    for ranks, until in ((2, 2.3), (1, 4.55), (3, 6.9), (7, 8)):
        per_epoch = math.ceil(samples / ranks)

        def make(optimizer, steps=epochs * per_epoch):
            return SCHEDULES[name](optimizer, steps)

        new = Rank(ranks, make, epoch_steps=per_epoch)
        if rank is None:
            reference = Rank(ranks, make).train(epochs * per_epoch)
        rank = new.resume(rank, in_launch=False) if rank else new
        assert rank.notes == []
        epoch, consumed = divmod(done, samples)
        for step in range(epoch * per_epoch + consumed // ranks, round(until * per_epoch)):
            points.append((step / per_epoch / epochs, rank.train(1)[0]))
            epoch, index = divmod(step + 1, per_epoch)
            done = epoch * samples + index * ranks
    require_curve(reference, points, reach=14)


def cosine(steps):
    return lambda optimizer: torchs.CosineAnnealingLR(optimizer, steps)


@pytest.mark.parametrize("first", [30, 300, 470, 550])
@pytest.mark.parametrize("ranks", [1, 3])
def test_a_decay_of_a_fixed_length_neither_jumps_nor_ends_early(first, ranks):
    def start(ranks):
        steps = WORK // ranks
        wsd = transformers.get_wsd_schedule
        return Rank(ranks, lambda optimizer: wsd(optimizer, WARMUP, 2 * WARMUP, steps), steps=steps)

    before = start(2)
    rates = before.train(first) + start(ranks).resume(before).train()
    assert len(rates) == first + math.ceil((600 - first) * 2 / ranks)
    assert max(abs(one - other) for one, other in itertools.pairwise(rates)) < 0.04 * BASE
    assert 0 < rates[-1] < 0.001 * BASE


def test_a_warm_up_that_follows_the_ranks_leaves_a_fixed_length_alone(prepared):
    """transformers' example scripts multiply only the warm-up."""

    def start(ranks):
        linear = transformers.get_linear_schedule_with_warmup
        return Rank(ranks, lambda o: prepared(linear(o, 50 * ranks, WORK), ranks))

    reference, first = start(2).train(WORK // 2), start(2)
    first.train(20)
    second = start(1).resume(first, in_launch=False)
    assert second.train(WORK - 40)[::2] == pytest.approx(reference[20:])
    assert second.notes == []


def test_a_function_may_multiply_by_the_world_size_itself(prepared):
    def start(ranks, updates=100):
        def make(optimizer):
            return prepared(torchs.LambdaLR(optimizer, lambda n: 1 - n / (updates * ranks)), ranks)

        return Rank(ranks, make, steps=updates)

    reference, first = start(2).train(), start(2)
    assert first.train(3) + start(3).resume(first).train() == pytest.approx(reference)


def test_a_function_may_count_tokens():
    def start(ranks, budget=12 * 10**9):
        step_tokens = ranks * 10**7

        def make(optimizer):
            return torchs.LambdaLR(optimizer, lambda step: max(0, 1 - step * step_tokens / budget))

        return Rank(ranks, make, steps=budget // step_tokens)

    first = start(2)
    first.train(300)
    assert start(1).resume(first).train() == pytest.approx(start(1).train()[600:])


@pytest.mark.parametrize(("updates", "warns"), [(30, True), (30 * 50, False)])
def test_a_fixed_schedule_in_a_run_that_gets_longer_is_reported(updates, warns):
    """With 50 updates for each of its steps, the scheduler counts epochs."""
    first = Rank(2, cosine(100), epoch_steps=50)
    first.train(30)
    first.run.updates = updates
    second = Rank(1, cosine(100), epoch_steps=100).resume(first)
    assert ("scheduler.T_max is the same, so the schedule" in "".join(second.notes)) == warns


class Positioned:
    """Like timm's schedulers: the script passes the position, and all attributes are saved."""

    def __init__(self, optimizer, t_initial, warmup_t):
        self.optimizer, self.t_initial, self.warmup_t = optimizer, t_initial, warmup_t
        self.warmup_steps = [BASE / warmup_t]

    def state_dict(self):
        return {key: value for key, value in vars(self).items() if key != "optimizer"}

    def load_state_dict(self, state):
        vars(self).update(state)


@pytest.mark.parametrize("warmup", [share, fixed])
def test_a_scheduler_without_a_position_gets_the_scripts_settings(warmup):
    def start(ranks):
        return Rank(ranks, lambda o: Positioned(o, WORK // ranks, warmup(WORK // ranks)))

    second = start(1).resume(start(2), in_launch=False)
    assert (second.scheduler.state_dict(), second.notes) == (start(1).scheduler.state_dict(), [])


def test_short_epochs_are_no_edit_although_they_are_rounded():
    def start(ranks, batches):
        rank = Rank(ranks, cosine(4 * batches), steps=4 * batches)
        rank.run.sizes.change(epoch_batches=batches)
        return rank

    first = start(2, 8)
    first.train(16)
    second = start(3, 6).resume(first, in_launch=False)
    assert (len(second.train()), second.scheduler.T_max, second.notes) == (12, 24, [])


def test_epochs_that_are_computed_from_the_limit_do_not_end_the_run_early():
    rank, granted = None, []
    for ranks, epochs in ((2, 3), (1, 2), (1, 2), (4, 6), (4, 5)):  # the last is an edit
        new = Rank(ranks, cosine(30), steps=30)
        rank = new.resume(rank) if rank else new
        granted.append(rank.run.sizes.epochs(epochs))
    assert granted == [3, 3, 3, 6, 5]


def test_deepspeeds_schedule_continues():
    from deepspeed.runtime.lr_schedules import WarmupDecayLR

    def start(ranks):
        steps = WORK // ranks

        def make(optimizer):
            return WarmupDecayLR(optimizer, steps, 0, BASE, steps // 10)

        return Rank(ranks, make, steps=steps)

    reference, first = start(2).train(), start(2)
    first.train(200)
    second = start(1).resume(first)
    rates = second.train()
    assert (len(rates), second.notes) == (800, [])
    require_curve(
        reference, [((400 + at) / WORK, one) for at, one in enumerate(rates[:-1])], reach=2
    )
    assert 0 < rates[-1] < reference[-1]


def test_a_schedule_of_a_fixed_length_continues_step_by_step():
    reference, first = Rank(2, cosine(100), steps=100).train(), Rank(2, cosine(100), steps=100)
    assert first.train(30) + Rank(1, cosine(100), steps=100).resume(first).train() == reference


@pytest.mark.parametrize(
    ("done", "ranks", "steps"),
    [(30, 1, 150), (30, 4, 200), (100, 1, 200)],  # the last: a complete run is extended
)
def test_a_new_launch_with_another_limit_is_still_an_edit(done, ranks, steps):
    first = Rank(2, cosine(100), steps=100)
    first.train(done)
    second = Rank(ranks, cosine(steps), steps=steps).resume(first, in_launch=False)
    assert (second.run.total_steps, second.scheduler.last_epoch) == (steps, done)
    assert f"the script changed scheduler.T_max from 100 to {steps}" in second.notes[0]


def test_a_complete_run_stays_complete_over_an_elastic_resize():
    first = Rank(2, cosine(100), steps=100)
    first.train()
    assert Rank(1, cosine(200), steps=200).resume(first).train() == []


def test_a_trainer_with_more_epochs_on_another_size_keeps_its_place():
    first = Rank(2, cosine(100), steps=100, epoch_steps=50)
    first.train(30)
    second = Rank(1, cosine(300), steps=300, epoch_steps=100, override=True)
    second.resume(first, in_launch=False)
    assert second.train() == pytest.approx(Rank(1, cosine(300), steps=300).train()[60:])


@pytest.mark.parametrize("override", [False, True])
def test_a_rate_that_is_scaled_with_the_ranks_is_no_edit(override):
    rank, said, rates = None, [], []
    for ranks in (2, 1, 1, 3, 2):
        new = Rank(ranks, lambda o: torchs.StepLR(o, 1000), lr=BASE * ranks, override=override)
        rank = new.resume(rank, in_launch=False) if rank else new
        said.append("".join(rank.notes))
        rates += rank.train(1)
    assert rates == pytest.approx([0.2, 0.1, 0.1, 0.3, 0.2] if override else [0.2] * 5)
    assert "the number of ranks scales optimizer[0].initial_lr from 0.2 to 0.1" in said[1]
    assert said[2] == ""
    assert not any("changed" in one for one in said)


def test_an_edit_of_the_function_ends_the_curve_of_an_earlier_size():
    def start(ranks, steps):
        return Rank(ranks, lambda optimizer: closure(optimizer, steps, WARMUP), steps=steps)

    first = start(2, 600)
    first.train(30)
    second = start(1, 1200).resume(first)
    assert second.train(3)[-1] < 0.6 * BASE  # the script's own function has finished its warm-up
    third = start(1, 1500).resume(second, in_launch=False)
    assert third.train(2)[-1] == pytest.approx(BASE * (1500 - 64) / (1500 - WARMUP))
    assert "changed scheduler.steps from 1200 to 1500" in third.notes[0]


def test_a_checkpoint_without_a_record_of_its_size_is_continued(prepared):
    def start(ranks):
        return Rank(ranks, lambda o: prepared(cosine(100 * ranks)(o), ranks), steps=100)

    reference, first = start(2).train(), start(2)
    first.train(30)
    small = decode_tree(bytes(first.run.describe({})[1]))
    del small["size"]
    first.run.describe = lambda fleet: ((), encode_tree(small))
    assert start(1).resume(first, in_launch=False).train() == pytest.approx(reference[30:])


@pytest.mark.parametrize("resized", [True, False])
def test_one_cycle_keeps_its_last_rate_in_steps_that_a_resize_has_added(tmp_path, resized):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    scheduler = torchs.OneCycleLR(optimizer, BASE, total_steps=10)
    config = [f"launch.run_dir={tmp_path}"]
    rates = []
    with (
        ftrain.Session(
            model=model, optimizer=optimizer, scheduler=scheduler, total_steps=13, config=config
        ) as session,
        nullcontext() if resized else pytest.raises(ValueError, match="Tried to step"),
    ):
        session._run.sizes.change(resized=resized)
        for _ in session.steps():
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            scheduler.step()
    assert (rates[9:] == [min(rates)] * 4) == resized


@pytest.mark.parametrize(("last", "warns"), [(4, False), (10, True), (None, False)])
def test_a_loop_that_tests_a_moved_limit_itself_gets_a_warning(tmp_path, capsys, last, warns):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    config = [f"launch.run_dir={tmp_path}"]
    with ftrain.Session(
        model=model, optimizer=optimizer, total_updates=10, config=config
    ) as session:
        session._run.sizes.change(shifts=(0, 5))
        session._run.total_updates += 5
        for _ in session.steps():
            optimizer.step()
            if session.updates == last:
                break
    said = "left at update 10, but after the resize the run ends at update 15"
    assert (said in capsys.readouterr().err) == warns
