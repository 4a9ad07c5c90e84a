"""A fleet of forked ranks around a real coordinator, and a naive reference for its result."""

from __future__ import annotations

import copy
import json
import math
import time
from collections import defaultdict
from contextlib import contextmanager
from itertools import count

import diloco_job as job
import msgspec
import torch
from fleet_samples import SECRET, Coordinator
from forked_script import FORKED, imported, run
from launching import rows

from ftrain.comms.environment import RankContext
from ftrain.comms.fleet.access import run_of
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.protocol.messages import Formation, RestorePlan
from ftrain.configs.schema import CheckpointConfig, DilocoConfig, FleetConfig, FtrainConfig

MODES = {
    "default": {},
    "streaming": {"fragments": 2, "overlap_steps": 2, "mix": 0.5},
    "async": {"eager": True},
    "async_mix": {"eager": True, "mix": 0.5},
    "4-bit": {"fragments": 2, "overlap_steps": 1, "mix": 0.5, "bits": 4},
    "feedback": {"fragments": 2, "overlap_steps": 2, "bits": 4, "error_feedback": True},
}
PATIENT = Limits(silence_ticks=200, patient_ticks=400, link_ticks=200)  # with a busy machine
_generations = count(1)


def settings(mode, **changes):
    base = {"inner_steps": 4, "outer_lr": 0.7, "outer_momentum": 0.6}
    return DilocoConfig(**base | MODES[mode] | changes)


class Fleet:
    def __init__(self, folder, coordinator, ranks, options):
        self.folder, self.coordinator, self.ranks = folder, coordinator, ranks
        self.options, self.processes, self.stores, self.sizes = options, {}, [], {}

    def start(self, group, **changes):
        options = {**self.options, **changes, "folder": str(self.folder)}
        generation, port = next(_generations), 0
        ranks = self.sizes[group] = options.pop("ranks", self.ranks)
        if ranks > 1:
            self.stores.append(torch.distributed.TCPStore("127.0.0.1", 0, is_master=True))
            port = self.stores[-1].port
        every = options.get("save_every", 0)
        config = FtrainConfig(
            fleet=FleetConfig(coordinator=self.coordinator.address, group=group, run_id="run"),
            checkpoint=CheckpointConfig(enabled=bool(every), durable_every_steps=every),
            diloco=options.pop("diloco"),
        )
        context = RankContext(
            job_id="job",
            epoch=generation,
            incarnation=1,
            node=0,
            formation=Formation(generation, (), "127.0.0.1", port, RestorePlan("fresh"), 0),
            config=config,
            run_dir=str(self.folder / f"group-{group}"),
            smp_socket="",
            telemetry_fd=-1,
            secret=SECRET.hex(),
            start_ns=0,
        )
        options["context"], self.processes[group] = msgspec.to_builtins(context), []
        for rank in range(ranks):
            options["environment"] = {
                "RANK": str(rank),
                "WORLD_SIZE": str(ranks),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
                "TORCHELASTIC_USE_AGENT_STORE": "True",
                "TORCHELASTIC_RESTART_COUNT": "0",
            }
            path = self.folder / f"options-{generation}-{rank}.json"
            path.write_text(json.dumps(options))
            arguments = [job.__file__, str(path)], {}, self.folder / f"output-{group}"
            self.processes[group].append(FORKED.Process(target=run, args=arguments))
            self.processes[group][-1].start()

    def kill(self, group):
        for process in self.processes[group]:
            process.kill()
            process.join()

    def wait(self, *groups):
        """The exit codes of these groups' ranks, or of all."""
        deadline = time.monotonic() + 180
        chosen = [one for group in groups or self.processes for one in self.processes[group]]
        for process in chosen:
            process.join(max(0, deadline - time.monotonic()))
        return {process.exitcode for process in chosen}

    def finish(self, *groups):
        """The final weights, which must be the same bits in these groups, or in all."""
        (self.folder / "go").touch()
        assert self.wait(*groups) == {0}
        return final_weights(self.folder, groups or self.processes, self.sizes)

    def steps(self, group):
        """What the group's newest process has logged of its steps."""
        pid = self.processes[group][0].pid
        return [row for row in log(self.folder, group) if "step" in row and row["pid"] == pid]

    def output(self, group):
        return (self.folder / f"output-{group}").read_text()


@contextmanager
def fleet_in(folder, expected, ranks=1, limits=None, **options):
    folder.mkdir(exist_ok=True)
    coordinator = Coordinator(
        run_id=run_of("run", ranks),
        members_expected=expected,
        width=ranks,
        gather_ticks=1200,
        limits=limits or PATIENT,
    )
    fleet = Fleet(folder, coordinator, ranks, options)
    try:
        with imported():
            yield fleet
    except BaseException as error:
        outputs = [f"{path.name}: {path.read_text()[-3000:]}" for path in folder.glob("output-*")]
        error.add_note("\n".join([*(notice.text for notice in coordinator.notices), *outputs]))
        raise
    finally:
        for group in fleet.processes:
            fleet.kill(group)
        coordinator.stop()
        fleet.stores.clear()


