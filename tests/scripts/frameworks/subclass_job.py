"""A Trainer subclass with every kind of state of its own, none of which it registers."""

import copy
from collections import defaultdict, deque

import torch
import transformers
from framework_job import OPTIONS, RANK, WITH_FTRAIN, at, report
from torch import nn

import ftrain


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 4)

    def forward(self, x):
        return self.layer(x)


class Controller:
    def __init__(self):
        self.weight = 1.0


class Distiller(transformers.Trainer):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        device = self.args.device
        self.teacher = nn.Linear(4, 100_000).to(device)  # constant
        self.average = copy.deepcopy(self.model)  # written through .data in each step
        self.target = [copy.deepcopy(self.model)]  # first written after the first kill
        self.critic = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).to(device)
        self.critic_optimizer = torch.optim.Adam(self.critic.parameters(), 0.01)
        self.critic_schedule = torch.optim.lr_scheduler.ExponentialLR(self.critic_optimizer, 0.9)
        self.registered = copy.deepcopy(self.model)
        self.controller, self.generator = Controller(), torch.Generator().manual_seed(RANK)
        self.recent, self.count, self.kept = None, 0, 0
        self.sizes = defaultdict(lambda: deque(maxlen=3))
        self.history, self.hooked = history, False

    def compute_loss(self, model, inputs, **_):
        at("step", self.state.global_step)
        if not self.hooked:
            self.hooked = True
            self.model.layer.weight.register_hook(lambda gradient: gradient + 0.01)
        x, self.count, self.kept = inputs["x"], self.count + 1, self.kept + 2
        if self.count % 4 == 1 or self.recent is None:
            rows = 1 + (self.count + RANK) % 3
            self.recent = transformers.BatchEncoding({"x": x.repeat(rows, 1)})
        self.critic(x).sub(x).square().mean().backward()
        self.critic_optimizer.step()
        self.critic_optimizer.zero_grad()
        self.critic_schedule.step()
        self._follow(self.average, 0.5)
        self._follow(self.registered, 0.1)
        if self.count == 6:
            self._follow(self.target[0], 1.0)
        self.controller.weight *= 0.9
        self.sizes[self.count % 5].append(len(self.recent.x))
        self.history.append(self.count)
        self.total = getattr(self, "total", 0) + x.sum()
        with torch.no_grad():
            modules = self.average, self.target[0], self.critic, self.registered, self.teacher
            target = sum(one(x)[:, :4] for one in modules) + self.recent.x.sum(0) + self.total
            target += torch.rand((), generator=self.generator) + len(history) / self.kept
            target += sum(map(sum, self.sizes.values()))
        return (model(x) - target).square().mean() * self.controller.weight

    def _follow(self, follower, rate):
        for mine, theirs in zip(follower.parameters(), self.model.parameters(), strict=True):
            mine.data.lerp_(theirs.data, rate)


transformers.set_seed(0)
history, model = [], Net()
arguments = transformers.TrainingArguments(
    "output",
    use_cpu=True,
    ddp_backend="gloo",
    max_steps=OPTIONS.get("steps", 12),
    per_device_train_batch_size=2,
    learning_rate=0.01,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
trainer = Distiller(model, arguments, train_dataset=[{"x": x} for x in torch.randn(32, 4)])
if WITH_FTRAIN:
    ftrain.keep(trainer, "kept")
    ftrain.attach(trainer, registered=trainer.registered)
trainer.train()
everything = nn.ModuleList([model, trainer.average, trainer.critic, *trainer.target])
report(everything, count=trainer.count, history=history, sizes=repr(dict(trainer.sizes)))
