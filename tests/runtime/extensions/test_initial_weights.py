"""A restart skips random fills, and whatever the script reads is what plain PyTorch gives."""

import copy
import faulthandler
import io
import os
import resource
import sys
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.autograd.profiler_legacy import profile
from torch.jit._trace import trace

from ftrain.comms.files.handoff import Handoff
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan
from ftrain.configs.schema import FtrainConfig, LaunchConfig, RecoveryConfig
from ftrain.runtime.base.patching import switches
from ftrain.runtime.extensions.fast_restart.initial_weights import mode, skipping
from ftrain.runtime.extensions.fast_restart.initial_weights.record import Record

ROWS, COLUMNS = 256, 128
FILLS = ("aten::normal_", "aten::uniform_")

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Also makes a small model count as large, and the threads of pytest as harmless."""
    monkeypatch.setattr(skipping, "_MODEL_ELEMENTS_MIN", ROWS * COLUMNS)
    threads, harmless = threading.enumerate(), skipping._is_harmless
    monkeypatch.setattr(skipping, "_is_harmless", lambda one: one in threads or harmless(one))
    return Handoff(str(tmp_path / "handoff"))


@contextmanager
def attempt(files, *, restores):
    """Has the number of large fills that torch has run in ``fills``, afterwards."""
    watching = skipping.Skipping(Record(files, 0, pytest.fail), restores=restores)
    torch.manual_seed(0)
    with profile(record_shapes=True) as calls:
        try:
            yield watching
        finally:
            watching.close()
    shapes = [one.input_shapes[0] for one in calls.function_events if one.name in FILLS]
    watching.fills = sum(torch.Size(shape).numel() >= ROWS * COLUMNS for shape in shapes)
    assert not torch.overrides._get_current_function_mode_stack()


def build():
    return nn.Sequential(nn.Linear(COLUMNS, ROWS), nn.Linear(ROWS, COLUMNS))


def restore(watching, model):
    with watching.overwriting(model.parameters()):
        for parameter in model.parameters():
            parameter.detach().fill_(7)


def restart(files, set_up, *, overwrites=True):
    """Compares two attempts with plain PyTorch; returns the number of fills in the second.

    ``set_up`` returns a model, and what it has read.
    """
    torch.manual_seed(0)
    plain, expected = set_up()
    state = torch.get_rng_state()
    for restores in (False, True):
        with attempt(files, restores=restores) as watching:
            model, found = set_up()
            if restores and overwrites:
                restore(watching, model)
        assert torch.equal(torch.get_rng_state(), state)
        if isinstance(expected, str):
            assert found == expected
        else:
            torch.testing.assert_close(found, expected, rtol=0, atol=0)
        for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
            assert (ours == (7 if restores and overwrites else theirs)).all()
    return watching.fills


def each_weight(change):
    def apply(model):
        with torch.no_grad():
            for layer in model:
                change(layer.weight)

    return apply


def tie(model):
    model[1].weight = model[0].weight


def on_default_device(model):
    with torch.device("cpu"):
        model.append(nn.Embedding(ROWS, COLUMNS, padding_idx=0))


NO_READS = {
    "nothing": lambda model: None,
    "normal": each_weight(lambda w: nn.init.normal_(w, std=0.02)),
    "xavier": each_weight(nn.init.xavier_uniform_),
    "truncated": each_weight(lambda w: nn.init.trunc_normal_(w, std=1.0)),
    "own generator": each_weight(lambda w: w.normal_(generator=torch.Generator().manual_seed(1))),
    "scaled": each_weight(lambda w: w.data.uniform_(-1, 1).mul_(0.5).add_(1)),
    "one row": each_weight(lambda w: w[3].zero_()),
    "converted": lambda model: model.to(torch.bfloat16).to("cpu").float(),
    "loaded": each_weight(lambda w: w.copy_(torch.ones(w.shape))),
    "copied": lambda model: model.load_state_dict(build().state_dict()),
    "tied": tie,
    "default device": on_default_device,
    "optimizer": lambda model: torch.optim.AdamW(model.parameters()).zero_grad(),
    "compiled": lambda model: model.compile(backend="eager"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", NO_READS)
def test_weights_that_nothing_reads_are_initialized_only_if_no_restore_overwrites_them(files, case):
    def set_up():
        NO_READS[case](model := build())
        return model, torch.rand(3)

    assert restart(files, set_up) == 0
    restart(files, set_up, overwrites=False)


def saved(model):
    torch.save(model.state_dict(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def in_thread(model):
    found = []
    thread = threading.Thread(target=lambda: found.append(model[0].weight.sum()))
    thread.start()
    thread.join()
    return found


def in_child(model):
    source, target = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.write(target, model[0].weight.detach().numpy()[0].tobytes())
        finally:
            os._exit(0)
    os.close(target)
    os.waitpid(pid, 0)
    with open(source, "rb") as file:
        return file.read().hex()


def after_refill(model):
    old = model[0].weight.double()
    nn.init.normal_(model[0].weight)
    return old.detach()


def through_array(model):
    array = model[0].weight.detach().numpy()
    nn.init.normal_(model[0].weight)
    return array.copy()


def written(model):
    with torch.no_grad():
        model[0].weight[:, 1] = 3
        model[0].weight[:2].normal_()
    return model[0].weight.clone()


def traced(model):
    weight = model[0].weight.detach()
    function = trace(lambda x: x + weight.t()[:, 0], torch.ones(1), check_trace=False)
    return function(torch.ones(1)), function(torch.ones(1))


READS = {
    "traced": traced,
    "deepcopy": lambda model: copy.deepcopy(model).state_dict(),
    "forward": lambda model: model(torch.ones(COLUMNS)),
    "function": lambda model: nn.functional.linear(torch.ones(COLUMNS), weight=model[0].weight),
    "compiled": lambda model: torch.compile(torch.sum, backend="eager")(model[0].weight),
    "printed": lambda model: str(model[0].weight),
    "to": lambda model: model[0].weight.to(torch.float64),
    "numpy": lambda model: model[0].weight.detach().numpy().copy(),
    "list": lambda model: model[0].weight[5].tolist(),
    "cat": lambda model: torch.cat([model[0].weight, model[1].weight.t()]),
    "vmap": lambda model: torch.vmap(torch.sum)(model[0].weight),
    "orthogonal": lambda model: nn.init.orthogonal_(model[0].weight).clone(),
    "reduced": lambda model: copy.copy(model[0].weight.data).clone(),
    "saved": saved,
    "thread": in_thread,
    "fork": in_child,
    "refilled": after_refill,
    "array": through_array,
    "written": written,
}


@pytest.mark.slow
@pytest.mark.parametrize("case", READS)
def test_a_weight_that_is_read_has_its_true_value(files, case):
    assert restart(files, lambda: (model := build(), READS[case](model))) > 0
    assert files.names() == ["init-fills-0"]  # skipping is still on


def test_only_the_weight_that_is_read_is_initialized(files):
    assert restart(files, lambda: (model := build(), model[1].weight.std())) == 1


@pytest.mark.parametrize(
    ("owner", "name"), [(nn.init, "kaiming_uniform_"), (torch.Tensor, "uniform_")]
)
def test_a_wrapper_around_an_initializer_runs_once(files, monkeypatch, owner, name):
    original = getattr(owner, name)

    def doubled(tensor, *args, **kwargs):
        original(tensor, *args, **kwargs).detach().mul_(2)

    monkeypatch.setattr(owner, name, doubled)
    restart(files, lambda: (build(), 0), overwrites=False)


def test_native_access_in_the_first_attempt_turns_skipping_off(files):
    def set_up():
        model = build()
        return model, torch.from_dlpack(torch.to_dlpack(model[0].weight.data)).clone()

    assert restart(files, set_up) == 2


def test_an_access_that_is_not_intercepted_fails_and_the_next_attempt_does_not_skip(files):
    def read(model):
        with torch._C.DisableTorchFunction():
            return model[0].weight.sum()

    with attempt(files, restores=False):
        build()
    if (pid := os.fork()) == 0:
        try:
            faulthandler.disable()
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            with attempt(files, restores=True):
                try:
                    read(build())
                finally:
                    os._exit(sys.exception() is not None)
        finally:
            os._exit(0)
    assert os.waitpid(pid, 0)[1] != 0
    assert restart(files, lambda: (model := build(), read(model))) == 2


@pytest.mark.parametrize("change", ["seed", "damaged", "missing", "many calls"])
def test_without_a_matching_record_or_a_gain_the_fills_run(files, monkeypatch, change):
    monkeypatch.setattr(mode, "_CALLS_FREE", 200)
    with attempt(files, restores=False):
        build()
    if change == "missing":
        files.clear()
    elif change == "damaged":
        os.truncate(f"{files.path}/init-fills-0", 100)
    with attempt(files, restores=True) as watching:
        torch.manual_seed(change == "seed")
        model = build()
        for _ in range(300 if change == "many calls" else 0):
            torch.zeros(1)
        restore(watching, model)
    assert watching.fills == 2


def test_a_failed_restore_leaves_the_initial_weights(files):
    with attempt(files, restores=False):
        expected = build()
    with attempt(files, restores=True) as watching:
        model = build()
        with pytest.raises(OSError, match="gone"), watching.overwriting(model.parameters()):
            raise OSError("gone")
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_the_profiler_ends_skipping(files, monkeypatch):
    def set_up():
        model = build()
        with monkeypatch.context() as patch:  # two profilers can't run at once
            patch.setattr(torch.autograd.profiler, "_is_profiler_enabled", True)
            return model, model[0].weight.shape

    assert restart(files, set_up) == 2


@pytest.mark.parametrize("skip_init", [True, False])
def test_the_switch_turns_it_off(files, tmp_path, skip_init):
    config = FtrainConfig(
        launch=LaunchConfig(run_dir=str(tmp_path)), recovery=RecoveryConfig(skip_init=skip_init)
    )
    formation = SimpleNamespace(restore=RestorePlan(RestoreLevel.FRESH))
    skipping.watch(SimpleNamespace(config=config, formation=formation), 0, pytest.fail)
    try:
        build()
        assert bool(torch.overrides._get_current_function_mode_stack()) == skip_init
    finally:
        skipping.close()


def test_a_small_model_is_not_watched(tmp_path):
    files = Handoff(str(tmp_path / "handoff"))
    with attempt(files, restores=True):
        build()
        assert not torch.overrides._get_current_function_mode_stack()
    assert not os.path.exists(files.path)


def test_an_error_in_a_restart_ends_the_rank_once_and_turns_skipping_off(
    files, monkeypatch, failed_features
):
    with attempt(files, restores=False):
        expected = build()
    monkeypatch.setattr(Record, "state_after", lambda *_: 1 / 0)
    with attempt(files, restores=True) as watching:
        watching._record._fail = sys.exit
        with pytest.raises(SystemExit, match="initializes them from now on"):
            build()
    failed_features.remove("skip_init")
    switches.disable(())  # as in a new process
    with attempt(files, restores=True):
        assert torch.equal(build()[1].weight, expected[1].weight)
