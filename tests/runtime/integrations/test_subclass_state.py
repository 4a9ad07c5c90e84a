"""The attributes that a Trainer subclass adds are saved if they change, or else named."""

import dataclasses
import signal
import threading
import time
from collections import defaultdict

import numpy as np
import pytest
import torch
from torch import nn

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.tensors import Changes
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.runtime.base.stop_signals import StopSignals
from ftrain.runtime.extensions.checks.unsaved.attributes import Subclass, TrainerAttributes
from ftrain.runtime.integrations import trl
from ftrain.runtime.state.models.nested import Extraction, Insertion, Root


class Trainer:
    """A process's trainer, with its snapshots made as the Session makes them."""

    def __init__(self, registered=(), batching=(1,), left_out=(), synced=(), **attributes):
        self.own = type("Own", (), {})()
        vars(self.own).update(attributes)
        self.reports, self.updates = [], 0
        subclass = Subclass(self.own, batching, left_out, synced)
        self.state = TrainerAttributes(subclass, registered, lambda *one: self.reports.append(one))

    def step(self, **attributes):
        vars(self.own).update(attributes)
        self.updates += 1
        extraction = Extraction(0, 1)
        state = self.state.save(self.updates, replicas_equal=True)
        self.encoded = encode_tree(extraction.take([Root("trainer", state)])[0])
        self.tensors = {one.name: one for one in extraction.tensors}
        saved = decode_tree(self.encoded)
        return {*saved["values"], *saved["tensors"], *saved["objects"]}

    def resume(self, other):
        insertion = Insertion(0, 1, torch.device("cpu"), {})
        saved = insertion.insert(decode_tree(other.encoded), self.state.destinations())
        for one in insertion.tensors:
            one.tensor.copy_(other.tensors[one.name].tensor)
        self.state.load(saved, last=True)
        return self

    @property
    def warnings(self):
        return "\n".join(text for text, _ in self.reports if text)


def test_constants_are_not_saved_so_new_settings_take_effect():
    model = nn.Linear(2, 2)
    constants = {"rows": [{"text": "a"}] * 1000, "teacher": nn.Linear(100, 100), "student": model}
    constants |= {"weights": model.state_dict(), "decayed": list(model.parameters())}
    first = Trainer([model], beta=0.1, count=0, lock=threading.Lock(), **constants)
    for count in range(1, 4):
        with torch.no_grad():
            model.weight += 1
        assert first.step(count=count) == {"Own.count"}
    assert len(first.encoded) < 1000
    second = Trainer([model], beta=0.2, count=0, **constants).resume(first)
    assert (second.own.beta, second.own.count, first.warnings, second.warnings) == (0.2, 3, "", "")
    assert second.step() == {"Own.count"}  # also while it does not change


def test_a_prepared_loader_is_left_out_without_a_warning():
    from accelerate.data_loader import DataLoaderShard

    trainer = Trainer(loader=DataLoaderShard(range(8)))
    next(iter(trainer.own.loader))
    assert (trainer.step(), trainer.reports) == (set(), [])


@pytest.mark.parametrize("make", [lambda n: [0.0] * n, np.zeros, torch.zeros])
def test_one_changed_element_of_a_large_value_is_found(make):
    trainer = Trainer(weights=make(200_000))
    trainer.own.weights[199_998] = 1.0
    assert trainer.step() == {"Own.weights"}


def test_a_synced_module_is_held_once_and_restored_in_place():
    first = Trainer(synced=["reference"], reference=nn.Linear(2, 2))
    assert first.step() == {"Own.reference"}
    assert {one.changes for one in first.tensors.values()} == {Changes.NEVER}
    weight = (module := nn.Linear(2, 2)).weight
    Trainer(synced=["reference"], reference=module).resume(first)
    assert module.weight is weight
    assert torch.equal(weight, first.own.reference.weight)


def local_record():
    return dataclasses.dataclass(type("Local", (), {"__qualname__": "f.<locals>.Local"}))()


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (threading.Lock, "holds a lock"),
        (lambda: [nn.Linear(1, 1)], "holds a Linear"),
        (lambda: [torch.zeros(1) for _ in range(2000)], "too many items"),
        (lambda: defaultdict(lambda: 0, a=object()), "holds a object"),
        (lambda: defaultdict(lambda: 0, a=time.monotonic()), "factory"),
        (lambda: [local_record(), object()], "class a restart may not have"),
    ],
)
def test_what_cannot_be_saved_is_named_once(make, why):
    trainer = Trainer(thing=None)
    assert not trainer.step(thing=make())
    assert not trainer.warnings  # a new process creates it in its first step too
    for _ in range(2):
        assert not trainer.step(thing=make())
    assert trainer.warnings.count("Own.thing changes during training") == 1
    assert why in trainer.warnings


class Mean:
    def __init__(self, device="cpu"):
        self.values, self.device = [], torch.device(device)


def meters(device="cpu"):
    return {"train": defaultdict(lambda: Mean(device)), "eval": defaultdict(lambda: Mean(device))}


