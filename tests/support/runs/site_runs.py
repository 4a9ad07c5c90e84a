"""Runs ``site_job.py`` on two sites, and checks the result and a capture of the link."""

import os
import signal
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from itertools import product

import numpy as np
import site_job as job
import torch
from launching import rows, wait_for, with_settings
from site_network import MAPPED_PORT, PORT, SECOND_NAME, two_sites

RUN_ID = "run-on-two-sites"
GROUPS = RANKS = (0, 1)
# Steps of a round, and the outer SGD's rate and momentum. With plain SGD inside, a synchronous
# step is a round of one step that ends at the groups' mean.
ROUNDS = {"diloco": (4, 0.7, 0.6), "sync": (1, 1.0, 0.0)}
TEXTS = {
    "run id": [RUN_ID],
    "message names": ["PeerStatus", "FleetDirective"],
    "field names": ["incarnation"],
    "parameter names": ["middle_layer"],
}


class Run:
    def __init__(self, folder, network, stack, replicas, tokens, steps):
        self.folder = folder
        self.network = network
        self.steps = steps
        self.sites = []
        self._stack = stack
        self._replicas = replicas
        self._tokens = tokens
        (folder / "tensors").mkdir()

    def launch(self, node, *tokens, **options):
        """Launch a group of two ranks on one of the network's hosts."""
        host = self.network.hosts[node]
        folder = self.folder / f"launch-{node}-{len(host.launches)}"
        folder.mkdir()
        common = [f"--run-id={RUN_ID}", "--nproc-per-node=2", "--max-restarts=20"]
        if self._replicas == "diloco":
            keys = zip(("inner_steps", "outer_lr", "outer_momentum"), ROUNDS["diloco"], strict=True)
            common += [f"diloco.{key}={value}" for key, value in keys]
        if node:
            common += [f"--join={self.network.hosts[0].address}:{PORT}", f"fleet.group={node}"]
        script = job.__file__, str(self.folder), self._replicas, str(self.steps)
        arguments = *common, f"fleet.port={PORT}", *with_settings(tokens, self._tokens), *script
        launch = host.launch_in(folder, *arguments, prefix=self.network.with_names, **options)
        return self._stack.enter_context(launch)

    def start(self, groups_min=1):
        """Launch both sites, and wait until they train together."""
        first = "--replica-groups=1", f"fleet.bind={self.network.hosts[0].address}"
        self.sites.append(self.launch(0, *first, f"fleet.groups_min={groups_min}"))
        if groups_min == 1:
            self.train([0])  # the second site joins a running fleet
        second = "fleet.bind=0.0.0.0", f"fleet.host={SECOND_NAME}:{MAPPED_PORT}"
        self.sites.append(self.launch(1, *second))
        self.train(GROUPS)

    def log(self, group, rank=0):
        return rows(self.folder / f"log-{group}-{rank}.jsonl")

    def pids(self, group):
        """The processes that have been the group's rank 0."""
        return {row["pid"] for row in self.log(group)}

    def train(self, groups):
        """Wait until exactly these groups have trained for a whole round from now on."""
        seen = {group: len(self.log(group)) for group in groups}
        needed = 2 * ROUNDS[self._replicas][0] + 1

        def have_trained():
            assert {site.popen.poll() for site in self.sites} == {None}
            newest = [self.log(group)[seen[group] :][-needed:] for group in groups]
            members = [sorted(row["groups"]) for log in newest for row in log]
            return members == [list(groups)] * needed * len(groups)

        wait_for(have_trained, 150)

    def kill(self, group, rank):
        """SIGKILL a rank, and wait until its successor trains."""
        victim = self.log(group, rank)[-1]["pid"]
        os.kill(self.network.hosts[group].outer_pid(victim), signal.SIGKILL)
        wait_for(lambda: self.log(group, rank)[-1]["pid"] != victim, 150)
        self.train(GROUPS)

    def finish(self):
        """Let the run end and check it. Returns the groups that counted in each round."""
        (self.folder / "go").touch()
        assert [site.wait(200) for site in self.sites] == [0, 0]
        logs = {place: self.log(*place) for place in product(GROUPS, RANKS)}
        assert {log[-1]["step"] for log in logs.values()} == {self.steps}
        digests = defaultdict(set)
        samples = defaultdict(dict)
        for (group, rank), log in logs.items():
            for row in log:
                digests[row["step"]].add(row["weights"])
                samples[group, row["step"]][rank] = row["samples"]
        for step in range(0, self.steps + 1, ROUNDS[self._replicas][0]):
            assert len(digests[step]) == 1, f"the ranks' weights differ at step {step}"
        counted = self._repeat(samples)
        assert counted[-1] == GROUPS
        return counted

    def _weights(self, step):
        path = next((self.folder / "tensors").glob(f"weights-*-{step}"))
        return torch.from_numpy(np.fromfile(path, np.float32))

    def _repeat(self, samples):
        """Repeat the run with plain PyTorch, from the samples that each group drew.

        Timing decides which groups count in a round, so each choice is tried.
        """
        length, rate, momentum = ROUNDS[self._replicas]
        starts = (job.flat(job.build(group).parameters()) for group in GROUPS)
        (weights,) = (one for one in starts if torch.equal(one, self._weights(0)))
        velocity = torch.zeros_like(weights)
        counted = []
        for first in range(0, self.steps, length):
            moves = {}
            for group in GROUPS:
                batches = [samples[group, step] for step in range(first, first + length)]
                if all(len(batch) == len(RANKS) for batch in batches):
                    moves[group] = weights - _trained(weights, batches)
            # A synchronous step in which a group fails may be dropped.
            results = {(): (weights, velocity)} if self._replicas == "sync" else {}
            for groups in {tuple(moves), *((group,) for group in moves)}:
                mean = sum(moves[group] for group in groups) / len(groups)
                faster = momentum * velocity + mean
                results[groups] = weights - rate * (mean + momentum * faster), faster
            found = self._weights(first + length)
            errors = {key: float((one[0] - found).abs().max()) for key, one in results.items()}
            counted.append(min(errors, key=errors.get))
            assert errors[counted[-1]] < 1e-5, f"step {first + length} is wrong by {errors}"
            weights, velocity = results[counted[-1]]
        return counted

    def readable(self, packets):
        """The kinds of text and tensors that these packets give away."""
        captured = b"".join(packets)
        found = {kind for kind, texts in TEXTS.items() for t in texts if t.encode() in captured}
        # Whatever tensor a packet has, a few values of the exponent's byte are frequent in it.
        large = (np.frombuffer(packet, np.uint8) for packet in packets if len(packet) > 2048)
        if any(np.bincount(packet).max() > 0.04 * len(packet) for packet in large):
            found.add("exponents")
        # Any 136 consecutive bytes of a tensor contain one of its pairs of values in this sample.
        count = len(captured) // 8 - 1
        sample = [np.frombuffer(captured, np.uint64, count, offset)[::16] for offset in range(8)]
        sample = np.sort(np.concatenate(sample))
        for path in (self.folder / "tensors").iterdir():
            values = np.fromfile(path, np.float32).reshape(-1, 2)
            kind = path.name.partition("-")[0]
            if kind == "gradients":  # the link carries their sum
                values *= len(GROUPS)
            pairs = values[values.all(axis=1)].view(np.uint64).ravel()  # headers have zeros too
            nearest = sample[np.searchsorted(sample, pairs).clip(max=len(sample) - 1)]
            if (nearest == pairs).any():
                found.add(kind)
        return found


def _trained(weights, batches):
    model = job.build(0)
    torch.nn.utils.vector_to_parameters(weights.clone(), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), job.RATE)
    for batch in batches:
        job.loss_of(model, batch[0] + batch[1]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return job.flat(model.parameters())


@contextmanager
def run_on_two_sites(folder, replicas, *tokens, steps=320):
    """A :class:`Run` that has not started. ``tokens`` are for all its launches."""
    with two_sites(folder) as network, ExitStack() as stack:
        run = Run(folder, network, stack, replicas, tokens, steps)
        try:
            yield run
        except Exception as error:
            for host in network.hosts:
                for launch in host.launches:
                    error.add_note(f"{launch.folder.name} showed:\n{launch.shown}")
            raise
