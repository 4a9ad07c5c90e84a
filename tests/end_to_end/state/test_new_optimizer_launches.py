"""Jobs that train in stages, with a new optimizer for each."""

import pytest
from launching import launched, wait_for
from test_new_optimizer import WARNING, saved_steps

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
def train(model, optimizer, step, scale, rare):
    (model(batches[step]).square().mean() * scale.mean()).backward()
    if step % 2 == 0:
        optimizer.step()
        model.zero_grad()
    if step % 16 == 0:  # so each snapshot has pending gradients, too large for the small state
        rare.step()
        rare.zero_grad()

scale, plain_scale = (torch.ones(1 << 20 | 1, requires_grad=True) for _ in range(2))
rare, plain_rare = (torch.optim.SGD([one], 1e5) for one in (scale, plain_scale))
plain = copy.deepcopy(net)
optimizer = torch.optim.AdamW(plain[2].parameters(), 1e-2)
for step in range(39):
    if step == 15:
        optimizer = torch.optim.AdamW(plain.parameters(), 3e-3)
    train(plain, optimizer, step, plain_scale, plain_rare)

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(net, find_unused_parameters=True)
head, full = torch.optim.AdamW(net[2].parameters(), 1e-2), torch.optim.AdamW(net.parameters(), 3e-3)
optimizers = {"head": head, "full": full, "rare": rare}
session = ftrain.Session(model=model, optimizer=optimizers, total_steps=39)
for step, _ in session.steps():
    net[0].requires_grad_(step >= 15)
    train(model, full if step >= 15 else head, step, scale, rare)
    if torch.distributed.get_rank() and step in (11, 23, 28) and once(f"at{step}"):
        if step < 28:
            os.kill(os.getpid(), 9)
        while not session.stopping:
            time.sleep(0.01)
both = [scale, *net.parameters()], [plain_scale, *plain.parameters()]
print("exact:", all(map(torch.equal, *both)))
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