def test_objects_that_training_puts_into_a_container_are_saved():
    first = Trainer(meters=meters("cuda:1"), history=[])
    for value in range(3):
        first.own.meters["train"]["accuracy"].values.append(value)
        first.own.history.append(Mean())
        assert first.step() == {"Own.meters", "Own.history"}
    second = Trainer(meters=meters("cuda:0"), history=[]).resume(first)
    assert first.reports == second.reports == []
    assert list(map(type, second.own.history)) == [Mean] * 3
    restored = second.own.meters["train"]
    assert vars(restored["accuracy"]) == {"values": [0, 1, 2], "device": torch.device("cuda:0")}
    assert restored["new"].values == []
    del restored
    assert second.step() == {"Own.meters", "Own.history"}


def test_an_object_that_something_else_refers_to_is_not_replaced_by_a_copy():
    trainer = Trainer(meters=meters())
    trainer.step()
    hook = trainer.own.meters["train"]["accuracy"]
    hook.values.append(1)
    assert not trainer.step()
    assert "Own.meters changes during training, but holds a Mean" in trainer.warnings


def test_a_saved_object_whose_class_is_gone_is_named():
    first = Trainer(history=[])
    first.own.history.append(type("Old", (), {})())
    first.step()
    type(first.own.history[0]).__qualname__ = "Renamed"
    second = Trainer(history=[]).resume(first)
    assert second.own.history == []
    assert "the saved run has Own.history" in second.warnings


def test_a_failing_state_dict_does_not_end_training():
    methods = {"state_dict": lambda _: 1 / 0, "load_state_dict": None}
    trainer = Trainer(broken=type("Broken", (), methods)(), count=0)
    assert trainer.step(count=1) == {"Own.count"}
    assert "Own.broken can't be saved (ZeroDivisionError" in trainer.warnings


def test_what_belongs_to_the_process_is_not_restored():
    trainer = Trainer(left_out=["loaded"], loaded=0, hooked=False, thawed=False, start_time=0.0)
    assert not trainer.step(loaded=1, hooked=True, start_time=time.time())
    assert trainer.step(thawed=True) == {"Own.thawed"}
    resumed = Trainer(hooked=False, thawed=False, late=False).resume(trainer)
    assert resumed.step(hooked=True, late=True) == {"Own.thawed", "Own.late"}


def test_a_resume_names_what_it_cannot_bring_back():
    first = Trainer(teacher=nn.Linear(2, 2), average=nn.Linear(2, 2), warm=1)
    first.own.average.weight.data += 1
    del first.own.warm
    assert first.step() == {"Own.average"}
    second = Trainer(teacher=nn.Linear(2, 2), warm=1).resume(first)
    assert not hasattr(second.own, "warm")
    assert "Own.teacher has other values than in the saved run" in second.warnings
    assert "the saved run has Own.average, which this script has not created" in second.warnings


def test_another_batch_size_drops_buffers_and_keeps_the_rest():
    def initial():
        return {"buffer": [], "center": torch.zeros(2), "count": 0}

    first = Trainer(**initial())
    first.step(buffer=[{"ids": torch.ones(3)}], center=torch.ones(2), count=1)
    own = (second := Trainer(batching=(2,), **initial()).resume(first)).own
    assert (own.buffer, own.center.tolist(), own.count) == ([], [1, 1], 1)
    assert "Own.buffer held each rank's batches" in second.warnings
    assert "Own.center, Own.count continue" in second.warnings


def test_generation_with_vllm_is_named_and_its_weights_are_sent_again(monkeypatch):
    notices = []
    monkeypatch.setattr(trl, "notice", notices.append)
    trainer = type("GRPOTrainer", (), {"__module__": "trl.trainer.grpo_trainer"})()
    vars(trainer).update(args=None, use_vllm=True, _last_loaded_step=-1, _step=0)
    attributes = TrainerAttributes(trl.subclass_of(trainer), [], print)
    trainer._last_loaded_step = trainer._step = 2
    assert list(attributes.save(2, replicas_equal=True)["values"]) == ["GRPOTrainer._step"]
    assert "vLLM samples with a generator of its own" in notices[-1]


def test_a_checkpoint_without_attributes_loads_with_a_warning():
    trainer = Trainer(count=0)
    trainer.state.load(None, last=True)
    assert "did not save the attributes that Own adds" in trainer.warnings


def test_a_flag_that_a_stop_signal_sets_does_not_stop_the_next_launch(monkeypatch, request):
    monkeypatch.setattr(
        "ftrain.runtime.extensions.checks.unsaved.attributes.STOPS", stops := StopSignals()
    )
    stops.before_script()
    trainer = Trainer(preempted=False, warmed_up=False)
    before = signal.signal(signal.SIGUSR1, lambda *_: setattr(trainer.own, "preempted", True))
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, before))
    stops.loop_started(TelemetryPage(-1))
    signal.raise_signal(signal.SIGUSR1)
    trainer.own.warmed_up = True
    assert trainer.own.preempted
    assert list(trainer.state.save(5, replicas_equal=True)["values"]) == ["Own.warmed_up"]
