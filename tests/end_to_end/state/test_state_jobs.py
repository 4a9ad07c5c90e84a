"""``session.state``, communication hooks and changed hyperparameters, in whole scripts."""

import pytest
from forked_script import imported, python
from launching import WAIT_FOR_PARITY, run_launch

HEAD = """
import collections, dataclasses, os, sys, time, numpy, torch, torch.distributed as dist, ftrain
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 8))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
def make(steps, **more):
    return ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, **more)
def train(x):
    model(x).sin().mean().backward(); optimizer.step(); optimizer.zero_grad()
def weights():
    return [p.tolist() for p in model.parameters()]
"""


def run(folder, body, *arguments, code=0):
    (folder / "job.py").write_text(HEAD + body)
    with imported():
        done = python(folder, str(folder / "job.py"), *arguments)
    assert done.returncode == code, done.stderr
    return done


def launch(folder, body, options, **expected):
    (folder / "train.py").write_text(HEAD + body)
    return run_launch(folder, *options.split(), **expected).shown


HOOKED = """
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook

def scaled(state, bucket):
    state["calls"] += 1
    work = dist.all_reduce(bucket.buffer().div_(state["calls"]), async_op=True)
    return work.get_future().then(lambda done: done.value()[0])

def work(rank, hook, steps):
    global model
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    dist.init_process_group("gloo", f"file://{os.getcwd()}/{steps}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(model)
    if hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=1)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    if hook == "local":
        state = post_localSGD_hook.PostLocalSGDState(None, None, 2, False)
        model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    if hook == "builtin":
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    config = ["launch.run=continue"]
    loop = range(9) if steps == "plain" else make(int(steps), config=config).steps()
    if hook == "after the session":
        model.register_comm_hook({"calls": 0}, scaled)
    for _ in loop:
        train(torch.randn(4, 8) + rank)
    if rank:
        print(weights(), flush=True)
    dist.barrier()

torch.multiprocessing.start_processes(work, tuple(sys.argv[1:]), 2, start_method="fork")
"""
OTHER_HOOKS = ("local", "builtin", "after the session")


@pytest.mark.parametrize(
    "hook", ["powersgd", *(pytest.param(one, marks=pytest.mark.slow) for one in OTHER_HOOKS)]
)
def test_communication_hooks_resume_exactly(tmp_path, hook):
    run(tmp_path, HOOKED, hook, "5")
    resumed = run(tmp_path, HOOKED, hook, "9")
    assert "step 5" in resumed.stderr
    assert resumed.stdout == run(tmp_path, HOOKED, hook, "plain").stdout != ""


def test_a_changed_rate_is_refused_and_can_be_applied(tmp_path):
    body = """
rate, steps, overrides = eval(open("settings").read())  # as from a sweep's server
optimizer.param_groups[0]["lr"] = rate
try:
    for _ in make(steps, override_hyperparameters=overrides).steps():
        train(torch.randn(4, 8))
except ftrain.StateError as error:
    print(error)
print(optimizer.param_groups[0]["lr"])
"""

    def run_with(*settings):
        (tmp_path / "settings").write_text(repr(settings))
        return run(tmp_path, body).stdout

    run_with(0.01, 2, False)
    refused = run_with(0.5, 4, False)
    assert "optimizer.lr is 0.5, and was 0.01" in refused
    assert "continuing would ignore a new value" in refused
    assert run_with(0.5, 6, True) == "0.5\n"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("[sys.stdout]", "key[0] is a _io.TextIOWrapper"),
        ("collections.defaultdict(lambda: 1)", "key is a defaultdict whose factory"),
        ("model[0].bias", "key requires a gradient"),
        ("(Late := collections.namedtuple('Late', 'x'))(1)", "key is a Late, which a restart"),
    ],
)
def test_a_value_that_would_not_come_back_is_refused_by_its_key(tmp_path, value, message):
    body = f"session = make(2)\nsession.state['key'] = {value}\nsession.begin_step()"
    assert f"session.state.{message}" in run(tmp_path, body, code=1).stderr


GROWING = """
@dataclasses.dataclass
class Ahead:
    batch: torch.Tensor
    rng: numpy.random.Generator

def advance(ahead):
    ahead.batch = torch.cat([ahead.batch, torch.full((16_000, 8), ahead.rng.random())])

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
def start():
    return Ahead(torch.ones(130_000, 8), numpy.random.default_rng(dist.get_rank()))
first = start()
session = make(16)
ahead = session.state.setdefault("ahead", first)
for step, _ in session.steps():
    if step == 10:  # from step 6 on, the batch is too large to be copied to the other node
        wait_for_parity()
    train(ahead.batch[-4:]); advance(ahead)
plain = start()
for _ in range(16):
    advance(plain)
assert torch.equal(ahead.batch, plain.batch)
"""


@pytest.mark.end_to_end
def test_a_batch_that_grows_to_many_megabytes_outlives_its_node(tmp_path):
    options = "--local-nodes 2 --spares 1 faults=kill_node faults.node=1 faults.at_step=14"
    options += " snapshot.parity_lag_max=1"
    shown = launch(tmp_path, WAIT_FOR_PARITY + GROWING, options, checks=["exact"])
    assert "Restarted from memory, rebuilt from other nodes' parity" in shown, shown


@pytest.mark.end_to_end
def test_replica_groups_refuse_sparse_gradients(tmp_path):
    """Group 0 fails while group 1 is still asking for its state, with no operation running."""
    body = """
from ftrain.runtime.extensions.replicas.healing import Healing
look = Healing._look
def look_late(self, place):
    time.sleep(2 * (place.node == 0))
    return look(self, place)
Healing._look = look_late
for _ in make(3, replicas="sync").steps():
    torch.nn.functional.embedding(torch.tensor([1]), model[0].weight, sparse=True).sum().backward()
    optimizer.step()
"""
    assert "use sparse=False" in launch(
        tmp_path, body, "--replica-groups 2 fleet.gather_s=1", code=2
    )
