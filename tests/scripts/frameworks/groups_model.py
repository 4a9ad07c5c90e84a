"""The model and data of ``groups_job.py``, and DiLoCo on them in plain PyTorch."""

import torch

BATCH, CLIP, RATE = 2, 0.8, 0.2
ROWS = torch.randn(20, 4, generator=torch.Generator().manual_seed(0))


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = torch.nn.Linear(4, 16384).requires_grad_(False)  # 0.3 MB
        self.head = torch.nn.Linear(8, 4)

    def forward(self, index):
        rows = ROWS[index]
        return (self.head(self.base(rows)[:, :8].tanh()) - rows).square().mean()


def weights_of(net):
    return torch.nn.utils.parameters_to_vector(net.head.parameters()).detach()


def diloco(batches, inner_steps, outer_lr, momentum, *, divide_short_step):
    """The final weights.  ``batches[group][step]``: the samples of each batch of that step."""
    nets, steps = [Net() for _ in batches], len(batches[0])
    outer = weights_of(nets[0]).requires_grad_()
    optimizer = torch.optim.SGD([outer], outer_lr, momentum, nesterov=True)
    for step in range(steps):
        for net, own in zip(nets, batches, strict=True):
            for samples in own[step]:
                (net(samples) / (2 if divide_short_step else len(own[step]))).backward()
            torch.nn.utils.clip_grad_norm_(net.head.parameters(), CLIP)
            torch.optim.SGD(net.head.parameters(), RATE * (1 - step / steps)).step()
            net.zero_grad()
        mean = torch.stack([weights_of(net) for net in nets]).mean(0)
        if (step + 1) % inner_steps == 0:
            outer.grad = outer.detach() - mean
            optimizer.step()
            mean = outer.detach()
            for net in nets:
                torch.nn.utils.vector_to_parameters(mean.clone(), net.head.parameters())
    return mean
