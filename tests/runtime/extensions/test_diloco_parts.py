"""DiLoCo's schedule, settings and memory, and both strategies' device placement."""

from __future__ import annotations

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import ConfigError, SessionError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.extensions.replicas.buckets import Bucket
from ftrain.runtime.extensions.replicas.diloco.fragments import Shard, make_fragments
from ftrain.runtime.extensions.replicas.diloco.outer import OuterState
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule, split


def outer_state(parameters, config):
    states = [StateTensor.whole(f"model/{n}.weight", p, "0") for n, p in enumerate(parameters)]
    shards = {state.name: Shard(state.tensor, state, None) for state in states}
    return OuterState(make_fragments(shards, config.fragments), config)


def test_fragments_take_turns_and_never_overlap():
    for steps in range(1, 25):
        for fragments in range(1, steps + 1):
            schedule = Schedule(steps, fragments, steps // fragments, accumulate=2)
            starts = [step for step in range(4 * steps + 1) if schedule.due(step) is not None]
            assert [schedule.due(step) for step in starts] == [*range(fragments)] * 2
            assert all(map(int.__le__, map(schedule.merge_step, starts), starts[1:], strict=False))


def test_layers_are_strided_and_the_rest_evens_out():
    layers = {f"model/blocks.{n}.mlp.{k}.weight": 10 for n in range(5) for k in (0, 1)}
    first, second = split({"model/embedding": 15, **layers, "model/norm": 1}, 2)
    assert first == [name for name in layers if name[13] in "024"]
    assert second[-2:] == ["model/embedding", "model/norm"]
    assert [len(names) for names in split(dict([*layers.items()][:4]), 4)] == [1] * 4


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("diloco.bits=16", "diloco.bits must be 32, 8 or 4"),
        ("diloco.inner_steps=0", "at least 1"),
        ("diloco=streaming diloco.overlap_steps=11", "inner_steps=30 must be at least 33"),
        ("diloco=async diloco.fragments=2", "leave out diloco.fragments"),
        ("diloco=async_mix diloco.own_pace=true", "own_pace can't be combined with diloco.eager"),
        ("diloco.error_feedback=true", "needs quantisation"),
    ],
)
def test_impossible_settings_are_refused(overrides, message):
    with pytest.raises(ConfigError, match=message):
        resolve(overrides.split())


def test_unsuitable_models_are_refused():
    with pytest.raises(SessionError, match="more than the 1 trained"):
        outer_state([torch.ones(2)], DilocoConfig(fragments=2))
    with pytest.raises(SessionError, match=r"model/0\.weight is torch\.float64"):
        outer_state([torch.ones(2).double()], DilocoConfig())


def test_rounding_to_bfloat16_is_no_progress():
    outer = outer_state([torch.zeros(100, dtype=torch.bfloat16)], DilocoConfig())
    outer.weights[0].normal_()
    outer.reset_model()
    assert outer.prepare(0, 1.0)
    assert not outer.contribution(0).any()


def test_error_feedback_delivers_what_four_bits_round_away():
    parameter, delta = torch.zeros(40_000), torch.full((40_000,), 0.01)
    delta[::1000] = 1.0
    outer = outer_state([parameter], DilocoConfig(bits=4, error_feedback=True))
    parameter -= delta
    delivered = torch.zeros_like(delta)
    for _ in range(50):
        outer.prepare(0, 1.0)
        outer.packer.add_unpacked(outer.packer.pack(outer.contribution(0)), delivered)
    torch.testing.assert_close(delivered / 50, delta, rtol=0, atol=1e-3)


def test_no_arithmetic_mixes_the_host_with_another_device():
    """Fake tensors check devices as real ones do, and need no such hardware."""
    with FakeTensorMode():
        parameter = torch.zeros(3, 4, device="meta")
        with pytest.raises(RuntimeError, match="device"):
            parameter + torch.zeros(3, 4)
        parameter.grad = torch.zeros_like(parameter)
        bucket = Bucket([parameter], words=2)
        bucket.pack({})
        bucket.unpack(2, [True])
        outer = outer_state([parameter], DilocoConfig())
        outer.read_model()
        outer.merge(0, 0.5)
        outer.write_preview(0)
    assert parameter.grad.device == parameter.device
    for tensor in (bucket.flat, outer.total(0), outer.weights[0], outer.momentum[0]):
        assert tensor.device.type == "cpu"
