"""Saved state goes only to the experiment that saved it.  Each call of ``train`` is a launch."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset

import ftrain
from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.file_io import directory
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.tensors import StateTensor
from ftrain.runtime.extensions.experiment import weights
from ftrain.runtime.extensions.experiment.changes import changes_of
from ftrain.runtime.extensions.experiment.facts import Situation
from ftrain.runtime.extensions.experiment.inputs import OtherInputs
from ftrain.runtime.extensions.experiment.place import loop_variables
from ftrain.runtime.extensions.experiment.records import Identity, Record, read_trainers
from ftrain.runtime.integrations.attach import connect, forget_attached
from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter
from ftrain.runtime.session import forget_session
from ftrain.runtime.state.data.dataset_summary import describe_sources
from ftrain.runtime.state.optimizers.overrides import module_overrides

pytestmark = pytest.mark.slow

CONTINUE = ["launch.run=continue"]


@pytest.fixture(autouse=True)
def launch_like(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    weights.watch_loads()
    yield
    weights._patches.close()
    forget_session()
    forget_attached()


def values(seed):
    torch.manual_seed(seed)
    return torch.nn.Linear(40, 4).state_dict()


def build(base=0, head=None):
    """The head is random, and differs in each call unless it is loaded."""
    torch.seed()
    model = torch.nn.Sequential(torch.nn.Linear(40, 4), torch.nn.Linear(4, 1))
    model[0].requires_grad_(False)
    if head is not None:
        model[1].load_state_dict({"weight": torch.full((1, 4), head), "bias": torch.zeros(1)})
    if base is not None:
        model[0].load_state_dict(values(base))
    return model


def loader(seed):
    return DataLoader(torch.randn(8, 40, generator=torch.Generator().manual_seed(seed)), 2)


def train(model, data=0, steps=4, epochs=None, each_step=lambda step: None, config=(), **more):
    forget_session()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    arguments = {"data": loader(data), "config": ["launch.run_dir=run", *config], **more}
    with ftrain.Session(
        model=model, optimizer=optimizer, total_steps=steps, **arguments
    ) as session:
        for _ in session.epochs(epochs):
            for step, batch in session.steps():
                each_step(step)
                model(batch).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
    return model


def equal(first, second):
    return all(map(torch.equal, first.parameters(), second.parameters(), strict=False))


def test_watching_loads_makes_no_module_one_with_a_state_dict_of_its_own():
    assert not module_overrides(build())


def test_other_frozen_weights_are_refused_before_anything_is_restored():
    train(build())
    model = build(base=1)
    before = [one.clone() for one in model.parameters()]
    with pytest.raises(ftrain.StateError, match=r"frozen weights model/0\.weight, model/0\.bias"):
        train(model, steps=8)
    assert all(map(torch.equal, before, model.parameters(), strict=False))
    train(model, steps=8, config=["launch.disabled_features=[fingerprints]"])
    assert torch.equal(model[0].weight, values(0)["weight"])


def test_frozen_weights_that_are_left_random_are_restored_and_named(capsys):
    first = train(build())
    assert equal(train(build(base=None)), first)
    assert (
        "replace other ones that the script has set up: model/0.weight" in capsys.readouterr().err
    )
    train(build(base=None), steps=8)
    capsys.readouterr()
    train(build(), steps=12)  # the record still has the weights that training began with
    assert "replace other ones" not in capsys.readouterr().err


def test_weights_that_training_freezes_are_no_base_model(capsys):
    def freeze(step):
        model[1].bias.requires_grad_(step < 2)

    first = train(model := build(head=1.0), each_step=freeze)
    resumed = build(head=2.0)
    resumed[1].bias.requires_grad_(False).add_(1)
    train(resumed, steps=8, config=CONTINUE)
    assert torch.equal(resumed[1].bias, first[1].bias)
    assert "replace other ones" not in capsys.readouterr().err


def test_a_script_may_load_its_own_later_weights_and_their_average(capsys):
    def average(step):
        ema[1].weight.lerp_(model[1].weight.detach(), 0.5)
        if step == 2:
            saved.extend({k: v.clone() for k, v in m.state_dict().items()} for m in (model, ema))

    model, ema, saved = build(head=1.0), build(head=1.0).requires_grad_(False), []
    final = train(model, each_step=average, ema=ema).state_dict(), ema.state_dict()
    for states, steps, config in ((final, 4, ()), (saved, 8, CONTINUE)):
        model, ema = build(), build().requires_grad_(False)
        model.load_state_dict(states[0])
        ema.load_state_dict(states[1])
        train(model, steps=steps, each_step=average, config=config, ema=ema)
    assert "replace other ones" not in capsys.readouterr().err


@pytest.mark.parametrize("limit", [{"steps": 4}, {"steps": None, "epochs": 1}])
@pytest.mark.parametrize(
    ("head", "data", "what"), [(2.0, 0, "initial weights"), (1.0, 1, "dataset")]
)
def test_a_complete_run_is_not_the_result_of_another_experiment(limit, head, data, what):
    first = train(build(head=1.0), **limit)
    with pytest.raises(ftrain.StateError, match=f"is complete.*\n.*: the {what}"):
        train(build(head=head), data, **limit)
    assert equal(train(build(head=1.0), **limit), first)
    with pytest.raises(ftrain.StateError, match=f"or another one.*\n.*; the {what}"):
        train(build(head=head), data, steps=8, epochs=2)
    longer = train(build(head=head), data, steps=8, epochs=2, config=CONTINUE)
    assert equal(train(build(head=head), data, steps=8, epochs=2), longer)


def test_weights_are_compared_on_another_number_of_ranks():
    def shard(weight, first, rows):
        place = Placement((8, 40), (first, 0))
        return StateTensor("model/weight", weight[first : first + rows], "0", place)

    def fingerprint(*where):
        parameter = torch.nn.Parameter(where[0], requires_grad=False)
        training = SimpleNamespace(models={}, local_parameters=lambda: [(parameter, shard(*where))])
        return weights.Weights.of(training)

    first, other = torch.randn(2, 8, 40)
    saved = fingerprint(first, 0, 4).rows.tobytes()
    resumed = (first, 0, 2), (first, 4, 2), (other, 0, 2)
    assert [bool(fingerprint(*one).compare(saved, None)[0]) for one in resumed] == [0, 0, 1]


# ---- a trainer with an adapter of its own


class Trainer:
    def __init__(self, model, data, output_dir, steps=4, stop_at=-1):
        self.model, self.data, self.output_dir, self.steps = model, data, output_dir, steps
        self.stop_at = stop_at

    def fit(self, attachment):
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.expected_state, seen = attachment.will_resume(), []
        session = attachment.session(
            model=self.model, optimizer=optimizer, data=loader(self.data), total_steps=self.steps
        )
        for step, batch in session.steps():
            self.model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            seen.append(step)
            if step == self.stop_at:
                session.save()
            if step > self.stop_at >= 0:
                raise SystemExit(1)
        return seen

    def run(self):
        adapter = TrainerAdapter(trainer="a:b", method="fit", connect=lambda *_: lambda fit: fit())
        attachment = Attachment(["launch.run_dir=run", "checkpoint.keep_last=1"], False, {})
        return connect(self, adapter, attachment)(lambda: self.fit(attachment))


def folds(numbers, steps=4):
    forget_session()
    found = {}
    for fold in numbers:
        trainer = Trainer(build(head=1.0), fold, f"out{fold}", steps)
        found[fold] = trainer.run(), trainer.model[1].weight.tolist(), trainer.expected_state
    return found


def test_each_trainer_counts_its_own_steps_and_gets_its_own_state():
    first = folds([0, 1, 2])
    assert [(steps, expected) for steps, _, expected in first.values()] == [
        ([0, 1, 2, 3], False)
    ] * 3
    restored = {fold: ([], weights, True) for fold, (_, weights, _) in first.items()}
    assert folds([0, 1, 2]) == folds([1]) | folds([2, 0]) == restored
    longer = folds([0, 3, 2], steps=6)
    assert [steps for steps, _, _ in longer.values()] == [[4, 5], [0, 1, 2, 3, 4, 5], [4, 5]]
    records = [(one.number, one.first_step) for one in read_trainers("run/checkpoints")]
    assert records == [(1, 0), (2, 4), (3, 8), (1, 12), (4, 14), (3, 20)]
    assert folds([0], steps=6)[0][:2] == ([], longer[0][1])
    Path("run").rename("earlier")
    assert folds([0], steps=6)[0][1] == longer[0][1]


def test_the_script_draws_the_same_numbers_after_a_trainer_that_is_only_restored():
    def program():
        forget_session()
        torch.manual_seed(0)
        states = []
        for fold in range(3):
            trainer = Trainer(torch.nn.Sequential(torch.nn.Linear(40, 1)), fold, f"out{fold}")
            trainer.model.register_forward_hook(lambda _, __, out: out * torch.rand(()))
            trainer.run()
            states.append(torch.get_rng_state().tolist())
        return states

    assert program() == program()


def test_a_sweep_while_a_checkpoint_is_being_pinned_does_not_undo_that(monkeypatch):
    def sweep_first(temporary, path):
        if path.suffix == ".pin" and not swept:
            swept.extend(DurableStore("run/checkpoints").sweep(Retention(1), "alone"))
        name_once(temporary, path)

    name_once, swept = directory._name_once, []
    monkeypatch.setattr(directory, "_name_once", sweep_first)
    first = folds([0, 1, 2])
    assert [".pin." in path.name for path in swept] == [True]
    assert folds([0])[0][:2] == ([], first[0][1])


def test_the_records_in_the_state_decide_without_their_copy():
    first = folds([0, 1])
    Path("run/checkpoints/trainers.json").write_text("[{")
    assert folds([0, 1]) == {fold: ([], first[fold][1], True) for fold in (0, 1)}


def test_a_stage_does_not_get_the_state_of_one_whose_last_snapshot_is_lost():
    Trainer(build(head=1.0), 0, "first").run()
    copy = Path("run/checkpoints/trainers.json").read_text()
    shutil.rmtree("run")
    forget_session()
    with pytest.raises(SystemExit):
        Trainer(build(head=1.0), 0, "first", stop_at=1).run()
    Path("run/checkpoints/trainers.json").write_text(copy)
    forget_session()
    assert Trainer(build(head=1.0), 1, "second").run() == [0, 1, 2, 3]


def test_a_damaged_checkpoint_of_an_earlier_trainer_names_its_remedy():
    first = folds([0, 1])
    (file,) = Path("run/checkpoints").glob("*/4/rank0.seg")
    file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(ftrain.StateError, match=r"delete .*/4\.json to have that trainer"):
        folds([0, 1])
    file.parent.with_suffix(".json").unlink()
    again = folds([0, 1])
    assert (again[0][:2], again[1][:2]) == (first[0][:2], ([], first[1][1]))


def test_a_trainer_that_has_left_out_its_own_checkpoint_does_not_start_over():
    Trainer(build(head=1.0), 0, "out").run()
    forget_session()
    with pytest.raises(
        ftrain.StateError, match=r"own checkpoint was left.*\n.*dataset has changed"
    ):
        Trainer(build(head=1.0), 1, "out").run()


def test_a_dataset_that_the_ranks_divide_is_the_same_on_more_ranks():
    def has_changed(samples, world_size):
        now = Identity(data={"samples": samples, "digest": "b"}, world_size=world_size)
        return bool(changes_of(Record(identity=saved), now, Situation(), OtherInputs()).data)

    saved = Identity(data={"samples": 101, "digest": "a"}, world_size=2)
    assert [has_changed(*one) for one in ((51, 4), (101, 4), (101, 2))] == [False, True, True]


def test_loop_variables_are_those_of_the_enclosing_loops():
    def inner():
        for _done in range(2):
            pass
        for number, (rows, config) in enumerate([(np.arange(3), {"lr": 0.1, "model": object()})]):
            seen = loop_variables(), (number, rows, config)
        return seen

    for path in [Path("a\nb")]:
        found = inner()[0], path
    assert found[0] == {"path": r"'a\nb'", "number": "0", "config": "{lr: 0.1}"}
    assert "\n" not in Record(identity=Identity(output="/a\nb")).name


# ---- data


class Lazy(Dataset):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        raise AssertionError("a sample was loaded")


class Stream(IterableDataset):
    def __init__(self, files):
        self.files = files

    def __iter__(self):
        raise AssertionError("a sample was loaded")


def file_with(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(json.dumps([text] * 10_000))
    return Path(name).absolute()


@pytest.mark.parametrize(
    "make",
    [
        lambda n, _: Lazy(seed=n),
        lambda n, _: Lazy(hashmap={"label": n}),
        lambda n, _: Subset(Lazy(split=f"part{n}"), range(10)),
        lambda n, _: ConcatDataset([Lazy(seed=0), Lazy(seed=n)]),
        lambda n, _: Lazy(encodings={"ids": [[n, 1]] * 1000}),
        lambda n, _: Lazy(frame=pytest.importorskip("pandas").DataFrame({"x": [n / 2] * 1000})),
        lambda n, _: Lazy(texts=np.array([f"text {n}"] * 1000)),
        lambda n, folder: Lazy(path=file_with(f"{folder}/train.json", n)),
        lambda n, folder: Stream([str(file_with(f"{folder}/train.json", n))]),
    ],
)
def test_datasets_of_equal_length_are_told_apart_and_their_copies_are_not(make):
    first, copy, other = (describe_sources([make(*one)]) for one in ((0, "a"), (0, "b"), (1, "a")))
    assert first == copy != other


def test_attributes_of_the_process_are_no_part_of_the_data():
    first, second = (
        Lazy(seed=0, rank=n, epoch=n, cache={n: n}, lock=object(), _shm_prefix_int=n)
        for n in (0, 1)
    )
    assert describe_sources([first]) == describe_sources([second])
