"""Step counts of scripts without a Session."""

import copy
from contextlib import closing

import pytest
import torch

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.state.optimizers.optimizer_state import moments_ahead
from ftrain.runtime.step.monitor import step_counter
from ftrain.runtime.step.monitor.step_counter import StepCounter


class Subclass(torch.optim.SGD):
    def step(self):
        super().step()


def count(path, model, steps, *optimizers):
    optimizers = optimizers or [torch.optim.SGD(model.parameters(), 0.1)]
    with closing(StepCounter(TelemetryPage(-1), path)) as counter:
        for _ in range(steps):
            model(torch.ones(2)).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
        return counter.page[Word.COUNTED_STEP]


def test_the_count_continues_only_with_weights_of_an_earlier_step(tmp_path):
    model, path = torch.nn.Linear(2, 2), tmp_path / "hashes"
    assert count(path, model, 4) == 4
    saved = copy.deepcopy(model)
    assert count(path, model, 5) == 9
    assert count(path, saved, 3) == 7
    assert count(path, torch.nn.Linear(2, 2), 3) == 3


def test_optimizer_state_gives_the_count_even_if_nothing_can_be_written(tmp_path):
    model = torch.nn.Linear(2, 2)
    adam = torch.optim.Adam(model.parameters())
    assert [count(tmp_path, model, 3, adam) for _ in range(2)] == [3, 6]


def test_the_second_optimizer_gives_the_count_if_the_first_has_none(tmp_path):
    model = torch.nn.Linear(2, 2)
    optimizers = torch.optim.SGD([model.weight], 0.1, 0.9), torch.optim.Adam([model.bias])
    assert [count(tmp_path, model, 3, *optimizers) for _ in range(2)] == [3, 6]


def test_an_optimizer_that_steps_one_partition_at_a_time_counts_once(tmp_path):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with closing(StepCounter(TelemetryPage(-1), tmp_path / "hashes")) as counter:
        for parameter in [*model.parameters()] * 5:
            optimizer.param_groups[0]["params"] = [parameter]
            optimizer.step()
        assert counter.page[Word.COUNTED_STEP] == 5


def test_several_and_nested_optimizers_count_once(tmp_path):
    model = torch.nn.Linear(2, 2)
    optimizers = Subclass([model.weight], 0.1), torch.optim.SGD([model.bias], 0.1)
    assert count(tmp_path / "hashes", model, 5, *optimizers) == 5


def test_optimizer_state_is_predicted_once_counting_has_stopped(tmp_path):
    step_counter._counter = StepCounter(TelemetryPage(-1), tmp_path / "hashes")
    step_counter.stop_counting()
    adam = torch.optim.Adam(torch.nn.Linear(2, 2).parameters())
    assert {key for _, key, _ in moments_ahead(adam)} == {"step", "exp_avg", "exp_avg_sq"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of modules that torch.compile imports
def test_a_compiled_step_is_not_recompiled(tmp_path):
    def graphs():
        torch.compiler.reset()
        found, model = [], torch.nn.Linear(2, 2)
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        step = torch.compile(sgd.step, backend=lambda graph, _: found.append(graph) or graph)
        for _ in range(4):
            model(torch.ones(2)).sum().backward()
            step()
        return len(found)

    plain = graphs()
    with closing(StepCounter(TelemetryPage(-1), tmp_path / "hashes")):
        assert graphs() == plain
