"""One command line on every host: node ranks, the run id and the secret are found at the start."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import signal
import socket
from dataclasses import replace

import pytest
from launching import Launch, wait_for
from own_host import on_host
from s3_server import free_port
from test_node_namespaces import hosts  # noqa: F401

from ftrain.comms.errors import AuthenticationError, PeerLostError, RunDirectoryError, UsageError
from ftrain.comms.job import JobSpec
from ftrain.comms.transport.channel import Identity, connect, serve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.validation.joining import join_request
from ftrain.launch.coordinator import host_registry
from ftrain.launch.supervisor import secret_file
from ftrain.launch.supervisor.rendezvous import Rendezvous, scheduler_index
from ftrain.launch.supervisor.secret_file import shared_secret

SECRET = "ab" * 16
TRAINS = """
import os, sys, time, torch, torch.distributed as dist, ftrain
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 8, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=int(os.environ["STEPS"]))
print("rank", dist.get_rank(), "from", session.step, "as", os.environ["TORCHELASTIC_RUN_ID"])
for step, _ in session.steps():
    model(torch.tensor([1.0 + 2 * dist.get_rank()])).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    while step == 3 and os.path.exists("hold"):
        print("holding")
        time.sleep(0.1)
print("weight", model.module.weight.mean().item())
"""


def free_endpoint():
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Starts the same launch, with the given variables."""
    monkeypatch.delenv("FTRAIN_SECRET", raising=False)
    (tmp_path / "train.py").write_text(TRAINS)
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:

        def start(*line, harness=(), **variables):
            variables = {"STEPS": 5, "OMP_NUM_THREADS": 1, **variables}
            env = {name: str(value) for name, value in variables.items()}
            harness = {"prefix": on_host(f"gpu{next(numbers)}"), **dict(harness)}
            return stack.enter_context(Launch(tmp_path, *line, env=env, **harness))

        yield start


def finish(launches):
    assert [one.wait() for one in launches] == [0] * len(launches), [o.shown for o in launches]
    return [re.findall(r"\] (rank .*|weight .*)", one.shown) for one in launches]


@pytest.mark.end_to_end
def test_a_run_begins_with_the_slurm_line_for_torchrun_and_resumes_with_kubeflows(host, tmp_path):
    line = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint={free_endpoint()}"]
    first = finish([host(*line, "--rdzv-id=101") for _ in range(2)])
    assert sorted(first) == [[f"rank {rank} from 0 as 101", "weight -10.0"] for rank in (0, 1)]
    address, port = free_endpoint().split(":")
    pod = {"PET_NNODES": 2, "PET_MASTER_ADDR": address, "PET_MASTER_PORT": port, "STEPS": 8}
    second = finish([host(**pod, PET_NODE_RANK=node) for node in (1, 0)])
    assert second == [[f"rank {rank} from 5 as 101", "weight -16.0"] for rank in (1, 0)]
    assert json.loads((tmp_path / "run/run.json").read_text())["run_id"] == "101"


