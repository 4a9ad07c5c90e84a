"""Training in stages: with optimizers that are registered, and with one that is not."""

import copy

import pytest
import torch
from torch.optim import SGD, AdamW, Optimizer

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = pytest.mark.slow

WARNING = "that is not registered"


def saved_steps(run_dir):
    return sorted(one.step for one in DurableStore(run_dir / "checkpoints").versions())


@pytest.fixture
def net():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))


def session_in(folder, model, optimizer, steps=4, every=1):
    checkpoint = {"every_steps": every, "keep_last": 9}
    config = {"launch": {"run_dir": str(folder)}, "checkpoint": checkpoint}
    return ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, config=config)


@pytest.mark.parametrize(
    "kind", ["all", "others", "each step", pytest.param("compiled", marks=pytest.mark.slow)]
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # the compiler's own imports
def test_it_is_reported_at_its_first_step_and_the_weights_are_saved(kind, net, tmp_path, capsys):
    net[0].requires_grad_(False)
    resumed, optimizer = copy.deepcopy(net), AdamW(net[1].parameters())
    with session_in(tmp_path, net, optimizer) as session:
        for step, _ in session.steps():
            if step == 2 or (step > 2 and kind == "each step"):
                net.requires_grad_(True)[1].requires_grad_(kind != "others")
                optimizer = AdamW([p for p in net.parameters() if p.requires_grad])
                if kind == "compiled":
                    optimizer.step = torch.compile(optimizer.step, backend="eager")
            net(torch.ones(2)).backward()
            optimizer.step()
            assert (WARNING in capsys.readouterr().err) == (step == 2)
    assert (saved_steps(tmp_path), session.updates) == ([1, 2, 3, 4], 4)
    session_in(tmp_path, resumed, AdamW(resumed[1].parameters())).close()
    assert "without the AdamW that first stepped in step 2" in capsys.readouterr().err
    assert all(map(torch.equal, resumed.parameters(), net.parameters(), strict=False))


def test_a_probe_does_not_split_the_accumulation_but_takes_over_in_the_end(net, tmp_path, capsys):
    optimizer, probe = AdamW(net[0].parameters()), AdamW(net[1].parameters())
    with session_in(tmp_path, net, optimizer, steps=150, every=0) as session:
        for step, _ in session.steps():
            probe.step()
            net(torch.ones(2)).backward()
            if step in (2, 5):
                optimizer.step()
                optimizer.zero_grad()
                assert session.updates == (step + 1) // 3
    assert capsys.readouterr().err.count(WARNING) == 1
    assert saved_steps(tmp_path) == [150]


def test_an_optimizer_among_the_other_objects_raises_no_alarm(net, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    optimizer, other = SGD(net.parameters()), AdamW(net.parameters())
    with ftrain.Session(model=net, optimizer=optimizer, other=other, total_steps=2) as session:
        for _ in session.steps():
            net(torch.ones(2)).backward()
            optimizer.step()
            other.step()
    assert session.updates == 2
    assert WARNING not in capsys.readouterr().err


class Wrapper(Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner = inner

    def step(self):
        self.inner.step()


@pytest.mark.parametrize("registered", ["inner", "outer"])
@pytest.mark.parametrize("stepped", ["inner", "outer"])
def test_wrappers_and_other_tensors_raise_no_alarm(registered, stepped, net, tmp_path, capsys):
    outer = Wrapper(AdamW(net.parameters()))
    optimizers = {"outer": outer, "inner": outer.inner}
    with session_in(tmp_path, net, optimizers[registered]) as session:
        for step, _ in session.steps():
            x = torch.ones(2, requires_grad=True)
            net(x).backward()
            SGD([x]).step()
            if step % 2:
                optimizers[stepped].step()
        SGD(net.parameters()).step()  # after the run
    assert WARNING not in capsys.readouterr().err
    assert saved_steps(tmp_path) == [2, 4]
