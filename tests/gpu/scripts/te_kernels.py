"""Transformer Engine's compiled module, ``transformer_engine_torch``, in torch operators.

It has the kernels that FusedAdam and the FP8 tensors call.  Their results need not have the real
ones' bits, and MXFP8's scales are not swizzled.
"""

import enum
import math

import torch

_TYPES = "Byte Int32 Float32 Float16 BFloat16 Float8E4M3 Float8E5M2 Float8E8M0 Float4E2M1"
DType = enum.IntEnum("DType", [f"k{name}" for name in (*_TYPES.split(), "Float8UE5M3")])
_FP8, _FP8_MAX, _BLOCK = torch.float8_e4m3fn, 448.0, 32


class _Absent(type):
    """Whatever else the Python code names when it is imported."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return 0

    def __call__(cls, *arguments, **named):
        raise RuntimeError(f"{cls.__name__} has no stand-in")


def __getattr__(name):
    if name.startswith("__"):
        raise AttributeError(name)
    return _Absent(name, (), {})


# ---- FusedAdam


def _adamw(weight, grad, mean, square, lr, first, second, eps, step, mode, correct, decay):
    """The new weight.  It updates the averages in place."""
    grad = grad.float()
    new_mean = mean.float().lerp(grad, 1 - first)
    new_square = square.float().lerp(grad.square(), 1 - second)
    mean.copy_(new_mean)
    square.copy_(new_square)
    spread = (new_square / (1 - second**step)).sqrt() + eps
    return weight - lr * (new_mean / (1 - first**step) / spread + decay * weight)


@torch.no_grad()
def multi_tensor_adam(chunk, overflow, lists, *settings):
    for grad, parameter, mean, square, *master in zip(*lists, strict=True):
        weight = _adamw((master or [parameter])[0].float(), grad, mean, square, *settings)
        for one in (parameter, *master):
            one.copy_(weight)


@torch.no_grad()
def multi_tensor_adam_param_remainder(chunk, overflow, lists, *settings):
    """A master weight's bits are the bf16 weight's 16, rounded, plus a signed remainder."""
    for grad, parameter, mean, square, remainder in zip(*lists, strict=True):
        bits = (parameter.view(torch.int16).int() << 16) + remainder.int()
        bits = _adamw(bits.view(torch.float32), grad, mean, square, *settings).view(torch.int32)
        high = (bits + 0x8000) >> 16
        remainder.copy_(bits - (high << 16))
        parameter.view(torch.int16).copy_(high)


# ---- FP8 tensors


def _bytes(values):
    return values.clamp(-_FP8_MAX, _FP8_MAX).to(_FP8).view(torch.uint8)


def _blocks(matrix):
    """The rows in blocks, which are shorter than MXFP8's if those do not divide a row."""
    return matrix.reshape(len(matrix), -1, math.gcd(_BLOCK, matrix.shape[1]))


def _quantize_blocks(matrix, data, exponents):
    blocks = _blocks(matrix)
    powers = (blocks.abs().amax(-1) / _FP8_MAX).clamp(min=2.0**-126).log2().ceil()
    data.copy_(_bytes(blocks * (-powers).exp2()[..., None]).view(data.shape))
    exponents[: len(powers), : powers.shape[1]] = powers + 127  # the rest is padding


@torch.no_grad()
def quantize(source, quantizer, target=None, noop_flag=None):
    if target is None:
        target = quantizer.make_empty(source.shape, dtype=source.dtype, device=source.device)
    values = source.float()
    if type(quantizer).__name__ == "MXFP8Quantizer":
        _quantize_blocks(values, target._rowwise_data, target._rowwise_scale_inv)
        _quantize_blocks(values.T, target._columnwise_data.T, target._columnwise_scale_inv.T)
        return target
    if type(quantizer).__name__ == "Float8Quantizer":
        scale = quantizer.scale
        if quantizer.amax.numel():
            quantizer.amax.copy_(quantizer.amax.maximum(values.abs().max()))
    else:
        scale = _FP8_MAX / values.abs().max().view(1)
    target._data.copy_(_bytes(values * scale).view(target._data.shape))
    target._scale_inv.copy_(1 / scale)
    return target


def dequantize(tensor, dtype):
    dtype = {"kFloat32": torch.float32, "kBFloat16": torch.bfloat16}[dtype.name]
    if hasattr(tensor, "_data"):
        return (tensor._data.view(_FP8).float() * tensor._scale_inv).to(dtype)
    blocks = _blocks(tensor._rowwise_data.view(_FP8).float().flatten(end_dim=-2))
    powers = tensor._rowwise_scale_inv[: len(blocks), : blocks.shape[1]].float() - 127
    return (blocks * powers.exp2()[..., None]).view(tensor.shape).to(dtype)


def create_empty_quantized_tensor(quantizer, shape, dtype, device, pin_memory):
    if type(quantizer).__name__ == "Float8Quantizer":
        data = torch.empty(shape, dtype=torch.uint8, device=device)
        return quantizer.create_tensor_from_data(data, dtype)
    context = quantizer.create_metadata(shape, dtype=dtype)
    inner = quantizer.alloc_tensors(shape, device=device)
    return context["cls"].__tensor_unflatten__(inner, context, shape, None)


def fp8_transpose(data, dtype, out=None):
    return data.T.contiguous() if out is None else out.copy_(data.T)


def compute_amax(values, amax):
    amax.copy_(values.abs().max())


def multi_tensor_scale(chunk, overflow, lists, factor):
    for source, target in zip(*lists, strict=True):
        target.copy_(source * factor)


def multi_tensor_compute_scale_and_scale_inv(chunk, overflow, lists, largest, *settings):
    for amax, scale, inverse in zip(*lists, strict=True):
        scale.copy_(largest / amax)
        inverse.copy_(1 / scale)
