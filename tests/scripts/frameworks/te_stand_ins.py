"""Layers and an optimizer of torch operators that keep and save state as Transformer Engine 2.21's.

The classes carry its module names.  There is no package to import, which frameworks would try to
use.  ``sys.modules[GUARD] = te_stand_ins`` adds the guard that versions before 2.18 lack.
"""

import io
import os
import sys
from collections import Counter

import torch
from torch.distributed.tensor import DTensor

CONSENT = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
GUARD = "transformer_engine.pytorch._extra_state"
DIRECTIONS = "scaling_fwd", "scaling_bwd"
calls = Counter()


def unsafe_pickle_extra_state_enabled():
    return os.environ.get(CONSENT) == "1"


def should_load_extra_state_pickle(data, context):
    has_scales = b"amax_history" in data
    if has_scales and not unsafe_pickle_extra_state_enabled():
        raise RuntimeError(f"{context}'s pickle is not loaded without {CONSENT}=1")
    return has_scales


def defined_in(module):
    def rename(kind):
        for one in (kind, *filter(callable, vars(kind).values())):
            one.__module__ = f"transformer_engine.pytorch.{module}"
        return kind

    return rename


@defined_in("quantization")
class Scaling:
    def __init__(self, device):
        self.scale = torch.ones(1, device=device)
        self.amax_history = torch.zeros(16, 1, device=device)

    def observe(self, values):
        self.amax_history.copy_(torch.cat([values.abs().max().view(1, 1), self.amax_history[:-1]]))
        self.scale.copy_(16 / (1 + self.amax_history.max()))


@defined_in("module.base")
class Layer(torch.nn.Module):
    """Uses FP8 only in training mode, as under Accelerate.  Its first such pass creates the scales.

    ``recipe``: "delayed"; "current", which has no state; or "custom", a pickle without scales.
    """

    def __init__(self, recipe="delayed"):
        super().__init__()
        self.recipe, self.fp8, self.fp8_meta = recipe, False, {"fp8_checkpoint": False}

    def quantize(self, x):
        self.fp8 = self.fp8_meta["fp8_checkpoint"] = self.training
        if not self.fp8 or self.recipe != "delayed":
            return x
        forward, backward = map(self.scaling, DIRECTIONS)
        self.fp8_meta["buffer_index_and_autocast_key"] = [0, f"group={os.getpid()}"]  # not saved
        exact, scale = x.detach().float(), forward.scale + backward.scale
        rounded = x + ((exact * scale).round() / scale - exact).to(x.dtype)
        forward.observe(exact)
        if rounded.requires_grad:
            rounded.register_hook(lambda grad: backward.observe(grad.float().nan_to_num()))
        return rounded

    def scaling(self, direction):
        if direction not in self.fp8_meta:
            self.fp8_meta[direction] = Scaling(next(self.parameters()).device)
        return self.fp8_meta[direction]

    def get_extra_state(self):
        if not (self.fp8 or self.fp8_meta["fp8_checkpoint"]) or self.recipe == "current":
            return torch.empty(0, dtype=torch.uint8)
        calls["pickle"] += 1
        state = {
            key: {name: one.to("cpu", copy=True) for name, one in vars(scaling).items()}
            for key, scaling in self.fp8_meta.items()
            if key in DIRECTIONS
        }
        varying = "?" * 64 * os.urandom(1)[0]  # neither the bytes nor their number are reproducible
        torch.save((varying, state), file := io.BytesIO())
        framed = bytearray(b"\x80" + file.getvalue() + b".")  # it only looks like a pickle
        return torch.frombuffer(framed, dtype=torch.uint8)

    def set_extra_state(self, state):
        data, name = state.numpy().tobytes(), type(self).__name__
        if not data or (GUARD in sys.modules and not should_load_extra_state_pickle(data, name)):
            return
        self.fp8_meta["fp8_checkpoint"] = True
        _, directions = torch.load(io.BytesIO(data[1:-1]), weights_only=True)
        for direction, tensors in directions.items():
            for key, saved in tensors.items():
                getattr(self.scaling(direction), key).copy_(saved)


@defined_in("module.linear")
class Linear(Layer):
    def __init__(self, inputs, outputs, recipe="delayed"):
        super().__init__(recipe)
        self.weight = torch.nn.Parameter(torch.randn(outputs, inputs) / inputs**0.5)

    def forward(self, x):
        return self.quantize(x) @ self.weight.T


def local(tensor):
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def like(weight, shard):
    if not isinstance(weight, DTensor):
        return shard
    layout = {"shape": weight.shape, "stride": weight.stride()}
    return DTensor.from_local(shard, weight.device_mesh, weight.placements, **layout)


@defined_in("optimizers.fused_adam")
class FusedAdam(torch.optim.Optimizer):
    """Counts steps per group.  Moments of 16 bits need an entry in ``_scales``, which only fp16
    uses.  ``state_dict`` has them in fp32, and in new DTensors."""

    def __init__(self, params, exp_avg_dtype=torch.float32, **given):
        defaults = {"lr": 0.01, "betas": (0.9, 0.999), "eps": 1e-8, "weight_decay": 0.0}
        super().__init__(params, defaults | given)
        self.name_to_dtype_map = dict.fromkeys(("exp_avg", "exp_avg_sq"), exp_avg_dtype)
        self._scales = {}

    def read(self, weight, key):
        stored = local(self.state[weight][key])
        if stored.dtype is torch.float32:
            return stored
        return stored.float() * self._scales[weight][key]

    def write(self, weight, key, values):
        dtype = self.name_to_dtype_map[key]
        if key not in self.state[weight]:
            self.state[weight][key] = like(weight, torch.empty_like(values, dtype=dtype))
            if dtype is not torch.float32:
                self._scales.setdefault(weight, {})[key] = values.new_ones(1)
        if dtype is torch.float16:
            values = values / self._scales[weight][key].copy_(values.abs().max() / 3e4 + 1e-30)
        local(self.state[weight][key]).copy_(values)

    def step(self, closure=None):
        loss = closure and closure()
        for group in self.param_groups:
            group["step"] = step = group.get("step", 0) + 1
            (first, second), rate = group["betas"], group["lr"]
            for weight in group["params"]:
                values, grad = local(weight).detach(), local(weight.grad)
                for key in () if self.state[weight] else self.name_to_dtype_map:
                    self.write(weight, key, torch.zeros_like(grad))
                mean = self.read(weight, "exp_avg").lerp_(grad, 1 - first)
                square = self.read(weight, "exp_avg_sq").lerp_(grad.square(), 1 - second)
                scale = square.div(1 - second**step).sqrt_().add_(group["eps"])
                values.mul_(1 - rate * group["weight_decay"])
                values.addcdiv_(mean, scale, value=-rate / (1 - first**step))
                self.write(weight, "exp_avg", mean)
                self.write(weight, "exp_avg_sq", square)
        return loss

    def numbered(self, saved):
        weights = [one for group in self.param_groups for one in group["params"]]
        return [(number, weights[number], state) for number, state in saved["state"].items()]

    def state_dict(self):
        calls["convert"] += 1
        for number, weight, state in self.numbered(saved := super().state_dict()):
            saved["state"][number] = {key: like(weight, self.read(weight, key)) for key in state}
        return saved

    def load_state_dict(self, saved):
        calls["convert"] += 1
        super().load_state_dict(saved)
        for _, weight, state in self.numbered(saved):
            self.state[weight] = {}
            for key, values in state.items():
                self.write(weight, key, local(values).float())
