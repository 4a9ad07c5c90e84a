"""An in-house trainer that knows nothing of ftrain, and a small program that uses it.

ftrain launch --attach --nproc-per-node 2 acme_trainer.py
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


class Trainer:
    """Trains for a number of steps, and damps a batch whose loss is above the running mean."""

    def __init__(self, model: torch.nn.Module, loader: DataLoader, max_steps: int) -> None:
        self.model, self.loader, self.max_steps = model, loader, max_steps
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        self.mean_loss = 1.0

    def fit(self) -> None:
        for inputs, targets in self.batches():
            loss = torch.nn.functional.mse_loss(self.model(inputs), targets)
            self.mean_loss += (loss.item() - self.mean_loss) / 10
            (loss * self.mean_loss / max(self.mean_loss, loss.item())).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()

    def batches(self):
        step = 0
        for epoch in range(self.max_steps):
            self.loader.sampler.set_epoch(epoch)
            for batch in self.loader:
                yield batch
                if (step := step + 1) == self.max_steps:
                    return

    def state_dict(self) -> dict[str, float]:
        return {"mean_loss": self.mean_loss}

    def load_state_dict(self, state: dict[str, float]) -> None:
        self.mean_loss = state["mean_loss"]


def build(kind: type[Trainer] = Trainer) -> Trainer:
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(40, 8), 3 * torch.randn(40, 1))
    layers = torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 1)
    model = DistributedDataParallel(torch.nn.Sequential(*layers))
    return kind(model, DataLoader(data, 4, sampler=DistributedSampler(data)), max_steps=16)


if __name__ == "__main__":
    trainer = build()
    trainer.fit()
    print(f"mean loss {trainer.mean_loss:.4f}")
    dist.barrier()
    dist.destroy_process_group()