def log(folder, group, rank=0):
    return rows(folder / f"log-{group}-{rank}.jsonl")


def final_weights(folder, groups, sizes=None):
    ranks = [(group, rank) for group in groups for rank in range(sizes[group] if sizes else 1)]
    ends = [log(folder, group, rank)[-1]["weights"] for group, rank in ranks]
    assert all(end == ends[0] for end in ends)
    return torch.tensor(ends[0])


def check_history(folder, late=()):
    """All processes that ever ran agree on the outer state after each exchange and on each step's
    learning rate, and no sample of an epoch went to two groups or two steps.

    ``late``: groups that missed exchanges, whose outer state may be ahead of their record.
    """
    seen = defaultdict(set)
    for path in folder.glob("log-*.jsonl"):
        _, group, rank = path.stem.split("-")
        for row in rows(path):
            if int(group) not in late or "weights" in row:
                seen["outer state", rank, row["outer"][0]].add(tuple(row["outer"]))
            for sample in row.get("batch", ()):
                seen["sample", row["epoch"], sample].add((group, row["step"]))
                seen["learning rate", row["step"]].add(row["lr"])
    assert seen
    assert {key: values for key, values in seen.items() if len(values) > 1} == {}


def quantised(values, bits):
    low, high = min(0.0, float(values.min())), max(0.0, float(values.max()))
    step = (high - low) / (2**bits - 1)
    return (values / step).round() * step


class Reference:
    """All groups in one process, with torch's SGD as the outer optimizer."""

    def __init__(self, config, batches):
        self.config, self.batches = config, batches
        self.shares = [batch / sum(batches) for batch in batches]
        self.models = [job.build() for _ in batches]
        parts = range(config.fragments)
        self.outer = [self.read(self.models[0], part).requires_grad_() for part in parts]
        self.optimizers = [self.sgd(weights) for weights in self.outer]
        self.residuals = defaultdict(float)
        self.starts = [self.read(model, 0) for model in self.models]
        self.since = [0] * config.fragments
        self.pending = None

    def sgd(self, weights):
        momentum = self.config.outer_momentum
        return torch.optim.SGD([weights], self.config.outer_lr, momentum, nesterov=momentum > 0)

    def fragment(self, model, part):
        return [p for p in model[part :: self.config.fragments].parameters() if p.requires_grad]

    def read(self, model, part):
        return torch.nn.utils.parameters_to_vector(self.fragment(model, part)).detach()

    def write(self, model, part, values):
        torch.nn.utils.vector_to_parameters(values.detach().clone(), self.fragment(model, part))

    def contributions(self, part, scale, starts):
        for group, model in enumerate(self.models):
            delta = (starts[group] - self.read(model, part)) * self.shares[group] * scale
            if self.config.error_feedback:
                exact = delta + self.residuals[group, part]
                delta = quantised(exact, self.config.bits)
                self.residuals[group, part] = exact - delta
            yield delta

    def start(self, part, step):
        config, outer = self.config, self.outer[part].detach()
        scale, self.since[part] = (step - self.since[part]) / config.inner_steps, step
        starts = self.starts if config.eager else [outer] * len(self.models)
        if config.eager and config.mix:
            starts = [outer.lerp(start, config.mix) for start in starts]
        deltas = list(self.contributions(part, scale, starts))
        delay = config.inner_steps if config.eager else config.overlap_steps
        self.pending = step + delay, part, sum(deltas) / scale
        for group, model in enumerate(self.models if config.eager else ()):
            own = outer.clone().requires_grad_()
            optimizer = self.sgd(own)
            optimizer.load_state_dict(copy.deepcopy(self.optimizers[0].state_dict()))
            own.grad = deltas[group] / (self.shares[group] * scale if config.mix else 1)
            optimizer.step()
            self.write(model, 0, own)
            self.starts[group] = own.detach()

    def merge(self, step):
        if self.pending is None or self.pending[0] > step:
            return
        (_, part, self.outer[part].grad), self.pending = self.pending, None
        self.optimizers[part].step()
        for model in () if self.config.eager else self.models:
            self.write(model, part, self.outer[part].lerp(self.read(model, part), self.config.mix))

    def train(self, steps, accumulate=1):
        config, inner = self.config, [job.optimize(model) for model in self.models]
        order = iter(torch.utils.data.DistributedSampler(range(job.SAMPLES), 1, 0))
        for step in range(1, steps + 1):
            for _ in range(accumulate):
                for model, batch in zip(self.models, self.batches, strict=True):
                    job.loss_of(model, [next(order) for _ in range(batch)]).backward()
            for optimizer, scheduler in inner:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            now = math.inf if step == steps else step
            self.merge(now)
            for part in range(config.fragments):
                offset = (part + 1) * config.inner_steps // config.fragments
                if (step - offset) % config.inner_steps == 0 or (config.eager and step == steps):
                    self.start(part, step)
            self.merge(now)
        for part, outer in enumerate(self.outer):
            deltas = self.contributions(part, 1, [outer.detach()] * len(self.models))
            self.write(self.models[0], part, outer if config.eager else outer - sum(deltas))
        return torch.tensor(job.weights_of(self.models[0]))
