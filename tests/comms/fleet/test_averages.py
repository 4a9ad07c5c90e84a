"""Gradients of replica groups that are all in one process, and what scripts may do to them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from fleet_samples import SECRET, Coordinator
from torch.utils.checkpoint import checkpoint

from ftrain.comms.errors import FleetLeftError, SessionError
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.member import FleetMember
from ftrain.runtime.step.batch import Batch, BatchPolicy

Script = Callable[[int, FleetMember, Any, Any], object]


def run(script: Script, batch: Batch = Batch()) -> list[object]:  # noqa: B008
    """Let two groups run it, each with a copy of a model of two layers; what each returns."""
    coordinator = Coordinator(members_expected=2)
    both = threading.Barrier(2)

    def one(group: int) -> object:
        layers = [torch.nn.Linear(4, 4, bias=False), torch.nn.Linear(4, 1, bias=False)]
        for layer in layers:
            torch.nn.init.ones_(layer.weight)
        model = torch.nn.Sequential(*layers)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        place = FleetPlace(coordinator.address, "run", SECRET, group)
        member = FleetMember(place, list(model.parameters()), batch=batch)
        try:
            member.join(0, lambda _: ((), {"members": [0, 1], "passes": 0}), print)
            return script(group, member, model, optimizer)
        finally:
            both.wait(20)
            member.close()

    try:
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(one, range(2)))
    finally:
        coordinator.stop()


def moved(
    member: FleetMember, model: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> list[float]:
    member.before_update(model.parameters())
    found = [float(p.grad.sum()) for p in model.parameters() if p.grad is not None]
    optimizer.step()
    optimizer.zero_grad()
    return found


def test_a_pass_in_vain_does_not_count() -> None:
    """One pass makes a step of both groups together, so the second one's is in vain."""

    def script(group: int, member: FleetMember, model: Any, optimizer: Any) -> object:
        member.begin(0, lambda: ((), b""))
        model(torch.full((1, 4), 1.0 + 99 * group)).sum().backward()
        return moved(member, model, optimizer)

    found = run(script, Batch(BatchPolicy.CONSTANT, 1))
    assert found == [[16.0, 16.0]] * 2


@pytest.mark.parametrize("leaves_out", [0, 1])
def test_groups_that_drift_apart_are_told(leaves_out: int) -> None:
    """One of them left a step of its optimizer out, so from then on their weights differ."""

    def script(group: int, member: FleetMember, model: Any, optimizer: Any) -> object:
        for step in range(4):
            member.begin(step, lambda: ((), b""))
            model(torch.ones(1, 4)).sum().backward()
            try:
                member.raise_if_lost()
            except SessionError as error:
                return step, "their weights differ" in str(error)
            if (group, step) != (leaves_out, 1):
                moved(member, model, optimizer)
        return None

    assert run(script) == [(2, True)] * 2


def test_a_backward_that_broke_off_is_not_averaged() -> None:
    """Some of its gradients may have left, and the script has begun another one."""

    class Breaks(torch.autograd.Function):
        @staticmethod
        def forward(_: object, x: torch.Tensor) -> torch.Tensor:
            return x.clone()

        @staticmethod
        def backward(_: object, *__: torch.Tensor) -> None:  # type: ignore[override]
            raise MemoryError("out of memory")

    def script(group: int, member: FleetMember, model: Any, optimizer: Any) -> object:
        if group:
            return None
        member.begin(0, lambda: ((), b""))
        first, second = model
        with pytest.raises(MemoryError):
            second(Breaks.apply(first(torch.ones(2, 4)))).sum().backward()
        model(torch.ones(1, 4)).sum().backward()
        with pytest.raises(FleetLeftError, match="broken off"):
            member.before_update(model.parameters())
        return None

    run(script)


def test_what_is_not_averaged_is_not_applied() -> None:
    def script(_: int, member: FleetMember, model: Any, optimizer: Any) -> object:
        model.extra = torch.nn.Parameter(torch.ones(1))
        member.begin(0, lambda: ((), b""))
        (model[1](model[0](torch.ones(1, 4))) * model.extra).sum().backward()
        with pytest.raises(SessionError, match="frozen"):
            member.before_update(model.parameters())
        return None

    run(script)


def test_nested_backward_passes_are_told_of() -> None:
    def script(_: int, member: FleetMember, model: Any, optimizer: Any) -> object:
        member.begin(0, lambda: ((), b""))
        inputs = torch.ones(1, 4, requires_grad=True)
        for layer in model:
            inputs = checkpoint(layer, inputs, use_reentrant=True)
        inputs.sum().backward()
        with pytest.raises(SessionError, match="use_reentrant=False"):
            member.before_update(model.parameters())
        return None

    run(script)
