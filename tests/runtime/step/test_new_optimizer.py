"""Training in stages: with optimizers that are registered, and with one that is not."""

import copy

import pytest
import torch
from launching import launched, wait_for
from torch.optim import SGD, AdamW, Optimizer

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore

WARNING = "that is not registered"
HEAD = """
import copy, os, pathlib, time, torch, ftrain
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
batches = torch.randn(40, 2, 4)

def once(name):
    return not os.path.exists(name) and not pathlib.Path(name).touch()
"""
# The updates end at steps 1, 3, 5, …, never at a multiple of the snapshot interval.
REGISTERED = """
def train(model, optimizer, step):
    model(batches[step]).square().mean().backward()
    if step % 2 == 0:
        optimizer.step()
        model.zero_grad()

plain = copy.deepcopy(net)
optimizer = torch.optim.AdamW(plain[2].parameters(), 1e-2)
for step in range(39):
    if step == 15:
        optimizer = torch.optim.AdamW(plain.parameters(), 3e-3)
    train(plain, optimizer, step)

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(net, find_unused_parameters=True)
head, full = torch.optim.AdamW(net[2].parameters(), 1e-2), torch.optim.AdamW(net.parameters(), 3e-3)
session = ftrain.Session(model=model, optimizer={"head": head, "full": full}, total_steps=39)
for step, _ in session.steps():
    net[0].requires_grad_(step >= 15)
    train(model, full if step >= 15 else head, step)
    if torch.distributed.get_rank() and step in (11, 23, 28) and once(f"at{step}"):
        if step < 28:
            os.kill(os.getpid(), 9)
        while not session.stopping:
            time.sleep(0.01)
print("exact:", all(map(torch.equal, net.parameters(), plain.parameters())))
"""
UNREGISTERED = """
optimizer = torch.optim.SGD(net.parameters())
session = ftrain.Session(model=net, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    if step in (4, 10):  # the first one computes the same as the registered one
        optimizer = (torch.optim.SGD if step == 4 else torch.optim.AdamW)(net.parameters())
    if step in (8, 14) and once(f"at{step}"):
        os.kill(os.getpid(), 9)
    if step == 15:
        optimizer = torch.optim.AdamW(net.parameters())
    net(batches[step]).square().mean().backward()
    optimizer.step()
    net.zero_grad()
"""


def saved_steps(run_dir):
    return sorted(one.step for one in DurableStore(run_dir / "checkpoints").versions())


def restored_steps(launch):
    return [one["restore"]["version"]["step"] for one in launch.events("incident")]


@pytest.mark.end_to_end
def test_registered_stages_equal_plain_pytorch_through_kills_and_a_stop(tmp_path):
    job = tmp_path, HEAD + REGISTERED, "--nproc-per-node=2", "snapshot.every_steps=6"
    with launched(*job, checks=["exact", "exact"]) as first:
        wait_for((tmp_path / "at28").exists, 120)
        first.popen.terminate()
        assert first.wait() == 75
        assert restored_steps(first) == [7, 19]
        assert WARNING not in first.shown
        assert "in no snapshot" not in first.shown
    assert 29 <= saved_steps(first.run_dir)[-1] < 39
    with launched(*job) as second:
        assert second.wait() == 0
        assert "exact: True" in second.shown
        assert "exact: False" not in second.shown


@pytest.mark.end_to_end
def test_a_restart_without_the_new_optimizer_is_never_called_exact(tmp_path):
    with launched(tmp_path, HEAD + UNREGISTERED, checks=["differs", "differs"]) as launch:
        assert launch.wait() == 0
        assert restored_steps(launch) == [6, 12]
        assert f"step 4 trains the model with an optimizer (SGD) {WARNING}" in launch.shown
        assert "step 12 is restored without the SGD" in launch.shown
        assert launch.events("incident")[0]["check_reason"] == "optimizer on rank 0"
    assert saved_steps(launch.run_dir) == [20]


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
    assert all(map(torch.equal, resumed.parameters(), net.parameters()))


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