@pytest.mark.end_to_end
@pytest.mark.parametrize("too_many", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_replacement_gets_the_free_rank_and_surplus_hosts_harm_nobody(host, tmp_path, too_many):
    """A refusal takes 15 s, so CI tests it below, with a shorter timeout."""
    (tmp_path / "hold").touch()
    line = ["--nnodes=2", f"--rdzv-endpoint={free_endpoint()}", "--run-id=pair"]
    first, lost = (host(*line, JOB_COMPLETION_INDEX=index) for index in (0, 1))
    wait_for(lambda: "holding" in lost.shown)
    if too_many:
        elsewhere = ["launch.log_dir=surplus", "--node-rank=1"]
        (tmp_path / "run/lock-1").unlink()  # as on a host with a run directory of its own
        surplus, duplicate = host(*line), host(*line, *elsewhere)
        assert (surplus.wait(), duplicate.wait()) == (2, 2)
        assert "the job already has its 2 hosts" in surplus.shown
        assert "node 1 already runs on gpu1 (pid 2)" in duplicate.shown
        assert "lost" not in first.shown
    lost.popen.kill()
    assert lost.gone_after(10.0)
    (tmp_path / "hold").unlink()
    assert [lines[-1] for lines in finish([first, host(*line)])] == ["weight -10.0"] * 2


@pytest.mark.end_to_end
def test_a_stop_while_waiting_exits_with_75(host):
    waiting = host("--nnodes=2", f"--rdzv-endpoint={free_endpoint()}", SLURM_NODEID=1)
    wait_for(lambda: "waiting for the coordinator" in waiting.shown)
    waiting.popen.send_signal(signal.SIGTERM)
    assert waiting.wait() == 75


@pytest.mark.end_to_end
@pytest.mark.waits
def test_hosts_with_their_own_addresses_disks_and_a_late_name(hosts, tmp_path):  # noqa: F811
    """The endpoint is not Slurm's first host, and the second job has another node 0."""
    names = tmp_path / "names"
    (tmp_path / "train.py").write_text(TRAINS)
    for head, steps, began in ((1, 5, 0), (0, 8, 5)):
        names.write_text("127.0.0.1 localhost\n")
        line = f"--nnodes=2 --rdzv-backend=c10d --rdzv-endpoint=head --rdzv-id={steps}"
        tokens = *line.split(), "checkpoint.dir=shared", "train.py"
        # `ip netns exec` gives the command a mount namespace of its own.
        mount = "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', names
        pair = []
        for one in hosts[:2]:
            env = {"SLURM_NODEID": str(one.node), "STEPS": str(steps)}
            pair.append(
                one.launch_in(tmp_path, *tokens, prefix=mount, env=env, run_dir=f"run{one.node}")
            )
        wait_for(lambda pair=pair: all("name head to resolve" in one.shown for one in pair))
        names.write_text(f"127.0.0.1 localhost\n{hosts[head].address} head\n")
        assert finish([pair[head], pair[1 - head]]) == [
            [f"rank {rank} from {began} as {steps}", f"weight {-2.0 * steps}"] for rank in (0, 1)
        ]


def rendezvous(endpoint, secret=SECRET, **settings):
    return Rendezvous(LaunchConfig(nnodes=4, rdzv_endpoint=endpoint, **settings), secret, print)


def test_a_name_is_looked_up_until_the_join_timeout(monkeypatch):
    lookups = []

    def lookup(name, *_, **__):
        lookups.append(name)
        if name != "late" or len(lookups) < 3:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    rendezvous("late:1").wait_for_name()
    assert len(lookups) == 3
    with pytest.raises(UsageError, match=r"no host 'never' .*tried for 0.1 s"):
        rendezvous("never:1", join_timeout_s=0.1).wait_for_name()


def test_with_a_bind_address_node_0_is_the_host_that_the_endpoint_leads_to():
    endpoint = free_endpoint().replace("127.0.0.1", "127.0.0.2")
    with pytest.raises(PeerLostError, match="was unreachable"):
        rendezvous(endpoint, bind="127.0.0.3", join_timeout_s=0.1).find_place(-1, fixed=False)
    place = rendezvous(endpoint, bind="127.0.0.2").find_place(-1, fixed=False)
    with place.listener, pytest.raises(UsageError, match="Node rank 0 is for the one host"):
        rendezvous(endpoint).find_place(0, fixed=True)


def test_the_schedulers_number():
    assert scheduler_index({"SLURM_NODEID": "3", "JOB_COMPLETION_INDEX": "1"}) == 3
    assert scheduler_index({"JOB_COMPLETION_INDEX": "1"}) == 1
    assert scheduler_index({"SLURM_NODEID": "x"}) == -1


def test_ranks_are_assigned_once_and_freed_when_their_host_leaves(monkeypatch):
    monkeypatch.setattr(host_registry, "RELEASE_S", 0.1)
    monkeypatch.setattr(host_registry, "RECLAIM_S", 0.0)
    monkeypatch.setattr(host_registry, "RESERVE_S", 600.0)
    monkeypatch.setattr("ftrain.launch.supervisor.rendezvous.stoppable", contextlib.nullcontext)
    job = JobSpec(
        run_id="stored",
        secret=SECRET,
        run_dir="/r",
        config=FtrainConfig(launch=LaunchConfig(nnodes=4, rdzv_id="7")),
        argv=("train.py",),
        module=False,
        script_digest="0",
        coordinator="",
        front_pid=1,
    )
    registry, key = host_registry.HostRegistry(job), bytes.fromhex(SECRET)

    async def handle(channel):
        if channel.peer.role == "rendezvous":
            return await registry.assign(channel)
        while True:
            request = await channel.receive()
            channel.post(replace(request, host=await registry.admit(request, channel)))

    async def scenario(address, stack):
        async def ask(wanted=-1, **settings):
            one = rendezvous(address, **{"rdzv_id": "7", **settings})
            place = await asyncio.to_thread(one.find_place, wanted, fixed=False)
            assert (place.run_id, place.listener) == ("stored", None)
            return place.node_rank

        async def join(node, host):
            channel = await connect(address, Identity("stored", "front", node, 1), key)
            stack.callback(channel.close)
            channel.post(replace(join_request(job), node=node, host=host))
            return channel, (await channel.receive()).host

        assert await ask(3) == 3
        assert sorted(await asyncio.gather(ask(3), ask(0))) == [1, 2]
        holder, refusal = await join(2, "a")
        assert refusal == ""
        assert "node 2 already runs on a" in (await join(2, "b"))[1]
        with pytest.raises(UsageError, match="already has its 4 hosts"):
            await ask()
        with pytest.raises(UsageError, match="--rdzv-id is '8' here and '7' on node 0"):
            await ask(rdzv_id="8")
        with pytest.raises(UsageError, match="belongs to run 'stored', not 'other'"):
            await ask(run_id="other")
        with pytest.raises(AuthenticationError, match="secret"):
            await ask(secret="cd" * 16)
        with pytest.raises(AuthenticationError, match="another run"):
            await connect(address, Identity("other", "front", 1, 1), key)
        monkeypatch.setattr(host_registry, "RELEASE_S", 60.0)
        holder.close()
        assert await ask() == 2

    async def main():
        server = await serve("127.0.0.1:0", Identity("stored", "coordinator", 0, 1), key, handle)
        with contextlib.ExitStack() as stack:
            stack.callback(server.close)
            await scenario(server.address, stack)
        await server.wait_closed()

    asyncio.run(main())


def test_the_secret_file_is_private_and_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(secret_file, "WRITE_S", 0.0)
    secret, path = shared_secret(tmp_path / "a"), tmp_path / "a/secret"
    assert secret == shared_secret(tmp_path / "a") != shared_secret(tmp_path / "b")
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_text("correct horse\r\n")
    assert shared_secret(tmp_path / "a") == b"correct horse".hex()
    path.write_text("")
    with pytest.raises(RunDirectoryError, match="fewer than 8 characters"):
        shared_secret(tmp_path / "a")
    path.chmod(0o640)
    with pytest.raises(RunDirectoryError, match="only you can access, but it is -rw-r-----"):
        shared_secret(tmp_path / "a")
    path.unlink()
    os.symlink(tmp_path / "b/secret", path)
    with pytest.raises(RunDirectoryError, match="can't be used"):
        shared_secret(tmp_path / "a")
