"""Repeats a run of ``diloco_job.py`` with ``diloco.own_pace`` in one process and plain PyTorch.

It takes from the records only who trained which samples in which step, and who was in which
exchange.  Learning rates, weights of the average and outer steps are computed here.
"""

from __future__ import annotations

import copy
from collections import defaultdict

import diloco_job as job
import torch
from diloco_fleet import Reference, log
from launching import rows


def exchanges(paths):
    """The lines of these groups' ``rounds.jsonl``, which must agree, in order."""
    found = {}
    for path in paths:
        for row in rows(path / "rounds.jsonl"):
            row = {key: value for key, value in row.items() if not key.endswith(("_s", "_ns"))}
            assert found.setdefault(row["count"], row) == row
    return [found[count] for count in range(1, len(found) + 1)]


class Life:
    """One group, from a start of its ranks on."""

    def __init__(self, group, start):
        self.group, self.start, self.batches = group, start, defaultdict(list)
        self.model = job.build()
        self.optimizer = job.optimize(self.model)[0]
        self.samples = defaultdict(int)  # for each fragment, since it was last sent
        self.inner = start["inner"]
        self.states = {}  # by boundary
        self.batch = 1  # samples of its newest step

    def train(self, step, decay):
        if batch := self.batches.get(step):
            self.optimizer.param_groups[0]["lr"] = 0.01 * decay**step
            job.loss_of(self.model, batch).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.inner, self.batch = self.inner + 1, len(batch)
            for part in self.samples:
                self.samples[part] += len(batch)

    def keep(self, step):
        state = self.model.state_dict(), self.optimizer.state_dict(), self.samples
        self.states[step] = self.inner, *copy.deepcopy(state)

    def restore(self, earlier):
        """The optimizer's state is always the group's own, and the rest unless it adopted."""
        for life in reversed(earlier):
            for step, (inner, model, optimizer, samples) in life.states.items():
                if inner == self.inner and (self.start["adopted"] or step == self.start["start"]):
                    self.optimizer.load_state_dict(copy.deepcopy(optimizer))
                    if not self.start["adopted"]:
                        self.model.load_state_dict(model)
                        self.samples.update(samples)
                        self.batch = life.batch
                    return
        assert not self.inner


def lives_of(folder, group, ranks):
    lives = []
    for rank in range(ranks):
        number = -1
        for row in log(folder, group, rank):
            if "start" in row:
                number += 1
                lives += [] if rank else [Life(group, row)]
            elif "batch" in row:
                lives[number].batches[row["step"]] += row["batch"]
    return lives


def replay(folder, sizes, recorded, config, decay=0.99):
    """The final weights; ``sizes``: each group's number of ranks."""
    tools = Reference(config, [1])
    outer, read, write = tools.outer, tools.read, tools.write
    lives = [life for group, ranks in sizes.items() for life in lives_of(folder, group, ranks)]
    first = next(life for life in lives if not life.start["adopted"])
    tools.models[0] = job.build(first.group)
    for part, weights in enumerate(outer):
        weights.data = read(tools.models[0], part)
    for life in lives:
        life.model.load_state_dict(tools.models[0].state_dict())  # the frozen parameter too
    last, todo, pending, running = recorded[-1]["step"], list(recorded), None, []

    def start(row):
        part, newest = row["fragment"], {life.group: life for life in running}
        present = [one for one in row["groups"] if not one["missed"]]
        senders = [newest[one["group"]] for one in present]
        total = sum(life.samples[part] for life in senders)
        weights = sum(one["weight"] for one in present)
        mean = torch.zeros_like(outer[part])
        for life, one in zip(senders, present, strict=True) if total else ():
            assert abs(life.samples[part] / total - one["weight"] / weights) < 1e-9
            mean += (outer[part].detach() - read(life.model, part)) * life.samples[part] / total
        if total and not row["final"]:
            steps = [life.samples[part] / life.batch for life in senders]
            typical = sum(life.samples[part] * n for life, n in zip(senders, steps, strict=True))
            mean *= min(1.5, max(steps) / (typical / total))
        late = {one["group"] for one in row["groups"] if one["missed"]}
        for life in running:
            life.samples[part] *= life.group in late
        return row, mean if total else None, late

    def merge(row, mean, late):
        part, before = row["fragment"], outer[row["fragment"]].detach().clone()
        if mean is not None and row["final"]:
            outer[part].data -= mean
        elif mean is not None:
            outer[part].grad = mean
            tools.optimizers[part].step()
        for life in running:
            own = read(life.model, part)
            moved = own + outer[part] - before
            write(
                life.model, part, moved if life.group in late else outer[part].lerp(own, config.mix)
            )

    for step in range(last + 1):
        while True:
            if pending and step >= min(last, pending[0]["step"] + config.overlap_steps):
                merge(*pending)
                pending = None
            elif todo and todo[0]["step"] == step and not pending:
                pending = start(todo.pop(0))
            else:
                break
        for life in running:
            life.keep(step)
        for life in (life for life in lives if life.start["start"] == step):
            life.samples.update(dict.fromkeys(range(config.fragments), 0))
            for part, weights in enumerate(outer):
                write(life.model, part, weights)
            life.restore([one for one in running if one.group == life.group])
            life.keep(step)
            running.append(life)
        for life in running:
            life.train(step, decay)
    for part, weights in enumerate(outer):
        write(tools.models[0], part, weights)
    return torch.tensor(job.weights_of(tools.models[0]))
