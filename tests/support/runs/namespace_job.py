"""A job on hosts in network namespaces, which tests kill, drain and partition."""

import functools
import os
import re
import subprocess
import tempfile
from pathlib import Path

from etcd_server import etcd
from launching import rows, run_launch, wait_for
from test_node_namespaces import NODES, Host, ip

from ftrain.comms.monitoring.events import read_events
from ftrain.recovery.node_file import read_node_files

SOURCE = """
import hashlib, json, os, sys, time
import torch, torch.distributed as dist
import ftrain

out, kind, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(
    torch.nn.Linear(32, 64), torch.nn.Dropout(0.1), torch.nn.Tanh(), torch.nn.Linear(64, 8)
)
if kind == "fsdp":
    from torch.distributed.fsdp import fully_shard
    fully_shard(model)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
torch.manual_seed(1 + rank)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
with open(f"{out}/rank{rank}.jsonl", "a") as log:
    for step, _ in session.steps():
        x = torch.randn(16, 32)
        (model(x)[:, 0] - x[:, 0]).square().mean().backward()
        if os.path.exists(f"{out}/slow"):
            time.sleep(float(open(f"{out}/slow").read() or 0))
        optimizer.step()
        optimizer.zero_grad()
        parts = [p.to_local() if kind == "fsdp" else p for p in model.parameters()]
        weights = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in parts))
        row = {"step": step, "weights": weights.hexdigest(), "at_s": time.monotonic()}
        print(json.dumps(row | {"pid": os.getpid()}), file=log, flush=True)
"""


@functools.cache
def undisturbed(kind, steps):
    """Each rank's weights after each step, from a launch on one host."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SOURCE)
        tokens = f"--nproc-per-node={NODES}", "snapshot=off", "checkpoint=off"
        run_launch(Path(folder), *tokens, arguments=(folder, kind, steps))
        logs = [rows(Path(folder, f"rank{rank}.jsonl")) for rank in range(NODES)]
        return [[row["weights"] for row in log] for log in logs]


class NamespaceJob:
    """Every launch has a run directory of its own; only the checkpoints are shared."""

    def __init__(self, hosts, place, *options, kind="fsdp", steps=60, step_s=1.0, **harness):
        self.harness = harness  # further arguments of Launch
        self.hosts, self.place, self.kind, self.steps = hosts, place, kind, steps
        self.options = [f"--nnodes={NODES}", f"checkpoint.dir={place}/durable", *options]
        self.bridge = f"ftrain-test-{os.getpid()}"
        self.folders = {}  # of each host's newest launch
        self._launches = 0
        self._etcd = None
        (place / "slow").write_text(str(step_s))

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        if error is not None:
            for launch in (launch for host in self.hosts for launch in host.launches):
                error.add_note(f"{launch.folder}:\n{launch.shown[-5000:]}")
        if self._etcd is not None:
            self._etcd.go_dark()
            self._etcd.launch.wait()
            ip("netns", "del", self._etcd.name)

    def start_etcd(self):
        """In one more namespace, so that it survives every host."""
        program, self._etcd = etcd(), Host(99, self.bridge)
        url = f"http://{self._etcd.address}:2379"
        command = ["ip", "netns", "exec", self._etcd.name, program, "--data-dir=etcd"]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        with (self.place / "etcd.log").open("wb") as log:
            self._etcd.launch = subprocess.Popen(command, cwd=self.place, stdout=log, stderr=log)
        self.options += ["store=etcd", f"store.endpoints={self._etcd.address}:2379"]
        return self._etcd

    def start(self, host, *options):
        self._launches += 1
        folder = self.folders[host] = self.place / f"host{host.node}-{self._launches}"
        folder.mkdir()
        (folder / "train.py").write_text(SOURCE)
        script = ["train.py", str(self.place), self.kind, str(self.steps)]
        host.launch_in(folder, *self.options, *options, *script, **self.harness)

    def shown(self, host):
        return host.shown

    def wait_joined(self, host):
        """Until its snapshot manager runs; returns its node rank."""
        run = self.folders[host] / "run"

        def nodes():
            assert host.launch.poll() is None
            return [file.node for file in read_node_files(run) if file.smp_pid]

        return wait_for(nodes, 120)[0]

    def train(self, steps):
        """Wait for so many more steps."""
        log = self.place / "rank0.jsonl"
        before = len(rows(log))
        wait_for(lambda: len(rows(log)) >= before + steps, 120)

    def wait_protected(self):
        """Until every node of the newest generation has computed parity."""

        def protected():
            formation = self.events("formation")[-1]["formation"]
            made = [event["data"] for event in self.events("parity")]
            nodes = {one["node"] for one in made if one["version"]["epoch"] == formation["epoch"]}
            return len(nodes) == len(formation["places"])

        if self.kind == "fsdp":
            wait_for(protected, 120)
        self.train(2)

    def connect(self, host, connected):
        """Its packets vanish at the switch, or no longer do."""
        state = ("master", "bridge") if connected else ("nomaster",)
        ip("-n", self.bridge, "link", "set", f"port{host.node}", *state)

    def events(self, *kinds):
        """Of all coordinators, in order, each with the term of the leader that logged it."""
        found = []
        for path in self.place.glob("host*/run/events.jsonl"):
            term = 0
            for event in read_events(path):
                if event["kind"] == "info" and "term" in event["data"]:
                    term, event["kind"] = event["data"]["term"], "leader"
                if event["kind"] in kinds:
                    found.append(event | {"term": term, "folder": path.parents[1]})
        return sorted(found, key=lambda event: event["monotonic_ns"])

    def leader(self):
        def leaders():
            found = self.events("leader")
            assert found or any(host.launch.poll() is None for host in self.folders)
            return found

        folder = wait_for(leaders, 120)[-1]["folder"]
        return self.hosts[int(re.match(r"host(\d+)", folder.name)[1])]

    def finish(self, hosts):
        """Train to the end; every step that any rank ever took has the undisturbed weights."""
        (self.place / "slow").write_text("0")
        assert [host.launch.wait(150) for host in hosts] == [0] * len(hosts)
        for rank, expected in enumerate(undisturbed(self.kind, self.steps)):
            log = rows(self.place / f"rank{rank}.jsonl")
            assert {(row["step"], row["weights"]) for row in log} == set(enumerate(expected))
        terms = [event["term"] for event in self.events("leader", "published", "formation")]
        assert terms == sorted(terms), "a former leader acted after its successor had begun"
